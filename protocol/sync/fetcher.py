"""How a peer gets what it lacks from several donors at once: the way to the best head, and chunks by hash.

A joiner asks several peers for their heads, takes the log that leads to the best one and checks every commit of it
(majority of signatures, and that each follows from its parent), then chooses where to begin: at a state that it can
restore itself, or at the newest checkpoint that the commit after it attests, whichever costs fewer bytes. Blobs and
averaged chunks come by hash from many donors at once; a donor that lies, stops, truncates or trickles is dropped, and
its share goes to the others; but for the liars, it may come back. Nothing unchecked ever reaches the caller.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Protocol

from atoll.protocol.base.disk import Buffer
from atoll.protocol.base.errors import (
    Fault,
)
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.averaged_chunk import size_limit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.checkpoints import blob_span, split
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import (
    MAX_MEMBERS,
    Body,
    Commit,
    Head,
)
from atoll.protocol.wire.transport import PeerId, Transport

from .anchor_gossip import AnchorTracker
from .download import RETRIES, RETRIES_OF_A_JOINER, STEAL_AFTER, Downloader, Piece
from .messages import (
    GetBlob,
    GetChunk,
)
from .planner import LINEAGE_RATE, MAX_LOG, WAY, Differs, Plan, Planner, Start, Step

__all__ = [
    "LINEAGE_RATE",
    "MAX_LOG",
    "RETRIES",
    "RETRIES_OF_A_JOINER",
    "STEAL_AFTER",
    "WAY",
    "Blobs",
    "Differs",
    "Fetcher",
    "Plan",
    "Start",
    "Step",
]


class Blobs(Protocol):
    """Where the blobs of a checkpoint go; :class:`~atoll.protocol.storage.store.Download` is one. Called off the
    loop."""

    def have(self, index: int) -> bool: ...
    def write(self, index: int, blob: Buffer) -> None: ...


class Fetcher(Planner):
    """Fetches from donors, for one peer of one run.

    codec and layout come from the manifest. report: told which donor was dropped, why, and whose fault it is.
    progress: told bytes done and bytes in all, of the transfer under way.
    parallel: donors used at once. window: requests that one donor has outstanding.
    guide: what the caller makes of the organiser's anchors; None: there are none.
    joins: whether the caller has no state at all, and can wait for a place with a donor.
    """

    def __init__(
        self,
        transport: Transport,
        manifest: Manifest,
        layout: ChunkLayout,
        signer: Signer,
        *,
        report: Callable[[PeerId, str, Fault], None] = lambda peer, reason, fault: None,
        progress: Callable[[int, int], None] = lambda done, total: None,
        parallel: int = 4,
        window: int = 4,
        guide: AnchorTracker | None = None,
        joins: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(transport, manifest, layout, signer, report=report, guide=guide, joins=joins)
        self._downloader = Downloader(
            transport, silence=self._silence, patience=self._patience, parallel=parallel, window=window,
            progress=progress, joins=joins, trusted=self._trusted, drop=self._drop,
        )  # fmt: skip
        self.blobs = 0
        """Blobs of checkpoints that have come so far; they stay, also where the rest of their transfer failed."""

    async def checkpoint(self, start: Start, blobs: Blobs) -> None:
        """Fetch the blobs that ``blobs`` does not have, from many donors at once.

        Raises :class:`TransportError` when no donor is left; what has arrived stays, and the next call goes on.
        Errors of ``blobs`` (a full disk) pass through.
        """
        pieces = []
        for index, blob_hash in enumerate(split(start.hashes)):
            if not blobs.have(index):
                size = blob_span(self._layout, index)[1]
                pieces.append(Piece(index, blob_hash, GetBlob(start.position.head.id, index), size))
        try:
            await self._downloader.collect(pieces, start.donors, blobs.write)
        finally:
            self.blobs += sum(piece.done for piece in pieces)

    async def replay(
        self, plan: Plan, have: Callable[[bytes], bytes | None] = lambda chunk_hash: None
    ) -> AsyncIterator[tuple[Commit, list[bytes]]]:
        """The plan's commits in order, each with its averaged chunks. One commit's chunks are in memory at a time.

        have: chunks that are here already, by hash; called off the event loop.
        """
        for step in plan.steps:
            yield step.commit, await self.chunks(step.commit.body, plan.donors, have)

    async def chunks(
        self, body: Body, donors: Sequence[PeerId], have: Callable[[bytes], bytes | None] = lambda chunk_hash: None
    ) -> list[bytes]:
        """All averaged chunks of a body, verified by hash. Raises :class:`TransportError` when no donor is left."""
        found: dict[int, bytes] = {}
        pieces = []
        part = self._layout.wire(body.fragment, body.seal.rank)
        for index, entry in enumerate(body.chunks):
            here = await self._transport.offload(have, entry.hash)
            if here is not None:
                found[index] = here
            else:
                limit = size_limit(self._codec, part.size(index), len(body.seal.members), self._manifest.merging)
                pieces.append(Piece(index, entry.hash, GetChunk(entry.hash), limit))
        await self._downloader.collect(pieces, donors, found.__setitem__)
        return [found[index] for index in range(len(body.chunks))]

    async def chunk(self, chunk_hash: bytes, donors: Sequence[PeerId]) -> bytes:
        """One averaged chunk by its hash. Raises :class:`TransportError` when none of the donors gives it."""
        found: dict[int, bytes] = {}
        most = max(self._layout.wire(f).chunk for f in range(self._layout.fragments))
        limit = size_limit(self._codec, most, MAX_MEMBERS, self._manifest.merging)
        await self._downloader.collect([Piece(0, chunk_hash, GetChunk(chunk_hash), limit)], donors, found.__setitem__)
        return found[0]

    async def fetch_into(self, store: Store, donors: Sequence[PeerId], current: Head) -> Plan | None:
        """Bring a store to the best head that the donors offer, so that ``store.load(plan.head.id)`` leads there.

        None when nobody offers a better head than ``current``. The caller loops: commits go on appearing meanwhile.
        Whether the commits attest the states that they stand on is not looked at.
        Raises as :meth:`plan`, and :class:`~atoll.protocol.base.errors.DiskFull`; what has arrived stays for the next
        call.
        """
        offload = self._transport.offload
        plan = await self.plan(donors, current, await offload(store.restorable), store.bytes_missing)
        if plan is not None:
            if plan.checkpoint is not None:
                await self.download(plan.checkpoint, store)
            async for commit, chunks in self.replay(plan, store.chunk):
                await offload(store.append, commit, chunks)
        return plan

    async def download(self, start: Start, store: Store) -> None:
        """Bring a checkpoint into a store. Raises as :meth:`fetch_into`."""
        download = await self._transport.offload(store.download, start.position, start.digest, start.hashes)
        await self.checkpoint(start, download)
        await self._transport.offload(download.finish)
