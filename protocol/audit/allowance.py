"""How much an auditor may train. All amounts are tokens, so they do not depend on the speed of its machine."""

from __future__ import annotations

from statistics import median_high

import numpy as np

from atoll.protocol.rules.counting.work import work_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Body

SHARE = 0.02
"""The share of each round's tokens that the auditor earns."""
WAITING_SHARE = 0.125
"""That share while strangers wait for a seat, each of whom needs an audit of an earlier one."""
ADVANCE = 0.005
"""The share of the remaining run that it may spend at once when it starts, because nobody has been audited then."""
FEWEST_NODES = 8
"""A smaller run earns as much as one with so many nodes, or a member would hardly ever be audited."""
MOST_ROUNDS = 2
"""The most rounds of all members that it saves up. After a failure it gets so many, to look at the others too."""


def replays_per_round(nodes: int) -> float:
    """Return how many members' rounds an auditor may repeat in each round of so many nodes, while all pass."""
    return SHARE * max(nodes, FEWEST_NODES)


class Allowance:
    """The tokens that an auditor has left. An audit may overdraw them, and the next one is then less likely.

    Members can calculate the debt. If the auditor waited until it is repaid, they would know which rounds are safe.
    """

    def __init__(self, random: np.random.Generator) -> None:
        self._random = random
        self._tokens: float | None = None
        self._has_drawn = False
        """Whether chance has allowed an audit in spite of a debt."""

    @property
    def allows_audit(self) -> bool:
        return self._has_drawn or (self._tokens is not None and self._tokens >= 0)

    def begin(self, manifest: Manifest, outer_step: int) -> None:
        """Grant the advance, unless this process has had it.

        A run for few nodes gets the most. It may have only 15 rounds, in which it would earn two audits.
        """
        if self._tokens is not None:
            return
        rounds_left = max(manifest.regular_steps - outer_step, 0) / manifest.round.fragments
        is_small = manifest.round.nodes < FEWEST_NODES
        rounds = MOST_ROUNDS if is_small else min(ADVANCE * rounds_left, MOST_ROUNDS)
        self._tokens = rounds * manifest.round_tokens

    def earn(self, manifest: Manifest, body: Body, *, has_waiting: bool = False) -> None:
        """Add a commit's share. A debt of ``n`` such shares then allows an audit with a chance of 1 in ``n + 1``."""
        share = WAITING_SHARE if has_waiting else SHARE
        tokens = _round_tokens(manifest, body)
        earned = share * tokens / manifest.round.fragments
        before = self._tokens or 0
        self._tokens = min(before + earned, max(MOST_ROUNDS * tokens, before))
        if self._tokens < 0 and self._random.random() < earned / (earned - self._tokens):
            self._has_drawn = True

    def grant_after_failure(self, manifest: Manifest, body: Body) -> None:
        self._tokens = max(MOST_ROUNDS * _round_tokens(manifest, body), self._tokens or 0)

    def spend(self, tokens: float) -> None:
        self._tokens = (self._tokens or 0) - tokens
        self._has_drawn = False

    def spend_on_fetch(self, manifest: Manifest, body: Body) -> None:
        """Charge for a round in which nobody could be audited, or its evidence would be fetched in every round."""
        self.spend(median_high([member.weight for member in body.seal.members if member.weight] or [0]) / 2)


def _round_tokens(manifest: Manifest, body: Body) -> float:
    """Return the tokens of a commit's members since its fragment's last round, as if there were enough of them."""
    tokens = [work.allowed for work in work_of(body, manifest) if work.counted]
    return sum(tokens) * max(FEWEST_NODES / max(len(tokens), 1), 1)
