"""When an auditor may audit."""

from collections import Counter
from itertools import pairwise

import numpy as np
import pytest

from atoll.protocol.audit.allowance import SHARE, Allowance
from atoll.protocol.wire.messages import Span

from .commits import MANIFEST, body, member

ROUNDS = 2000
MEMBERS = 8


def audited_rounds(cost):
    """Return the rounds that are audited if each audit takes the tokens of ``cost`` members."""
    commit = body(*(member(f"p{number}", Span(10 * number, 10)) for number in range(MEMBERS)))
    allowance = Allowance(np.random.default_rng(0))
    rounds = []
    for number in range(ROUNDS):
        allowance.earn(MANIFEST, commit)
        if allowance.allows_audit:
            allowance.spend(cost * commit.seal.members[0].weight)
            rounds.append(number)
    return rounds


@pytest.mark.parametrize("cost", [1, 4])
def test_audits_keep_to_their_share(cost):
    assert cost * len(audited_rounds(cost)) == pytest.approx(SHARE * MEMBERS * ROUNDS, rel=0.05)


def test_no_round_after_an_audit_is_safe():
    gaps = Counter(later - earlier for earlier, later in pairwise(audited_rounds(1)))
    assert set(gaps) >= set(range(1, 13))
    assert max(gaps.values()) < gaps.total() / 4
