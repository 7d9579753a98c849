"""A reducer's streams: each brings one member's contributions, and takes the averages to it.

:mod:`..all_reduce` defines the frames, and has the member's side.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from atoll.protocol.base import waits
from atoll.protocol.base.errors import PeerMisbehaved, PeerSlow, StreamClosed
from atoll.protocol.diloco.radial import NORM_BYTES
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.transport import Stream

from ..aggregators import HELD_BYTES
from ..all_reduce import (
    ALIVE,
    AVERAGE,
    CONTRIBUTION,
    END,
    END_SIZE,
    FRAME_HEADER,
    Hello,
    Sent,
    Welcome,
    both,
    expect_close,
    record_chunk,
    unpack_header,
)
from ..evidence import SUFFIX, split_signed
from ..link_meter import Burst
from .partition import PartitionState

Receive = Callable[[], Awaitable[memoryview]]


class Serving(PartitionState):
    """The part of :class:`..reducer.Reducer` that serves the members' streams."""

    def _set_up(self) -> None:
        super()._set_up()
        self._before_portions = min(self._course.starts.values(), default=self._end) - 1
        """The last chunk that no slow member's portion includes."""
        self._barred: set[int] = set()
        """The left-out members that violated the protocol. Their later streams are closed without a reply."""
        self._unserved = set(range(len(self._members))) - {self._me}
        """The members that have not been sent all averages."""
        self._closed = False

    async def accept(self, member: int, stream: Stream, hello: Hello, roster_id: bytes) -> None:
        """Serve one member's stream until it ends.

        Raises:
            StreamClosed: The stream broke.
            PeerMisbehaved: The member violated the protocol, and is left out from now on.
            PeerSlow: The member already has a live stream. Only the new stream is refused.
        """
        if (hello.first, hello.count) != (self.part.first, self.part.count):
            raise PeerMisbehaved(f"part {hello.first}+{hello.count} belongs to another reducer", stream.peer)
        if not self.part.first <= hello.have <= self._end:
            raise PeerMisbehaved(f"chunk {hello.have} is outside the part", stream.peer)
        if member in self._barred:
            raise StreamClosed(f"{stream.peer} broke the protocol on an earlier stream")
        self._check_open()  # A member that still needs averages fetches them by hash.
        earlier = self._connected.get(member)
        if earlier is not None:
            if self._transport.now() - earlier.last_heard < waits.SUSPICIOUS(self._silence):
                # Honest peers do this too, when the first stream broke on their side only.
                raise PeerSlow("two streams for one part, the first not closed")
            await earlier.close()
        self._connected[member] = stream
        try:
            # The next expected chunk is known only once the chunks of an earlier stream have been added.
            additions = (task for task, sender in self._adding.items() if sender == member)
            await asyncio.gather(*additions, return_exceptions=True)
            due = self._end if member in self._left_out else self._next_due.get(member, self._end)
            await stream.send(encode(Welcome(roster_id, due)))
            if member not in self._bursts:
                on_end = None if self._callbacks.on_burst is None else partial(self._callbacks.on_burst, member)
                self._bursts[member] = Burst(self._end - due, on_end)
            written = asyncio.Event()
            await both(self._read(member, stream, written), self._write(member, stream, hello.have, written))
        except PeerMisbehaved:
            self._bar(member)
            raise
        finally:
            if self._connected.get(member) is stream:
                del self._connected[member]

    def _bar(self, member: int) -> None:
        """Go on without a member that has violated the protocol, and serve it no more streams."""
        self._barred.add(member)
        self._drop(member)

    async def _read(self, member: int, stream: Stream, written: asyncio.Event) -> None:
        """Read a member's contributions, then check that it sends nothing more until just after the last average."""
        values_size = max(codec.encoded_size(size) for codec, size in self._layout.longest(self._codec))
        contribution_size = NORM_BYTES * self._merging.most_norms + values_size
        if self._attester is not None:
            contribution_size += SUFFIX
        limit = FRAME_HEADER.size + max(contribution_size, END_SIZE)

        async def receive() -> memoryview:
            frame = await stream.receive_view(limit)
            self._bursts[member].add(min(len(frame), values_size))
            return frame.toreadonly()  # Whoever keeps it then makes no copy.

        if member in self._course.starts:
            # A portion comes last and takes the whole round to arrive, so it is read long before the window has room.
            # The slow members share the memory for that.
            frames_that_fit = HELD_BYTES // (limit * len(self._course.starts))
            portion = self._end - self._course.start(member)
            early: asyncio.Queue[memoryview] = asyncio.Queue(min(frames_that_fit, portion) + 1)
            await both(self._read_ahead(member, receive, early), self._take(member, stream, early.get))
        else:
            await self._take(member, stream, receive)

        reading = asyncio.get_running_loop().create_task(expect_close(stream))
        try:
            while not reading.done():
                await asyncio.wait([reading], timeout=waits.STREAM_POLL(self._silence))
                if written.is_set():
                    break
            if reading.done():
                reading.result()
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

    async def _read_ahead(self, member: int, receive: Receive, early: asyncio.Queue[memoryview]) -> None:
        while True:
            frame = await receive()
            if early.full():
                self._bursts[member].end()
            await early.put(frame)
            if _is_end(frame):
                return

    async def _take(self, member: int, stream: Stream, receive: Receive) -> None:
        """Add a member's contributions in order, until its end frame."""
        count = 0
        sent = Sent()
        while True:
            frame = await receive()
            self._check_present(member, stream)
            kind, index = unpack_header(frame, stream)
            if kind == END:
                # An end frame has the number of contributions in place of an index.
                if index != count or frame[FRAME_HEADER.size :] != sent.digest():
                    raise PeerMisbehaved("an end that does not fit what was sent", stream.peer)
                due = self._next_due.get(member, self._end)
                if due < self._end and member not in self._left_out:
                    raise PeerMisbehaved(f"the end after chunk {due - 1} of a part up to {self._end - 1}", stream.peer)
                return
            if kind != CONTRIBUTION or member not in self._next_due:
                raise PeerMisbehaved(f"frame of kind {kind} from a member that has nothing to contribute", stream.peer)
            if index != self._next_due[member] or index >= self._end:
                raise PeerMisbehaved(f"chunk {index} where {self._next_due[member]} was due", stream.peer)
            count += 1
            await self._wait_for_window(member, stream, index)
            if member in self._left_out:
                # The member may still receive averages. Discard what it sends so that its stream does not block.
                await _drain(stream, receive, self._end - index)
                return
            try:
                header = frame[: FRAME_HEADER.size]
                payload = frame[FRAME_HEADER.size :]
                signature = b""
                if self._attester is not None:
                    payload, signature = split_signed(payload)
                await self._add(member, index, payload, partial(record_chunk, sent, header, payload), signature)
            except PeerMisbehaved as error:
                if member in self._left_out:
                    await _drain(stream, receive, self._end - index)
                    return
                raise PeerMisbehaved(str(error), stream.peer) from None

    async def _wait_for_window(self, member: int, stream: Stream, index: int) -> None:
        """Hold a member's contribution back until the window reaches its chunk, or the member is left out."""
        while index >= self._low + self._aggregator.window and member not in self._left_out:
            if member in self._delays:
                self._bursts[member].end()  # From here on, its pace is the reducer's and no longer that of its link.
            await self._averaged.wait(self._silence)
            self._check_open()
            self._check_present(member, stream)

    def _check_open(self) -> None:
        if self._closed:
            raise StreamClosed("the round is over")

    def _check_present(self, member: int, stream: Stream) -> None:
        """Raise StreamClosed if a newer stream replaced this one. The member resends unadded chunks on the new one."""
        if self._connected.get(member) is not stream:
            raise StreamClosed("a newer stream has replaced this one")

    async def _write(self, member: int, stream: Stream, have: int, written: asyncio.Event) -> None:
        """Send a member the averages from chunk ``have`` on as they are finished, and keep-alives in between."""
        sent = Sent()
        # If the members stand still, a slow one's averages must not compete with those of the others. They then start
        # when the reducer is idle, because only the portions of slow members are missing.
        is_served_last = member in self._course.slow and not self._course.is_trained_through
        for index in range(have, self._end):
            awaited = max(index, self._before_portions) if is_served_last else index
            while awaited not in self._averages:
                self._check_open()
                await self._averaged.wait(waits.KEEP_ALIVE(self._silence))
                self._check_open()
                if awaited not in self._averages:
                    await stream.send(bytes([ALIVE]))
            header = FRAME_HEADER.pack(AVERAGE, index)
            average, digest = self._averages[index]
            sent.add(header, digest)
            await stream.send(header, average)
        await stream.send(FRAME_HEADER.pack(END, self._end - have) + sent.digest())
        self._unserved.discard(member)
        written.set()

    # --- ending

    def close(self) -> None:
        """Close all streams and free the averages, because the round is over. Calling it again has no effect."""
        self._closed = True
        self._averages.clear()
        for stream in self._connected.values():
            task = asyncio.get_running_loop().create_task(stream.close())
            self._adding[task] = None
            task.add_done_callback(self._added)
        self._averaged.pulse()

    def release(self) -> None:
        """Free the averages of a finished round before :meth:`close`, if every member has been sent them."""
        if not self._unserved:
            self._closed = True
            self._averages.clear()

    @property
    def serves_slow(self) -> bool:
        """Whether a slow member is still connected."""
        return not self._course.slow.isdisjoint(self._connected)


def _is_end(frame: memoryview) -> bool:
    return len(frame) >= FRAME_HEADER.size and frame[0] == END


async def _drain(stream: Stream, receive: Receive, frames: int) -> None:
    """Discard the remaining chunks and the end frame of a left-out member, reading at most ``frames`` frames."""
    try:
        for _ in range(frames):
            if _is_end(await receive()):
                return
    except StreamClosed:
        return
    raise PeerMisbehaved(f"more than the {frames} frames that a member may still send", stream.peer)
