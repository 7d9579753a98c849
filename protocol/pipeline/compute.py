"""The interface through which a lane member computes its stage of the model.

:mod:`atoll.node.islands.stages.stage_process` implements it with torch, and the simulation with plain arithmetic.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.rules.stages import StepShape

Spans = list[tuple[int, int]]
"""Sample units as pairs of the first unit and a count."""


class Compute(ABC):
    """One stage of the model with its optimizer. Calls never overlap.

    Activations and gradients are passed in their wire format (:mod:`.frames`). A method that returns them raises
    :class:`NonFinite` if they cannot be encoded. A stage that computes in float16 raises :class:`Overflow` instead,
    also from :meth:`summarise`, and needs the step to begin again. Any method raises :class:`ResourceError` if the
    device has failed or hangs, and the object is unusable afterwards.
    """

    shape: StepShape
    local: NDArray[np.float32]
    """The stage's weights, as in :class:`~atoll.protocol.averaging.island.Island`."""
    frozen: NDArray[np.float32] | None = None
    """The array for snapshots, in a run with overlap."""

    def assign(self, spans: Spans) -> Spans:
        """Return the units that the first stage trains on for a new lease. Their number is the same."""
        return spans

    def has_data(self, spans: Spans, on_ready: Callable[[], None]) -> bool:
        """Return whether the first batch of these units can be read now. If not, ``on_ready`` is called later."""
        return True

    @abstractmethod
    async def read(self, units: Sequence[int]) -> list[bytes]:
        """In the first stage, read the samples of the next step, and return the targets of each micro-batch.

        If the samples have positions, those of a micro-batch follow its targets.
        """

    @abstractmethod
    async def forward(self, index: int, activations: bytes, positions: bytes = b"") -> bytes:
        """Return the output for a micro-batch. The first stage gets empty ``activations``.

        Micro-batch 0 begins a step, and discards whatever an unfinished one has left. ``positions`` is passed only if
        the micro-batch has some.
        """

    @abstractmethod
    async def score(
        self, index: int, activations: bytes, targets: bytes, counted: int, positions: bytes = b""
    ) -> bytes:
        """In the last stage, run both passes of a micro-batch, and return the gradient of its input.

        ``counted`` is the number of predictions that count in the whole step. Micro-batch 0 begins a step.
        """

    @abstractmethod
    async def backward(self, index: int, gradient: bytes) -> bytes:
        """Add a micro-batch to the step's gradient, and return the gradient of its input (empty in the first stage)."""

    @abstractmethod
    async def summarise(self) -> tuple[bytes, float | None]:
        """Return the float32 norms of the step's gradient by tensor, and in the last stage the step's loss."""

    @abstractmethod
    async def total_norm(self, norms: bytes) -> float:
        """In the first stage, return the norm of the whole model's gradient from those of all its tensors."""

    @abstractmethod
    async def update(self, norm: float, outer_step: int, steps: int) -> None:
        """Clip the gradient by the whole model's ``norm`` and take an optimizer step, ``steps`` after an outer step."""

    @abstractmethod
    async def load(self) -> None:
        """Take the weights from ``local``."""

    @abstractmethod
    async def store(self) -> None:
        """Write the weights into ``local``."""

    @abstractmethod
    async def snapshot(self, parts: Sequence[slice]) -> None:
        """Copy these parts of the weights into ``frozen``."""

    @abstractmethod
    async def move(self, runs: Sequence[slice]) -> None:
        """Apply the shift in ``frozen`` to the weights."""
