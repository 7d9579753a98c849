"""The interface through which an auditor uses the model. :mod:`atoll.node.runtime.auditing` implements it."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.vectors import Floats
from atoll.protocol.wire.messages import Span

Update = Callable[[slice], Floats]
"""Returns a range of one member's contribution, with NaN where it is unknown. It may block."""


class Row(NamedTuple):
    """One training sequence."""

    source: int
    unit: int
    """Its sample unit in that source."""


class Drawn(NamedTuple):
    """Some rows that a member has claimed, and *controls*: rows from the same files that it has not."""

    rows: list[Row]
    controls: list[Row]


class Match(NamedTuple):
    """How well one update matches the gradients of some rows. A row without a gradient is left out."""

    scores: Floats
    """That of each claimed row. It is positive if the update lowers the row's loss."""
    control_scores: Floats
    alignments: tuple[float, float]
    """How far the update points along all claimed rows together, in the half of the model at its input and in the
    other one. The unit is the standard deviation that noise would give."""
    distinctness: float
    """How unlike each other the gradients are: the product of one with itself, in standard deviations of its products
    with the others. No update has any influence on it."""
    half_scores: Sequence[tuple[Floats, Floats]] = ()
    """The scores of the rows and of the controls in each half of the model alone."""


class Prober(Protocol):
    """Compares the gradients of single rows with members' updates. Its methods may raise :class:`AtollError`."""

    async def matrices(self) -> Sequence[slice]:
        """Return where the weight matrices lie in the flat vector. Embeddings are too cheap to imitate."""

    async def epoch_units(self) -> int:
        """Return the sample units after which the data repeats."""

    async def draw(self, spans: Sequence[Span], count: int, random: np.random.Generator) -> Drawn:
        """Return up to ``count`` different rows of ``spans``, and controls. Each row is equally likely to be drawn."""

    async def match(
        self,
        weights: NDArray[np.float16],
        places: Sequence[slice],
        update: Update,
        drawn: Drawn,
        half: int,
        random: np.random.Generator,
    ) -> Match:
        """Compare one member's update with its rows and their controls.

        Args:
            weights: The global weights before the round.
            places: The ranges to compare. Each begins where a matrix does, and ends within it.
            update: The member's contribution.
            drawn: The rows. Some of them are used up for the whitening.
            half: Which half of each row's predictions to look for: 0 for the first, or 1.
            random: The auditor's secret randomness.
        """
