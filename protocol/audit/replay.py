"""Repeats one member's round, and judges its update (docs/spec/audits.md, The verdict).

Most audits end after one replay, because the update agrees with it in directions that no other member has sent. That
test can only pass a member: others could spoil it by copying the member's update.

Otherwise the auditor *calibrates*, without using anything that others have sent in this round. It trains a *control* on
other samples, and from there a *twin* on the member's samples. The twin is an honest update with the handicaps of a
member: an optimizer and a residual that the replay lacks, and an average that arrives a whole round late. The member
fails only if it scores far below the twin, in one of two tests:

- *Resemblance* is the cosine with the replay. Noise, wrong gradients and old averages have none.
- *Specificity* is how much closer the update is to the replay than to a control. Another member's update is no closer.
  It grows with the square root of the real work. A failure needs a second control, which also shows how much such
  scores scatter in this run.

A large claim is first *screened* on a part of each step's samples. That can only fail it, and keeps a member that sends
noise from gaining time by the size of its claim.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from atoll.protocol.base.vectors import Floats
from atoll.protocol.codecs import MAX_MAGNITUDE, get_codec
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.statements import first_units, last_units, units_in
from atoll.protocol.wire.messages import Span, Trained
from atoll.protocol.wire.transport import Transport

from .collection import Start
from .scores import Cosines, Parts, Window, as_sent, cosines, overall
from .trainer import Trainer

CLEARLY = 0.75
"""An update passes the first test with this share of the score that the last twin had in it."""
RESEMBLANCE = (0.2, 0.3)
"""The shares of the twin's score below which an update fails, and from which it passes. In between, the round is not
judged. They are low, because the twin's optimizer is nearly as fresh as the replay's, which makes those two alike."""
SPECIFICITY = (0.55, 0.65)
LOWEST_LEVEL = 0.1
"""A test in which the twin scores less cannot tell honest work from any other."""
LOWEST_SCREEN_LEVEL = 0.05
"""The same for a screen, whose level is a lower bound."""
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


def verdict_of(score: float, level: float, limits: tuple[float, float], scatter: float = 0.0) -> Verdict:
    """Compare a score with the twin's ``level``. It fails only if it would also with ``scatter`` added."""
    fails_below, passes_from = limits
    if score >= passes_from * level:
        return Verdict("passed", score, level)
    return Verdict("failed" if score + scatter < fails_below * level else "skipped", score, level)


