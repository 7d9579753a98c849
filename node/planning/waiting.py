"""Spends time instead of quality where the data is the limit, and so a faster run would learn nothing more.

:mod:`.search` keeps the devices busy, if need be with late averages, longer rounds and a coarser codec. Here the nodes
pause for each round instead.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from atoll.node.organiser.drafts import scaling
from atoll.protocol.codecs.sparse import KEPT

from .formats import FINE
from .learning import loss_cost
from .prediction import Prediction, predict
from .search import MAX_INNER_STEPS

FREE_SECONDS = 3600.0
"""A fine-tuning run waits this long in all even for no predicted gain, because its real nodes may be faster."""
SLOWDOWN = 1.5
"""Without a date, a run may take this many times as long for more rounds than it needs, or for a finer codec."""
LEAST_GAIN = 0.005
"""The share of the loss that is worth waiting for."""


def with_waiting(fastest: Prediction, fixed: Mapping[str, Any], seconds: float | None = None) -> Prediction:
    """Return a plan of the same steps whose nodes wait for the rounds, or ``fastest`` if that does not pay.

    Args:
        fastest: The plan with the best utilisation.
        fixed: The fields of :class:`Settings` that the user has set.
        seconds: The time until the run's date, if it has one.
    """
    if not fastest.fits or fixed.get("overlap") or fixed.get("fragments", 1) > 1:
        return fastest
    allowed = seconds or max(SLOWDOWN * fastest.finish, fastest.finish + FREE_SECONDS)
    chosen = None
    for candidate in _candidates(fastest, fixed):
        is_in_time = candidate.finish <= allowed
        if candidate.fits and (is_in_time or seconds is None):
            chosen = candidate
            if is_in_time and math.isfinite(candidate.join):
                break
    if chosen is None:
        return fastest
    is_free = fastest.job.is_tuned and chosen.finish <= fastest.finish + FREE_SECONDS
    gain = loss_cost(fastest, fastest.actual_rounds) - loss_cost(chosen, chosen.actual_rounds)
    lacks_rounds = fastest.actual_rounds < scaling.FEW_ROUNDS
    return chosen if is_free or lacks_rounds or gain >= LEAST_GAIN else fastest


def _candidates(fastest: Prediction, fixed: Mapping[str, Any]) -> Iterator[Prediction]:
    """Yield plans without overlap, from the best for learning to the one with the least traffic."""
    job = fastest.job
    steps = job.tokens / fastest.step_tokens
    longest = min(scaling.longest_round(steps, is_tuned=job.is_tuned), MAX_INNER_STEPS)
    lengths = [fixed.get("inner_steps", min(scaling.inner_steps(steps), longest))]
    while "inner_steps" not in fixed and lengths[-1] < longest:
        lengths.append(min(2 * lengths[-1], longest))
    plain = replace(fastest.settings, overlap=0, fragments=1)
    for length in lengths:
        if "codec" in fixed:
            yield predict(job, replace(plain, inner_steps=length))
            continue
        for codec in FINE:
            yield predict(job, replace(plain, inner_steps=length, codec=codec, density=KEPT))
