"""When the tokens that a member claims above the others' level are credited."""

import numpy as np
import pytest

from atoll.protocol.audit.claims import LargeClaims, excess_of
from atoll.protocol.audit.look import TELLING, Look, Standard

EXCESS = 700


def after_look(claims, z, provable=4.0):
    """Add a round with a look, and return the tokens that are then withheld."""
    claims.excess += EXCESS
    is_found = z >= TELLING or provable < TELLING
    look = Look(40, 10, z, provable, 15.0, is_aligned_if_honest=False)
    claims.note_look(look, Standard(provable, provable, must_align=False), is_found=is_found)
    if is_found:
        claims.confirm(claims.excess)
    return claims.withheld(claims.excess)


def test_only_a_claim_far_above_the_median_of_the_others_has_an_excess():
    assert excess_of({"a": 800, "b": 100, "c": 100, "d": 90}) == {"a": 700}
    assert excess_of({"a": 800, "b": 800, "c": 100, "d": 100}) == {"a": 700, "b": 700}
    assert excess_of({"a": 200, "b": 100}) == excess_of({"a": 800}) == {}


def test_an_excess_waits_from_the_second_miss_until_a_pass_and_then_outlasts_a_poor_look():
    claims = LargeClaims(excess=EXCESS)
    assert claims.withheld(EXCESS) == 0
    assert [after_look(claims, z) for z in (2.0, 2.2, 4.0, 2.0)] == [0, 3 * EXCESS, 0, 0]


@pytest.mark.parametrize(
    ("zs", "withheld_rounds"),
    [
        ([1.29, 5.17, 6.35, 5.0], [0, 0, 0, 0]),
        ([1.7, 3.6, 3.5, 3.2], [0, 0, 0, 0]),
        ([-0.6, 1.98, 1.75, 0.81, 2.82, 1.38], [0, 2, 3, 4, 5, 6]),
    ],
    ids=["eight times as fast", "the same with AdamW", "an eighth of the rows"],
)
def test_the_recorded_looks_at_a_real_learner_tell_a_fast_member_from_a_lazy_one(zs, withheld_rounds):
    claims = LargeClaims()
    assert [after_look(claims, z, provable=8.0) / EXCESS for z in zs] == withheld_rounds


@pytest.mark.parametrize("provable", [1.5, 3.0, 4.0])
def test_lucky_passes_do_not_confirm_an_eighth_of_the_work_and_chance_costs_honest_work_nothing(provable):
    def withheld_share(level, seed):
        claims = LargeClaims()
        zs = np.random.default_rng(seed).normal(level * provable, 1, 60)
        return [after_look(claims, z, provable) for z in zs][-1] / claims.excess

    assert np.median([withheld_share(0.37, seed) for seed in range(50)]) > 0.5
    assert max(withheld_share(0.9, seed) for seed in range(50)) == 0
