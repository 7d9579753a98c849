"""Chooses the change with which a live run learns fastest, and finds what no setting can mend."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from atoll.node.data.schedule import MANY_EPOCHS
from atoll.node.monitor.survey import Survey
from atoll.node.organiser.drafts.scaling import is_pretraining
from atoll.node.organiser.steering.changes import revise
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.recruiting import has_own_loop

from ..search import MIN_ROUNDS
from .choices import Choice, choices
from .forecast import Forecast, Forecaster, Server
from .swarm import Swarm

WORTH = 0.05
"""The least gain for which a change is proposed."""
WORTH_REVERSING = 0.3
"""The same if it undoes a recent change. Measurements vary, and a run must not flip back and forth with them."""
WORTH_A_RESTART = 0.1
"""The same for a change to the server, which also costs its traffic."""
WORTH_A_SETTING = 0.01
"""What each further setting in a change must gain, so that the smaller of two equal changes is taken."""
SPARSE_ROUNDS = 30
"""The fewest rounds for which the sparse codec is brought in. No shorter trial has measured what it costs."""
SERVER_FACTORS = (2, 4, 8)
"""The factors on the server's rates that are tried."""
NEARLY = 0.8
"""The lowest server rate is named that brings this share of what the highest would gain."""

Values = Mapping[str, int | float | str]


@dataclass(frozen=True)
class Remedy:
    """Other rates of the server, and the share by which they would make the run learn faster."""

    server: Server
    gain: float


@dataclass(frozen=True)
class Tuning:
    """What to do about a run."""

    forecaster: Forecaster
    best: Forecast
    """The forecast for the proposed settings, which are the current ones if nothing is worth changing."""
    values: Values
    """The settings to change, by key."""
    gain: float
    """The share by which the run would learn faster, after the costs in learning and of the change itself."""
    added_tokens: float
    """The tokens that ``values`` add to the budget."""
    fullest: Forecast
    """The choice that would bring the most compute to the model, whatever it costs."""
    is_held_back: bool
    """Whether a change would gain something, but too little to undo a recent one."""
    remedy: Remedy | None

    @property
    def current(self) -> Forecast:
        return self.forecaster.current

    @property
    def seconds_left(self) -> float:
        """The time to the end of the run with the proposed settings and budget."""
        return self.best.seconds_left + self.added_tokens / self.best.speed


def tune(
    survey: Survey, recent: Sequence[Manifest] = (), epoch_tokens: Callable[[], int | None] = lambda: None
) -> Tuning:
    """Return the best change for a surveyed run, which must have a node with a seat and rounds left.

    Args:
        survey: The measurement.
        recent: The settings that the run has had lately, oldest first and without the current ones.
        epoch_tokens: Returns the tokens in one pass over the data. With None, the budget stays as it is.
    """
    manifest = survey.manifest
    swarm = Swarm.of(survey)
    forecaster = Forecaster(survey, swarm)
    current = forecaster.current
    forecasts = [forecaster.forecast(choice) for choice in choices(manifest, len(swarm.nodes), forecaster.total_steps)]
    forecasts = [forecast for forecast in forecasts if _has_enough_rounds(forecast, current)]
    forecasts = [forecast for forecast in forecasts if not _overloads_links(forecast, current)]

    history = [*map(Choice.of, recent), current.choice]

    def merit(forecast: Forecast) -> float:
        changed_settings = len(forecast.choice.directions_from(current.choice))
        return _gain(forecast, forecaster) - WORTH_A_SETTING * changed_settings

    def is_steady(forecast: Forecast) -> bool:
        return _gain(forecast, forecaster) >= WORTH_REVERSING or not _undoes(forecast, history)

    def fullness(forecast: Forecast) -> tuple[float, float]:
        return round(forecast.merged_share, 2), forecast.learning_speed

    def first_valid(ranked: Iterable[Forecast]) -> Forecast:
        return next((forecast for forecast in ranked if _is_valid(forecast.choice, manifest)), current)

    worthwhile = [forecast for forecast in forecasts if _gain(forecast, forecaster) >= WORTH]
    worthwhile.sort(key=merit, reverse=True)
    best = first_valid(filter(is_steady, worthwhile))
    added = _added_tokens(best, forecaster, epoch_tokens)
    return Tuning(
        forecaster,
        best,
        values={**best.choice.values(manifest), **_budget(best, forecaster, added)},
        gain=0.0 if best is current else _gain(best, forecaster),
        added_tokens=added,
        fullest=first_valid(sorted(forecasts, key=fullness, reverse=True)),
        is_held_back=best is current and any(_undoes(forecast, history) for forecast in worthwhile),
        remedy=_remedy(best, forecaster),
    )


