"""Keeps the signed contributions that a reducer has merged, and serves them (``evidence/1``).

A member or the auditor sends one frame: the roster id and the hash of an averaged chunk. The reducer answers with one
frame for each of that chunk's contributors, in roster order, which holds the contribution and its signature
(:func:`signed_suffix`). The frame ends with the coefficient that the reducer gave this contribution.
"""

import asyncio
import contextlib
import math
import os
import shutil
import threading
import weakref
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.base.units import human_bytes
from atoll.protocol.base.vectors import scratch_file
from atoll.protocol.rules.attestation import COEFFICIENT_BYTES
from atoll.protocol.wire.transport import PeerId, Stream, Transport

PROTOCOL = "evidence/1"
IN_MEMORY = 4 << 20
"""The bytes of a round's evidence that stay in RAM, less those of earlier rounds. The rest goes into a scratch file."""
SPARE_MEMORY = 256 << 20
"""The bytes of RAM that must stay available if evidence has no room on the disk."""
SUFFIX = 65
"""The most bytes that a signature adds to a contribution."""
REQUEST_SECONDS = 10.0
"""The time in which a member must send its request."""
SPARE_REQUESTS = 8


def max_requests(peers: int, chunks: int) -> int:
    """Return how often a reducer of so many chunks answers each of so many peers in a round."""
    return SPARE_REQUESTS + peers + chunks // 8


def signed_suffix(signature: bytes) -> bytes:
    """Return what follows a contribution in a frame: its signature, and the signature's length as one byte."""
    return signature + bytes([len(signature)])


def split_signed(frame: bytes | memoryview) -> tuple[memoryview, bytes]:
    """Split a signed contribution into its bytes and its signature. Raises :class:`PeerMisbehaved`."""
    view = memoryview(frame)
    if not len(view) or view[-1] >= min(len(view), SUFFIX):
        raise PeerMisbehaved("a contribution without a signature")
    signature_size = view[-1]
    start = len(view) - 1 - signature_size
    return view[:start], bytes(view[start:-1])


def split_coefficients(frames: Sequence[bytes], size: int) -> tuple[list[memoryview], bytes]:
    """Split evidence into its signed contributions and their joined coefficients, which have ``size`` bytes each.

    Raises:
        PeerMisbehaved: A frame is too short.
    """
    if any(len(frame) < size for frame in frames):
        raise PeerMisbehaved("a contribution without a coefficient")
    signed = [memoryview(frame)[: len(frame) - size] for frame in frames]
    return signed, b"".join(frame[len(frame) - size :] for frame in frames)


class _Stored(NamedTuple):
    """The place of a contribution in a scratch file."""

    descriptor: int
    offset: int
    size: int


class Shelf:
    """The evidence of one round. It is thread-safe, and its scratch file goes away with it.

    Args:
        peers: Those who may read it: the members of the roster, and the auditor.
        folder: The folder for the scratch file, or None to keep everything in RAM.
        reserve: The bytes that must stay free on its disk.
    """

    def __init__(self, peers: Sequence[PeerId], folder: Path | None, reserve: int = 0) -> None:
        self._peers = peers
        self._folder = folder
        self._reserve = reserve
        self._lock = threading.Lock()
        self._file_size = 0
        self.room = IN_MEMORY
        """The bytes that it may keep in RAM."""
        self.in_memory = 0
        """The bytes that it keeps there."""
        self._descriptor: int | None = None
        self._chunks: dict[bytes, list[tuple[BytesLike | _Stored, bytes]]] = {}
        """Per hash of an average, its contributions and what follows each in its frame."""
        self._requests: Counter[PeerId] = Counter()
        self.streams: dict[PeerId, Stream] = {}
        """The stream on which each member was last answered."""
        self.dropped = 0
        """The bytes for which there was no room."""

    @property
    def is_empty(self) -> bool:
        return not self._chunks

    def put(self, digest: bytes, signed: Sequence[tuple[BytesLike, bytes]], coefficients: bytes = b"") -> None:
        """Keep an average's contributions, signatures and any coefficients, unless neither disk nor RAM has room."""
        if len(self._peers) <= 1:
            return  # Nobody will ask.
        entries = []
        try:
            for number, (data, signature) in enumerate(signed):
                coefficient = coefficients[number * COEFFICIENT_BYTES : (number + 1) * COEFFICIENT_BYTES]
                entries.append((self._store(data), signed_suffix(signature) + coefficient))
            self._chunks[digest] = entries
        except MemoryError:
            with self._lock:
                self.dropped += sum(len(data) for data, _ in signed)

    def _store(self, data: BytesLike) -> BytesLike | _Stored:
        """Keep a contribution in the shelf's share of RAM, else on disk, else in spare RAM. Raises MemoryError."""
        with self._lock:
            if self.in_memory + len(data) <= self.room or self._folder is None:
                self.in_memory += len(data)
                return data
            offset = self._file_size
            self._file_size += len(data)
            with contextlib.suppress(OSError, *REFUSED):
                if self._descriptor is None:
                    self._descriptor = scratch_file(self._folder, 1)
                    weakref.finalize(self, os.close, self._descriptor)
                disk = os.fstatvfs(self._descriptor)
                free_bytes = disk.f_bavail * disk.f_frsize
                has_room = free_bytes >= self._reserve + len(data)
                if has_room and os.pwrite(self._descriptor, data, offset) == len(data):
                    return _Stored(self._descriptor, offset, len(data))
        if available_memory() < SPARE_MEMORY:
            raise MemoryError
        return data

    def take(self, peer: PeerId, digest: bytes) -> list[tuple[BytesLike | _Stored, bytes]]:
        """Return the entries of an averaged chunk, or none if it is unknown or ``peer`` may not have it."""
        if peer not in self._peers:
            return []
        self._requests[peer] += 1
        if self._requests[peer] > max_requests(len(self._peers), len(self._chunks)):
            return []
        return self.entries(digest)

    def entries(self, digest: bytes) -> list[tuple[BytesLike | _Stored, bytes]]:
        return self._chunks.get(digest, [])

    def read(self, stored: _Stored) -> bytes:
        return os.pread(stored.descriptor, stored.size, stored.offset)


