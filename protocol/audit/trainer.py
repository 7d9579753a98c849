"""The interface through which an auditor trains. :mod:`atoll.node.runtime` implements it for real devices."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from atoll.protocol.base.vectors import Floats
from atoll.protocol.wire.messages import Span


class Trainer(Protocol):
    """Trains the run's model as a member does."""

    async def train(self, weights: Floats | None, spans: Sequence[Span], steps: int, outer_step: int) -> Floats:
        """Take inner steps on sample units, and return the weights afterwards, which are valid until the next call.

        Args:
            weights: The weights to start from with a fresh optimizer. None continues from the last call.
            spans: The sample units in their order. Each step takes the same share of them, as nearly as possible.
            steps: The number of steps, from 1 to the number of units.
            outer_step: The outer steps before this round, for the learning-rate schedule.

        Raises:
            AtollError: The device or the data is not available.
        """


OpenTrainer = Callable[[], AbstractAsyncContextManager[Trainer]]
"""Provides a trainer for one audit. A node does not train for itself meanwhile."""
