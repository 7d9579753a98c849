"""Butterfly reduction of one fragment: each part is averaged by one member, over one duplex stream a pair.

Frames of a reduce stream, after the opener's :class:`Hello` and the reducer's :class:`Welcome`: kind u8, then
 0 nothing: a sign of life while there is nothing to send
 1 index u32, payload: the opener's contribution to a chunk, encoded in the run's codec; where tensors are merged by
   norms and directions (:mod:`atoll.protocol.diloco.radial`) after the norms of the tensors in it
 2 index u32, averaged chunk: the reducer's answer (see :mod:`atoll.protocol.rules.averaged_chunk`)
 3 count u32, BLAKE3 over the chunks sent in this direction since the stream began, each as its first five bytes and the
   BLAKE3 of the rest (:class:`Sent`): the explicit end
Chunks come in order, each once. Reading never waits for writing: every direction has its own task. After both ends the
reducer closes the stream, a little later; anything else that comes after an end is misbehaviour.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

import msgspec
from blake3 import blake3

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import PeerMisbehaved, PeerSlow, StreamClosed
from atoll.protocol.codecs import Codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.rules.averaged_chunk import Averaged, check, hash_chunk, size_limit
from atoll.protocol.rules.commits import members_in
from atoll.protocol.wire.messages import Digest, Member, Natural, Part, Seal, Signature, decode, encode
from atoll.protocol.wire.transport import Stream, Transport

from .contribution import Contribution

PROTOCOL = "reduce/1"
HELLO_LIMIT = 256 * 1024
ALIVE, CONTRIBUTION, AVERAGE, END = 0, 1, 2, 3
FRAME_HEADER = struct.Struct(">BI")
END_SIZE = 32
"""Bytes after the count in the frame that ends a direction: more than the smallest chunk of a sparse codec has."""


class Sent:
    """What went in one direction of a stream: its end says how many chunks, and their hash. Of averages the hash is
    known, so that nobody hashes one again for each member that it goes to."""

    def __init__(self) -> None:
        self._hash = blake3()

    def add(self, start: BytesLike, digest: bytes) -> None:
        """A chunk: kind and index as they stand in the frame, and the hash of the rest."""
        self._hash.update(start)
        self._hash.update(digest)

    def digest(self) -> bytes:
        return self._hash.digest()


class Hello(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """First frame of a reduce stream, from the member to the reducer. It carries the roster, so that a reducer
    whom the coordinator's own message has not reached yet can begin."""

    seal: Seal
    signature: Signature
    first: Natural
    count: Natural
    have: Natural
    """Index of the first averaged chunk that the member still wants."""


