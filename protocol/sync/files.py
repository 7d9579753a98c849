"""Transfers the files that a manifest pins, such as initial weights and data shards, between peers.

A file is requested by the hex digest of its content, so any peer may serve it and no peer has to be trusted. The
request is one frame. The answer is a header frame with the size of the file, followed by frames of content.
"""

import asyncio
import contextlib
import hashlib
import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, BinaryIO, NamedTuple, Protocol

import msgspec

from atoll.protocol.base.disk import disk_error
from atoll.protocol.base.errors import DataError, NetworkError, PeerMisbehaved, TransportError
from atoll.protocol.base.private_files import make_private_folder, private_opener, restrict
from atoll.protocol.wire.messages import Natural, decode, encode
from atoll.protocol.wire.transport import PeerId, Stream, Transport

PROTOCOL = "files/1"
PIECE = 1 << 18
"""Bytes of content in one frame."""
HEADER_LIMIT = 256
"""Bytes in the largest request or header frame."""
FRAME_TIMEOUT = 30.0
"""Seconds that either side waits for one frame."""
MAX_UPLOADS = 16
"""Files that one peer sends at the same time."""
BUSY_DELAY = 2.0
"""Seconds before a peer that is sending :data:`MAX_UPLOADS` files is asked again."""
BUSY_RETRIES = 900
ASK_TIMEOUT = 10.0
"""Seconds that a peer has to say whether it serves a file."""
_BEYOND_END = 1 << 62
DIGEST = "^[0-9a-f]{64}$"


class GetFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request for the content of a file, starting at ``offset``."""

    digest: Annotated[str, msgspec.Meta(pattern=DIGEST)]
    offset: Natural = 0


class FileHeader(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The answer to :class:`GetFile`. ``size`` is the size of the whole file, or None if it will not be sent."""

    size: Natural | None = None
    is_busy: bool = False


class Hasher(Protocol):
    """The part of a ``hashlib`` object that is needed to verify a file."""

    def update(self, data: bytes, /) -> object: ...

    def hexdigest(self) -> str: ...


class _Range(NamedTuple):
    path: Path
    offset: int
    size: int | None


def files_beside(manifest: Path) -> Path:
    """Return the folder that holds the files pinned by a manifest: ``run.files`` for ``run.toml``.

    It has copies of the data, so it is made private if it exists.

    Raises:
        DataError: This user may not read it.
    """
    folder = manifest.with_suffix(".files")
    restrict(folder)
    try:
        for path in folder.iterdir():
            if path.exists() and not os.access(path, os.R_OK):
                raise PermissionError
    except PermissionError:
        if os.path.lexists(folder):
            raise DataError(
                f"this user may not read {folder}, which is private to the one who has signed the manifest; "
                f"copy it with the manifest, and run `sudo chown -R {os.getuid()}` on the copy"
            ) from None
    except OSError:
        pass  # A run need not have pinned files, and those who need one report it.
    return folder


class FileServer:
    """Serves registered files to admitted peers. Nothing else on this machine can be requested.

    Args:
        transport: The transport to serve on.
        admits: Tells whether a peer may take part in the run.
    """

    def __init__(self, transport: Transport, admits: Callable[[str], bool]) -> None:
        self._transport = transport
        self._admits = admits
        self._files: dict[str, _Range] = {}
        self._uploads = 0
        self.is_serving = True

    def add(self, digest: str, path: Path, offset: int = 0, size: int | None = None) -> None:
        """Serve ``size`` bytes of ``path`` from ``offset`` (by default the whole file) under ``digest``."""
        self._files[digest] = _Range(path, offset, size)

    def discard(self, digest: str, path: Path | None = None) -> None:
        """Stop serving a file, or only if it comes from ``path``. Transfers that have begun continue."""
        served = self._files.get(digest)
        if served is None:
            return
        if path is None or path == served.path:
            del self._files[digest]

    def add_folder(self, folder: Path) -> None:
        """Serve the files in ``folder`` that are named by their digest. A missing folder is treated as empty."""
        with contextlib.suppress(OSError):
            for path in folder.iterdir():
                if re.fullmatch(DIGEST, path.name):
                    self.add(path.name, path)

    async def start(self) -> None:
        """Start answering requests."""
        await self._transport.serve(PROTOCOL, self._on_stream)

    async def _on_stream(self, stream: Stream) -> None:
        with contextlib.suppress(TimeoutError):
            request = decode(await asyncio.wait_for(stream.receive(HEADER_LIMIT), FRAME_TIMEOUT), GetFile, stream.peer)
            found = self._files.get(request.digest) if self.is_serving and self._admits(stream.peer) else None
            if found is None or self._uploads >= MAX_UPLOADS:
                await _send(stream, encode(FileHeader(is_busy=found is not None)))
                return
            self._uploads += 1
            try:
                await self._upload(stream, found, request.offset)
            finally:
                self._uploads -= 1

    async def _upload(self, stream: Stream, found: _Range, offset: int) -> None:
        try:
            file = await self._transport.offload_writing(_open, found.path, "rb")
        except OSError:
            await _send(stream, encode(FileHeader()))
            return
        with file, contextlib.suppress(OSError):  # After a read error the receiver sees a truncated transfer.
            size = found.size if found.size is not None else os.fstat(file.fileno()).st_size
            await _send(stream, encode(FileHeader(size)))
            for start in range(offset, size, PIECE):
                length = min(PIECE, size - start)
                piece = await self._transport.offload_writing(os.pread, file.fileno(), length, found.offset + start)
                await _send(stream, piece)
                if len(piece) < length:
                    return


