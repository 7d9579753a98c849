"""Chooses the token budget of a run whose organiser has given none, and names the input that would mend a plan."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from atoll.node.data.schedule import MANY_EPOCHS
from atoll.organiser.drafts import scaling
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import format_count, format_duration
from atoll.protocol.rules.schedules import holds_peak

from .corpus import data_for
from .dates import DAY, Deadline, end_of_training, format_date
from .flaws import shortfall
from .job import Job
from .prediction import Prediction, predict
from .saving import Saver
from .search import choose, least_tokens
from .waiting import soonest, with_waiting, without_hurry

SETTLED = 1.1
"""Settings that were chosen for a budget within this factor of the final one are kept."""
TRIES = 6
"""The most budgets for which settings are searched, on the way to a date or to a plan without flaws."""
LEAST_GROWTH = 1.25
"""The least factor from a budget with a flaw to the next that is tried."""
SPARE_TIME = 0.8
"""The share of the time until its date that a run may fill by waiting for rounds. Volunteers do not come at once."""


@dataclass(frozen=True)
class Budgets:
    """Plans one job with different budgets. The job's own budget does not count.

    Args:
        job: What is to be trained.
        fixed: The fields of :class:`Settings` that the user has set.
        may_cut: Whether the model can be cut into stages.
        epoch: The tokens of one pass over the data, or infinity if they are unknown.
        saver: What keeps the traffic low.
        most_epochs: The passes beyond which the run would mostly memorise its data.
    """

    job: Job
    fixed: Mapping[str, Any]
    may_cut: bool = True
    epoch: float = math.inf
    saver: Saver = field(default_factory=Saver)
    most_epochs: float = MANY_EPOCHS

    @property
    def one_step(self) -> int:
        """The smallest budget, which is one step of every GPU."""
        return int(self.fixed.get("batch", 1)) * self.job.shape.context * self.job.gpus

    @property
    def most(self) -> float:
        """The largest budget that a plan chooses. It exceeds ``most_epochs`` only if those are less than one step."""
        return max(self.most_epochs * self.epoch, self.one_step)

    def plan(self, tokens: float) -> Prediction:
        """Return the plan for a budget, whose nodes wait for the rounds where that pays."""
        if not self.job.is_tuned:
            return self.saver.save(without_hurry(self._searched(tokens), self.fixed), self.fixed)
        if tokens < self.epoch:
            return self._fastest(tokens)
        return self.saver.save(soonest(self._searched(tokens), self.fixed), self.fixed)

    def check_epochs(self, epochs: float) -> None:
        """Raise :class:`UsageError` if so many passes over the data are too few for a plan."""
        least = least_tokens(self.job, self.fixed)
        if math.ceil(epochs * self.epoch) < least:
            raise UsageError(
                f"--epochs: {epochs:g} is less than one step of every node; give more data, or at least "
                f"--epochs {_round_up(least / self.epoch):g}"
            )

    def _searched(self, tokens: float) -> Prediction:
        return choose(replace(self.job, tokens=int(tokens)), self.fixed, may_cut=self.may_cut)

    def _fastest(self, tokens: float) -> Prediction:
        return self.saver.save(self._searched(tokens), self.fixed)

    def _waiting(self, tokens: float, seconds: float) -> Prediction:
        return self.saver.save(with_waiting(self._searched(tokens), self.fixed, seconds), self.fixed)

    def usual(self) -> Prediction:
        """Return the plan with 20 tokens a parameter, or more if that mends it, as far as the data allows."""
        trained = self.job.shape.trained
        found = self.plan(min(scaling.TOKENS_PER_PARAMETER * trained, self.most))
        if trained <= scaling.SMALL and math.isinf(self.epoch):  # Such a run is a trial, and should stay short.
            return found
        return self.mended(found, self.most) or found

    def by_date(self, deadline: Deadline) -> Prediction:
        """Return the plan that ends by a date, or earlier if the data is used up. Raises :class:`UsageError`."""
        fastest = self._fastest_by(deadline)
        if is_short_of_data(fastest, deadline):
            return self._waiting(fastest.job.tokens, SPARE_TIME * deadline.seconds)
        return fastest

    def possible_by(self, deadline: Deadline) -> int:
        """Return the tokens that the machines would train by a date if the data sufficed."""
        return replace(self, epoch=math.inf)._fastest_by(deadline).job.tokens

    def _fastest_by(self, deadline: Deadline) -> Prediction:
        tokens = max(min(scaling.TOKENS_PER_PARAMETER * self.job.shape.trained, self.most), self.one_step)
        # The settings depend on the budget, and the budget on their speed.
        for _ in range(TRIES):
            found = self._fastest(tokens)
            if not found.fits:
                return found
            tried = tokens
            possible = found.tokens_per_second * deadline.seconds
            tokens = max(min(possible, self.most), self.one_step)
            if 1 / SETTLED <= tokens / tried <= SETTLED:
                break
        if possible < found.step_tokens or deadline.seconds < found.round.seconds:
            raise UsageError(
                f"{deadline.flag}: {format_duration(deadline.seconds)} is too short for one round of this model "
                "on these machines; give the run more time"
            )
        exact = predict(replace(found.job, tokens=int(tokens)), found.settings)
        # The last few percent can cost the fortieth round or a traffic budget, which settings for the exact one keep.
        loses_traffic_budget = self.saver.is_over_budget(exact) and not self.saver.is_over_budget(found)
        if shortfall(exact) > 1 >= shortfall(found) or loses_traffic_budget:
            chosen = self._fastest(tokens)
            if abs(chosen.finish / exact.finish - 1) < 0.02:
                return chosen
        return exact

    def mended(self, found: Prediction, most: float = math.inf) -> Prediction | None:
        """Return ``found`` if it has no flaw, or else a longer plan of up to ``most`` tokens that has none."""
        for _ in range(TRIES):
            if not found.fits or shortfall(found) <= 1 or found.job.tokens >= most:
                break
            found = self.plan(min(_round_up(found.job.tokens * max(shortfall(found), LEAST_GROWTH)), most))
        return found if found.fits and shortfall(found) <= 1 else None

    def remedy(self, found: Prediction, *, deadline: Deadline | None, epochs: float | None, has_tokens: bool) -> str:
        """Return the one input to change in a plan that has a flaw. The keywords say what has set its length."""
        for name in ("batch", "inner_steps"):
            if name in self.fixed and not (name == "batch" and self.job.step_time):
                freed = replace(self, fixed={key: value for key, value in self.fixed.items() if key != name})
                if shortfall(freed.by_date(deadline) if deadline else freed.plan(found.job.tokens)) <= 1:
                    return f"leave out --{name.replace('_', '-')}"
        longer = self.mended(found)
        if longer is None:
            return "plan for fewer --nodes"
        tokens = longer.job.tokens
        if tokens > self.most_epochs * self.epoch:
            needed = tokens * longer.job.fill / min(epochs or MANY_EPOCHS, MANY_EPOCHS)
            data = f"--data with {format_count(_round_up(needed))} tokens"
            return f"raise --tokens to {format_count(tokens)}, which needs {data}" if has_tokens else f"give {data}"
        if deadline is not None:
            end = end_of_training(max(longer.finish, deadline.seconds) * SETTLED, deadline.hours, deadline.since)
            days = _round_up((end - deadline.since) / DAY)
            if deadline.flag == "--days":
                return f"raise --days to {days:g}"
            return f"move --until to {format_date(deadline.since + days * DAY)}"
        if epochs is not None:
            return f"raise --epochs to {_round_up(tokens / self.epoch):g}"
        return f"raise --tokens to {format_count(tokens)}"


def date_lines(found: Prediction, deadline: Deadline, decay: str | None, budgets: Budgets) -> list[str]:
    """Say what a date has made of the budget, and whether more data would help."""
    date = format_date(deadline.at)
    tokens = format_count(found.job.real_tokens)
    if not is_short_of_data(found, deadline):
        schedule = ", at a constant learning rate that decays in the last fifth" if holds_peak(decay) else ""
        return [f"budget: {tokens} tokens by {date}{schedule}"]
    line = f"budget: {tokens} tokens, which are all that the data allows, so the run ends before {date}"
    if found.job.is_tuned:  # Its data is what the organiser wants to teach, and no other would replace it.
        return [line]
    possible = budgets.possible_by(deadline)
    return [
        line,
        f"more data would help: the machines could train {format_count(possible)} tokens by then, which takes "
        + data_for(possible, found.job.shape),
    ]


def is_short_of_data(found: Prediction, deadline: Deadline) -> bool:
    """Return whether a plan by a date ends clearly earlier, which only the limit on the epochs can cause."""
    return found.finish < 0.95 * deadline.seconds


def _round_up(value: float) -> float:
    """Round up to two significant digits."""
    unit = 10.0 ** (math.floor(math.log10(value)) - 1)
    return math.ceil(value / unit) * unit
