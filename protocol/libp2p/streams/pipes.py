"""An unbuffered, cancellation-safe wrapper around a connected Unix socket, with independent directions.

asyncio's streams couple the two directions (a failed write discards unread data) and keep growing buffers. Here the
calling task moves every byte itself. Backpressure therefore comes from the kernel, and a cancelled read or write has
reported every byte that it transferred.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any

from atoll.protocol.base.errors import StreamClosed

_TURN = 1 << 20
"""Bytes to transfer without blocking before yielding to other tasks."""
_BUFFERS = 16
"""The most buffers in one system call."""


class Pipe:
    """Owns the socket ``sock``. At most one task may read and one may write at a time."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self._socket = sock
        # Give the event loop the descriptor number. Given a socket, it builds the socket's repr on every failed lookup,
        # which costs two system calls.
        self._number = sock.fileno()
        self._loop = asyncio.get_running_loop()
        self._waiting: set[asyncio.Future[None]] = set()
        self._moved = 0
        self._listener: asyncio.Future[None] | None = None
        self._interrupted = False
        self.closed = False

    @classmethod
    async def connect(cls, path: str) -> Pipe:
        """Connect to the Unix socket at ``path``.

        Raises:
            OSError: The connection failed.
        """
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            await asyncio.get_running_loop().sock_connect(sock, path)
            return cls(sock)
        except BaseException:
            sock.close()
            raise

    async def pull(self, step: Callable[[], bool | None]) -> bool:
        """Call ``step`` now and whenever data arrives, until it returns something other than None, and return that.

        ``step`` reads with :meth:`take`. It runs in the loop's reader callback, because the daemon delivers at most 32
        KiB at a time, and waking a task for each piece would cost more than copying it. Errors from ``step`` propagate.

        Raises:
            StreamClosed: The pipe broke or was closed locally.
        """
        if self._listener is not None:
            self._listener = None
            self._loop.remove_reader(self._number)
        return await self._move(step, self._loop.add_reader, self._loop.remove_reader)

    def take(self, *into: memoryview | None) -> int | None:
        """Read into the buffers in order. Return the byte count, 0 at the end, or None if no data is ready."""
        try:
            count = self._socket.recvmsg_into([view for view in into if view is not None])[0]
        except BlockingIOError, InterruptedError:
            return None
        except OSError as error:
            raise StreamClosed(f"the stream broke: {error.strerror or error}") from None
        self._moved += count + 64  # the overhead makes many tiny reads yield too
        return count

    def give(self, data: bytes) -> int:
        """Write as much as fits without blocking, and return the byte count. Do not call this during :meth:`write`."""
        try:
            return self._socket.send(data)
        except OSError:
            return 0  # The socket is full or broken. The next read or write reports a break.

    def set_send_buffer(self, size: int) -> None:
        """Ask the kernel to take ``size`` bytes without blocking. It may grant less."""
        with contextlib.suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, size)

    async def wait_for(self, news: asyncio.Future[None]) -> None:
        """Wait for the future ``news``, which another task completes.

        Raises:
            StreamClosed: The pipe was interrupted or closed.
        """
        self._check()
        self._waiting.add(news)
        try:
            await news
        finally:
            self._waiting.discard(news)
        self._check()

    async def listen(self, news: asyncio.Future[None]) -> None:
        """Like :meth:`wait_for`, but also return when data arrives. A new reader takes over the socket."""
        self._check()
        self._listener = news
        self._loop.add_reader(self._number, _wake, news)
        try:
            await self.wait_for(news)
        finally:
            if self._listener is news:
                self._listener = None
                if not self.closed:
                    self._loop.remove_reader(self._number)

    async def read_exactly(self, count: int) -> bytearray:
        """Read exactly ``count`` bytes.

        Raises:
            StreamClosed: The stream ended first.
        """
        data, filled = bytearray(count), 0

        def step() -> bool | None:
            nonlocal filled
            while filled < count:
                found = self.take(memoryview(data)[filled:])
                if not found:
                    return None if found is None else False
                filled += found
            return True

        if not await self.pull(step):
            raise StreamClosed("the stream ended")
        return data

    async def write(self, *parts: memoryview, on_progress: Callable[[int], None] | None = None) -> None:
        """Write ``parts`` in order, calling ``on_progress`` with the size of each piece written.

        Raises:
            StreamClosed: The pipe broke or was closed locally.
        """
        left = [part for part in parts if part]

        def step() -> bool | None:
            if not left:
                return True
            try:
                count = self._socket.sendmsg(left[:_BUFFERS])
            except BlockingIOError, InterruptedError:
                return None
            except OSError as error:
                raise StreamClosed(f"the stream broke: {error.strerror or error}") from None
            if on_progress is not None:
                on_progress(count)
            self._moved += count + 64
            while left and count >= len(left[0]):
                count -= len(left.pop(0))
            if count:
                left[0] = left[0][count:]
            return None if left else True  # After a partial write, the socket is full.

        await self._move(step, self._loop.add_writer, self._loop.remove_writer)

    def interrupt(self) -> None:
        """Make all pending and future reads and writes raise StreamClosed."""
        self._interrupted = True
        for future in self._waiting:
            if not future.done():
                future.set_result(None)

    def end_writing(self) -> None:
        """Shut down the sending direction. Data that was already written is still delivered."""
        try:
            self._socket.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # the other side has already closed

    async def drain(self, timeout: float, most: int) -> None:
        """Discard incoming data until the other side closes, for at most ``timeout`` seconds and ``most`` bytes.

        Closing a socket with unread data resets the stream, and the daemon then drops the data it has not yet sent.
        """
        try:
            async with asyncio.timeout(timeout):
                await self._throw_away(lambda _: False, most)
        except TimeoutError, StreamClosed:
            pass

    async def part(self, last: bytes, over: Callable[[memoryview], bool], timeout: float, most: int) -> None:
        """Write final bytes, and discard incoming data until the other side has finished.

        Call this after :meth:`interrupt`, when no other task reads or writes.

        Args:
            last: The bytes to write after everything already written.
            over: Receives the discarded data, and returns True once the other side has finished.
            timeout: The maximum seconds to wait.
            most: The maximum bytes to discard.
        """
        writing = self._loop.create_task(self._write_last(last))
        try:
            async with asyncio.timeout(timeout):
                await self._throw_away(over, most)
        except TimeoutError, StreamClosed:
            pass
        finally:
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)

    async def _throw_away(self, over: Callable[[memoryview], bool], most: int) -> None:
        scratch = memoryview(bytearray(1 << 16))
        while not self.closed and most > 0 and (count := self.take(scratch)) != 0:
            if count is None:
                await self._ready(self._loop.add_reader, self._loop.remove_reader)
            elif over(scratch[:count]):
                return
            else:
                most -= count
                await self._pace()

    async def _write_last(self, data: bytes) -> None:
        while data and not self.closed:
            try:
                data = data[self._socket.send(data) :]
            except BlockingIOError, InterruptedError:
                await self._ready(self._loop.add_writer, self._loop.remove_writer)
            except OSError:
                return  # the other side has closed, which the reader will notice

    def close(self) -> None:
        """Close the socket immediately. Safe to call repeatedly."""
        if not self.closed:
            self.closed = True
            self._listener = None  # the descriptor number may soon be reused
            self.interrupt()
            if not self._loop.is_closed():
                self._loop.remove_reader(self._number)
                self._loop.remove_writer(self._number)
            self._socket.close()

    def _check(self) -> None:
        if self._interrupted or self.closed:
            raise StreamClosed("the stream was closed on this side")

    async def _ready(self, add: Callable[..., Any], remove: Callable[[int], Any]) -> None:
        future: asyncio.Future[None] = self._loop.create_future()
        self._waiting.add(future)
        add(self._number, _wake, future)
        self._moved = 0
        try:
            await future
        finally:
            self._waiting.discard(future)
            if not self.closed:
                remove(self._number)

    async def _move(
        self, step: Callable[[], bool | None], add: Callable[..., Any], remove: Callable[[int], Any]
    ) -> bool:
        """Call ``step`` now and whenever the socket is ready, until it returns a result. Cancellation loses no data."""
        await self._pace()
        self._check()
        answer = step()
        if answer is not None:
            return answer
        future: asyncio.Future[None] = self._loop.create_future()
        failure: Exception = StreamClosed("the stream was closed on this side")

        def ready() -> None:
            nonlocal answer, failure
            if future.done():
                return
            try:
                answer = step()
                if answer is None:
                    return
            except Exception as error:
                failure = error
            future.set_result(None)

        self._waiting.add(future)
        add(self._number, ready)
        self._moved = 0
        try:
            await future
        finally:
            self._waiting.discard(future)
            if not self.closed:
                remove(self._number)
        self._moved = 0
        if answer is None:
            raise failure
        return answer

    async def _pace(self) -> None:
        """Yield to other tasks if due. Call this before a transfer, so that a cancellation here loses no data."""
        if self._moved >= _TURN:
            self._moved = 0
            await asyncio.sleep(0)


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
