"""The interface of an island that encodes contributions on its own device.

This avoids copying raw parameters off the device, which the round would have to wait for. Next to the local weights,
the device holds the global weights, the error-feedback residual and the weights frozen for a round.

The peer receives all encoded chunks at once, before it joins a roster. The rest of the round therefore does not depend
on the island, and chunks can be resent whenever a reducer is replaced. After the commit the peer passes the new global
weights back.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.wire.messages import Body

from .contribution import Contribution
from .snapshot import Snapshot

Floats = NDArray[np.float32]


@dataclass(frozen=True)
class Encoded:
    """A contribution encoded on the device. Its bytes equal those of :meth:`.replica.Replica.encode` for the same
    state.

    Attributes:
        fragment: The fragment that was encoded.
        payload: Returns the bytes of a chunk. They stay the same until the island encodes the next contribution.
        moved: The number of bytes copied off the device.
        freeze: The number of the freeze that was encoded.
        life: The incarnation of the island that made it.
    """

    fragment: int
    payload: Contribution
    moved: int
    freeze: int
    life: int


@dataclass(frozen=True)
class Outcome:
    """Describes a commit to an island that encodes on its device.

    Attributes:
        fragment: The fragment that was committed.
        commit_id: The id of the commit.
        mine: The chunks in which this peer's contribution is spent.
        others: The remaining chunks that were averaged.
        source: That contribution, or None if it is no longer known or no longer in the local weights. With None, the
            residual becomes zero in ``mine``, because it was sent along, and the local weights move as in ``others``.
        lost: Reset the fragment's local weights to the global weights, because the averaged progress can no longer be
            separated from later progress.
        dropped: Reset them because the unaveraged progress is too old (:mod:`atoll.protocol.diloco.staleness`).
    """

    fragment: int
    commit_id: bytes
    mine: Sequence[int]
    others: Sequence[int]
    source: Encoded | None
    lost: bool
    dropped: bool


class Encoder(ABC):
    """The on-device encoder of an island.

    Every wait is bounded, and raises :class:`~atoll.protocol.base.errors.ResourceError` if the island died or does not
    answer. The island then starts a new incarnation (:attr:`.island.Island.life`) from the last global weights that it
    received, with a zero residual and zero counters.
    """

    @abstractmethod
    async def begin(self, params: Floats, *, commit_id: bytes, residual: Floats | None, theta: Floats | None) -> None:
        """Load the starting state. Call it before the first :meth:`.island.Island.resume`, which then need not reload.

        Args:
            params: The global weights.
            commit_id: The commit that they belong to.
            residual: The error-feedback residual at that commit, or None for zero.
            theta: The local weights, or None to start from the global weights.
        """

    @abstractmethod
    async def encode(self, fragment: int, share: float = 1.0) -> Encoded | None:
        """Encode the weights of the last freeze or snapshot.

        Args:
            fragment: The fragment to encode.
            share: If below 1, the fragment's pseudo-gradient is first scaled down to this share
                (:func:`atoll.protocol.diloco.staleness.shorten`). This is allowed after a freeze only.

        Returns:
            The contribution, or None if it is not finite. In that case nothing leaves the device.
        """

    @abstractmethod
    def hold(self, wanted: Sequence[Encoded]) -> None:
        """Keep the frozen weights of exactly these contributions until the next commit.

        Call it before training resumes, when an aborted round may still be committed, or when training overlaps a round
        for which the island was frozen.
        """

    @abstractmethod
    async def commit(
        self,
        outcome: Outcome,
        params: Floats,
        *,
        spent: float,
        of: Snapshot | None,
        outer_step: int,
        ahead: int | None,
    ) -> tuple[Snapshot, bool]:
        """Load the new global weights, update the local weights and the residual, and resume training.

        ``params`` holds the global weights after the commit, and only the outcome's fragment is read. ``spent``,
        ``of``, ``outer_step`` and ``ahead`` are as in :meth:`.island.Island.resume`.

        Returns:
            The result of :meth:`.island.Island.move`, and whether the outcome's source was still available. If it was
            not, the fragment was treated as ``lost``, all counters were cleared and ``ahead`` was ignored.
        """

    @abstractmethod
    async def residual(self, commit_id: bytes) -> Floats | None:
        """Copy the residual for saving, without pausing training.

        Returns None if there is no residual, or if ``commit_id`` is not the one that was last passed to :meth:`begin`
        or :meth:`commit`.
        """

    @abstractmethod
    async def theta(self) -> Floats:
        """Copy the local weights of a frozen island, for saving."""


def averaged(body: Body, me: int | None) -> tuple[list[int], list[int]]:
    """Return the chunks of ``body`` that were averaged with member ``me``, and those averaged without it."""
    count = len(body.roster.members)
    mine: list[int] = []
    others: list[int] = []
    for index, entry in enumerate(body.chunks):
        inside = members_in(entry.contributors, count)
        if me is not None and me in inside:
            mine.append(index)
        elif inside:
            others.append(index)
    return mine, others


def share_of(chunks: Sequence[int], part: ChunkLayout) -> float:
    """Return the share, from 0 to 1, of a fragment's elements that lie in the given chunks."""
    return sum(map(part.size, chunks)) / part.parameters
