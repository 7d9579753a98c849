"""Recommends the preset that learns most by a date, with the given machines, links and data."""

import math
from dataclasses import dataclass
from typing import Any

from atoll.node.models.presets import DEFAULT_PRESET, PRESETS
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts.summaries import Notes
from atoll.organiser.drafts.tokenizer_choice import VOCABULARY, takes_subwords
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import format_count

from . import flaws, given_settings
from .learning import planned_loss
from .models import resolved
from .planner import PlanRequest, as_hosted, budgets_for, check_options
from .prediction import Prediction
from .units import BYTES_PER_SUBWORD

LEAST_TOKENS_PER_PARAMETER = 5
"""A preset needs this many to be a candidate. With fewer, the scaling law would prefer any larger model."""


@dataclass(frozen=True)
class Candidate:
    """A preset that the machines can train."""

    preset: str
    found: Prediction
    loss: float
    """See :func:`.learning.planned_loss`."""


@dataclass(frozen=True)
class Recommendation:
    """The presets that were compared, with the best first. It is empty if none fits the machines."""

    candidates: list[Candidate]

    @property
    def preset(self) -> str:
        """The best preset, or the smallest if none fits, so that its plan says what is missing."""
        return self.candidates[0].preset if self.candidates else DEFAULT_PRESET

    def notes(self) -> Notes:
        lines = self.lines()
        return Notes(lines, cautions=lines[:1])

    def lines(self) -> list[str]:
        if not self.candidates:
            return []
        best, *others = self.candidates
        lines = [f"model: --preset {best.preset} is expected to learn most by that date"]
        for other in others[:2]:
            tokens = format_count(other.found.job.tokens)
            lines.append(
                f"  {other.preset} would train {tokens} tokens, and end {other.loss / best.loss - 1:.1%} higher"
            )
        return lines

    def to_json(self) -> list[dict[str, Any]]:
        return [
            {
                "preset": candidate.preset,
                "tokens": candidate.found.job.tokens,
                "relative_loss": round(candidate.loss / self.candidates[0].loss, 4),
            }
            for candidate in self.candidates
        ]


def recommend(request: PlanRequest) -> Recommendation | None:
    """Compare the presets for a hosted run, or return None if the request has a model or no date.

    The data is read once, and no tokenizer is chosen or downloaded for it. Raises :class:`AtollError`.
    """
    choice = request.draft.model_choice
    has_model = any(
        source is not None for source in (choice.preset, choice.model, choice.init_from, request.parameters)
    )
    if has_model or request.deadline is None or request.is_tuned:
        return None
    request = as_hosted(request)
    smallest = request.with_preset(DEFAULT_PRESET)
    check_options(smallest)
    epoch_tokens = math.inf
    if request.is_data_known:
        draft = resolved(smallest.draft)
        shape = given_settings.shape(draft, None)
        epoch_tokens = given_settings.with_data(draft, shape, may_estimate=True).epoch_tokens

    candidates: list[Candidate] = []
    for preset in PRESETS:
        try:
            candidate = _candidate(request.with_preset(preset), preset, epoch_tokens)
        except UsageError:
            if preset == DEFAULT_PRESET:
                raise
            break  # The time or the machines do not suffice, and the further presets are larger.
        job = candidate.found.job
        is_starved = job.tokens < LEAST_TOKENS_PER_PARAMETER * job.shape.trained
        lacks_rounds = candidate.found.actual_rounds < flaws.needed_rounds(candidate.found)
        is_too_large = is_starved or lacks_rounds
        if not candidate.found.fits or (is_too_large and candidates):
            break
        candidates.append(candidate)
    return Recommendation(sorted(candidates, key=lambda candidate: candidate.loss))


def _candidate(request: PlanRequest, preset: str, epoch_tokens: float) -> Candidate:
    """Plan one preset. ``epoch_tokens`` are those of the given tokenizer, or else bytes."""
    assert request.deadline is not None
    draft = resolved(request.draft)
    has_subwords = draft.model_choice.tokenizer is not None
    if takes_subwords(draft):
        draft = draft.with_defaults({"model.vocab": VOCABULARY})
        epoch_tokens /= BYTES_PER_SUBWORD
        has_subwords = True
    shape = given_settings.shape(draft, None)
    found = budgets_for(request, draft, shape, epoch_tokens).by_date(request.deadline)
    subwords = found.job.tokens if has_subwords else found.job.tokens / BYTES_PER_SUBWORD
    return Candidate(preset, found, planned_loss(found, _body(shape), subwords))


def _body(shape: ModelShape) -> int:
    """Return the parameters outside the embeddings, so that models with different vocabularies compare."""
    return shape.trained - shape.embeddings