def _gain(forecast: Forecast, forecaster: Forecaster) -> float:
    """Return by how much a change shortens the time to the loss at which the run would end without it."""
    current = forecaster.current
    seconds = current.seconds_left * current.learning_speed / forecast.learning_speed
    # A change loses the round in flight.
    return current.seconds_left / (seconds + forecaster.round_seconds) - 1


def _has_enough_rounds(forecast: Forecast, current: Forecast) -> bool:
    """Return whether enough rounds would be left for a new sparse format, or for longer rounds."""
    choice = forecast.choice
    is_newly_sparse = choice.codec == "sparse" and choice.format != current.choice.format
    if is_newly_sparse and forecast.rounds_left < SPARSE_ROUNDS:
        return False
    return choice.inner_steps <= current.choice.inner_steps or forecast.rounds_left >= MIN_ROUNDS


def _overloads_links(forecast: Forecast, current: Forecast) -> bool:
    """Return whether a choice only adds traffic, although slow links already lose work. That would shut them out."""
    changed = forecast.choice.directions_from(current.choice)
    compresses_less = changed.get("compression", 0) < 0
    only_averages_more_often = changed.get("length", 0) < 0 and "compression" not in changed
    if not (compresses_less or only_averages_more_often):
        return False
    prediction = forecast.prediction
    return any(prediction.share(kind) < 1 for kind in range(len(prediction.needs)))


def _undoes(forecast: Forecast, history: Sequence[Choice]) -> bool:
    """Return whether a choice moves any setting against one of the changes that led to the last of ``history``."""
    wanted = forecast.choice.directions_from(history[-1])
    for before, after in pairwise(history):
        if any(wanted.get(name) == -direction for name, direction in after.directions_from(before).items()):
            return True
    return False


def _is_valid(choice: Choice, manifest: Manifest) -> bool:
    """Return whether the run can take a choice, and all nodes that have joined it can follow."""
    try:
        return revise(manifest, choice.values(manifest)).protocol <= manifest.protocol
    except ManifestError:
        return False


def _added_tokens(best: Forecast, forecaster: Forecaster, epoch_tokens: Callable[[], int | None]) -> float:
    """Return the further tokens that new seats train by the present end of the run, as far as the data reaches."""
    manifest = forecaster.manifest
    current = forecaster.current
    # A fine-tuning run has as many epochs as its organiser wants, and more would not make it better.
    is_scalable = manifest.round_tokens and is_pretraining(manifest.model) and not has_own_loop(manifest)
    if best.choice.max_group == current.choice.max_group or not is_scalable:
        return 0.0
    epoch = epoch_tokens()
    if epoch is None:
        return 0.0
    seconds_saved = current.seconds_left - best.seconds_left
    planned = forecaster.tokens_done + best.tokens_left
    data_left = MANY_EPOCHS * epoch - planned
    added = min(best.speed * seconds_saved, data_left)
    return added if added >= WORTH * best.tokens_left else 0.0


def _budget(best: Forecast, forecaster: Forecaster, added: float) -> Values:
    """Return the rounds that hold the tokens that are left and the ``added`` ones, if ``run set`` would not."""
    manifest = forecaster.manifest
    now = forecaster.current.choice
    if not added and (best.choice.inner_steps == now.inner_steps or manifest.round_tokens):
        return {}  # `run set` keeps the tokens by itself, if the manifest says how many a round has.
    # The factor by which the tokens of a round grow.
    growth = best.choice.inner_steps / now.inner_steps
    if now.nodes and manifest.round.by != "time":
        growth *= best.choice.nodes / now.nodes
    left = forecaster.planned_rounds_left
    rounds = left * (1 + added / best.tokens_left) / growth
    return {"budget.rounds": round(manifest.budget.rounds - left + max(rounds, 1))}


def _remedy(best: Forecast, forecaster: Forecaster) -> Remedy | None:
    """Return the smallest change to the server that is worth making on top of ``best``, if any is."""
    server = forecaster.server
    if not server.relay:
        return None
    if forecaster.manifest.round.helpers:
        server = replace(server, helper=server.helper or server.relay)
    remedies = []
    for factor in (1, *SERVER_FACTORS):
        faster = Server(factor * server.relay, factor * server.helper)
        gain = forecaster.forecast(best.choice, faster).learning_speed / best.learning_speed - 1
        remedies.append(Remedy(faster, gain))
    min_gain = max(NEARLY * max(remedy.gain for remedy in remedies), WORTH_A_RESTART)
    return next((remedy for remedy in remedies if remedy.gain >= min_gain), None)
