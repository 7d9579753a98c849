"""Flow control for one stream: splits its bytes into segments and limits how many are in flight.

A stream shares its connection with all other traffic to the same peer: heartbeats, votes, and libp2p's flow-control
credits for the opposite direction. Left alone, the daemon fills the connection's send buffer with megabytes, which take
seconds to drain on a home uplink. Everything else waits behind them, and the delayed credits halve the rate of the
opposite direction.

The sender therefore requests acknowledgements and sizes its window so that queues on the path add little more than
:data:`QUEUE` seconds, as LEDBAT does (RFC 6817). The window grows while acknowledgements arrive about as fast as the
fastest one so far, and shrinks when they take much longer. Only a few are requested per window, because each costs a
packet and a wake-up of both daemons.

A segment is a u8 kind, a big-endian u32 value and, for data, that many bytes. The kinds are:
- 0, data. The value is the length, at least 1.
- 1, acknowledgement. The value is the number of data bytes consumed, up to the end of a segment of kind 3, modulo
  2**32.
- 2, close. The sender will neither send nor read any more data. The value is 0.
- 3, data that requests an acknowledgement once it is fully consumed. It must end at least :data:`_ASK_LEAST` bytes
  after the previous request, so that a peer cannot demand a reply to every byte.

The close segment works around the daemon. libp2p closes the two directions of a stream one after the other, and the
daemon sometimes resets the stream in between, which discards data that the other side has not read. A stream is
therefore released only after the other side has closed too, which it does on reading the close segment.
"""

import asyncio
import struct
from collections import deque
from collections.abc import Callable

from atoll.protocol.base.errors import PeerMisbehaved, StreamClosed
from atoll.protocol.wire.transport import PeerId

from .pipes import Pipe
from .shaping import Limiter

_HEAD = struct.Struct(">BI")
_DATA, _TAKEN, _LAST, _ASKING = 0, 1, 2, 3
_MOD = 1 << 32

_LONGEST = 1 << 20
"""The maximum data bytes in a segment that we send. The reader accepts any length."""
_FIRST_WINDOW = 1 << 18
_LEAST_WINDOW = 3 << 16
_MOST_WINDOW = 1 << 24
_MOST_AT_FIRST = 1 << 20
"""The maximum initial window of a stream. The link may have slowed down since the previous stream."""
_FAST_WINDOW = 1 << 20
"""The window from which a stream's socket gets a send buffer of this size, so that segments fit without a wait."""
_KNOWN = 4096
"""The number of peers whose window is remembered."""
QUEUE = 0.1
"""The queueing delay in seconds, above the shortest round trip seen, at which the window shrinks.

The shortest round trip is added to this limit, up to doubling it, because a distant peer needs more data in flight to
fill the link.
"""
_ASKS = 4
"""The number of acknowledgements requested per window."""
_ASK_LEAST = 1 << 14
"""The minimum data bytes between two requests for an acknowledgement."""
_STALE = QUEUE / 5
"""If the socket was not polled for this many seconds, the acknowledgements in it are not used to measure delay."""
_TURN = 8
"""Socket reads before yielding to other tasks."""
_HEADS = 4096
"""The maximum number of segments to skip after the stream was closed locally."""


class Windows:
    """Remembers the send window for each peer.

    A new stream starts with the window of the previous one, because a round would be over before a window regrew.
    """

    def __init__(self) -> None:
        self._known: dict[PeerId, int] = {}

    def of(self, peer: PeerId) -> int:
        """Return the initial window in bytes for a new stream to ``peer``."""
        return min(self._known.get(peer, _FIRST_WINDOW), _MOST_AT_FIRST)

    def keep(self, peer: PeerId, window: int) -> None:
        self._known.pop(peer, None)
        self._known[peer] = window
        if len(self._known) > _KNOWN:
            del self._known[next(iter(self._known))]