async def who_serves(
    transport: Transport, peers: Iterable[PeerId], digest: str, *, timeout: float = ASK_TIMEOUT, enough: int = 1
) -> list[PeerId]:
    """Ask all ``peers`` at once whether they would send a file, without transferring any of it.

    Returns:
        Those that say so within ``timeout`` seconds, the quickest first. The wait ends when ``enough`` are found.
    """

    async def ask(peer: PeerId) -> PeerId | None:
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(timeout):
                stream = await transport.open(peer, PROTOCOL, timeout=timeout)
                try:
                    await stream.send(encode(GetFile(digest, _BEYOND_END)))
                    header = decode(await stream.receive(HEADER_LIMIT), FileHeader, peer)
                finally:
                    stream.abort()
            return peer if header.is_busy or header.size is not None else None
        return None

    found: list[PeerId] = []
    questions = [asyncio.ensure_future(ask(peer)) for peer in dict.fromkeys(peers)]
    pending = set(questions)
    try:
        while pending and len(found) < enough:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            found += [peer for question in questions if question in done and (peer := question.result()) is not None]
    finally:
        for question in pending:
            question.cancel()
    return found


async def fetch_file(
    transport: Transport,
    peers: Iterable[PeerId],
    digest: str,
    target: Path,
    *,
    limit: int,
    hasher: Callable[[], Hasher] = hashlib.sha256,
    on_progress: Callable[[int, int], None] = lambda done, total: None,
) -> None:
    """Download a file from the first peer that has it. ``target`` appears only after its digest has been verified.

    An interrupted transfer is kept in ``target`` + ``.part`` and is resumed from the next peer or by the next call.

    Args:
        transport: The transport to use.
        peers: The peers to ask, in order.
        digest: The hex digest of the file.
        target: Where to write the file. Missing folders are created.
        limit: The largest size in bytes that is accepted.
        hasher: Creates the hash object that ``digest`` was computed with.
        on_progress: Called with the bytes received so far and the size of the file.

    Raises:
        NetworkError: No peer delivered the file. The message gives the reason for each peer.
        ResourceError: The disk is full.
    """
    partial = target.with_name(f"{target.name}.part")
    reasons = []
    try:
        await transport.offload_writing(make_private_folder, target.parent)
        with await transport.offload_writing(_open, partial, "a+b") as file:
            for peer in peers:
                download = _Download(transport, peer, digest, file, limit, on_progress)
                reason = await download.run(hasher)
                if reason is None:
                    await transport.offload_writing(partial.replace, target)
                    return
                reasons.append(f"{peer} {reason}")
    except OSError as error:
        raise disk_error(partial, error) from None
    raise NetworkError("; ".join(reasons[:4]) or "no other peer is known")


class _Download:
    """The attempt to complete a partial file from one peer."""

    def __init__(
        self,
        transport: Transport,
        peer: PeerId,
        digest: str,
        file: BinaryIO,
        limit: int,
        on_progress: Callable[[int, int], None],
    ) -> None:
        self._transport, self._peer, self._digest = transport, peer, digest
        self._file, self._limit, self._on_progress = file, limit, on_progress

    async def run(self, hasher: Callable[[], Hasher]) -> str | None:
        """Return None when the file is complete and verified, or else why this peer did not deliver it."""
        for _ in range(BUSY_RETRIES):
            offset = self._file.seek(0, os.SEEK_END)
            try:
                header = await self._receive(offset)
            except TimeoutError:
                return f"sent nothing for {FRAME_TIMEOUT:.0f} s"
            except TransportError as error:
                return f"failed: {error}"
            if header.is_busy:
                await asyncio.sleep(BUSY_DELAY)
            elif header.size is None:
                return "does not serve it"
            elif await self._transport.offload_writing(_digest_of, self._file, hasher()) == self._digest:
                return None
            else:
                self._file.truncate(0)
                if offset == 0:  # Otherwise the damage may be in the part that came from another peer.
                    return "sent a file with another hash"
        return "stayed too busy"

    async def _receive(self, done: int) -> FileHeader:
        stream = await self._transport.open(self._peer, PROTOCOL, timeout=FRAME_TIMEOUT)
        try:
            await _send(stream, encode(GetFile(self._digest, done)))
            header = decode(await asyncio.wait_for(stream.receive(HEADER_LIMIT), FRAME_TIMEOUT), FileHeader, self._peer)
            size = header.size or 0
            if size > self._limit:
                raise PeerMisbehaved(f"it announced {size} bytes, but at most {self._limit} are expected", self._peer)
            while done < size:
                piece = await asyncio.wait_for(stream.receive(PIECE), FRAME_TIMEOUT)
                if len(piece) != min(PIECE, size - done):
                    raise PeerMisbehaved("its copy is shorter or longer than it announced", self._peer)
                await self._transport.offload_writing(self._file.write, piece)
                done += len(piece)
                self._on_progress(done, size)
            return header
        finally:
            stream.abort()


async def _send(stream: Stream, frame: bytes) -> None:
    await asyncio.wait_for(stream.send(frame), FRAME_TIMEOUT)


def _open(path: Path, mode: str) -> BinaryIO:
    return path.open("rb") if mode == "rb" else open(path, "a+b", opener=private_opener)


def _digest_of(file: BinaryIO, hasher: Hasher) -> str:
    file.seek(0)
    while block := file.read(1 << 20):
        hasher.update(block)
    return hasher.hexdigest()
