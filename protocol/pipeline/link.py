"""The stream between two neighbours in a lane, with its send queue and its failure detection."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import PeerSlow, StreamClosed, TransportError
from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.transport import Stream

from .frames import Beat, Frame

BEATS = 4
"""The number of heartbeats in a failure timeout."""


class LaneStream:
    """An established link. :meth:`send` never waits, so computing and sending overlap.

    Args:
        stream: The stream to the neighbour.
        silence: The failure timeout in seconds.
        limit: The most bytes in a frame.
        backlog: The most frames that may wait to be sent.
    """

    def __init__(self, stream: Stream, *, silence: float, limit: int, backlog: int) -> None:
        self.peer = stream.peer
        self._stream = stream
        self._silence = silence
        self._limit = limit
        self._backlog = backlog
        self._queue: deque[Frame] = deque()
        self._queued = Wakeup()
        self._beat: Beat | None = None
        self._failure: asyncio.Future[TransportError] = asyncio.get_running_loop().create_future()

    def send(self, frame: Frame) -> None:
        """Queue a frame. It is dropped if the link has ended."""
        if self._failure.done():
            return
        if isinstance(frame, Beat):
            if frame == self._beat:
                return
            self._beat = frame
            if self._queue and isinstance(self._queue[-1], Beat):
                self._queue.pop()
        self._queue.append(frame)
        self._queued.set()
        if len(self._queue) > self._backlog:
            self.end(PeerSlow("it does not read what is sent to it"))

    def end(self, error: TransportError) -> None:
        """End the link. :meth:`run` returns the first such error."""
        if not self._failure.done():
            self._failure.set_result(error)
            self._queue.clear()

    async def run(self, on_frame: Callable[[Frame], Awaitable[None]]) -> TransportError:
        """Exchange frames until the link ends, and return why it did. ``on_frame`` may raise such an error."""
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(work) for work in (self._read(on_frame), self._write(), self._watch())]
                error = await asyncio.shield(self._failure)
                for task in tasks:
                    task.cancel()
            return error
        finally:
            self.end(StreamClosed("this peer has left"))
            await self._stream.close()

    async def _read(self, on_frame: Callable[[Frame], Awaitable[None]]) -> None:
        try:
            while not self._failure.done():
                await on_frame(decode(await self._stream.receive(self._limit), Frame, self.peer))  # type: ignore[arg-type]
        except TransportError as error:
            self.end(error)

    async def _write(self) -> None:
        try:
            while True:
                self._queued.clear()
                if self._queue:
                    await self._stream.send(encode(self._queue.popleft()))
                elif not await self._queued.wait(self._silence / BEATS) and self._beat is not None:
                    self._queue.append(self._beat)
        except TransportError as error:
            self.end(error)

    async def _watch(self) -> None:
        # Counting wake-ups instead of seconds keeps a stall of this process from being blamed on the neighbour.
        missed = 0
        while missed < BEATS:
            heard = self._stream.last_heard
            await asyncio.sleep(self._silence / BEATS)
            missed = missed + 1 if self._stream.last_heard == heard else 0
        self.end(PeerSlow(f"it has been silent for {self._silence:g} s"))
