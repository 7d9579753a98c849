"""The interface through which an auditor uses the model. :mod:`atoll.node.runtime.auditing` implements it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.vectors import Floats
from atoll.protocol.wire.messages import Span

Update = Callable[[slice], Floats]
"""Returns a range of one member's contribution, with NaN where it is unknown. It may block."""


class Prober(Protocol):
    """Compares the gradients of single rows with members' updates. Its methods may raise :class:`AtollError`."""

    async def matrices(self) -> Sequence[slice]:
        """Return where the weight matrices lie in the flat vector. Embeddings are too cheap to imitate."""

    async def epoch_units(self) -> int:
        """Return the sample units after which the data repeats."""

    async def draw(self, spans: Sequence[Span], count: int, random: np.random.Generator) -> list[int]:
        """Return up to ``count`` different sample units of ``spans``. Each unit is equally likely to be among them."""

    async def match(
        self,
        weights: NDArray[np.float16],
        places: Sequence[slice],
        updates: Sequence[Update],
        units: Sequence[int],
        random: np.random.Generator,
    ) -> Floats:
        """Return how well each update matches the gradient of each unit's row, with shape [updates, units, 2].

        The first score is that of all places, and the second that of the half which is nearest to the model's input.
        A score is positive if the update lowers the row's loss. It is NaN if the row has no gradient.

        Args:
            weights: The global weights before the round.
            places: The ranges to compare. Each begins where a matrix does, and ends within it.
            updates: The members' contributions.
            units: The sample units.
            random: The auditor's secret randomness.
        """
