"""Fits the rest of a live run to its date, and says when the budget is so far off that it has to change."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from atoll.node.data.schedule import MANY_EPOCHS
from atoll.node.models.config import InnerConfig
from atoll.node.organiser.drafts.scaling import SMALL, is_pretraining
from atoll.node.training.schedule import WSD_DECAY, schedule_progress

from ..learning import loss_at_date
from .forecast import Forecast, Forecaster

DRIFT = 0.1
"""The share of the time to the date by which the end may be off. Measurements vary, and there is time to correct it."""
PRECISION = 0.025
"""The share of the run's past time by which the end may always be off. That is half of the promised 5 %."""
PRECISION_ROUNDS = 1.5
"""The same in rounds. A change loses one, and the budget counts whole ones."""
DECAY_ROUNDS = 3
"""The fewest rounds to which the rest is cut, so that the learning rate still decays when the date is upon a run."""
LULL = 1.25
"""A run is in a lull if it has trained this many times as fast as it does now, on average since its last change."""
USUAL_INTERVAL = 6 * 3600.0
"""The seconds for which a change that is not urgent may have to wait."""


@dataclass(frozen=True)
class TimeLeft:
    """Where a run stands in its time, in seconds."""

    seconds: float
    """The time to the date, which is negative once that has passed."""
    elapsed: float = 0.0
    """The time for which the run has lasted at least."""
    mean_speed: float = 0.0
    """The tokens per second since the last change, or 0 if that is unknown."""

    @property
    def duration(self) -> float:
        return self.elapsed + max(self.seconds, 0.0)


@dataclass(frozen=True)
class Ending:
    """The date of a measured run, and the tokens that its data still allows."""

    forecaster: Forecaster
    time: TimeLeft
    epoch: float | None
    """The tokens of one pass over the data. It is infinite if the nodes bring their own, and None if it is unknown."""

    @property
    def max_tokens(self) -> float:
        """The most tokens that the rest may have. A larger budget that the run already has is not cut for its data."""
        allowed = MANY_EPOCHS * (self.epoch or 0.0) - self.forecaster.tokens_done
        return max(allowed, self.forecaster.current.tokens_left)

    def with_any_data(self) -> Ending:
        return replace(self, epoch=math.inf)

    def fit(self, forecast: Forecast) -> Forecast:
        """Return a forecast with the budget that ends on the date, or earlier if the data is used up."""
        round_seconds = forecast.seconds_left / forecast.rounds_left
        usable = self.time.seconds - self.forecaster.round_seconds  # A change loses the round in flight.
        shortest = min(DECAY_ROUNDS * round_seconds, forecast.seconds_left)
        seconds = min(max(usable, shortest), self.max_tokens / forecast.speed)
        factor = seconds / forecast.seconds_left
        fitted = replace(
            forecast, seconds_left=seconds, rounds_left=factor * forecast.rounds_left, budget_factor=factor
        )
        return replace(fitted, loss_cost=self._loss_cost(fitted), loss_exponent=self._loss_exponent)

    @property
    def _loss_exponent(self) -> float:
        """The value of further tokens on the date, at the present speed."""
        tokens_left = self.forecaster.current.speed * max(self.time.seconds, 0.0)
        return self.forecaster.loss_exponent(min(tokens_left, self.max_tokens))

    @property
    def is_off(self) -> bool:
        """Whether the present settings and budget end the run too far from where they should."""
        current = self.forecaster.current
        wanted = self.fit(current).seconds_left
        tolerance = max(DRIFT * wanted, PRECISION * self.time.elapsed, PRECISION_ROUNDS * self.forecaster.round_seconds)
        return abs(current.seconds_left - wanted) > tolerance

    @property
    def is_in_lull(self) -> bool:
        return self.time.mean_speed > LULL * self.forecaster.current.speed

    @property
    def is_urgent(self) -> bool:
        """Whether waiting would start the decay too early, which cannot be undone, or leave it too little time."""
        if not self.is_off:
            return False
        if self.fit(self.forecaster.current).budget_factor > 1:
            return self._seconds_to_decay() < USUAL_INTERVAL
        return self.time.seconds - USUAL_INTERVAL < WSD_DECAY * self.time.duration

    def _seconds_to_decay(self) -> float:
        """Return the time until the schedule reaches its last fifth, with the present budget and pace."""
        manifest = self.forecaster.manifest
        progress = 1 - self.forecaster.planned_rounds_left * manifest.round.fragments / manifest.regular_steps
        schedule_left = 1 - schedule_progress(InnerConfig.from_table(manifest.inner), progress)
        if schedule_left <= WSD_DECAY:
            return 0.0
        return self.forecaster.current.seconds_left * (1 - WSD_DECAY / schedule_left)

    def _loss_cost(self, forecast: Forecast) -> float:
        """Return the share by which the loss at the date exceeds that of one process, had the run always been so."""
        prediction = forecast.prediction
        settings = prediction.settings
        seats = prediction.replicas
        tokens = self.forecaster.tokens_done + forecast.tokens_left
        step_tokens = prediction.step_tokens * (settings.nodes or seats) / seats
        steps = tokens / step_tokens
        rounds = forecast.rounds_left * tokens / forecast.tokens_left
        loss = loss_at_date(
            seats=seats,
            batch=step_tokens / seats,
            steps=steps,
            inner_steps=steps / rounds,
            delay=prediction.delay,
            codec=settings.format,
            # See :func:`..flaws.largest_step`.
            has_batch_limit=is_pretraining(self.forecaster.manifest.model) and prediction.job.shape.trained > SMALL,
            exponent=self._loss_exponent,
        )
        return math.log(loss) + self._loss_exponent * math.log(tokens)
