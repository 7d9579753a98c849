"""The interface to a peer's trainer. DiLoCo calls the devices that train one copy of the model an island.

:mod:`atoll.node.islands` implements it for real devices. The simulation implements it with plain arithmetic under the
virtual clock.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence

import msgspec
import numpy as np
from numpy.typing import NDArray

from atoll.protocol.wire.messages import Span

from .device_encoder import Encoder
from .snapshot import Snapshot


class Progress(msgspec.Struct, frozen=True):
    """The island's progress since its last contribution. It is cheap to read at any time."""

    steps: int = 0
    """Inner steps since the last contribution was committed."""
    tokens: int = 0
    """Tokens in those steps, not counting steps that left the weights unchanged."""
    units: int = 0
    """Sample units in those steps."""
    leased: int = 0
    """Leased sample units that are still unused, not counting a remainder too small for a step."""
    step_time: float = 0.0
    """Seconds per inner step, as an exponential moving average. It is 0 before the first step."""
    loss: float | None = None
    """Training loss of the latest steps, in nats per token."""
    fields: dict[str, float] = msgspec.field(default_factory=dict)
    """Extra values for the event log, such as the learning rate and memory use."""
    token_mix: tuple[float, ...] = ()
    """A fingerprint of the data behind ``loss``, if the island keeps one. The protocol does not read it."""


class Island(ABC):
    """The compute of one peer.

    An island trains whenever it has a lease, is not frozen, and has received weights through :meth:`resume`. The island
    and the peer share the ``local`` array: float32, one element per model parameter, in the order of the model's
    layout.
    """

    local: NDArray[np.float32]
    """The local weights. The peer reads and writes them only between :meth:`freeze` and :meth:`resume`."""

    frozen: NDArray[np.float32] | None = None
    """A second shared array like ``local``, holding what a round averages while training goes on. The island writes it
    during :meth:`snapshot`, and the peer may write it between snapshots. None if every round pauses training."""

    encoder: Encoder | None = None
    """The on-device encoder, or None if the peer encodes from ``local`` and ``frozen``. It can become None in a new
    incarnation if the device has no room for it. With an encoder, ``local`` only holds the weights that a new
    incarnation starts from, and ``frozen`` is unused."""

    life: int = 0
    """The incarnation number. It grows whenever an island with an encoder dies and loses its uncommitted progress."""

    @property
    def is_paused(self) -> bool:
        """Whether training has stopped for an unknown time. The peer still joins rounds, which do not wait for it."""
        return False

    @property
    def lacks(self) -> str:
        """The resource that the island is waiting for indefinitely, such as ``memory``.

        It is empty while the island can train or is merely restarting. While it is not empty, the peer joins no round.
        """
        return ""

    def set_batch(self, batch: float) -> None:  # noqa: B027
        """Take so many sample units in a step, on average. An island that ignores this only counts for less."""

    @abstractmethod
    def progress(self) -> Progress: ...

    @abstractmethod
    def lease(self, spans: list[Span]) -> None:
        """Append sample units that the island may train on. It uses them in order."""

    @abstractmethod
    def revoke(self) -> None:
        """Drop all unused leases, because the peer has left the chain that granted them."""

    @abstractmethod
    def keep(self) -> str:
        """Serialise a frozen island's counters and unused leases as text, for a later :meth:`restore`."""

    @abstractmethod
    def restore(self, kept: str) -> None:
        """Restore the counters and leases that :meth:`keep` returned in an earlier process.

        Call it before the first :meth:`resume`, which must then reload the weights and spend nothing.

        Raises:
            ValueError: The text did not come from :meth:`keep`. Nothing is changed.
        """

    @abstractmethod
    async def freeze(self) -> Snapshot:
        """Pause training and write the local weights into ``local``. The counters do not change.

        An inner step in progress finishes first. If it takes long, it finishes and counts after :meth:`resume` instead.

        Raises:
            ResourceError: The island died or did not answer in time.
        """

    @abstractmethod
    async def resume(
        self,
        *,
        reload: bool,
        spent: float,
        outer_step: int,
        of: Snapshot | None = None,
        ahead: int | None = None,
        until: int | None = None,
    ) -> None:
        """Start training, or continue after a freeze.

        With nothing reloaded and nothing spent, it can also lift or replace the step limit set by :meth:`snapshot`.

        Args:
            reload: Load the local weights from ``local``, which the peer has rewritten. Otherwise they stay unchanged.
            spent: The share of the steps, tokens and units that a commit averaged, from 0 to 1. The rest counts towards
                the next contribution. A resynchronisation passes 1.
            outer_step: The outer steps taken along the chain. Learning-rate schedules follow it.
            of: The snapshot that ``spent`` refers to, if not the current counters
                (:func:`atoll.protocol.diloco.overlap.left`).
            ahead: Pause again after this many inner steps. None sets no limit.
            until: Pause when the step counter reaches this value, measured before ``spent`` is subtracted. None sets no
                limit.
        """

    @abstractmethod
    async def snapshot(self, ahead: int, parts: Sequence[slice], until: int | None = None) -> Snapshot:
        """Copy the local weights into ``frozen`` and keep training.

        The step limit holds until the next :meth:`resume`, :meth:`move` or :meth:`freeze`.

        Args:
            ahead: The most inner steps to take after the copy. A step in progress may finish after it.
            parts: The elements to copy, which make up one fragment. The rest of ``frozen`` must not change, because
                other rounds in flight may use it.
            until: As in :meth:`resume`.

        Raises:
            ResourceError: The island died or did not answer in time. It is then frozen.
        """

    @abstractmethod
    async def move(
        self, runs: list[slice], *, spent: float, outer_step: int, of: Snapshot | None, until: int | None = None
    ) -> Snapshot:
        """Apply the shift stored in ``frozen`` to the local weights, and keep training with no limit but ``until``.

        ``runs`` are the ranges that change. The other arguments are as in :meth:`resume`. If the island has
        already died, ``local`` is changed instead, and the next incarnation starts from there.

        Returns:
            The counters before ``spent`` was subtracted. Their ``stopped`` field holds the seconds that training spent
            waiting for this move or performing it, since the last move or since the snapshot that first set a limit.

        Raises:
            ResourceError: The island died during the move, so its weights are unknown. It is then frozen.
        """

    @abstractmethod
    async def close(self) -> None:
        """Shut the island down within a bounded time, leaving no process behind."""
