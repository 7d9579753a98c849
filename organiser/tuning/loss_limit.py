"""Holds a run without a date to the loss of its plan. Nobody has asked it to hurry, so it may not pay for speed.

A faster choice that would raise the loss needs the further tokens that make up for it. If the budget is fixed, it is
ruled out, and further nodes stand by.
"""

import math
from dataclasses import dataclass, replace
from functools import cached_property

from atoll.node.data.schedule import MANY_EPOCHS
from atoll.organiser.drafts.scaling import crowding, is_pretraining
from atoll.organiser.planning.learning import batch_cost
from atoll.organiser.planning.traffic_budget import EQUAL_LOSS
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.recruiting import has_own_loop

from .choices import Choice
from .forecast import Forecast, Forecaster

NOTABLE = 0.05
"""The least share of the rest that is added to the budget for new seats, or saved in time for other settings."""
LAST_SHARE = 0.1
"""In this share of a run's tokens, fewer seats would mend too little to be worth a change."""
WITHIN_PLAN = "Tuned within the plan."
"""Opens the reason that ``atoll run tune`` signs. If that made a new plan, each call could raise the loss again."""


def plan_of(phase: Phase) -> Manifest:
    """Return the settings that the owner chose last."""
    chosen = phase.owners
    while chosen.previous is not None and not _is_new_plan(chosen, chosen.previous):
        chosen = chosen.previous.owners
    return chosen.manifest


def _is_new_plan(phase: Phase, previous: Phase) -> bool:
    """Return whether the owner has made a choice. A ban or a new permission only repeats the settings in force."""
    is_tuning = phase.transition is not None and phase.transition.reason.startswith(WITHIN_PLAN)
    return not is_tuning and _decisions(phase.manifest) != _decisions(previous.manifest)


def _decisions(manifest: Manifest) -> tuple[Choice, float, int]:
    return Choice.of(manifest), manifest.round.every, manifest.budget.rounds


@dataclass(frozen=True)
class LossLimit:
    """The loss of a run's plan, and the tokens with which other choices keep it. Losses are shares of the plan's."""

    forecaster: Forecaster
    plan: Manifest
    """See :func:`plan_of`."""
    epoch: float | None
    """As :attr:`.ending.Ending.epoch`. It is None if the budget is fixed."""

    @cached_property
    def _planned(self) -> Forecast:
        """The forecast for the plan's settings and number of nodes, on the measured links."""
        choice = Choice.of(self.plan)
        # A plan does not count on the usual spare seats, but on those that the owner has chosen.
        is_usual = choice.max_group == self.forecaster.manifest.first.round.max_group and not crowding(self.plan)
        if self.plan.has_seats and is_usual:
            choice = replace(choice, max_group=choice.nodes)
        return self.forecaster.forecast(choice)

    @cached_property
    def _tokens(self) -> float:
        return self.forecaster.tokens_done + self.forecaster.current.tokens_left

    @cached_property
    def _planned_tokens(self) -> float:
        if not self.plan.round_tokens:
            return self._tokens
        return self._tokens * _budget_tokens(self.plan) / _budget_tokens(self.forecaster.manifest)

    def excess(self, forecast: Forecast, added: float = 0.0) -> float:
        """Return by how much the final loss exceeds the plan's, with a choice and so many further tokens."""
        tokens = self._tokens + added
        settings = self._cost(forecast, tokens) - self._cost(self._planned, self._planned_tokens)
        return settings + self.forecaster.budget_effect(self._planned_tokens, tokens)

    def _cost(self, forecast: Forecast, tokens: float) -> float:
        manifest = self.forecaster.manifest
        if not (manifest.batch and is_pretraining(manifest.model)):
            return forecast.loss_cost
        step_tokens = manifest.round_tokens / manifest.round.inner_steps * forecast.choice.nodes / manifest.round.nodes
        return forecast.loss_cost + batch_cost(step_tokens, tokens)

    @cached_property
    def is_crowded(self) -> bool:
        """Whether the nodes beyond the planned ones take the run over its limit."""
        forecaster = self.forecaster
        current = forecaster.current
        has_more_nodes = current.prediction.replicas > self._planned.prediction.replicas
        if not (has_more_nodes and forecaster.manifest.has_seats and is_pretraining(forecaster.manifest.model)):
            return False
        return current.tokens_left > LAST_SHARE * self._tokens and self.excess(current) > EQUAL_LOSS

    def allows(self, forecast: Forecast) -> bool:
        """Return whether a choice, with its :meth:`added_tokens`, keeps the loss."""
        return self.excess(forecast, self.added_tokens(forecast)) <= self._highest

    @cached_property
    def _highest(self) -> float:
        """The highest :meth:`excess`. A run that is beyond it, as for its traffic budget, may only get no worse."""
        if self.is_crowded:
            return EQUAL_LOSS
        now = self.excess(self.forecaster.current)
        return max(min(now, 0.0) + EQUAL_LOSS, now)

    def added_tokens(self, forecast: Forecast) -> float:
        """Return the tokens that a choice adds to the budget, as far as the data reaches and the run ends no later.

        New seats fill the time that they save. Other choices get what makes up for their loss.
        """
        current = self.forecaster.current
        if forecast.choice.max_group > current.choice.max_group:
            filling = min(forecast.speed * (current.seconds_left - forecast.seconds_left), self._spare_tokens)
            if filling >= NOTABLE * forecast.tokens_left:
                return filling
        excess = self.excess(forecast)
        if excess <= self._highest:
            return 0.0
        # Tokens teach the less the more there are, so the aim lies below the limit.
        needed = self._tokens * math.expm1(min((excess - self._highest + EQUAL_LOSS) / forecast.loss_exponent, 10))
        allowed_seconds = (self._planned if self.is_crowded else current).seconds_left / (1 + NOTABLE)
        affordable = min(forecast.speed * (allowed_seconds - forecast.seconds_left), self._spare_tokens)
        return max(min(needed, affordable), 0.0)

    @cached_property
    def _spare_tokens(self) -> float:
        """The most tokens that may be added."""
        manifest = self.forecaster.manifest
        # A fine-tuning run has as many epochs as its organiser wants, and more would not make it better.
        is_scalable = is_pretraining(manifest.model) and not has_own_loop(manifest)
        if self.epoch is None or math.isinf(self.epoch) or not is_scalable:
            return 0.0
        most = MANY_EPOCHS * self.epoch
        if manifest.tuning.server:  # The permission would cut the tokens, but leave the settings that need them.
            most = min(most, manifest.tuning.max_tokens)
        return max(most - self._tokens, 0.0)


def _budget_tokens(manifest: Manifest) -> float:
    """Return the tokens of the whole run with the budget of this phase."""
    rounds_left = (manifest.regular_steps - manifest.start.head.outer_step) / manifest.round.fragments
    return manifest.start.tokens + rounds_left * manifest.round_tokens
