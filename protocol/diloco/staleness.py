"""Rules for stale contributions, which have missed one or more rounds.

A peer that a commit left out keeps its pseudo-gradient Δ and rebases it onto the new global weights. The older steps in
Δ were still computed from outdated weights. Decoupled DiLoCo drops late contributions (arXiv 2604.21428), and
asynchronous federated learning discounts them by a negative power of 1 + age (arXiv 1903.03934).

A stale Δ also grows. After k rounds it is k rounds long and weighs k times as many tokens. If each contribution is left
out with probability p, the average is E[k²] / E[k] = (1 + p) / (1 - p) rounds long, and the outer step is too long by
that factor. FedNova (arXiv 2007.07481) corrects this by dividing each Δ by its steps and rescaling the mean. The rule
``shorten``, which hosted runs use, scales down only a late peer's Δ, by moving its local weights before it contributes.
The rule needs no messages, and changes nothing when all peers are equally late after an aborted round.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

Rule = Literal["keep", "shorten", "discount", "drop"]
OLDEST = 2
"""The greatest age that ``shorten`` accepts if nodes train through rounds.

Older work points from weights that the run has left. If most members bring such work, as after a network split, they
outvote the current ones, whose updates are then clipped away.
"""
HALF = 0.5
"""A contribution has missed a round if the commit averaged less than this fraction of it.

With ``round.pace = "majority"``, it has missed nothing if any of it was averaged, or if its member was slow. The
commit then spends all of it.
"""


@dataclass(frozen=True)
class Stale:
    """A run's rule for stale contributions.

    The *age* of a contribution is the number of its fragment's rounds that it has missed.

    Args:
        rule: ``keep`` counts a stale contribution in full. ``shorten`` scales its pseudo-gradient down to the length
            of one round at the snapshot, and with a budget in tokens also the tokens and steps that it states.
            ``discount`` divides its tokens and steps by 1 + age. ``drop`` discards it once it is older than
            ``max_age``.
        max_age: The greatest age that ``drop`` and ``shorten`` keep. With ``shorten``, 0 means no limit.
        inner_steps: The inner steps per round. If they vary with the rank, the caller of :meth:`share` must set the
            current value.
    """

    rule: Rule = "keep"
    max_age: int = 0
    inner_steps: int = 1

    def stated(self, tokens: int, steps: int, age: int) -> tuple[int, int]:
        """Return the tokens and steps to report for a contribution of this age. Nonzero counts stay nonzero."""
        if self.rule != "discount" or not age:
            return tokens, steps
        return max(tokens // (1 + age), min(tokens, 1)), max(steps // (1 + age), min(steps, 1))

    def drops(self, age: int) -> bool:
        """Return whether a contribution of this age is discarded."""
        has_limit = self.rule == "drop" or (self.rule == "shorten" and self.max_age > 0)
        return has_limit and age > self.max_age

    def share(self, age: int, length: int, since: int) -> float:
        """Return the factor by which to scale a contribution's pseudo-gradient, or 1 to leave it unchanged.

        Args:
            age: The number of rounds that the contribution has missed.
            length: Its length in inner steps, excluding steps that were already scaled away.
            since: The inner steps since the fragment's last round. After a long or aborted round this exceeds
                ``inner_steps``, and the other peers' contributions are longer too.
        """
        if self.rule != "shorten" or not age:
            return 1.0
        return min(max(self.inner_steps, since) / max(length, 1), 1.0)


def shorten(theta: NDArray[np.float32], params: NDArray[np.float32], share: float) -> None:
    """Scale the pseudo-gradient by ``share``: set ``theta = params + share * (theta - params)`` in place.

    Each operation rounds once.
    """
    theta -= params
    theta *= np.float32(share)
    theta += params
