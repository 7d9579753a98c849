"""Weighs time against quality in a run that uses up its data, or that is short either way.

:mod:`.search` keeps the devices busy, if need be with late averages, longer rounds and a coarser codec. Here the nodes
pause for each round instead.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from atoll.organiser.drafts import scaling
from atoll.protocol.codecs.sparse import KEPT

from .alone import is_ahead
from .formats import FINE
from .learning import learning_speed, loss_cost, token_value, weight_of_speed
from .prediction import Prediction, predict
from .search import MAX_INNER_STEPS

FREE_SECONDS = 3600.0
"""Time that hardly matters. A short pre-training run waits at most this long in all for a lower loss."""
JOINING_SECONDS = 600.0
"""The time in which invited volunteers install atoll and fetch the model. No setting can shorten it."""
OVERLAP_GAIN = 1.1
"""Fine-tuning trains through its rounds only if that reaches the same loss this many times as soon.

Its data is scarce, and real nodes may be faster than planned, which makes their averages later.
"""
LEAST_GAIN = 0.005
"""The share of the loss that is worth waiting for."""


def soonest(fastest: Prediction, fixed: Mapping[str, Any]) -> Prediction:
    """Return the fine-tuning plan that reaches a given loss soonest.

    Each average lowers the loss, but the nodes pause for it. Fast cards with little data thus get few rounds and
    ``int4``. ``fastest`` is the plan with the best utilisation, and ``fixed`` are the settings that the user has set.
    """
    if not _may_wait(fastest, fixed):
        return fastest
    fitting = [each for each in _candidates(fastest, fixed) if each.fits]
    candidates = [each for each in fitting if math.isfinite(each.join)] or fitting
    if fastest.settings.overlap and fastest.actual_rounds >= scaling.FEW_ROUNDS:
        candidates.append(fastest)
    return min(_ahead_if_any(candidates), key=_seconds_to_equal_loss, default=fastest)


def with_waiting(fastest: Prediction, fixed: Mapping[str, Any], seconds: float) -> Prediction:
    """Return a plan of the same steps whose nodes wait for the rounds, or ``fastest`` if that does not pay.

    Args:
        fastest: The plan with the best utilisation.
        fixed: The fields of :class:`Settings` that the user has set.
        seconds: The time until the run's date.
    """
    if not _may_wait(fastest, fixed):
        return fastest
    chosen = None
    for candidate in _candidates(fastest, fixed):
        if candidate.fits and candidate.finish <= seconds:
            chosen = candidate
            if math.isfinite(candidate.join):
                break
    if chosen is None:
        return fastest
    is_free = fastest.job.is_tuned and chosen.finish <= fastest.finish + FREE_SECONDS
    lacks_rounds = fastest.actual_rounds < scaling.FEW_ROUNDS
    return chosen if is_free or lacks_rounds or _gain(chosen, fastest) >= LEAST_GAIN else fastest


def without_hurry(fastest: Prediction, fixed: Mapping[str, Any]) -> Prediction:
    """Return a plan whose nodes wait for the rounds if the lower loss is worth the time, and otherwise ``fastest``.

    A run of a minute may take ten for that. One that would lose hours keeps its pace, and its plan names the slow link.
    """
    if not _may_wait(fastest, fixed):
        return fastest
    latest = fastest.finish + FREE_SECONDS
    timely = [each for each in _candidates(fastest, fixed) if each.fits and each.finish <= latest]
    better = [each for each in timely if math.isfinite(each.join) and _gain(each, fastest) >= LEAST_GAIN]
    chosen = max(_ahead_if_any([fastest, *better]), key=_merit)
    return fastest if chosen is fastest else predict(replace(chosen.job, is_unhurried=True), chosen.settings)


def _may_wait(fastest: Prediction, fixed: Mapping[str, Any]) -> bool:
    return fastest.fits and not fixed.get("overlap") and fixed.get("fragments", 1) == 1


def _gain(waiting: Prediction, fastest: Prediction) -> float:
    """Return the share by which waiting lowers the loss."""
    return loss_cost(fastest, fastest.actual_rounds) - loss_cost(waiting, waiting.actual_rounds)


def _ahead_if_any(candidates: list[Prediction]) -> list[Prediction]:
    """Leave out the plans that one of their machines would beat alone, unless it beats all."""
    return [candidate for candidate in candidates if is_ahead(candidate)] or candidates


def _seconds_to_equal_loss(prediction: Prediction) -> float:
    """Return the time of a fine-tuning run, with the further tokens that would make up for its settings."""
    seconds = (JOINING_SECONDS + prediction.finish) / token_value(loss_cost(prediction, prediction.actual_rounds))
    return seconds * OVERLAP_GAIN if prediction.settings.overlap else seconds


def _merit(prediction: Prediction) -> float:
    return learning_speed(prediction) * weight_of_speed(prediction.finish)


def _candidates(fastest: Prediction, fixed: Mapping[str, Any]) -> Iterator[Prediction]:
    """Yield plans without overlap, from the best for learning to the one with the least traffic."""
    job = fastest.job
    steps = job.tokens / fastest.step_tokens
    longest = min(scaling.longest_round(steps, is_tuned=job.is_tuned), MAX_INNER_STEPS)
    usual = scaling.inner_steps(steps, scaling.usual_rounds(is_tuned=job.is_tuned))
    lengths = [fixed.get("inner_steps", min(usual, longest))]
    while "inner_steps" not in fixed and lengths[-1] < longest:
        lengths.append(min(2 * lengths[-1], longest))
    plain = replace(fastest.settings, overlap=0, fragments=1)
    for length in lengths:
        if "codec" in fixed:
            yield predict(job, replace(plain, inner_steps=length))
            continue
        for codec in FINE:
            yield predict(job, replace(plain, inner_steps=length, codec=codec, density=KEPT))
