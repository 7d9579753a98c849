"""Runs atoll's own modules as child processes, and talks to them. :mod:`.processes` starts and ends them.

A child's standard input is a socket, on which both sides send msgspec structs as JSON lines. :class:`ChildProcess` and
:class:`BlockingChild` are the parent's end of that channel, and :class:`Parent` is the child's. :func:`call` and
:func:`answer` serve a child that computes one value. A message with many bytes can travel as an empty line and a binary
frame instead. :func:`keep_running` restarts a child.
"""

import asyncio
import contextlib
import gc
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Self, overload

import msgspec

from .errors import AtollError, error_named
from .failed_imports import print_with_cause
from .host_limits import small_pools, thread_shortage
from .private_files import private_opener
from .process_limits import PR_SET_PDEATHSIG, prctl
from .processes import ProcessTree, Program, inherited_descriptors, send_signal
from .retry import RetryDelay

STDERR_TAIL = 4000
"""The number of bytes at the end of a process's standard error that are kept for messages."""
MAX_LINE = 1 << 24
"""Bytes in the longest line that :meth:`ChildProcess.receive` reads."""
MAX_LOG = 8 << 20
"""A child's log is cut to its newest half when it has more bytes than this."""
TRIM_EVERY = 10.0
"""Seconds between two looks at the size of that log."""

HEADER = 4
"""Bytes in the length of a binary frame."""

_sending = threading.Lock()


class ChildFailed(Exception):
    """A child gave no answer. The text completes a sentence whose subject is that child."""


def command(module: str, *arguments: object) -> list[str]:
    """Return the command line that runs ``module``. ``-P`` keeps the current folder off the import path."""
    return [sys.executable, "-P", "-m", module, *map(str, arguments)]


def line(message: object) -> bytes:
    """Return a message encoded as one JSON line."""
    return msgspec.json.encode(message) + b"\n"


def framed(message: object) -> bytearray:
    """Return a message as MessagePack, with its length in front."""
    buffer = bytearray(HEADER)
    msgspec.msgpack.Encoder().encode_into(message, buffer, HEADER)
    buffer[:HEADER] = (len(buffer) - HEADER).to_bytes(HEADER, "big")
    return buffer


def _pieces(message: object, is_binary: bool) -> list[bytes | bytearray]:
    return [b"\n", framed(message)] if is_binary else [line(message)]


def send(channel: socket.socket, message: object, *, is_binary: bool = False) -> None:
    """In a child, send a message to the parent from any thread. The child exits if the channel has closed."""
    try:
        with _sending:
            for piece in _pieces(message, is_binary):
                channel.sendall(piece)
    except OSError:
        os._exit(0)


def exit_text(code: int | None, words: str) -> str:
    """Return the rest of a sentence about a process that has ended with ``code`` and ``words`` on standard error."""
    how = f"was ended by {signal.Signals(-code).name}" if code is not None and code < 0 else f"ended with code {code}"
    hint = ", as happens when the machine runs out of memory" if code == -signal.SIGKILL else ""
    shortage = thread_shortage(words)
    if shortage is not None:
        return f"{how}: {shortage}"
    return how + hint + (f"; its last output was: {words.splitlines()[-1]}" if words else "")


def file_tail(path: Path, start: int = 0) -> str:
    """Return the end of what a process has written to its log after the offset ``start``."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        file.seek(max(path.stat().st_size - STDERR_TAIL, start))
        return _text(file.read(STDERR_TAIL))
    return ""


def _trim_log(path: Path) -> bool:
    """Cut a log that exceeds :data:`MAX_LOG`, and return whether it did. The writer appends, and so need not know."""
    with contextlib.suppress(OSError):
        if path.stat().st_size > MAX_LOG:
            with path.open("a+b") as file:
                file.seek(-(MAX_LOG // 2), os.SEEK_END)
                newest = file.read(MAX_LOG // 2)
                file.truncate(0)
                file.write(newest)
            return True
    return False


async def keep_running(
    run_once: Callable[[], Awaitable[str | None]], delays: tuple[float, float], warn: Callable[[str], None]
) -> None:
    """Start a child again and again, until it has finished.

    Args:
        run_once: Runs one process, and returns a sentence about its end, or None if its work is done. Exit code 0 does
            not show that, because a service also exits with it after SIGTERM. An exception ends the restarts.
        delays: The least and the most seconds before a restart. The delay doubles each time, and returns to the least
            after a process that has lived for longer than the most.
        warn: Receives the sentence and the delay before each restart.
    """
    clock = asyncio.get_running_loop().time
    shortest_delay, longest_delay = delays
    delay = RetryDelay(shortest_delay, longest_delay)
    started_at = clock()
    while (cause := await run_once()) is not None:
        if clock() - started_at > longest_delay:
            delay.reset()
        seconds = delay.next()
        warn(f"{cause}. It restarts in {seconds:.0f} s")
        await asyncio.sleep(seconds)
        started_at = clock()


async def tail(stream: asyncio.StreamReader | None) -> str:
    """Return the end of a stream's output. The whole stream is read, so that its writer never blocks."""
    kept = b""
    while stream is not None and (data := await stream.read(1 << 16)):
        kept = (kept + data)[-STDERR_TAIL:]
    return _text(kept)


