"""How likely an auditor is to check a commit."""

import pytest

from atoll.protocol.audit.allowance import EVIDENCE_SHARE, SAVINGS, TOKEN_SHARE, Allowance


def test_routine_checks_keep_to_the_auditors_time_and_to_their_share_of_the_rows():
    assert Allowance(seconds=400, probes=100).chance(100, 1e6, is_urgent=False) == 1 / 4
    few_rows = Allowance(seconds=1, probes=100)
    assert few_rows.chance(100, 200, is_urgent=False) * 100 == pytest.approx(TOKEN_SHARE * 200)
    assert few_rows.chance(100, 200, is_urgent=True) == 1


def test_a_member_that_stays_in_doubt_cannot_raise_the_others_traffic_for_long():
    allowance = Allowance()
    allowance.note_fetch(1.0, is_urgent=False)
    fetched = 0.0
    for _ in range(10_000):
        allowance.note_commit()
        chance = allowance.chance(100, 1e6, is_urgent=True)
        assert chance >= EVIDENCE_SHARE, "no round is safe"
        fetched += chance
        if chance == 1:
            allowance.note_fetch(1.0, is_urgent=True)
    assert SAVINGS + 10_000 * EVIDENCE_SHARE < fetched < 10_000 * 0.2
