"""The rounds of a run and how long they take on a link, known before it: what schedules of learning rates span, and
what rows that are equal in wall time get their rounds from."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, cast

import numpy as np
import torch

from atoll.node.training.learner import Learner
from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.codecs.base import Codec
from atoll.protocol.diloco.lowrank import LowRankLayout
from atoll.protocol.rules.manifest import Manifest

from .link import ROUND_TRIPS, Link, wall_times
from .scenario import Scenario
from .simulate import Floats, Simulation, groups, run_ticks


class _Idler:
    """In a learner's place: inner steps are counted, and change nothing."""

    def __init__(self, tokens_per_step: int) -> None:
        self.host = torch.zeros(0)
        self.tokens_per_step = tokens_per_step
        self.in_vain = 0


class Timetable(Simulation):
    """The rounds of a run without its training: the simulation itself, of a model without parameters, with messages as
    long as those of the real one. For codecs whose lengths do not depend on the values (:func:`unforeseen`)."""

    def __init__(self, manifest: Manifest, scenario: Scenario, seed: int, rounds: int) -> None:
        super().__init__(manifest, scenario, seed, lambda done, total: None)
        step_tokens = self.inner.batch * self.model.context
        self.ticks = run_ticks(scenario, rounds, manifest.round, step_tokens)

    def go(self) -> None:
        """From the start to the end."""
        self.begin()
        self.lowrank = None  # there are no matrices
        for now in range(1, self.ticks + 1):
            self.tick(now)

    def seconds(self, link: Link) -> float:
        """Wall time of the whole run. Needs ``scenario.step_time``."""
        assert self.scenario.step_time is not None
        self.go()
        return wall_times([self.ticks], self.traffic.transfers, self.scenario.step_time, link, ROUND_TRIPS)[0]

    def _start(self) -> Floats:
        return np.zeros(0, np.float32)

    def _learner(self, host: Floats, batch: int | None = None) -> Learner:
        return cast(Learner, _Idler((batch or self.inner.batch) * self.model.context))

    def _estimate(self, layout: LowRankLayout) -> int:
        return layout.rank

    def _step(self, learner: Learner, outer: int, steps: int) -> int:
        return learner.tokens_per_step

    def _renew(self, learner: Learner) -> None:
        pass

    def _packed(self, chunk: slice, x: Floats, codec: Codec) -> bytes:
        return b""

    def _unpacked(self, chunk: slice, payload: bytes, codec: Codec) -> Floats:
        return self._start()

    def _means(self, fragment: int, *_: Any) -> list[Floats]:
        return [self._start() for _ in self.fragments[fragment]]

    def _fragments(self) -> list[list[slice]]:
        """One empty chunk each, at the fragment's number."""
        self.chunks = super()._fragments()
        self.sizes = dict[int, tuple[int, int]]()
        return [[slice(number, number)] for number in range(len(self.chunks))]

    def _sizes(self, chunks: Sequence[slice], entered: Any) -> tuple[int, int]:
        number = chunks[0].start
        if number not in self.sizes:
            counts = [self._travelling(chunk) for chunk in self.chunks[number]]
            self.sizes[number] = (
                sum(self.codec.encoded_size(n) for n in counts), sum(self.averages.encoded_size(n) for n in counts)
            )  # fmt: skip
        return self.sizes[number]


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
