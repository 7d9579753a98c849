"""Repeats one member's round, and judges its update (docs/spec/audits.md, The verdict).

Most audits end after one replay, because the update agrees with it in directions that no other member has sent. That
test can only pass a member: others could spoil it by copying the member's update.

Otherwise the auditor *calibrates*, without using anything that others have sent in this round. It trains a *control* on
other samples, and from there a *twin* on the member's samples. The twin is an honest update with the worst handicaps of
a member: an optimizer and a residual that the replay lacks, and an average that arrives a whole round late. The member
fails only if it scores far below the twin.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from atoll.protocol.base.vectors import Floats
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.statements import units_in
from atoll.protocol.wire.messages import Span, Trained
from atoll.protocol.wire.transport import Transport

from .collection import Start
from .scores import Parts, Window, as_sent, cosine
from .trainer import Trainer

PASSING = 0.6
"""An update passes with this share of the twin's score. A score grows with the square root of the real work."""
FAILING = 0.5
"""It fails below this share. In between, the round is not judged."""
LOWEST_LEVEL = 0.1
"""A test in which the twin scores less cannot tell honest work from any other."""
MIN_VALUES = 2048
"""The fewest values of an update that can be judged. The cosine of noise then deviates by 0.02."""
CALIBRATION_LASTS = 16
"""The audits after which the honest level is measured again, because it drifts."""

Outcome = Literal["passed", "failed", "skipped"]


class Verdict(NamedTuple):
    """The result of one audit."""

    outcome: Outcome
    score: float = 0.0
    level: float = 0.0
    """What honest work scores in the test that has decided."""


class Levels(NamedTuple):
    """The scores of one update in the tests of a calibration."""

    resemblance: float
    """Its cosine with the replay. Noise, wrong gradients and old averages have none."""
    specificity: float
    """How much closer it is to the replay than to the control. Another member's update is not."""


@dataclass
class Calibration:
    """What the last twin has scored in the first test."""

    level: float = 1.0
    """Before there is a twin, this is the highest possible score."""
    age: int = CALIBRATION_LASTS
    """The audits since then."""


class Replay:
    """The audit of one member.

    Args:
        manifest: The chain's manifest.
        transport: Provides the threads.
        start: The state before the round, with the contributions.
        member: The member's index in the roster.
        trained: Its statement, which has been checked.
        random: The auditor's secret randomness.
    """

    def __init__(
        self,
        manifest: Manifest,
        transport: Transport,
        start: Start,
        member: int,
        trained: Trained,
        random: np.random.Generator,
    ) -> None:
        self._manifest = manifest
        self._offload = transport.offload
        self._start = start
        self._member = member
        self._trained = trained
        self._random = random
        self._windows = windows_of(member, start)
        self._sent = [window.sent[member] for window in self._windows]
        self._public = [window.public for window in self._windows]
        self.units = 0
        """The sample units on which the auditor has trained so far."""

    async def judge(self, trainer: Trainer, calibration: Calibration) -> Verdict:
        """Return the verdict, and renew ``calibration`` if a twin was needed. Raises like ``trainer.train``."""
        weights = [self._start.weights[window.place] for window in self._windows]
        spans = self._trained.spans
        outer_step = self._start.head.outer_step
        replay = _moves(weights, await self._train(trainer, self._start.weights, spans, outer_step))
        if not _is_finite(replay):
            return Verdict("skipped")
        score = await self._offload(cosine, self._sent, replay, self._known_without(self._member))
        calibration.age += 1
        level = calibration.level if calibration.age <= CALIBRATION_LASTS else 1.0
        if score >= PASSING * level:
            return Verdict("passed", score, level)

        previous_step = max(outer_step - self._manifest.round.fragments, 0)
        after_control = await self._train(trainer, self._start.weights, _following(spans), previous_step)
        control = _moves(weights, after_control)
        twin = _moves(after_control, await self._train(trainer, None, spans, outer_step))
        if not _is_finite(twin):
            return Verdict("skipped")
        return await self._offload(self._calibrated, replay, control, twin, calibration)

    async def _train(self, trainer: Trainer, weights: Floats | None, spans: Sequence[Span], outer_step: int) -> Parts:
        self.units += units_in(spans)
        after = await trainer.train(weights, spans, self._trained.steps, outer_step)
        return [after[window.place].copy() for window in self._windows]

    def _known_without(self, member: int) -> list[list[Floats]]:
        """Return the directions in each window that a member could have had without training."""
        return [
            [*window.public, *(sent for other, sent in window.sent.items() if other != member)]
            for window in self._windows
        ]

    def _calibrated(self, replay: Parts, control: Parts, twin: Parts, calibration: Calibration) -> Verdict:
        """Judge the update against a twin. CPU-heavy."""
        codec = get_codec(self._manifest.codec.format)
        feedback = 0.0 if codec.lossless else self._manifest.codec.error_feedback
        twin = [
            as_sent(own, earlier, codec, feedback, self._random) for own, earlier in zip(twin, control, strict=True)
        ]
        honest = self._levels(twin, replay, control)
        found = self._levels(self._sent, replay, control)
        # Copies could lower the twin's score in the first test, and would then let lazy members pass it.
        first_level = max(cosine(twin, replay, self._known_without(self._member)), honest.specificity)
        calibration.level = first_level if honest.specificity >= LOWEST_LEVEL else 1.0
        calibration.age = 0
        return verdict_of(found, honest)

    def _levels(self, update: Parts, replay: Parts, control: Parts) -> Levels:
        resemblance = cosine(update, replay, self._public)
        return Levels(resemblance, specificity=resemblance - cosine(update, control, self._public))


def verdict_of(found: Levels, honest: Levels) -> Verdict:
    """Judge an update by the test in which it does worst, among those that honest work clearly passes.

    On little data, a round sees nearly every example. Only the resemblance can then be tested.
    """
    tests = [(score, level) for score, level in zip(found, honest, strict=True) if level >= LOWEST_LEVEL]
    if not tests:
        return Verdict("skipped", found.resemblance, honest.resemblance)
    score, level = min(tests, key=lambda test: test[0] / test[1])
    if score >= PASSING * level:
        return Verdict("passed", score, level)
    return Verdict("failed" if score < FAILING * level else "skipped", score, level)


def windows_of(member: int, start: Start) -> list[Window]:
    """Return the windows in which a member's contribution is known."""
    return [window for window in start.windows.values() if member in window.sent]


def can_judge(member: int, start: Start) -> bool:
    """Return whether enough of a member's contribution is known. A small model needs only a quarter of its windows."""
    known = sum(window.size for window in windows_of(member, start))
    return known > 0 and known >= min(MIN_VALUES, sum(window.size for window in start.windows.values()) / 4)


def _following(spans: Sequence[Span]) -> list[Span]:
    """Return as many units as ``spans`` hold, just after them. They are like those even in sorted data."""
    return [Span(max(span.start + span.count for span in spans), units_in(spans))]


def _moves(before: Parts, after: Parts) -> Parts:
    """Return a pseudo-gradient."""
    return [old - new for old, new in zip(before, after, strict=True)]


def _is_finite(parts: Parts) -> bool:
    return all(np.isfinite(part).all() for part in parts)