@dataclass
class Calibration:
    """What the last twin has scored. Before there is one, only an update that is nearly its replay can be judged."""

    first_score: float = 1.0
    resemblance: float = 0.0
    scatter: float = 0.0
    """How far the cosines between a replay and two controls have lain apart. It is large in short rounds."""
    age: int = 0
    """The audits since the last twin."""

    def grow_old(self) -> None:
        self.age += 1
        if self.age > CALIBRATION_LASTS:
            self.first_score = 1.0
            self.resemblance = 0.0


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
        self._weights = [start.weights[window.place] for window in self._windows]
        self._replay: Parts = []
        self.units = 0
        """The sample units on which the auditor has trained so far."""

    async def judge(self, trainer: Trainer, calibration: Calibration, *, is_decisive: bool) -> Verdict:
        """Return the verdict, and renew ``calibration`` if a twin was needed. Raises like ``trainer.train``.

        ``is_decisive`` says that a failure would name the member. It then needs a twin of this very round.
        """
        try:
            self._replay = await self._fresh_update(trainer, self._trained.spans)
            calibration.grow_old()
            score = await self._offload(self._first_score, self._sent)
            if score >= CLEARLY * calibration.first_score:
                return Verdict("passed", score, calibration.first_score)
            resemblance = self._cosine(self._sent, self._replay)
            verdict = verdict_of(resemblance, calibration.resemblance, RESEMBLANCE)
            if verdict.outcome == "failed" and verdict.level >= LOWEST_LEVEL and not is_decisive:
                return verdict
            return await self._calibrate(trainer, calibration, resemblance)
        except _Diverged:
            return Verdict("skipped")

    async def screen(
        self, trainer: Trainer, calibration: Calibration, share: float, *, is_decisive: bool
    ) -> Verdict | None:
        """Return a failure if the update does not resemble a replay of ``share`` of its samples, and otherwise None.

        The statement must be the result of :func:`thinned`. The other arguments are those of :meth:`judge`.
        """
        expected = math.sqrt(share)  # Honest work resembles a part of itself at least so much.
        fails_below, _ = RESEMBLANCE
        try:
            self._replay = await self._fresh_update(trainer, self._trained.spans)
            resemblance = self._cosine(self._sent, self._replay)
            needs_twin = is_decisive or calibration.resemblance < LOWEST_LEVEL
            if needs_twin and resemblance < fails_below * expected:
                _, twin = await self._control_and_twin(trainer)
                calibration.resemblance = self._cosine(twin, self._replay)
        except _Diverged:
            return None
        verdict = verdict_of(resemblance, expected * calibration.resemblance, RESEMBLANCE)
        return verdict if verdict.outcome == "failed" and verdict.level >= LOWEST_SCREEN_LEVEL else None

    async def _calibrate(self, trainer: Trainer, calibration: Calibration, resemblance: float) -> Verdict:
        """Judge the update against a twin."""
        control, twin = await self._control_and_twin(trainer)

        # The twin carries this control's momentum, so its own specificity would be too low. Until there is a second
        # control, the level is the part of its resemblance that the control does not share with the replay.
        shared = np.clip(self._cosines(control, self._replay), 0, 1)
        level = overall(self._cosines(twin, self._replay) * (1 - shared), self._replay)
        # Copies could lower the twin's first score, and lazy members would then pass that test.
        first_score = max(await self._offload(self._first_score, twin), level)
        calibration.first_score = first_score if level >= LOWEST_LEVEL else 1.0
        calibration.resemblance = self._cosine(twin, self._replay)
        calibration.age = 0

        if calibration.resemblance < LOWEST_LEVEL:
            return Verdict("skipped", resemblance, calibration.resemblance)
        general = verdict_of(resemblance, calibration.resemblance, RESEMBLANCE)
        # On little data, a round sees nearly every example. Only the resemblance can then be tested.
        if general.outcome == "failed" or level < LOWEST_LEVEL:
            return general
        with_control = self._cosine(self._sent, control)
        specific = verdict_of(resemblance - with_control, level, SPECIFICITY)
        if specific.outcome == "passed":
            return specific

        second = await self._fresh_update(trainer, _following(_following(self._trained.spans)))
        level = min(level, calibration.resemblance - self._cosine(twin, second))
        if level < LOWEST_LEVEL:
            return general
        among = [self._cosine(*pair) for pair in itertools.combinations([self._replay, control, second], 2)]
        scatter = max(among) - min(among)
        # Three cosines can agree by chance, so the scatter of earlier audits fades only slowly.
        calibration.scatter = max(scatter, (calibration.scatter + scatter) / 2)
        score = resemblance - (with_control + self._cosine(self._sent, second)) / 2
        return verdict_of(score, level, SPECIFICITY, calibration.scatter)

    # --- training

    async def _control_and_twin(self, trainer: Trainer) -> tuple[Parts, Parts]:
        """Train two rounds in a row, and return the first one's pseudo-gradient and the second's contribution."""
        outer_step = self._start.head.outer_step
        previous_step = max(outer_step - self._manifest.round.fragments, 0)
        after_control = await self._train(trainer, self._start.weights, _following(self._trained.spans), previous_step)
        control = _moves(self._weights, after_control)
        twin = _moves(after_control, await self._train(trainer, None, self._trained.spans, outer_step))
        return control, await self._offload(self._as_sent, twin, control)

    async def _fresh_update(self, trainer: Trainer, spans: Sequence[Span]) -> Parts:
        """Return the pseudo-gradient of a round from the global weights, with a fresh optimizer."""
        after = await self._train(trainer, self._start.weights, spans, self._start.head.outer_step)
        return _moves(self._weights, after)

    async def _train(self, trainer: Trainer, weights: Floats | None, spans: Sequence[Span], outer_step: int) -> Parts:
        self.units += units_in(spans)
        after = await trainer.train(weights, spans, self._trained.steps, outer_step)
        parts = [after[window.place].copy() for window in self._windows]
        if not all(np.abs(part).max() < MAX_MAGNITUDE / 4 for part in parts):  # NaN fails this too.
            raise _Diverged
        return parts

    def _as_sent(self, twin: Parts, control: Parts) -> Parts:
        codec = get_codec(self._manifest.codec.format)
        feedback = 0.0 if codec.lossless else self._manifest.codec.error_feedback
        pairs = zip(twin, control, strict=True)
        return [as_sent(delta, earlier, codec, feedback, self._random) for delta, earlier in pairs]

    # --- scores

    def _first_score(self, update: Parts) -> float:
        """Return an update's cosine with the replay, apart from all that it could have had without training."""
        known = [
            [*window.public, *(sent for other, sent in window.sent.items() if other != self._member)]
            for window in self._windows
        ]
        return overall(cosines(update, self._replay, known), self._replay)

    def _cosines(self, first: Parts, second: Parts) -> Cosines:
        return cosines(first, second, [window.public for window in self._windows])

    def _cosine(self, first: Parts, second: Parts) -> float:
        return overall(self._cosines(first, second), self._replay)


class _Diverged(Exception):
    """The auditor's own training has left the range of the codecs, so it shows nothing about the member."""


def thinned(trained: Trained, share: float, random: np.random.Generator) -> Trained:
    """Return a statement with about ``share`` of each step's units, at least one, from a random place in the step."""
    units = units_in(trained.spans)
    spans: list[Span] = []
    for step in range(trained.steps):
        first = step * units // trained.steps
        size = (step + 1) * units // trained.steps - first
        kept = max(round(share * size), 1)
        stop = first + int(random.integers(kept, size + 1))
        spans += last_units(first_units(trained.spans, stop), kept)
    return Trained(trained.steps, tuple(spans))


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
