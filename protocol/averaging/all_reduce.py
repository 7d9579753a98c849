"""Butterfly all-reduce of one fragment: the stream format and the member's side.

The fragment is cut into partitions, and one member (:class:`.reducer.Reducer`) averages each. Every other member opens
one duplex stream per partition. After the member's :class:`Hello` and the reducer's :class:`Welcome`, each frame starts
with a u8 kind:

- 0, no body: a keep-alive while there is nothing to send.
- 1, index u32, payload: the member's contribution to a chunk, encoded with the run's codec. With radial merging
  (:mod:`atoll.protocol.diloco.radial`) the norms of the chunk's tensors come first. With ``round.robust`` the member's
  signature comes last (:func:`.evidence.signed_suffix`), and is left out of the hash in the end frame.
- 2, index u32, averaged chunk: the reducer's answer (see :mod:`atoll.protocol.rules.averaged_chunk`).
- 3, count u32, hash: the end of this direction. The hash is BLAKE3 over the chunks sent in this direction of this
  stream, each represented by its first five bytes and the BLAKE3 of the rest (:class:`Sent`).

Chunks are sent in order, once each. Each direction has its own task, so reading never waits for writing. The reducer
closes the stream shortly after both end frames. Anything sent after an end frame is a protocol violation.

The indices on a stream are positions in the partition's :class:`~atoll.protocol.rules.pace.Course`. They differ from
the chunks' own indices only in a round with slow members.
"""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

import msgspec
from blake3 import blake3

from atoll.protocol.base import waits
from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import PeerMisbehaved, PeerSlow, StreamClosed
from atoll.protocol.codecs import Codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.rules.averaged_chunk import Averaged, check, hash_chunk, largest_limit
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.rules.pace import Course
from atoll.protocol.wire.messages import (
    AnyRoster,
    Digest,
    Member,
    Natural,
    Partition,
    Signature,
    decode,
    encode,
    shorten_roster,
)
from atoll.protocol.wire.transport import Stream, Transport

from .contribution import Contribution
from .evidence import signed_suffix
from .notary import Notary

PROTOCOL = "reduce/1"
HELLO_LIMIT = 256 * 1024
ALIVE, CONTRIBUTION, AVERAGE, END = range(4)
FRAME_HEADER = struct.Struct(">BI")
END_SIZE = 32
"""Bytes that follow the count in an end frame. This can exceed the size of a sparse codec's smallest chunk."""


class Sent:
    """A running hash of the chunks sent in one direction of a stream, which the end frame carries.

    It takes each chunk's hash rather than its bytes, so an average is not hashed again for every recipient.
    """

    def __init__(self) -> None:
        self._hash = blake3()

    def add(self, start: BytesLike, digest: bytes) -> None:
        """Add a chunk, given as its frame header (kind and index) and the hash of the rest of the frame."""
        self._hash.update(start)
        self._hash.update(digest)

    def digest(self) -> bytes:
        return self._hash.digest()