class Welcome(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The reducer's answer."""

    roster: Digest
    next: Natural
    """Index of the first chunk whose contribution the reducer still takes from this member."""


async def both(first: Coroutine[Any, Any, None], second: Coroutine[Any, Any, None]) -> None:
    """Run two directions of a stream; the first failure ends the other and is raised as it is.

    A cancellation is never lost. ``asyncio.gather`` raises the failure of a direction that comes at the same moment
    instead, and who then tries again, as one does when a stream breaks, goes on for ever.
    """
    loop = asyncio.get_running_loop()
    tasks = [loop.create_task(first), loop.create_task(second)]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        failures = [task.exception() for task in tasks if task.done() and not task.cancelled()]
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for failure in failures:
        if failure is not None:
            raise failure


@dataclass
class Progress:
    """How far a member is with one part at one reducer, over all its streams."""

    sent: int
    """First chunk of which no contribution has gone out."""
    due: int
    """First averaged chunk that has not come."""
    end: int
    """First chunk behind the part."""
    written: bool = False
    """Whether this member's direction of the present stream has ended."""

    @classmethod
    def of(cls, part: Part) -> Progress:
        return cls(part.first, part.first, part.first + part.count)

    @property
    def whole(self) -> bool:
        """Whether all averages are here; only the explicit end may still be missing."""
        return self.due == self.end


async def exchange(
    stream: Stream, hello: Hello, roster_id: bytes, progress: Progress, *, transport: Transport, layout: ChunkLayout,
    codec: Codec, members: list[Member], me: int, merging: Merging, silence: float,
    own: Contribution | None, sink: Callable[[int, bytes, bytes], None],
) -> None:  # fmt: skip
    """The member's side of one reduce stream: send the own chunks of a part, receive its averages.

    progress: is brought forward; it outlives a stream that breaks. me: this member's number in the roster.
    own: this member's contribution; None when it only receives. merging: of the part's fragment.
    sink: called with each averaged chunk once it is valid (index, bytes, hash).
    Raises StreamClosed when the stream breaks, PeerSlow when the end does not come within ``silence`` seconds after the
    last average, PeerMisbehaved when the reducer breaks the rules.
    """
    progress.written = False
    await stream.send(encode(hello))
    async with asyncio.timeout(3 * silence):
        welcome = decode(await stream.receive(1024), Welcome, stream.peer)
    if welcome.roster != roster_id or welcome.next > progress.end:
        raise PeerMisbehaved("a welcome to another roster", stream.peer)

    async def write() -> None:
        count, sent = 0, Sent()

        # While one chunk is on its way the next is encoded; no more than one, so that memory stays bounded.
        memory = [chunk_buffer(codec, layout) for _ in range(2 if own is not None else 0)]

        def prepare(index: int) -> tuple[bytes, BytesLike]:
            assert own is not None
            start, payload = FRAME_HEADER.pack(CONTRIBUTION, index), own(index, memory[index % 2])
            record_chunk(sent, start, payload)
            return start, payload

        indices = range(max(welcome.next, hello.first), progress.end if own is not None else 0)
        ahead: asyncio.Task[tuple[bytes, BytesLike]] | None = None
        try:
            for index in indices:
                start, payload = await (ahead or transport.offload(prepare, index))
                loop = asyncio.get_running_loop()
                ahead = loop.create_task(transport.offload(prepare, index + 1)) if index + 1 in indices else None
                progress.sent = max(progress.sent, index + 1)
                await stream.send(start, payload)
                count += 1
        finally:
            if ahead is not None:
                ahead.cancel()
                await asyncio.gather(ahead, return_exceptions=True)
        await stream.send(FRAME_HEADER.pack(END, count) + sent.digest())
        progress.written = True

    async def read() -> None:
        limit = FRAME_HEADER.size + max(size_limit(codec, layout.chunk, len(members), merging), END_SIZE)
        count, sent = 0, Sent()

        def take(frame: bytes | memoryview, index: int) -> tuple[Averaged, bytes, bytes]:
            data = bytes(frame[FRAME_HEADER.size :])
            digest = hash_chunk(data)
            sent.add(frame[: FRAME_HEADER.size], digest)
            averaged = check(data, index, members, codec, layout.size(index), merging)
            return averaged, data, digest

        while True:
            try:
                async with asyncio.timeout(silence if progress.whole else None):
                    frame = await stream.receive_view(limit)
                    while len(frame) == 1 and frame[0] == ALIVE:
                        frame = await stream.receive_view(limit)
            except TimeoutError:
                raise PeerSlow(f"all averages of a part, and no end in {silence:.1f} s") from None
            kind, index = unpack_header(frame, stream)
            due = progress.due
            if kind == END:
                if (index, due) != (count, progress.end) or frame[FRAME_HEADER.size :] != sent.digest():
                    raise PeerMisbehaved("an end that does not fit what was sent", stream.peer)
                return
            if kind != AVERAGE or index != due or due >= progress.end:
                raise PeerMisbehaved(f"frame of kind {kind}, chunk {index} where {due} was due", stream.peer)
            averaged, data, digest = await transport.offload(take, frame, index)
            del frame  # it would stay as long as the next one takes to arrive
            if index >= progress.sent and me in members_in(averaged.contributors, len(members)):
                raise PeerMisbehaved(f"chunk {index} counts a contribution that was not sent", stream.peer)
            sink(index, data, digest)
            count += 1
            progress.due += 1

    await both(read(), write())
    try:
        async with asyncio.timeout(silence):
            await expect_close(stream)
    except TimeoutError:
        pass  # that it does not close is its own loss


def chunk_buffer(codec: Codec, layout: ChunkLayout) -> bytearray:
    """For one encoded chunk: each is written to the same, since fresh memory must be cleared first."""
    return bytearray(codec.encoded_size(min(layout.chunk, layout.parameters)))


async def expect_close(stream: Stream) -> None:
    """After an explicit end: wait for the other side to close. Raises :class:`PeerMisbehaved` for anything else."""
    try:
        frame = await stream.receive_view(FRAME_HEADER.size)
    except StreamClosed:
        return
    raise PeerMisbehaved(f"{len(frame)} bytes after the end", stream.peer)


def record_chunk(sent: Sent, start: BytesLike, payload: BytesLike) -> None:
    """A contribution was sent, or has come; CPU-heavy."""
    sent.add(start, blake3(payload).digest())


def unpack_header(frame: bytes | memoryview, stream: Stream) -> tuple[int, int]:
    if len(frame) < FRAME_HEADER.size:
        raise PeerMisbehaved(f"a reduce frame of {len(frame)} bytes", stream.peer)
    kind, index = FRAME_HEADER.unpack_from(frame)
    return kind, index
