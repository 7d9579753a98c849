"""Downloads checkpoint blobs and averaged chunks from several peers at once, verifying each by its hash.

A peer that sends wrong data, stops, truncates or trickles is dropped, and its share goes to the others. It may be tried
again later, unless it sent wrong data.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from blake3 import blake3

from atoll.protocol.base.errors import (
    Fault,
    PeerMisbehaved,
    TransportError,
    fault_of,
)
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .client import Declined, expect, receive_response, send_request
from .messages import (
    PROTOCOL,
    Data,
    GetBlob,
    Request,
)
from .planner import Differs

STEAL_AFTER = 0.5
"""Seconds before a piece that another donor owes is asked for twice, at least."""
RETRIES = 3
"""Times that one donor is tried again after it was busy or broke off, until it gives something."""
RETRIES_OF_A_JOINER = 6
"""The same for who has no state, and so nothing else to do: later and later, and then it looks who has one by now."""


@dataclass(eq=False)
class Piece:
    """One thing to be fetched by hash."""

    index: int
    hash: bytes
    request: Request
    limit: int
    holders: int = 0
    asked_at: float = 0.0
    done: bool = False


class Downloader:
    """Downloads pieces from several serving peers in parallel and verifies each one against its hash.

    Args:
        transport: The network.
        silence: The failure timeout in seconds.
        patience: Seconds without a byte after which a serving peer is dropped.
        parallel: Number of serving peers to use at once.
        window: Number of outstanding requests per serving peer.
        progress: Called with the bytes done and the total bytes of the current transfer.
        joins: Returns whether the caller has no state yet, in which case it retries more often.
        trusted: Filters a list of peers down to those that may be asked.
        drop: Called with a peer that failed and the error.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        silence: float,
        patience: float,
        parallel: int,
        window: int,
        progress: Callable[[int, int], None],
        joins: Callable[[], bool],
        trusted: Callable[[Sequence[PeerId]], list[PeerId]],
        drop: Callable[[PeerId, TransportError], None],
    ) -> None:
        self._transport = transport
        self._silence = silence
        self._patience = patience
        self._parallel = parallel
        self._window = window
        self._progress = progress
        self._joins = joins
        self._trusted = trusted
        self._drop = drop

    async def collect(
        self, pieces: Sequence[Piece], donors: Sequence[PeerId], deliver: Callable[[int, bytes], None]
    ) -> None:
        """Fetch all pieces, and call ``deliver(index, data)`` for each one in a worker thread.

        Raises:
            TransportError: Pieces are still missing and no serving peer is left.
        """
        if not pieces:
            return
        collection = _Collection(self._transport, pieces, self._trusted(donors), deliver, self._progress)
        loop = asyncio.get_running_loop()
        count = min(self._parallel, len(collection.spare))
        slots = [loop.create_task(self._slot(collection), name=f"fetch {i}") for i in range(count)]
        try:
            for slot in slots:
                slot.add_done_callback(lambda _: collection.wake())
            while collection.left and not all(slot.done() for slot in slots):
                await collection.news()
                for slot in slots:
                    if slot.done():
                        slot.result()
        finally:
            for slot in slots:
                slot.cancel()
            await asyncio.gather(*slots, return_exceptions=True)
        if collection.left:
            if collection.busy:
                raise Declined("others take all places with those who have the state; it is tried again", retry=True)
            raise TransportError(f"{collection.left} of {len(pieces)} pieces could not be had from {len(donors)} peers")

    async def _slot(self, collection: _Collection) -> None:
        """Work with one donor after another until all is there or nobody is left.

        A transfer may take hours, so whose stream breaks is tried again. Not when nobody has been heard for T, though:
        then others have to be found.
        """
        while (peer := await collection.donor()) is not None:
            try:
                await self._work(collection, peer)
            except Declined as error:
                collection.busy |= error.retry and not self._back_off(collection, peer)
            except TransportError as error:
                self._drop(peer, error)
                fault = fault_of(error)
                # To find out that somebody is slow takes long: it must have given something since the last time.
                again = fault is Fault.GONE or (fault is Fault.SLOW and collection.tries.get(peer) == 0)
                if again and self._transport.now() - collection.heard() < self._silence:
                    self._back_off(collection, peer)

    def _back_off(self, collection: _Collection, peer: PeerId) -> bool:
        """Try a donor again after a while, each time a longer one; False if that was done often enough in vain."""
        tries = collection.tries[peer] = collection.tries.get(peer, 0) + 1
        if tries > (RETRIES_OF_A_JOINER if self._joins() else RETRIES):
            return False
        collection.spare[peer] = self._transport.now() + self._patience / 8 * min(tries, 4)
        return True

    async def _work(self, collection: _Collection, peer: PeerId) -> None:
        now = self._transport.now
        owed: deque[Piece] = deque()
        average = 0.0
        stream: Stream | None = None
        try:
            stream = await self._transport.open(peer, PROTOCOL, timeout=self._patience)
            collection.streams[peer] = stream
            while collection.left:
                while len(owed) < self._window and (piece := collection.take()) is not None:
                    owed.append(piece)
                    await send_request(stream, piece.request, self._patience)
                if not owed:
                    # Everything is asked for. What another donor owes for long is asked for a second time.
                    patience = max(STEAL_AFTER, 2 * average)
                    piece = collection.steal(patience)
                    if piece is None:
                        await collection.news(patience)
                        continue
                    owed.append(piece)
                    await send_request(stream, piece.request, self._patience)
                began = now()
                response = await receive_response(self._transport, stream, owed[0].limit, self._patience)
                data = expect(response, Data, peer).data
                if not await self._transport.offload(_matches, data, owed[0].hash):
                    # A chunk is asked for by its hash, a blob by its place in a checkpoint.
                    kind = Differs if isinstance(owed[0].request, GetBlob) else PeerMisbehaved
                    raise kind(f"a piece of {len(data)} bytes that does not match its hash", peer)
                piece = owed.popleft()
                piece.holders -= 1
                collection.tries[peer] = 0
                average = now() - began if not average else 0.8 * average + 0.2 * (now() - began)
                await collection.arrived(piece, data)
        finally:
            collection.give_back(owed)
            if stream is not None:
                await stream.close()