class Evidence:
    """One peer's shelves, by roster id. ``folder`` and ``reserve`` are as in :class:`Shelf`."""

    def __init__(self, transport: Transport, events: Events, folder: Path | None = None, reserve: int = 0) -> None:
        self._transport = transport
        self._events = events
        self._folder = folder
        self._reserve = reserve
        self._shelves: dict[bytes, Shelf] = {}
        self._for_auditor = b""
        """The roster id of the last committed round of an audited run. Its shelf stays until the next one's does."""
        self._open_requests = 0
        self._needed_at = -math.inf
        """When a round or a request last ended."""

    def shelf(self, roster_id: bytes, peers: Sequence[PeerId]) -> Shelf:
        """Return a round's shelf, and serve it until :meth:`retire` says otherwise."""
        shelf = Shelf(peers, self._folder, self._reserve)
        shelf.room -= sum(other.in_memory for other in self._shelves.values())  # Short rounds leave many shelves.
        return self._shelves.setdefault(roster_id, shelf)

    def has_room(self, size: int) -> bool:
        """Return whether the disk or RAM could hold a shelf of ``size`` bytes."""
        if size <= IN_MEMORY or size + SPARE_MEMORY <= available_memory():
            return True
        with contextlib.suppress(OSError):
            return self._folder is not None and shutil.disk_usage(self._folder).free >= self._reserve + size
        return False

    def retire(self, roster_id: bytes, seconds: float, *, is_audited: bool = False) -> None:
        """Drop a round's shelf after so many seconds, and warn if it is incomplete.

        An auditor asks only when it has downloaded the averages, so an audited shelf stays for one more round.
        """
        if is_audited:
            asyncio.get_running_loop().call_later(seconds, self._keep_for_auditor, roster_id)
        shelf = self._shelves.get(roster_id)
        if shelf is None:
            return
        self._needed_at = asyncio.get_running_loop().time()
        if not is_audited:
            asyncio.get_running_loop().call_later(seconds, self._shelves.pop, roster_id, None)
        if shelf.dropped:
            message = (
                f"neither the disk nor RAM had room for {human_bytes(shelf.dropped)} of the contributions that this "
                f"node averaged, so it fails the other members' checks; free that much space in {self._folder}"
            )
            self._events("warning", message=message)

    def _keep_for_auditor(self, roster_id: bytes) -> None:
        self._shelves.pop(self._for_auditor, None)
        self._for_auditor = roster_id

    def is_needed(self, quiet: float) -> bool:
        """Return whether a request is open, or may be on its way because a round or a request has just ended.

        ``quiet`` is the time in seconds that a request may travel. Nobody can prolong the need beyond :meth:`retire`.
        """
        if all(shelf.is_empty for shelf in self._shelves.values()):
            return False
        return self._open_requests > 0 or asyncio.get_running_loop().time() < self._needed_at + quiet

    async def read(self, request: bytes) -> list[bytes]:
        """Return the frames with which :meth:`serve` would answer, or none. This peer may read any number of them."""
        shelf = self._shelves.get(request[:32])
        if shelf is None:
            return []
        entries = shelf.entries(request[32:])
        return [bytes(await self._payload(shelf, data)) + suffix for data, suffix in entries]

    async def _payload(self, shelf: Shelf, data: BytesLike | _Stored) -> BytesLike:
        return await self._transport.offload(shelf.read, data) if isinstance(data, _Stored) else data

    async def serve(self, stream: Stream) -> None:
        """Answer one request. The stream is closed without an answer if there is none."""
        self._open_requests += 1
        try:
            async with asyncio.timeout(REQUEST_SECONDS):
                request = await stream.receive(64)
            roster_id = request[:32]
            digest = request[32:]
            shelf = self._shelves.get(roster_id)
            if shelf is None:
                return
            entries = shelf.take(stream.peer, digest)
            if entries:
                # With one stream each, no member can take the link from the others.
                if (earlier := shelf.streams.get(stream.peer)) is not None:
                    earlier.abort()
                shelf.streams[stream.peer] = stream
            for data, suffix in entries:
                payload = await self._payload(shelf, data)
                # A frame gets a minute, plus its time at 10 kB/s.
                async with asyncio.timeout(6 * REQUEST_SECONDS + len(payload) / 1e4):
                    await stream.send(payload, suffix)
        except OSError:
            return  # The member does not ask or read in time, or the scratch file cannot be read.
        finally:
            self._open_requests -= 1
            self._needed_at = asyncio.get_running_loop().time()


async def fetch(
    transport: Transport, reducer: PeerId, request: bytes, frames: int, limit: int, timeout: float
) -> list[bytes]:
    """Fetch the signed contributions to an averaged chunk from its reducer. Raises TransportError.

    Args:
        transport: The network.
        reducer: The peer that attested the chunk.
        request: The roster id and the hash of the chunk.
        frames: The number of its contributors.
        limit: The most bytes of a frame.
        timeout: The seconds in which the stream must open.
    """
    stream = await transport.open(reducer, PROTOCOL, timeout=timeout)
    try:
        await stream.send(request)
        return [await stream.receive(limit) for _ in range(frames)]
    finally:
        stream.abort()