def _text(output: bytes) -> str:
    return output.decode("utf-8", "replace").strip()


def _open_log(log: Path | None) -> contextlib.AbstractContextManager[BinaryIO | None]:
    """Open a child's log, which is private because its errors may quote the data."""
    return contextlib.nullcontext() if log is None else open(log, "ab", opener=private_opener)


class ChildProcess:
    """A child of an asyncio program. Create it with :meth:`start`, and always end it with :meth:`close`."""

    def __init__(
        self, process: asyncio.subprocess.Process, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.process, self.reader, self.writer = process, reader, writer
        self._ended = asyncio.gather(process.wait(), tail(process.stderr))
        self._log: tuple[Path, int] | None = None
        """The file that receives the output, and its size when the child was started."""
        self._trimming: asyncio.TimerHandle | None = None

    @classmethod
    async def start(
        cls,
        module: str,
        *,
        pass_fds: Sequence[int] = (),
        env: Mapping[str, str] | None = None,
        log: Path | None = None,
    ) -> Self:
        """Start ``python -m module``. Raises :class:`OSError` if that fails.

        Args:
            module: The child's module.
            pass_fds: Descriptors that the child inherits.
            env: Variables in addition to those of this process.
            log: A file to which the output is appended, up to :data:`MAX_LOG` bytes. Without it, only the end of
                standard error is kept.
        """
        if log is not None:
            _trim_log(log)
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_unix_connection(sock=ours, limit=MAX_LINE)
            try:
                with _open_log(log) as output:
                    start = output.tell() if output is not None else 0
                    program = Program(
                        command(module),
                        stdin=theirs.fileno(),
                        stdout=output or subprocess.DEVNULL,
                        stderr=output or subprocess.PIPE,
                        env={**os.environ, **(env or {})},
                        pass_fds=pass_fds,
                        parent_death_signal=None,  # Parent asks for it.
                    )
                    process = await program.start()
            except BaseException:
                writer.close()
                raise
        child = cls(process, reader, writer)
        if log is not None:
            child._log = log, start
            child._keep_trimming(log)
        return child

    def _keep_trimming(self, log: Path) -> None:
        if _trim_log(log):
            self._log = log, 0
        self._trimming = asyncio.get_running_loop().call_later(TRIM_EVERY, self._keep_trimming, log)

    def send(self, message: object, *, is_binary: bool = False) -> None:
        """Queue a message. It is dropped if the child has ended."""
        for piece in _pieces(message, is_binary):
            if not self.writer.is_closing():
                self.writer.write(piece)

    @overload
    async def receive[T](self, kind: type[T]) -> T | None: ...

    @overload
    async def receive(self, kind: object, binary_kind: object) -> Any: ...

    async def receive(self, kind: object, binary_kind: object = None) -> Any:
        """Return the next line as ``kind`` or frame as ``binary_kind``, or None when the channel has closed."""
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            if (text := await self.reader.readline()) == b"\n":
                size = int.from_bytes(await self.reader.readexactly(HEADER), "big")
                return msgspec.msgpack.decode(await self.reader.readexactly(size), type=binary_kind)
            if text.endswith(b"\n"):
                return msgspec.json.decode(text, type=kind)
        return None

    def kill(self) -> None:
        send_signal(self.process, signal.SIGKILL)

    def kill_group(self) -> None:
        """Also kill what the child has started. A hanging compiler would hold its output open, and block ``wait``."""
        if not self._ended.done():  # Afterwards, the id may belong to another group.
            ProcessTree(self.process).kill()

    async def wait(self) -> tuple[int, str]:
        """Wait for the child's end, and return its exit code and the end of its standard error or log."""
        code, words = await asyncio.shield(self._ended)
        if self._log is not None:
            words = file_tail(*self._log)
        return code, words

    async def close(self) -> tuple[int, str]:
        """Kill the child if it still runs, close the channel, and return the result of :meth:`wait`."""
        self.kill()
        if self._trimming is not None:
            self._trimming.cancel()
        self.writer.transport.abort()
        return await self.wait()


class BlockingChild:
    """A child that needs no thread, event loop or signal handler in its parent, and so works beside any user's code."""

    def __init__(self, module: str, *arguments: object, pass_fds: Sequence[int] = ()) -> None:
        self.channel, theirs = socket.socketpair()
        self.channel.settimeout(None)  # The user's code may have set a default timeout.
        theirs.settimeout(None)
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115
        self._owner = os.getpid()
        program = Program(
            command(module, *arguments),
            stdin=theirs.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=self._stderr,
            env=os.environ | small_pools(),
            pass_fds=pass_fds,
            parent_death_signal=None,  # It would come when the user's thread that has started the child ends.
        )
        with theirs:
            self.process = program.start_blocking()

    def wait(self, seconds: float) -> tuple[int | None, str]:
        """Wait at most ``seconds`` for the child's end. Return its exit code and the end of its standard error."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(seconds)
        size = os.fstat(self._stderr.fileno()).st_size
        return self.process.returncode, _text(os.pread(self._stderr.fileno(), STDERR_TAIL, max(size - STDERR_TAIL, 0)))

    def close(self, patience: float) -> None:
        """Send SIGTERM, and kill the child and its descendants if it has not ended after ``patience`` seconds."""
        if os.getpid() != self._owner:
            return  # This is a fork of the parent, such as a DataLoader worker.
        try:
            with contextlib.suppress(OSError):
                self.channel.shutdown(socket.SHUT_RDWR)
            self.process.terminate()
            self.wait(patience)
        finally:
            if self.process.poll() is None:
                ProcessTree(self.process).kill()
                self.process.wait()
            self.channel.close()
            self._stderr.close()


class Parent:
    """A child's end of the channel. The child exits at once when the channel closes or its parent dies."""

    def __init__(self) -> None:
        die_with_parent()
        sys.excepthook = print_with_cause  # The parent shows only the last line of a child's output.
        self.channel = socket.socket(fileno=os.dup(0))
        self.channel.settimeout(None)
        with open(os.devnull, "rb") as nothing:  # The child's own children must not hold the channel open.
            os.dup2(nothing.fileno(), 0)

    def send(self, message: object) -> None:
        """Send a message from any thread."""
        send(self.channel, message)

    def listen(self, on_message: Callable[[Any], None], kind: object = None, binary_kind: object = None) -> None:
        """Pass each message to ``on_message`` in a new thread, which also notices the channel's end during long work.

        The types are those of :meth:`ChildProcess.receive`. Without ``kind``, lines are passed on as bytes.
        """

        def read() -> None:
            try:
                with self.channel.makefile("rb") as stream:
                    for text in stream:
                        if text == b"\n":
                            size = int.from_bytes(stream.read(HEADER), "big")
                            on_message(msgspec.msgpack.decode(stream.read(size), type=binary_kind))
                        else:
                            on_message(text if kind is None else msgspec.json.decode(text, type=kind))
            finally:
                os._exit(0)

        threading.Thread(target=read, daemon=True, name="atoll parent").start()


def die_with_parent() -> None:
    """Ask Linux to kill this process when its parent dies. On other systems, the closed channel ends it."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def call[T](module: str, *arguments: object, kind: type[T], timeout: float | None = None) -> T:
    """Run a module that calls :func:`answer`, and return its value. This blocks.

    The libraries that the child imports, and any CUDA context, never take up memory in the caller.

    Raises:
        AtollError: The error that the child has raised.
        ChildFailed: The child could not start, crashed or took more than ``timeout`` seconds.
    """
    try:
        done = subprocess.run(
            command(module, *arguments),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            pass_fds=inherited_descriptors(),
            timeout=timeout,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ChildFailed(f"did not answer within {timeout:.0f} s") from None
    except OSError as error:
        raise ChildFailed(f"could not be started: {error.strerror or error}") from None
    for text in reversed(done.stdout.splitlines()):  # Libraries may print before and after the answer.
        with contextlib.suppress(msgspec.DecodeError):
            error_name, value = msgspec.json.decode(text, type=tuple[str | None, Any])
            if error_name is not None:
                raise error_named(error_name, value)
            return msgspec.convert(value, kind)
    raise ChildFailed(exit_text(done.returncode, _text(done.stderr)))


def answer(compute: Callable[[], object]) -> int:
    """Print the value or the error of ``compute`` for :func:`call`, and return the exit code."""
    die_with_parent()
    result: tuple[str | None, object]
    try:
        result, code = (None, compute()), 0
    except AtollError as error:
        result, code = report(error), error.exit_code
    sys.stdout.flush()
    sys.stdout.buffer.write(b"\n" + line(result))
    sys.stdout.buffer.flush()
    gc.freeze()  # The caller waits for the exit, and collecting torch's modules would take half a second.
    return code


def report(error: BaseException) -> tuple[str, str]:
    """Return the arguments from which :func:`~.errors.error_named` makes ``error`` again in another process."""
    return type(error).__name__, str(error).encode("utf-8", "replace").decode()
