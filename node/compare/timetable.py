"""Predicts a run's number of rounds and its wall time without training.

The number of rounds sets the length of the learning-rate schedule. The wall time decides how many rounds a row gets
when it must take as long as its reference.
"""

from __future__ import annotations

import math
from functools import lru_cache

from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.rules.manifest import Manifest

from .link import ROUND_TRIPS, Link, wall_times
from .scenario import Scenario
from .scheduler import Counters, Round, Scheduler
from .ticks import groups


class Timetable(Scheduler[Counters]):
    """Schedules the rounds of a run and counts their traffic, without a model.

    The traffic is exact only for codecs with a fixed payload size (see :func:`unforeseen`).
    """

    def __init__(self, manifest: Manifest, scenario: Scenario, seed: int, rounds: int) -> None:
        super().__init__(manifest, scenario, seed, rounds)
        self.sizes: dict[int, tuple[int, int]] = {}
        """The bytes of one contribution and of the average, by fragment."""

    def go(self) -> None:
        """Run all ticks."""
        self.begin()
        for now in range(1, self.ticks + 1):
            self.tick(now)

    def seconds(self, link: Link) -> float:
        """Run all ticks and return the wall time on ``link``. Requires ``scenario.step_time``."""
        assert self.scenario.step_time is not None
        self.go()
        return wall_times([self.ticks], self.traffic.transfers, self.scenario.step_time, link, ROUND_TRIPS)[0]

    def _new_peer(self, counters: Counters) -> Counters:
        return counters

    def _sizes(self, fragment: int, flight: Round) -> tuple[int, int]:
        if fragment not in self.sizes:
            self.sizes[fragment] = self._fixed_size(fragment, self.codec), self._fixed_size(fragment, self.averages)
        return self.sizes[fragment]


def unforeseen(manifest: Manifest, scenario: Scenario) -> str:
    """Why nobody can say beforehand how long such a run takes; empty: one can."""
    if scenario.real:
        return "how long real nodes take is known when they are over"
    if scenario.method == "data-parallel":
        return "data-parallel training is compared at equal tokens or steps"
    codec = manifest.codec.name
    if scenario.rank or manifest.codec.window or not (get_codec(codec).fixed and averages_codec(codec).fixed):
        what = (
            "scenario.rank" if scenario.rank
            else "manifest.codec.window" if manifest.codec.window
            else f'manifest.codec.name = "{codec}"'
        )  # fmt: skip
        return f"with {what} the length of a message is known when it is sent"
    return ""


def draws(scenario: Scenario, seed: int) -> int:
    """The seed where one draws something, else 0: for the rounds of a run all seeds are alike then."""
    return seed if scenario.lost or scenario.void else 0


def rounds_made(manifest: Manifest, scenario: Scenario, seed: int, planned: int) -> int:
    """The rounds, of each fragment, that there are in a run as long as so many take if nothing happens.

    Nodes end when their rounds are done, so that schedules of learning rates end there, too. Here the time is given,
    and there are more rounds where contributions that were lost come at once again, or fewer where rounds come to
    nothing, peers are dead, or what was trained during an overlap is lost.
    """
    rules = manifest.round
    calm = not (
        scenario.lost or scenario.void or scenario.deaths or scenario.speeds or rules.max_group < scenario.peers
    )
    calm &= rules.by == "steps" and not (rules.overlap and rules.merge == "overwrite")
    if calm or scenario.real or scenario.method == "data-parallel":
        return planned  # counting takes seconds where runs are long
    return _rounds_made(manifest, scenario, draws(scenario, seed), planned)


@lru_cache(maxsize=4096)
def _rounds_made(manifest: Manifest, scenario: Scenario, seed: int, planned: int) -> int:
    run = Timetable(manifest, scenario, seed, planned)
    run.go()
    return max(run.commits // len(run.fragments), 1)


@lru_cache(maxsize=4096)
def run_seconds(manifest: Manifest, scenario: Scenario, seed: int, link: Link, rounds: int) -> float:
    """Wall time of a run of so many rounds."""
    return Timetable(manifest, scenario, seed, rounds).seconds(link)


@lru_cache(maxsize=4096)
def rounds_within(manifest: Manifest, scenario: Scenario, seed: int, link: Link, seconds: float) -> int:
    """The most rounds that are over within this wall time; 0: not even one."""
    each = groups(scenario, manifest.round)
    low, high, count = 0, math.inf, 16
    while high - low > 1:
        took = run_seconds(manifest, scenario, seed, link, count * each)
        if took <= seconds * (1 + 1e-9):
            low = count
        else:
            high = count
        # rounds take about as long as one another
        count = int(min(max(count * seconds / took, low + 1), high - 1))
    return low * each