@dataclass(eq=False)
class _Collection:
    """The pieces of one transfer, shared by the donors that work on it."""

    transport: Transport
    pieces: Sequence[Piece]
    donors: Sequence[PeerId]
    deliver: Callable[[int, bytes], None]
    progress: Callable[[int, int], None]
    left: int = 0
    spare: dict[PeerId, float] = field(default_factory=dict)
    """Donors that nobody works with at the moment, and from when on each may be asked."""
    tries: dict[PeerId, int] = field(default_factory=dict)
    """How often each donor was busy or broke off since it last gave something."""
    streams: dict[PeerId, Stream] = field(default_factory=dict)
    """The last stream to each donor, open or not."""
    waiting: deque[Piece] = field(default_factory=deque)
    busy: bool = False
    """Whether a donor has gone on saying that it has no place for now."""

    def __post_init__(self) -> None:
        self.left = len(self.pieces)
        self.waiting.extend(self.pieces)
        # Not everyone begins with the same donor, or all joiners choke that one.
        shuffled = list(self.donors)
        self.transport.random.shuffle(shuffled)
        self.spare.update(dict.fromkeys(shuffled, float("-inf")))
        self._total = sum(piece.limit for piece in self.pieces)
        self._bytes = 0
        self._news = asyncio.Event()

    def wake(self) -> None:
        """Something happened: pieces are open again, all is there, or a slot has ended."""
        self._news.set()

    async def news(self, patience: float | None = None) -> None:
        """Wait until something happens, or so many seconds. Between looking and this call there must be no await."""
        self._news.clear()
        try:
            async with asyncio.timeout(patience):
                await self._news.wait()
        except TimeoutError:
            pass

    async def donor(self) -> PeerId | None:
        """Whom to ask next, once its time has come; None when all is there or nobody is left."""
        while self.left and self.spare:
            peer = min(self.spare, key=self.spare.__getitem__)
            wait = self.spare[peer] - self.transport.now()
            if wait <= 0:
                del self.spare[peer]
                return peer
            await self.news(wait)
        return None

    def heard(self) -> float:
        """When any of the donors was last heard."""
        return max((stream.last_heard for stream in self.streams.values()), default=float("-inf"))

    def take(self) -> Piece | None:
        """A piece that nobody has been asked for."""
        while self.waiting:
            piece = self.waiting.popleft()
            if not piece.done:
                return self._asked(piece)
        return None

    def steal(self, patience: float) -> Piece | None:
        """The piece that one other donor has owed the longest, if that is longer than ``patience`` seconds."""
        owed = [piece for piece in self.pieces if not piece.done and piece.holders == 1]
        if not owed:
            return None
        oldest = min(owed, key=lambda piece: piece.asked_at)
        return self._asked(oldest) if self.transport.now() - oldest.asked_at >= patience else None

    def _asked(self, piece: Piece) -> Piece:
        piece.holders += 1
        piece.asked_at = self.transport.now()
        return piece

    def give_back(self, owed: Sequence[Piece]) -> None:
        """A donor is gone: what it owed is open again, unless another has been asked too."""
        for piece in owed:
            piece.holders -= 1
            if not piece.done and not piece.holders:
                self.waiting.append(piece)
        self.wake()

    async def arrived(self, piece: Piece, data: bytes) -> None:
        if piece.done:
            return
        piece.done = True
        try:
            await self.transport.offload(self.deliver, piece.index, data)
        except BaseException:
            piece.done = False
            raise
        self.left -= 1
        self._bytes += len(data)
        self.progress(self._bytes if self.left else self._total, self._total)
        if not self.left:
            self.wake()


def _matches(data: bytes, wanted: bytes) -> bool:
    digest: bytes = blake3(data).digest()
    return digest == wanted
