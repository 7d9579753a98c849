"""States what a planned swarm is worth in pre-training, as the number of its cards that one machine would need."""

import math
from dataclasses import dataclass
from typing import Any

from .learning import loss_exponent, planned_cost, token_value
from .prediction import Prediction

UNCERTAINTY = 2.0
"""The factor by which the cost in loss may be off either way. docs/reference/planner.md compares it with trials."""
HIGH_TOKEN_COST = 4.0
"""From this multiple of one machine's tokens on, the plan says how to lower it."""


@dataclass(frozen=True)
class Worth:
    """A swarm against one machine that uses all of its time, and averages the gradients of every step.

    Args:
        cards: The GPUs of all nodes.
        compute_share: The share of their compute that reaches the model.
        loss_cost: The share by which the swarm ends with a higher loss for the same tokens.
        exponent: The run's :func:`.learning.loss_exponent`.
        waits: Whether the nodes pause for the rounds on purpose. Those pauses then do not count against them.
        has_equal_cards: Whether all cards are of one kind, so that they can serve as the unit.
    """

    cards: int
    compute_share: float
    loss_cost: float
    exponent: float
    waits: bool = False
    has_equal_cards: bool = True

    @classmethod
    def of(cls, found: Prediction, *, waits: bool = False) -> Worth | None:
        """Return the worth of a plan, or None for a single node and for fine-tuning, to which no rule is fitted."""
        job = found.job
        if job.is_tuned or job.nodes == 1 or not found.fits or math.isinf(found.finish):
            return None
        exponent = loss_exponent(job.shape.trained, job.tokens)
        return cls(
            cards=job.gpus,
            compute_share=found.compute_share / found.utilisation if waits else found.compute_share,
            loss_cost=planned_cost(found, exponent),
            exponent=exponent,
            waits=waits,
            has_equal_cards=len({machine.gpu for machine in job.machines}) == 1,
        )

    @property
    def token_cost(self) -> float:
        """The multiple of one machine's tokens that the swarm needs for the same loss."""
        return 1 / token_value(self.loss_cost, self.exponent)

    def equal_cards(self, cost_factor: float = 1.0) -> float:
        """Return the cards with which one machine learns as fast, if the cost in loss is so many times as high."""
        return self.cards * self.compute_share * token_value(cost_factor * self.loss_cost, self.exponent)

    def describe(self) -> str:
        likely, fewest, most = (self._rounded(factor) for factor in (1, UNCERTAINTY, 1 / UNCERTAINTY))
        measure = likely if self.has_equal_cards else f"{likely} of their compute"
        text = f"{self.cards} cards learn about as much as {measure} in one machine"
        if fewest != most:
            text += f" (perhaps {fewest} to {most})"
        if self.waits:
            text += ", while they train"
        if self.token_cost >= HIGH_TOKEN_COST:
            text += "; fewer --nodes, a longer run or faster links would lose less"
        return text

    def _rounded(self, cost_factor: float) -> str:
        """Return :meth:`equal_cards` with no more digits than the prediction deserves, or as a share of mixed cards."""
        cards = self.equal_cards(cost_factor)
        if not self.has_equal_cards:
            return f"{cards / self.cards:.0%}"
        return f"{cards:.0f}" if cards >= 3 else f"{max(cards, 0.1):.1f}"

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
            "ignores_pauses": self.waits,
            "loss_cost": round(self.loss_cost, 4),
            "token_cost": round(self.token_cost, 2),
        }
