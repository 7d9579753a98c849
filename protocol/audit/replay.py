"""Repeats one member's round, and judges its update (docs/spec/audits.md, The verdict).

Most audits end after one replay, because the update agrees with it in directions that no other member has sent. That
test can only pass a member: others could spoil it by copying the member's update.

Otherwise the auditor *calibrates*, without using anything that others have sent in this round. It trains a *control* on
other samples, and from there a *twin* on the member's samples. The twin is an honest update with the handicaps of a
member: an optimizer and a residual that the replay lacks, and an average that arrives a whole round late. The member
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
from .scores import Parts, Window, as_sent, cosines, overall
from .trainer import Trainer

CLEARLY = 0.75
"""An update passes the first test with this share of the score that the last twin had in it."""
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


class Test(NamedTuple):
    """A comparison with a twin. Between the two shares of its ``level``, the round is not judged."""

    score: float
    level: float
    fails_below: float
    passes_from: float

    @property
    def outcome(self) -> Outcome:
        if self.score >= self.passes_from * self.level:
            return "passed"
        return "failed" if self.score < self.fails_below * self.level else "skipped"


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
        score = await self._offload(self._first_score, self._sent, replay)
        calibration.age += 1
        level = calibration.level if calibration.age <= CALIBRATION_LASTS else 1.0
        if score >= CLEARLY * level:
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

    def _first_score(self, update: Parts, replay: Parts) -> float:
        """Return an update's cosine with the replay, apart from all that it could have had without training."""
        known = [
            [*window.public, *(sent for other, sent in window.sent.items() if other != self._member)]
            for window in self._windows
        ]
        return overall(cosines(update, replay, known), replay)

    def _calibrated(self, replay: Parts, control: Parts, twin: Parts, calibration: Calibration) -> Verdict:
        """Judge the update against a twin. CPU-heavy."""
        codec = get_codec(self._manifest.codec.format)
        feedback = 0.0 if codec.lossless else self._manifest.codec.error_feedback
        twin = [
            as_sent(own, earlier, codec, feedback, self._random) for own, earlier in zip(twin, control, strict=True)
        ]
        sent_with_replay = cosines(self._sent, replay, self._public)
        twin_with_replay = cosines(twin, replay, self._public)
        # Noise, wrong gradients and old averages do not resemble the replay at all. The limits are low, because the
        # twin's optimizer is nearly as fresh as the replay's, which makes those two more alike.
        resemblance = Test(overall(sent_with_replay, replay), overall(twin_with_replay, replay), 0.2, 0.3)
        # Another member's update is no closer to the replay than to the control. This score grows with the square root
        # of the real work, so a quarter of it fails. The twin carries the control's momentum, and cannot take this
        # test itself. Its level is the part of its resemblance that the control does not share with the replay.
        shared = np.clip(cosines(control, replay, self._public), 0, 1)
        specific = sent_with_replay - cosines(self._sent, control, self._public)
        specificity = Test(overall(specific, replay), overall(twin_with_replay * (1 - shared), replay), 0.55, 0.65)

        # Copies could lower the twin's score in the first test, which would then pass lazy members.
        first_level = max(self._first_score(twin, replay), specificity.level)
        calibration.level = first_level if specificity.level >= LOWEST_LEVEL else 1.0
        calibration.age = 0
        return verdict_of([specificity, resemblance])


def verdict_of(tests: Sequence[Test]) -> Verdict:
    """Return the worst outcome of the tests that honest work clearly passes, with the figures of the first such test.

    On little data, a round sees nearly every example. Only the resemblance can then be tested.
    """
    telling = [test for test in tests if test.level >= LOWEST_LEVEL]
    if not telling:
        return Verdict("skipped", tests[-1].score, tests[-1].level)
    worst = min(telling, key=lambda test: ("failed", "skipped", "passed").index(test.outcome))
    return Verdict(worst.outcome, worst.score, worst.level)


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
