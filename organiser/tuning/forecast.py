"""Predicts the rest of a live run with other settings. The planner's model is first fitted to what the run does now."""

import math
from dataclasses import dataclass, replace

from atoll.node.lookup.survey import Survey
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.learning import loss_cost, loss_exponent, token_value
from atoll.organiser.planning.prediction import Prediction, predict

from .choices import Choice
from .swarm import Swarm

MAX_LINK_ERROR = 8.0
"""The most by which the measured time of the averaging may correct the stated rates, in either direction."""
CLOSE = 0.05
"""The stated rates stand if they explain the measured time of the averaging within this share."""
FITTING_STEPS = 10
"""How often the search for the factor on the stated rates halves its interval."""
MAX_LOSS_ERROR = 2.0
"""The most by which the measured loss of compute may scale the predicted one. Any further loss is taken to stay."""
FULL = 0.8
"""The server counts as the limit if it is busy for this share of a round's transfers."""
LATENCY_SHARE = 0.05
"""A round trip is taken to last at most this share of the measured averaging, so that a local run has short ones."""


@dataclass(frozen=True)
class Server:
    """The bytes per second that the run's server relays, and at which it helps."""

    relay: float
    helper: float


@dataclass(frozen=True)
class Forecast:
    """The rest of a run with one choice of settings."""

    choice: Choice
    prediction: Prediction
    speed: float
    """The tokens per second that reach the model."""
    merged_share: float
    """The share of the compute of all present nodes that reaches the model."""
    seconds_left: float
    rounds_left: float
    loss_cost: float
    """See :func:`..learning.loss_cost`."""
    loss_exponent: float
    """See :func:`..learning.loss_exponent`. Forecasts that are compared have the same."""
    budget_factor: float = 1.0
    """The factor on the budget that is left, with which the run ends on its date."""

    @property
    def tokens_left(self) -> float:
        return self.speed * self.seconds_left

    @property
    def learning_speed(self) -> float:
        return self.speed * token_value(self.loss_cost, self.loss_exponent)