class Segments:
    """Wraps a pipe with flow control. At most one task may read and one may write at a time.

    Reads and writes raise :class:`PeerMisbehaved` if the other side violates the segment format.

    Args:
        pipe: The pipe, which this object then owns.
        peer: The peer at the other end.
        clock: Returns monotonic time in seconds.
        windows: The send windows shared with other streams.
        upload: The upload cap shared with other streams.
    """

    def __init__(
        self,
        pipe: Pipe,
        peer: PeerId,
        clock: Callable[[], float],
        windows: Windows | None = None,
        upload: Limiter | None = None,
    ) -> None:
        self._upload = upload
        self._pipe = pipe
        self._peer = peer
        self._clock = clock
        self.over = False
        """Whether the other side's close segment has arrived."""
        self.acknowledged = float("-inf")
        """The time of the other side's latest acknowledgement."""
        # Receiving state
        self._left = 0  # bytes remaining in the current data segment
        self._asks = False  # whether that segment requests an acknowledgement
        self._head = bytearray(_HEAD.size)
        self._headed = 0  # bytes of the next header received so far
        self._heads = 0  # headers skipped since the local close
        self._taken = 0
        self._asked_for = 0  # the end offset of the last segment that requested an acknowledgement
        self._reading = False
        # Sending state
        self._sent = 0
        self._written = 0  # the end offset of the last fully written segment
        self._acknowledged = 0
        self._asked = 0  # the offset of our last request for an acknowledgement
        self._windows = Windows() if windows is None else windows
        self._window = self._windows.of(peer)
        self._is_buffered = False  # whether the send buffer has been enlarged
        self._shortest = float("inf")
        self._steady_until = clock()
        # Outstanding requests, as (end offset, time at which the segment's write began).
        self._awaited: deque[tuple[int, float]] = deque()
        self._due: int | None = None  # the offset to acknowledge next
        self._rest = b""  # the unwritten remainder of the previous acknowledgement
        self._writing = asyncio.Lock()  # held while a segment is being written
        self._paying: asyncio.Task[None] | None = None
        self._news: asyncio.Future[None] | None = None  # wakes a writer that is waiting for window space
        self._prompt = (
            False  # whether acknowledgements are read on arrival: the socket was found empty and polled ever since
        )
        self._looked = clock()

    @property
    def closed(self) -> bool:
        return self._pipe.closed

    @property
    def whole(self) -> bool:
        """Whether no segment is partly written, so that a close segment would be parsed correctly."""
        return not self._writing.locked()

    @property
    def window(self) -> int:
        """The number of bytes that may be in flight."""
        return self._window

    # Reading

    async def read(self, into: memoryview, on_progress: Callable[[int], None]) -> bool:
        """Read some bytes into ``into``. Return False at the end of the stream.

        The count goes to ``on_progress`` instead of the return value, so that a simultaneous cancellation cannot lose
        it.

        Raises:
            StreamClosed: The pipe broke or was closed locally.
            PeerMisbehaved: A segment is malformed.
        """

        def step() -> bool | None:
            for _ in range(_TURN):
                found = self._piece(into)
                if found is None or found < 0:
                    return None if found is None else False
                if found:
                    on_progress(found)
                    return True
            return None

        return await self._pull(step)

    async def fill(self, into: memoryview, on_progress: Callable[[int], None]) -> bool:
        """Fill ``into``, calling ``on_progress`` for each piece. Return False if the stream ends first."""
        filled = 0

        def step() -> bool | None:
            nonlocal filled
            for _ in range(_TURN):
                if filled == len(into):
                    return True
                found = self._piece(into[filled:])
                if found is None or found < 0:
                    return None if found is None else False
                if found:
                    filled += found
                    on_progress(found)
                    if self._left and filled < len(into):  # A short read has emptied the socket.
                        self._found_nothing()
                        return None
            return True if filled == len(into) else None

        return await self._pull(step)

    async def _pull(self, step: Callable[[], bool | None]) -> bool:
        self._begin_to_look()
        self._reading = True
        self._tell()  # take over the socket from a writer that is waiting for acknowledgements
        try:
            return await self._pipe.pull(step)
        finally:
            self._reading = False
            self._looked = self._clock()
            self._tell()

    def _begin_to_look(self) -> None:
        """Stop measuring delay if the socket has not been polled recently, because its contents may be old."""
        if self._clock() - self._looked > _STALE:
            self._prompt = False

    def _found_nothing(self) -> None:
        """Resume measuring delay: the socket is empty, so whatever comes next is seen on arrival."""
        self._prompt, self._looked = True, self._clock()

    def _piece(self, into: memoryview) -> int | None:
        """Read from the socket once, and return the number of data bytes put into ``into``.

        The result is 0 if only header bytes were read, -1 at the end of the stream, and None if no data is ready.
        """
        if self.over:
            return -1
        if not self._left:
            return self._look()
        want = min(self._left, len(into))
        # Read the next header in the same system call as the end of this segment.
        count = self._pipe.take(into[:want], memoryview(self._head) if want == self._left else None)
        if count is None:
            self._found_nothing()
            return None
        if not count:
            return -1
        data = min(count, want)
        self._headed = count - data
        self._took(data)
        return data

    def _look(self) -> int | None:
        """Read and process the next segment header. The return value is as for :meth:`_piece`."""
        if self._headed < _HEAD.size:
            count = self._pipe.take(memoryview(self._head)[self._headed :])
            if count is None:
                self._found_nothing()
                return None
            if not count:
                return -1
            self._headed += count
            if self._headed < _HEAD.size:
                return 0
        kind, value = _HEAD.unpack(self._head)
        self._headed = 0
        if kind in (_DATA, _ASKING) and value:
            self._left, self._asks = value, kind == _ASKING
            if self._asks:
                since = self._taken + value - self._asked_for
                if since < _ASK_LEAST:
                    raise PeerMisbehaved(f"asked for an acknowledgement after {since} bytes", self._peer)
                self._asked_for += since
        elif kind == _TAKEN:
            self._heard(value)
        elif kind == _LAST and not value:
            self.over = True
            self._tell()
            return -1
        else:
            raise PeerMisbehaved(f"an invalid segment of kind {kind} with value {value}", self._peer)
        return 0

    def _took(self, count: int) -> None:
        self._taken += count
        self._left -= count
        if self._asks and not self._left:
            self._asks = False
            self._due = self._taken  # supersedes any acknowledgement that is not yet written
            self._pay()

    def _pay(self) -> None:
        """Send pending acknowledgements: now if that does not block or interrupt a segment, otherwise later."""
        if self._writing.locked() or self._pipe.closed:
            return  # the current writer sends them
        if owed := self._owed():
            self._rest = owed[self._pipe.give(owed) :]
        if self._owed() and self._paying is None:
            self._paying = asyncio.get_running_loop().create_task(self._pay_later())

    def _owed(self) -> bytes:
        """Return the acknowledgement bytes that are waiting to be written."""
        if not self._rest and self._due is not None:
            self._rest, self._due = _HEAD.pack(_TAKEN, self._due % _MOD), None
        return self._rest

    async def _pay_later(self) -> None:
        try:
            async with self._writing:
                await self._settle()
        except StreamClosed:
            pass  # the next read or write reports it
        finally:
            self._paying = None

    async def _settle(self) -> None:
        def progress(count: int) -> None:
            self._rest = self._rest[count:]

        while owed := self._owed():
            # after a cancellation, another task writes the rest
            await self._pipe.write(memoryview(owed), on_progress=progress)

    # Writing

    async def write(self, *parts: memoryview, on_progress: Callable[[int], None] | None = None) -> None:
        """Write ``parts`` in order, calling ``on_progress`` with the size of each piece written.

        Raises:
            StreamClosed: The pipe broke or was closed locally.
        """
        left = deque(part for part in parts if part)
        while left:
            await self._room()
            longest = min(_LONGEST, max(self._window // _ASKS, _ASK_LEAST))
            if self._upload is not None:
                longest = min(longest, self._upload.piece)
            elif self._window >= _FAST_WINDOW and not self._is_buffered:
                self._is_buffered = True
                self._pipe.set_send_buffer(_FAST_WINDOW)
            pieces, size = [], 0
            while left and size < longest:
                part = left.popleft()
                if len(part) > longest - size:
                    left.appendleft(part[longest - size :])
                    part = part[: longest - size]
                pieces.append(part)
                size += len(part)
            if self._upload is not None:
                await self._upload.take(_HEAD.size + size)
            try:
                async with self._writing:
                    await self._settle()
                    await self._segment(size, pieces, on_progress)
            finally:
                if self._owed():  # became due during the write; if both sides waited for one, they would deadlock
                    self._pay()

    async def _segment(self, size: int, pieces: list[memoryview], on_progress: Callable[[int], None] | None) -> None:
        began, written, asked = self._clock(), 0, self._asked

        def progress(count: int) -> None:
            nonlocal written
            data = max(0, written + count - _HEAD.size) - max(0, written - _HEAD.size)
            written += count
            if written == _HEAD.size + size:
                self._written = self._sent
            if on_progress is not None and data:
                on_progress(data)

        # Update the counters first, because the acknowledgement may arrive before the write returns.
        self._sent += size
        asks = self._sent - asked >= max(self._window // _ASKS, _ASK_LEAST)
        if asks:
            self._asked = self._sent
            self._awaited.append((self._sent, began))
        head = _HEAD.pack(_ASKING if asks else _DATA, size)
        try:
            await self._pipe.write(memoryview(head), *pieces, on_progress=progress)
        except asyncio.CancelledError:
            if written < _HEAD.size + size:
                if written:  # after a partial segment, the receiver would misparse whatever follows
                    self._pipe.close()
                else:
                    self._sent -= size
                    if asks:
                        self._asked = asked
                        self._awaited.pop()
            raise

    async def _room(self) -> None:
        """Wait until the window has room.

        If unread incoming data hides the acknowledgements, return at once and let the socket buffers limit the sender.
        """
        if not self._reading:
            self._begin_to_look()
        while not self._has_room() and not self.over:
            self._news = asyncio.get_running_loop().create_future()
            if self._reading:
                await self._pipe.wait_for(self._news)
            elif not self._look_for_news():
                return
            elif not self._has_room():
                await self._pipe.listen(self._news)

    def _has_room(self) -> bool:
        # With no request outstanding, waiting would never end. That happens when the window shrinks below the amount
        # sent since the last request.
        return not self._awaited or self._sent - self._acknowledged < self._window

    def _look_for_news(self) -> bool:
        """Process control segments while no task reads. Return False if data or the stream's end comes next."""
        for _ in range(_TURN):
            if self._left or self.over:
                return False
            found = self._look()
            if found is None:
                return True
            if found < 0:
                return False
        return True  # the next call reads the rest

    def _heard(self, value: int) -> None:
        """Process an acknowledgement up to the offset ``value``, and adjust the window."""
        new = (value - self._acknowledged) % _MOD
        now, end, began = self._clock(), 0, 0.0
        full = 2 * (self._sent - self._acknowledged) >= self._window
        self._acknowledged += new
        self.acknowledged = now
        while self._awaited and end < self._acknowledged <= self._written:
            end, began = self._awaited.popleft()
        if not new or end != self._acknowledged:
            raise PeerMisbehaved("an acknowledgement that was not requested", self._peer)
        if self._prompt:
            took = now - began
            self._shortest = min(self._shortest, took)
            late, queue = took - self._shortest, QUEUE + min(self._shortest, QUEUE)
            if late <= queue / 2:
                if full:
                    self._window = min(self._window + new, _MOST_WINDOW)
                    self._windows.keep(self._peer, self._window)
            elif late > queue and now >= self._steady_until:
                share = max((self._shortest + queue) / took, 0.5)
                self._window = max(int(self._window * share), _LEAST_WINDOW)
                self._windows.keep(self._peer, self._window)
                self._steady_until = now + took  # acknowledgements before then reflect the old window
        self._tell()

    def _tell(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    # Closing

    def interrupt(self) -> None:
        """Make all pending and future reads and writes raise StreamClosed."""
        self._pipe.interrupt()
        self._tell()

    def end_writing(self) -> None:
        """Shut down the sending direction. Data that was already written is still delivered."""
        self._pipe.end_writing()

    async def part(self, timeout: float, most: int) -> None:
        """Send the close segment, and discard input until the other side closes too.

        This takes at most ``timeout`` seconds and discards at most ``most`` bytes. Call it after :meth:`interrupt`, and
        only if no segment is partly written.
        """
        await self._pipe.part(self._rest + _HEAD.pack(_LAST, 0), self._skim, timeout, most)

    async def drain(self, timeout: float, most: int) -> None:
        """Discard input until the other side closes, for at most ``timeout`` seconds and ``most`` bytes."""
        await self._pipe.drain(timeout, most)

    def close(self) -> None:
        """Close the pipe immediately. Safe to call repeatedly."""
        if self._paying is not None:
            self._paying.cancel()
        self._pipe.close()
        self._tell()

    def _skim(self, data: memoryview) -> bool:
        """Skip over the incoming bytes ``data``, and return whether the other side's close segment has arrived."""
        while data and not self.over:
            if self._left:
                passed = min(self._left, len(data))
                self._left -= passed
            else:
                passed = min(_HEAD.size - self._headed, len(data))
                self._head[self._headed : self._headed + passed] = data[:passed]
                self._headed += passed
                if self._headed == _HEAD.size:
                    kind, value = _HEAD.unpack(self._head)
                    self._headed = 0
                    self._left = value if kind in (_DATA, _ASKING) else 0
                    self._heads += 1
                    self.over = kind == _LAST or self._heads > _HEADS
            data = data[passed:]
        return self.over
