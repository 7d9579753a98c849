"""A peer that dies in a round costs the others one failure timeout and one repetition of the round."""

import functools

import pytest

from ... import kills
from ...kills import Calm, Setting
from ...support.pairwise import every_pair


@functools.cache
def _calm(setting: Setting) -> Calm:
    return kills.calm(setting)


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("victim", "kind", "phase", "at"), every_pair(kills.VICTIMS, kills.KINDS, kills.PHASES, [0.2, 0.6])
)
def test_the_next_commit_comes_within_two_rounds_and_one_failure_timeout(
    victim: str, kind: str, phase: str, at: float
) -> None:
    """Whatever waits for the dead waits from its last word on, one after another or not: the call for its answer, the
    member for the seal, the leader for its averages, and who averages its part anew for its contribution."""
    setting = Setting(4, seed=1)
    found = kills.death(setting, _calm(setting), phase, kind, victim, at)
    print(f"{found.seconds:.1f} s, {found.allowed:.1f} s allowed, {found.of_bound:.0%} of the bound")
    assert found.seconds <= found.allowed
