"""Saves bytes in a plan: where that costs practically no loss, and as far as the traffic budgets require.

:mod:`.search` and :mod:`.waiting` choose for speed and loss. From their result, this module tries coarser codecs,
longer rounds, and a server that leaves the averaging to the nodes.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from atoll.organiser.drafts.draft import Draft
from atoll.protocol.codecs import DENSITIES, get_codec
from atoll.protocol.codecs.sparse import KEPT
from atoll.protocol.status.attendance.hours import ALWAYS, Hours

from .audits import usual_audits
from .flaws import needed_rounds
from .formats import DENSE, Format, is_sparse_useful, thriftier_than_sparse
from .job import Settings
from .learning import loss_cost, loss_exponent
from .prediction import Prediction, predict
from .search import MAX_INNER_STEPS, SPARSE_ROUNDS, TARGET
from .traffic import TrafficPlan
from .traffic_budget import EQUAL_LOSS, HELPER_SHARES, NEGLIGIBLE, TrafficBudget

GROWTH = 1.1
"""The factor from one length of a round that is tried to the next. A larger one saves more than a budget asks."""
SAME_SPEED = 0.99
"""A saving that no budget requires must keep this share of the speed."""
SAME_OVERSHOOT = 1.1
"""If no settings keep the budgets, those within this factor of the nearest count as equally near."""
WORTH_HELPING = 0.001
"""The share of the loss that a higher rate of the helper must gain in a run that already pays for its budgets."""


class _Candidate(NamedTuple):
    prediction: Prediction
    loss: float
    """See :func:`extra_loss`."""
    overshoot: float
    """See :meth:`.traffic.TrafficPlan.overshoot`."""
    volunteer_bytes: int


@dataclass(frozen=True)
class Saver:
    """Chooses among the variants of a plan by their bytes.

    Args:
        budget: The limits.
        draft: The organiser's settings, which say what the server has to share.
        hours: When the nodes train.
        may_spare_helper: Whether the server may offer less than its rate as a helper.
    """

    budget: TrafficBudget = field(default_factory=TrafficBudget)
    draft: Draft = field(default_factory=Draft)
    hours: Hours = ALWAYS
    may_spare_helper: bool = True

    def traffic(self, prediction: Prediction) -> TrafficPlan:
        return TrafficPlan(prediction, self.draft, self.hours, self.budget, usual_audits(prediction, self.draft))

    def is_over_budget(self, prediction: Prediction) -> bool:
        return _finishes(prediction) and self.traffic(prediction).overshoot() > 1

    def save(self, plan: Prediction, fixed: Mapping[str, Any]) -> Prediction:
        """Return the variant with the fewest bytes among those of practically the lowest loss, within the budgets.

        If the budgets rule out all of those, return the one with the lowest loss that keeps them or comes nearest.
        ``fixed`` are the fields of :class:`Settings` that the user has set.
        """
        if not _finishes(plan):
            return plan
        is_negligible = self.traffic(plan).volunteer.rounds < NEGLIGIBLE
        if is_negligible and not self.is_over_budget(plan):
            return plan

        rates = self._helper_rates(plan)
        dense = list(_variants(plan, fixed, _dense_formats(plan, fixed)))
        helped = self._candidates(plan, dense, plan.job.helper)
        equal_loss = min(candidate.loss for candidate in helped) + (0 if is_negligible else EQUAL_LOSS)
        tried: list[_Candidate] = []
        for rate in rates:
            candidates = helped if rate == plan.job.helper else self._candidates(plan, dense, rate)
            free = [
                candidate
                for candidate in candidates
                if candidate.overshoot <= 1 and candidate.loss <= equal_loss and _keeps_pace(candidate.prediction, plan)
            ]
            if free:
                return min(free, key=lambda candidate: candidate.volunteer_bytes).prediction
            tried += candidates

        sparse = list(_variants(plan, fixed, _sparse_formats(plan, fixed)))
        for rate in rates:
            tried += self._candidates(plan, sparse, rate)
        return _nearest(tried)

    def _helper_rates(self, plan: Prediction) -> list[float]:
        """Return the helper's rates from the lowest on. It keeps its own if the relay would carry more instead."""
        full = plan.job.helper
        if not full or not self.may_spare_helper:
            return [full]
        unhelped = predict(replace(plan.job, helper=0.0), plan.settings)
        if unhelped.round.server_bytes.outbound >= plan.round.server_bytes.outbound:
            return [full]
        return [share * full for share in HELPER_SHARES]

    def _candidates(self, plan: Prediction, variants: Sequence[Settings], helper: float) -> list[_Candidate]:
        job = replace(plan.job, helper=helper)
        candidates = []
        for settings in variants:
            prediction = predict(job, settings)
            if _finishes(prediction):
                traffic = self.traffic(prediction)
                loss = extra_loss(prediction, plan)
                candidates.append(_Candidate(prediction, loss, traffic.overshoot(), traffic.volunteer.total))
        return candidates


