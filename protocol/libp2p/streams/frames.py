"""Length-prefixed frames: the :class:`Stream` of the libp2p transport.

A frame is a big-endian uint32 length followed by that many bytes. Once its length has been checked, a large frame is
read directly into its own buffer, which uses memory only for the bytes that have arrived. At most 64 KiB are read
ahead. The layer below, :mod:`.segments`, limits the data in flight and delivers sent data even after a close.
"""

import asyncio
from collections.abc import Callable

import numpy as np

from atoll.protocol.base.errors import FrameTooLarge, PeerSlow, StreamClosed
from atoll.protocol.wire.transport import DEFAULT_FRAME_LIMIT, PeerId, Stream

from .pipes import Pipe
from .segments import Segments, Windows
from .shaping import Limiter

_AHEAD = 1 << 16
_HEADER = 4
_FRAMES = 64
"""Frames to deliver before yielding to other tasks. The read-ahead buffer can hold thousands of small ones."""
LINGER = 10.0
"""Seconds that a closed stream may take to deliver the data already sent."""
LINGER_BYTES = 16 << 20
"""Bytes that a closed stream still reads and discards. A correct peer stops sending when it sees the close, and has
less than this in flight.
"""


class FrameStream(Stream):
    """A stream of frames to one peer.

    Args:
        pipe: The daemon's socket for this stream.
        peer: The peer at the other end.
        clock: ``Transport.now``.
        on_moved: Called with the payload bytes (sent, received) as they are transferred.
        on_closed: Called by :meth:`close` with the stream and the background task that finishes it.
        windows: The send windows that all streams of the transport share.
        limiters: The transport's upload and download caps. Reading slowly delays the acknowledgements, which makes the
            other side send slowly.
    """

    def __init__(
        self,
        pipe: Pipe,
        peer: PeerId,
        *,
        clock: Callable[[], float],
        on_moved: Callable[[int, int], None] = lambda sent, received: None,
        on_closed: Callable[[FrameStream, asyncio.Task[None]], None] = lambda stream, task: None,
        windows: Windows | None = None,
        limiters: tuple[Limiter | None, Limiter | None] = (None, None),
    ) -> None:
        self.peer = peer
        self.where = b""
        """For an incoming stream, the binary multiaddress that its connection comes from. Otherwise empty."""
        self.bytes_sent = 0
        self.bytes_received = 0
        self.last_heard = clock()
        self._pipe = Segments(pipe, peer, clock, windows, limiters[0])
        self._download = limiters[1]
        self._clock = clock
        self._on_moved = on_moved
        self._on_closed = on_closed
        self._sending = asyncio.Lock()
        self._receiving = asyncio.Lock()
        self._ahead = bytearray()  # allocated at the first read: many streams only ever send
        self._start = self._end = 0
        self._frame: memoryview | None = None  # survives a cancelled receive()
        self._frames = 0
        self._filled = 0
        self._broken: str | None = None
        self._unreadable = False
        self._sent = False
        """Whether any frame was sent, in which case the other side may still have data to read."""
        self._closing: asyncio.Task[None] | None = None

    @property
    def acknowledged(self) -> float:
        """The time of the other side's latest acknowledgement."""
        return self._pipe.acknowledged

    async def send(self, *parts: bytes | bytearray | memoryview) -> None:
        views = [memoryview(part).cast("B") for part in parts]
        size = sum(view.nbytes for view in views)
        if size >= 1 << 32:
            raise ValueError(f"a frame must be smaller than 4 GiB, but this one has {size} bytes")
        async with self._sending:
            self._check()
            written = 0

            def progress(count: int) -> None:
                nonlocal written
                payload = max(0, written + count - _HEADER) - max(0, written - _HEADER)
                written += count
                self.bytes_sent += payload
                self._on_moved(payload, 0)

            try:
                await self._pipe.write(memoryview(size.to_bytes(_HEADER, "big")), *views, on_progress=progress)
            except asyncio.CancelledError:
                if 0 < written < _HEADER + size:  # the receiver would take the next frame for the rest of this one
                    self._broken = "an earlier send was cancelled in the middle of a frame"
                    self._pipe.close()
                raise
            self._sent = True

    async def receive(self, limit: int = DEFAULT_FRAME_LIMIT) -> bytes:
        return bytes(await self.receive_view(limit))

    async def each(
        self, handle: Callable[[bytes], None], limit: int = DEFAULT_FRAME_LIMIT, *, within: float | None = None
    ) -> None:
        while True:
            async with self._receiving:
                frame = await self._begun(limit)
            if self._filled == len(frame):
                handle(await self.receive(limit))
                continue
            try:
                async with asyncio.timeout(within):
                    whole = await self.receive(limit)
            except TimeoutError:
                raise PeerSlow(
                    f"{self._filled} of {len(frame)} bytes of a frame in {within:.0f} s", self.peer
                ) from None
            handle(whole)

    async def receive_view(self, limit: int = DEFAULT_FRAME_LIMIT) -> memoryview:
        async with self._receiving:
            frame = await self._begun(limit)
            while self._filled < len(frame):
                piece = self._piece(frame[self._filled :])
                if not await self._pipe.fill(piece, self._progress):
                    raise StreamClosed(
                        f"the stream of {self.peer} ended inside a frame, at {self._filled} of {len(frame)} bytes"
                    )
                if self._download is not None:
                    await self._download.take(len(piece))
            self._frame = None
            return frame

    async def _begun(self, limit: int) -> memoryview:
        """Wait for the next frame's length, and return the frame's buffer with the bytes read so far."""
        self._check()
        if self._unreadable:
            raise StreamClosed("the stream cannot be read any more: an earlier frame was above the limit")
        if self._frame is None:
            self._frames += 1
            if self._frames % _FRAMES == 0:
                await asyncio.sleep(0)
            while self._end - self._start < _HEADER:
                await self._fill()
            size = int.from_bytes(self._ahead[self._start : self._start + _HEADER], "big")
            self._check_size(size, limit)
            self._start += _HEADER
            ready = min(size, self._end - self._start)
            # A large buffer is left uninitialised, so bytes that are announced but never sent use no memory.
            frame = memoryview(bytearray(size)) if size <= _AHEAD else np.empty(size, np.uint8).data
            frame[:ready] = memoryview(self._ahead)[self._start : self._start + ready]
            self._start += ready
            self._frame, self._filled = frame, ready
            self._count(ready)
        self._check_size(len(self._frame), limit)
        return self._frame

    async def close(self) -> None:
        if self._closing is None:
            last = self._sent and self._pipe.whole and not self._pipe.over
            self._pipe.interrupt()
            if not last:
                self._pipe.end_writing()
            self._closing = asyncio.create_task(self._finish(last))
            self._on_closed(self, self._closing)

    def abort(self) -> None:
        self._pipe.close()

    async def _finish(self, last: bool) -> None:
        try:
            await (self._pipe.part if last else self._pipe.drain)(LINGER, LINGER_BYTES)
        finally:
            self._pipe.close()

    async def _fill(self) -> None:
        if not self._ahead:
            self._ahead = bytearray(_AHEAD)
        if self._start:
            rest = self._ahead[self._start : self._end]
            self._ahead[: len(rest)] = rest
            self._start, self._end = 0, len(rest)
        before = self._end
        if not await self._pipe.read(self._piece(memoryview(self._ahead)[before:]), self._further):
            raise StreamClosed(f"the stream of {self.peer} ended" + (" inside a frame" if self._end else ""))
        if self._download is not None:
            await self._download.take(self._end - before)

    def _piece(self, buffer: memoryview) -> memoryview:
        """Return the part of ``buffer`` that may be filled in one turn of the download cap."""
        return buffer if self._download is None else buffer[: self._download.piece]

    def _further(self, count: int) -> None:
        self._end += count
        self.last_heard = self._clock()

    def _progress(self, count: int) -> None:
        self.last_heard = self._clock()
        self._filled += count
        self._count(count)

    def _count(self, received: int) -> None:
        self.bytes_received += received
        self._on_moved(0, received)

    def _check_size(self, size: int, limit: int) -> None:
        if size > limit:
            self._unreadable = True  # leave sending intact, so that a concurrent send cannot hide this error
            raise FrameTooLarge(
                f"a frame of {size} bytes from {self.peer}, where at most {limit} are allowed", self.peer
            )

    def _check(self) -> None:
        if self._closing is not None:
            raise StreamClosed("the stream was closed on this side")
        if self._broken is not None:
            raise StreamClosed(f"the stream cannot be used any more: {self._broken}")