class Hello(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The first frame of a reduce stream, sent by the member to the reducer.

    It carries the signed roster, so the reducer can start even if the coordinator's message has not reached it yet.
    """

    roster: AnyRoster
    signature: Signature
    first: Natural
    count: Natural
    have: Natural
    """The index of the first averaged chunk that the member still needs."""

    def __post_init__(self) -> None:
        shorten_roster(self)


class Welcome(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The reducer's reply to :class:`Hello`."""

    roster: Digest
    next: Natural
    """The index of the first chunk for which the reducer still accepts this member's contribution."""


async def both(first: Coroutine[Any, Any, None], second: Coroutine[Any, Any, None]) -> None:
    """Run both directions of a stream. The first failure cancels the other direction and is raised unchanged.

    Unlike ``asyncio.gather``, this never loses a cancellation. ``gather`` raises a simultaneous failure instead, and a
    caller that retries broken streams would then retry for ever.
    """
    loop = asyncio.get_running_loop()
    tasks = [loop.create_task(first), loop.create_task(second)]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        for task in tasks:
            if task.done() and not task.cancelled():
                task.result()
    finally:
        for task in tasks:
            task.cancel()
        try:
            await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            # A failed task refers to this frame through its traceback. The cycle would keep both directions' buffers.
            del tasks, task


@dataclass
class Progress:
    """A member's progress on one partition at one reducer. It survives reconnections."""

    sent: int
    """The first chunk whose contribution has not been sent."""
    due: int
    """The first averaged chunk that has not arrived."""
    end: int
    """The index just past the partition's last chunk."""
    written: bool = False
    """Whether this member has sent the end frame on the current stream."""

    @classmethod
    def of(cls, part: Partition) -> Progress:
        return cls(part.first, part.first, part.first + part.count)

    @property
    def whole(self) -> bool:
        """Whether all averages have arrived. The end frame may still be missing."""
        return self.due == self.end


async def exchange(  # noqa: PLR0915 - the two directions of one stream, which share its state
    stream: Stream,
    hello: Hello,
    roster_id: bytes,
    progress: Progress,
    *,
    transport: Transport,
    layout: ChunkLayout,
    codec: Codec,
    members: list[Member],
    me: int,
    merging: Merging,
    silence: float,
    own: Contribution | None,
    sink: Callable[[int, bytes, bytes], None],
    course: Course | None = None,
    notary: Notary | None = None,
    gate: Callable[[int], Awaitable[None]] | None = None,
) -> None:
    """Run the member's side of a reduce stream: send our chunks of a partition and receive its averages.

    Args:
        stream: An open stream to the reducer.
        hello: The first frame to send.
        roster_id: The roster that the reducer must confirm.
        progress: Updated in place, so that a new stream can resume after this one breaks.
        transport: Provides the worker threads.
        layout: The chunks of the fragment, as they are sent.
        codec: The codec of the contributions.
        members: The members of the roster.
        me: This member's index in the roster.
        merging: The merge rule of the fragment.
        silence: The failure timeout, in seconds.
        own: This member's contribution, or None if it only receives.
        sink: Called with the index, bytes and hash of each averaged chunk once it has been validated.
        course: The order of the partition, if the round has slow members.
        notary: Signs the contributions and verifies the averages, in a run with ``round.robust``.
        gate: Awaited with each position before its contribution is sent.

    Raises:
        StreamClosed: The stream broke.
        PeerSlow: No end frame came within ``silence`` seconds of the last average.
        PeerMisbehaved: The reducer violated the protocol.
    """
    progress.written = False
    order = course or Course(Partition(0, hello.first, hello.count))
    first_due = order.start(me)  # A slow member contributes only to the last positions.
    await stream.send(encode(hello))
    async with asyncio.timeout(silence + waits.EXCHANGE(silence)):
        welcome = decode(await stream.receive(1024), Welcome, stream.peer)
    if welcome.roster != roster_id or welcome.next > progress.end:
        raise PeerMisbehaved("a welcome to another roster", stream.peer)

    async def write() -> None:
        count = 0
        sent = Sent()
        # Encode the next chunk while one is being sent. Only one is encoded ahead, which bounds memory.
        buffers: list[bytearray] = []
        indices = range(0)
        if own is not None:
            buffers = [chunk_buffer(codec, layout), chunk_buffer(codec, layout)]
            indices = range(max(welcome.next, first_due), progress.end)

        def prepare(index: int) -> tuple[BytesLike, ...]:
            assert own is not None
            header = FRAME_HEADER.pack(CONTRIBUTION, index)
            payload = own(order.chunk(index), buffers[index % 2])
            digest = record_chunk(sent, header, payload)
            if notary is None:
                return header, payload
            return header, payload, signed_suffix(notary.sign(order.chunk(index), digest))

        ahead: asyncio.Task[tuple[BytesLike, ...]] | None = None
        try:
            for index in indices:
                frame = await (ahead or transport.offload(prepare, index))
                ahead = None
                if index + 1 in indices:
                    ahead = asyncio.get_running_loop().create_task(transport.offload(prepare, index + 1))
                if gate is not None:
                    await gate(index)
                progress.sent = max(progress.sent, index + 1)
                await stream.send(*frame)
                count += 1
        finally:
            if ahead is not None:
                ahead.cancel()
                await asyncio.gather(ahead, return_exceptions=True)
                ahead = None  # Break the cycle through the task's traceback.
        await stream.send(FRAME_HEADER.pack(END, count) + sent.digest())
        progress.written = True

    async def read() -> None:
        limit = FRAME_HEADER.size + max(largest_limit(codec, layout, len(members), merging), END_SIZE)
        count = 0
        sent = Sent()

        def take(frame: bytes | memoryview, index: int) -> tuple[Averaged, bytes, bytes]:
            data = bytes(frame[FRAME_HEADER.size :])
            digest = hash_chunk(data) if notary is None else notary.verify(data, stream.peer)
            sent.add(frame[: FRAME_HEADER.size], digest)
            chunk = order.chunk(index)
            averaged = check(data, chunk, members, layout.codec_of(chunk, codec), layout.size(chunk), merging)
            return averaged, data, digest

        while True:
            try:
                # While averages are missing, the round's leader decides when the reducer has failed.
                async with asyncio.timeout(silence if progress.whole else None):
                    frame = await stream.receive_view(limit)
                    while len(frame) == 1 and frame[0] == ALIVE:
                        frame = await stream.receive_view(limit)
            except TimeoutError:
                raise PeerSlow(f"all averages of a part, and no end in {silence:.1f} s") from None
            kind, index = unpack_header(frame, stream)
            due = progress.due
            if kind == END:
                # An end frame has the number of averages in place of an index.
                if index != count or due != progress.end or frame[FRAME_HEADER.size :] != sent.digest():
                    raise PeerMisbehaved("an end that does not fit what was sent", stream.peer)
                return
            if kind != AVERAGE or index != due or due >= progress.end:
                raise PeerMisbehaved(f"frame of kind {kind}, chunk {index} where {due} was due", stream.peer)
            averaged, data, digest = await transport.offload(take, frame, index)
            del frame  # Otherwise the frame stays in memory until the next one arrives.
            has_contributed = first_due <= index < progress.sent
            if not has_contributed and me in members_in(averaged.contributors, len(members)):
                raise PeerMisbehaved(f"chunk {index} counts a contribution that was not sent", stream.peer)
            sink(order.chunk(index), data, digest)
            count += 1
            progress.due += 1

    await both(read(), write())
    try:
        async with asyncio.timeout(silence):
            await expect_close(stream)
    except TimeoutError:
        pass  # A reducer that does not close the stream only wastes its own resources.


def chunk_buffer(codec: Codec, layout: ChunkLayout) -> bytearray:
    """Allocate a buffer for one encoded chunk. Callers reuse it, because fresh memory has to be zeroed first."""
    sizes = [own.encoded_size(min(elements, layout.parameters)) for own, elements in layout.longest(codec)]
    return bytearray(max(sizes))


async def expect_close(stream: Stream) -> None:
    """Wait for the other side to close after its end frame. Raises :class:`PeerMisbehaved` if it sends more."""
    try:
        frame = await stream.receive_view(FRAME_HEADER.size)
    except StreamClosed:
        return
    raise PeerMisbehaved(f"{len(frame)} bytes after the end", stream.peer)


def record_chunk(sent: Sent, start: BytesLike, payload: BytesLike) -> bytes:
    """Add a sent or received contribution to the stream's running hash, and return its own hash. CPU-heavy."""
    digest = blake3(payload).digest()
    sent.add(start, digest)
    return digest


def unpack_header(frame: bytes | memoryview, stream: Stream) -> tuple[int, int]:
    """Return a frame's kind, and its index or count. Raises :class:`PeerMisbehaved` if it is too short."""
    if len(frame) < FRAME_HEADER.size:
        raise PeerMisbehaved(f"a reduce frame of {len(frame)} bytes", stream.peer)
    kind, index = FRAME_HEADER.unpack_from(frame)
    return kind, index