class Forecaster:
    """The planner's model of a surveyed run, which must have a node with a seat."""

    def __init__(self, survey: Survey, swarm: Swarm) -> None:
        self.survey = survey
        self.swarm = swarm
        self.manifest = survey.manifest
        self.server = Server(survey.relay, survey.helper if survey.manifest.round.helpers else 0.0)
        # Each round makes up for the tokens that earlier ones have lacked.
        self._has_token_budget = self.manifest.round.by == "tokens"
        self._choice = Choice.of(self.manifest)
        self._batch = InnerConfig.from_table(self.manifest.inner).batch
        self._context = read_model_table(self.manifest.model).context
        self._link_factor = self._fit_links()
        self._now = self._predict(self._choice, self.server, self._link_factor)
        self.current = self.forecast(self._choice)

    @property
    def planned_rounds_left(self) -> float:
        """The rounds that are left of the budget, at their planned length."""
        steps = self.manifest.regular_steps - self.survey.testimony.window.commits[-1].outer_step
        return max(steps, 0) / self.manifest.round.fragments

    @property
    def tokens_done(self) -> int:
        return self.survey.testimony.window.commits[-1].tokens

    @property
    def total_steps(self) -> float:
        """The inner steps of the whole run, if it had always had its present batch."""
        return self.planned_rounds_left * self.manifest.round.inner_steps * self._run_length()

    @property
    def round_seconds(self) -> float:
        """The measured length of a round."""
        return self.survey.use.seconds / self.survey.use.rounds

    @property
    def is_server_full(self) -> bool:
        """Whether the server sets the pace. The rates of the nodes then only show their parts of its rate."""
        return self.server.relay > 0 and self._now.round.server >= FULL * self._now.round.transfer

    def forecast(self, choice: Choice, server: Server | None = None) -> Forecast:
        """Return the forecast for a choice. The server stays as it is, unless another is given."""
        server = server or self.server
        # Links that the server has held back may be as much faster as it becomes.
        headroom = server.relay / self.server.relay if self.is_server_full else 1.0
        prediction = self._predict(choice, server, self._link_factor, headroom)
        # The model only gives ratios to the present settings, which then scale the measured figures.
        merged = self._merged_speed(prediction)
        speedup = merged / self._merged_speed(self._now)
        # A budget of tokens is used up by what counts, and a budget of rounds by all that is trained.
        pace = speedup if self._has_token_budget else prediction.tokens_per_second / self._now.tokens_per_second
        seconds_left = self._seconds_left() / pace
        round_seconds = self.round_seconds * prediction.cycle / self._now.cycle
        rounds_left = seconds_left / round_seconds
        rounds = rounds_left * self._run_length()
        return Forecast(
            choice,
            prediction,
            speed=self.survey.use.merged_speed * speedup,
            merged_share=merged / self.swarm.speed(len(self.swarm.nodes)),
            seconds_left=seconds_left,
            rounds_left=rounds_left,
            loss_cost=loss_cost(prediction, rounds, rounds_left),
            loss_exponent=self.loss_exponent(self.survey.use.merged_speed * self._seconds_left()),
        )

    def loss_exponent(self, tokens_left: float) -> float:
        """Return the value of further tokens at the end of the run, if it still trains so many."""
        return loss_exponent(self.manifest.state.parameters, self.tokens_done + tokens_left)

    def budget_effect(self, before: float, after: float) -> float:
        """Return the share by which the final loss rises if the run has ``after`` tokens instead of ``before``."""
        return -loss_exponent(self.manifest.state.parameters, math.sqrt(before * after)) * math.log(after / before)

    def seconds_in_all(self, forecast: Forecast) -> float:
        """Return the time of the whole run, if it had always had the settings of a forecast."""
        return forecast.seconds_left * self._run_length()

    def _run_length(self) -> float:
        """Return the tokens of the whole run as a multiple of those that are left."""
        return 1 + self.tokens_done / (self.survey.use.merged_speed * self._seconds_left())

    def _seconds_left(self) -> float:
        """Return the time to the end of the budget at the measured pace."""
        window = self.survey.testimony.window
        counted = window.commits[-1].tokens - window.start.tokens
        if self._has_token_budget and counted > 0:
            return self.planned_rounds_left * self.manifest.round_tokens * window.seconds / counted
        return self.planned_rounds_left * self.round_seconds

    def _merged_speed(self, prediction: Prediction) -> float:
        """Return the tokens per second that reach the model, with the prediction's losses fitted to the measured."""
        shares = self.survey.use.shares
        # Failures and clipping take the same share with any settings.
        kept = shares["merged"] / max(shares["merged"] + shares["clipped"] + shares["failures"], 1e-3)
        merged_share = max(kept * (1 - self._lost_share(prediction)), 1e-3)
        return self.swarm.speed(prediction.job.nodes) * merged_share

    def _lost_share(self, prediction: Prediction) -> float:
        """Return the share of the seated nodes' compute that pauses and slow links would cost.

        If the run loses 30 % where the model predicts 10 %, predicted losses count twice (:data:`MAX_LOSS_ERROR`),
        and the other 10 % stay with any settings.
        """
        shares = self.survey.use.shares
        seated = max(1 - shares["standing_by"], 1e-3)
        measured_now = (shares["paused"] + shares["slow_links"]) / seated
        predicted_now = max(1 - self._now.compute_share, 1e-3)
        correction = min(measured_now / predicted_now, MAX_LOSS_ERROR)
        unexplained = measured_now - correction * predicted_now

        predicted = max(1 - prediction.compute_share, 1e-3)
        within_present = correction * min(predicted, predicted_now)
        # Where the model foresees more loss than there is, it is still believed about any loss on top of that.
        beyond_present = max(correction, 1.0) * max(predicted - predicted_now, 0.0)
        return unexplained + within_present + beyond_present

    def _fit_links(self) -> float:
        """Return the factor on all stated rates with which the model's averaging takes the measured time."""
        measured = self.survey.testimony.averaging
        stated = self._predict(self._choice, self.server, 1.0)
        if not measured or abs(stated.round.seconds / measured - 1) < CLOSE:
            return 1.0
        # A round that stays open for slow members lasts as long as it may, whatever the other links are.
        if stated.round.portions:
            return 1.0
        low = 1 / MAX_LINK_ERROR
        high = MAX_LINK_ERROR
        for _ in range(FITTING_STEPS):
            middle = math.sqrt(low * high)
            if self._predict(self._choice, self.server, middle).round.seconds > measured:
                low = middle
            else:
                high = middle
        return math.sqrt(low * high)

    def _predict(self, choice: Choice, server: Server, link_factor: float, headroom: float = 1.0) -> Prediction:
        rules = self.manifest.round
        count = self.swarm.seated
        if choice.max_group != rules.max_group:
            count = min(choice.max_group, len(self.swarm.nodes))
        shape = ModelShape.from_parameters(self.manifest.state.parameters, context=self._context)
        job = Job(
            shape,
            self.swarm.machines(count),
            tokens=1,  # The forecast has the length of the run from the measurement.
            optimizer="adamw",
            rtt=min(Job.rtt, LATENCY_SHARE * (self.survey.testimony.averaging or math.inf)),
            step_time=self._batch * self._context,  # That of a machine with a speed of one token a second.
            silence=rules.silence,
            pace=rules.pace,
            relay=link_factor * server.relay if server.relay else math.inf,
            contributors=rules.contributors,
            is_checked=rules.robust,
            relayed=self.swarm.relayed,
            helper=link_factor * server.helper,
            counts_tokens=self.manifest.is_elastic,
        )
        return predict(job.with_links(link_factor * headroom), self._settings(choice, count))

    def _settings(self, choice: Choice, count: int) -> Settings:
        """Return a choice as the planner's settings, whose inner steps are those that a node really takes."""
        rules = self.manifest.round
        settings = Settings(
            self._batch,
            choice.inner_steps,
            choice.codec,
            rules.fragments,
            choice.overlap,
            choice.max_group,
            density=choice.density,
            nodes=choice.nodes,
        )
        if rules.by == "steps" or (rules.by == "tokens" and rules.nodes):
            return settings
        # Such a round is due after its tokens or its time, however many nodes share them.
        tokens = rules.every
        if rules.by != "tokens":
            tokens *= self.swarm.speed(count)  # Here ``every`` is in seconds.
        tokens *= choice.inner_steps / rules.inner_steps
        steps = tokens / (self._batch * self._context * (choice.nodes or count))
        return replace(settings, inner_steps=max(round(steps), rules.fragments))