def extra_loss(variant: Prediction, plan: Prediction) -> float:
    """Return the share by which a variant ends with a higher loss than ``plan``. Lost speed counts as lost tokens."""
    cost = loss_cost(variant, variant.rounds / variant.stretch) - loss_cost(plan, plan.rounds / plan.stretch)
    slowdown = max(plan.tokens_per_second / variant.tokens_per_second, 1)
    return cost + loss_exponent(plan.job.shape.trained, plan.job.tokens) * math.log(slowdown)


def _finishes(prediction: Prediction) -> bool:
    return prediction.fits and math.isfinite(prediction.finish)


def _keeps_pace(variant: Prediction, plan: Prediction) -> bool:
    """Return whether a variant trains as fast as ``plan``, without overloading the links."""
    least_use = min(plan.utilisation / plan.stretch, TARGET)
    return (
        variant.tokens_per_second >= SAME_SPEED * plan.tokens_per_second
        and variant.utilisation / variant.stretch >= least_use
        and (math.isfinite(variant.join) or math.isinf(plan.join))
    )


def _nearest(candidates: Sequence[_Candidate]) -> Prediction:
    """Return the lowest loss within the budgets, or else among the candidates that exceed them least."""
    least = min(candidate.overshoot for candidate in candidates)
    limit = 1 if least <= 1 else SAME_OVERSHOOT * least
    near = [candidate for candidate in candidates if candidate.overshoot <= limit]
    lowest_loss = min(candidate.loss for candidate in near)
    best = [candidate for candidate in near if candidate.loss <= lowest_loss + WORTH_HELPING]
    return min(best, key=lambda candidate: (candidate.prediction.job.helper, candidate.loss)).prediction


def _dense_formats(plan: Prediction, fixed: Mapping[str, Any]) -> list[Format]:
    """Return the plan's own codec and density, and the dense codecs that move fewer bytes."""
    own = plan.settings.codec, plan.settings.density
    if "codec" in fixed:
        return [own]
    if plan.settings.codec not in DENSE:
        thriftier = thriftier_than_sparse(plan.settings.density, plan.members)
        return [own, *((codec, KEPT) for codec in thriftier)]
    return [(codec, KEPT) for codec in DENSE[DENSE.index(plan.settings.codec) :]]


def _sparse_formats(plan: Prediction, fixed: Mapping[str, Any]) -> list[Format]:
    if "codec" in fixed and not get_codec(fixed["codec"]).is_sparse:
        return []
    densities = [fixed["density"]] if "density" in fixed else DENSITIES
    return [("sparse", density) for density in densities if is_sparse_useful(density, plan.members)]


def _variants(plan: Prediction, fixed: Mapping[str, Any], formats: Sequence[Format]) -> Iterator[Settings]:
    """Yield the plan's settings with each format, and with its own and longer rounds."""
    settings = plan.settings
    steps = plan.job.tokens / plan.step_tokens
    longest = int(min(MAX_INNER_STEPS, steps / needed_rounds(plan)))
    lengths = [settings.inner_steps]
    while "inner_steps" not in fixed and lengths[-1] < longest:
        lengths.append(min(math.ceil(lengths[-1] * GROWTH), longest))
    for length in lengths:
        overlap = settings.overlap
        if plan.trains_through and "overlap" not in fixed:
            overlap = length // settings.fragments
        for codec, density in formats:
            variant = replace(settings, inner_steps=length, overlap=overlap, codec=codec, density=density)
            lacks_rounds = get_codec(codec).is_sparse and "codec" not in fixed and steps / length < SPARSE_ROUNDS
            if variant == settings or not lacks_rounds:
                yield variant
