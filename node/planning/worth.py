"""States what a planned swarm is worth in pre-training, as the number of its cards that one machine would need."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from .learning import loss_exponent, planned_cost, token_value
from .prediction import Prediction

UNCERTAINTY = 2.0
"""The factor by which the cost in loss may be off either way. docs/reference/planner.md compares it with trials."""


@dataclass(frozen=True)
class Worth:
    """A swarm against one machine that uses all of its time, and averages the gradients of every step.

    Args:
        cards: The GPUs of all nodes.
        compute_share: The share of their compute that reaches the model.
        loss_cost: The share by which the swarm ends with a higher loss for the same tokens.
        exponent: The run's :func:`.learning.loss_exponent`.
        is_unhurried: Whether the nodes pause for the rounds only because the run is short.
    """

    cards: int
    compute_share: float
    loss_cost: float
    exponent: float
    is_unhurried: bool = False

    @classmethod
    def of(cls, found: Prediction) -> Worth | None:
        """Return the worth of a plan, or None for a single node and for fine-tuning, to which no rule is fitted."""
        job = found.job
        if job.is_tuned or job.nodes == 1 or not found.fits or math.isinf(found.finish):
            return None
        exponent = loss_exponent(job.shape.trained, job.tokens)
        return cls(job.gpus, found.compute_share, planned_cost(found, exponent), exponent, job.is_unhurried)

    @property
    def token_cost(self) -> float:
        """The multiple of one machine's tokens that the swarm needs for the same loss."""
        return 1 / token_value(self.loss_cost, self.exponent)

    def equal_cards(self, error: float = 1.0) -> float:
        """Return the cards with which one machine learns as fast, if the cost in loss is ``error`` times as high."""
        return self.cards * self.compute_share * token_value(error * self.loss_cost, self.exponent)

    def describe(self) -> str:
        likely, fewest, most = (_rounded(self.equal_cards(error)) for error in (1, UNCERTAINTY, 1 / UNCERTAINTY))
        text = f"{self.cards} cards learn about as much as {likely} in one machine (perhaps {fewest} to {most})"
        without_pauses = _rounded(self.cards / self.token_cost)
        if self.is_unhurried and without_pauses != likely:
            text += f", or as {without_pauses} if their pauses are not counted"
        return text

    def describe_cost(self) -> str:
        return (
            f"{self.loss_cost:.1%} of loss, or {self.token_cost:.2g} times the tokens of one machine; this is fitted "
            "to small trials and published runs, and may be half or twice as much"
        )

    def to_json(self) -> dict[str, Any]:
        return {
            "cards": self.cards,
            "equal_cards": round(self.equal_cards(), 2),
            "fewest_cards": round(self.equal_cards(UNCERTAINTY), 2),
            "most_cards": round(self.equal_cards(1 / UNCERTAINTY), 2),
            "loss_cost": round(self.loss_cost, 4),
            "token_cost": round(self.token_cost, 2),
        }


def _rounded(cards: float) -> str:
    """Return a count with no more digits than the prediction deserves."""
    return f"{cards:.0f}" if cards >= 3 else f"{cards:.1f}"
