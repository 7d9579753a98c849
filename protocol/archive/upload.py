"""``upload/1``: a run's owner gives a bootstrap peer the files of a phase before signing it (docs/spec/archive.md).

Files are named by their digest, so the sender chooses no path on the receiving machine.
"""

import asyncio
import contextlib
import hashlib
import os
import re
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
from blake3 import blake3

from atoll.protocol.base.errors import DataError, PeerMisbehaved, PeerSlow, ResourceError, StreamClosed, why_unreadable
from atoll.protocol.base.printable import printable
from atoll.protocol.base.private_files import PRIVATE_FILE, make_private_folder
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import MAX_MANIFEST
from atoll.protocol.sync.data_pieces import LOCAL_SOURCES, SharedRange, locate_pieces, read_list
from atoll.protocol.sync.file_list import MAX_LIST, OnProgress
from atoll.protocol.sync.files import DIGEST, FRAME_TIMEOUT, PIECE
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Natural, Signature, decode, encode
from atoll.protocol.wire.transport import PeerId, Stream, Transport

PROTOCOL = "upload/1"
BATCH = 1024
"""The most files that one request names."""
LIMIT = 1 << 17
"""Bytes in the largest request or answer after the offer."""
RESERVE = 1 << 28
"""Bytes that uploads leave free on the disk."""
WITHOUT_SHARING = 2 * MAX_LIST
"""The most bytes per upload to a peer that shares no data, and so needs only the pinned files."""
IDLE = 6 * 3600.0
"""Seconds that the receiver waits for the owner's next request, before which the owner may hash all data."""

Table = Mapping[str, Any]


class _Message(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    pass


class Offer(_Message, frozen=True, tag="offer"):
    """The owner's permission for one sender to upload the files of a ``[data]`` table."""

    data: bytes
    """The encoded table."""
    signature: Signature


class Terms(_Message, frozen=True, tag="terms"):
    """What a bootstrap peer can do with new data."""

    is_sharing: bool
    """Whether it serves data to nodes. Otherwise it takes only the files that the manifest pins."""
    free: Natural
    """The bytes that it accepts."""


class Files(_Message, frozen=True, tag="files"):
    """Digests and sizes. The receiver answers with the positions of those that it lacks, and is then sent these."""

    files: Annotated[list[tuple[Annotated[str, msgspec.Meta(pattern=DIGEST)], Natural]], msgspec.Meta(max_length=BATCH)]


class Find(_Message, frozen=True, tag="find"):
    """Asks whether the receiver serves all of the offered data. It answers None until it knows."""


class Failed(_Message, frozen=True, tag="failed"):
    """Replaces an answer if the receiver cannot store a file."""

    reason: Annotated[str, msgspec.Meta(max_length=300)]


def _offer_bytes(sender: str, data: bytes) -> bytes:
    return b"atoll upload 1\0" + encode((sender, data))


async def _send(stream: Stream, frame: bytes) -> None:
    await asyncio.wait_for(stream.send(frame), FRAME_TIMEOUT)


class UploadServer:
    """Stores the files that the run's owner uploads.

    Args:
        transport: The run's transport.
        signer: Verifies the owner's signature.
        manifest: The run's manifest.
        folder: Where files are stored under their digests. It is created by the first upload.
        is_sharing: Whether this peer serves data.
        on_file: Called with the digest and the path of each stored file.
        find: Starts serving the data of a table, and returns whether it needs no upload.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        folder: Path,
        *,
        is_sharing: bool,
        on_file: Callable[[str, Path], None],
        find: Callable[[Table], Awaitable[bool]],
    ) -> None:
        self._transport = transport
        self._signer = signer
        self._owner = PeerId(manifest.owner)
        self._folder = folder
        self._is_sharing = is_sharing
        self._on_file = on_file
        self._find = find

    async def start(self) -> None:
        """Start accepting uploads."""
        await self._transport.serve(PROTOCOL, self._serve)

    async def _serve(self, stream: Stream) -> None:
        with contextlib.suppress(TimeoutError, StreamClosed, PeerMisbehaved):
            offer = decode(await asyncio.wait_for(stream.receive(MAX_MANIFEST), FRAME_TIMEOUT), Offer)
            if not self._signer.verify(self._owner, _offer_bytes(stream.peer, offer.data), offer.signature):
                return
            try:
                await self._take(stream, decode(offer.data, dict[str, Any]))
            except (OSError, ResourceError) as error:
                await _send(stream, encode(Failed((getattr(error, "strerror", None) or str(error))[:300])))
                while True:  # The sender reads the answer only after the files that it is sending.
                    await asyncio.wait_for(stream.receive(PIECE), FRAME_TIMEOUT)

    async def _take(self, stream: Stream, data: Table) -> None:
        free = max(shutil.disk_usage(self._folder.parent).free - RESERVE, 0)
        free = free if self._is_sharing else min(free, WITHOUT_SHARING)
        await _send(stream, encode(Terms(self._is_sharing, free)))
        kinds: Any = Files | Find
        while True:
            request = decode(await asyncio.wait_for(stream.receive(LIMIT), IDLE), kinds)
            if isinstance(request, Find):
                await _send(stream, encode(await self._found(stream, data)))
                continue
            lacking = {at: file for at, file in enumerate(request.files) if not (self._folder / file[0]).is_file()}
            if (size := sum(size for _, size in lacking.values())) > free:
                raise ResourceError(f"it has room for {human_bytes(free)}, and {human_bytes(size)} more are needed")
            free -= size
            await _send(stream, encode(list(lacking)))
            for digest, size in lacking.values():
                await self._store(stream, digest, size)
            await _send(stream, encode(True))

    async def _found(self, stream: Stream, data: Table) -> bool:
        finding = asyncio.ensure_future(self._find(data))
        try:
            while not (await asyncio.wait([finding], timeout=FRAME_TIMEOUT / 3))[0]:
                await _send(stream, encode(None))
            return finding.result()
        finally:
            finding.cancel()

    async def _store(self, stream: Stream, digest: str, size: int) -> None:
        offload, target = self._transport.offload_writing, self._folder / digest
        partial = target.with_suffix(f".{self._transport.nonce().hex()}.part")
        hashers: list[Any] = [hashlib.sha256(), blake3()]
        make_private_folder(self._folder)
        try:
            partial.touch(PRIVATE_FILE)
            with partial.open("wb") as file:
                for done in range(0, size, PIECE):
                    piece = await asyncio.wait_for(stream.receive(min(PIECE, size - done)), FRAME_TIMEOUT)
                    await offload(file.write, piece)
                    for hasher in hashers:
                        hasher.update(piece)
                await offload(file.flush)
                await offload(os.fsync, file.fileno())
            if digest not in [hasher.hexdigest() for hasher in hashers]:
                raise ResourceError(f"the file {digest[:16]} arrived with another hash")
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)
        self._on_file(digest, target)


@contextlib.asynccontextmanager
async def _offered(
    transport: Transport, owner: Signer, manifest: Manifest, peer: PeerId
) -> AsyncIterator[tuple[Stream, Terms]]:
    data = encode(dict(manifest.data))
    stream = await transport.open(peer, PROTOCOL, timeout=FRAME_TIMEOUT)
    try:
        await _send(stream, encode(Offer(data, owner.sign(_offer_bytes(transport.peer_id, data)))))
        yield stream, await _answer(stream, Terms)
    except TimeoutError:
        raise PeerSlow(f"{peer} did not answer an upload within {FRAME_TIMEOUT:.0f} s") from None
    finally:
        await stream.close()


async def _answer[T](stream: Stream, kind: type[T]) -> T:
    while (frame := await asyncio.wait_for(stream.receive(LIMIT), FRAME_TIMEOUT)) == encode(None):
        pass
    try:
        failed = decode(frame, Failed)
    except PeerMisbehaved:
        return decode(frame, kind, stream.peer)
    raise ResourceError(
        f"the server {stream.peer} cannot store the files: {printable(failed.reason)}; make room in its state folder, "
        "or copy the data into the PATH of its --share-data"
    )


async def ask_terms(transport: Transport, owner: Signer, manifest: Manifest, peer: PeerId) -> Terms:
    """Ask a bootstrap peer whether it would share the data of ``manifest``. Nothing is changed.

    Raises:
        TransportError: The peer does not answer, or takes no uploads.
    """
    async with _offered(transport, owner, manifest, peer) as (_, terms):
        return terms


async def upload(
    transport: Transport,
    owner: Signer,
    manifest: Manifest,
    peer: PeerId,
    files: Path,
    paths: Sequence[Path],
    on_progress: OnProgress = lambda done, total: None,
) -> bool:
    """Give a bootstrap peer what it lacks of a phase's files, and return whether it now serves the phase's data.

    Args:
        transport: The run's transport.
        owner: The key of the run's owner.
        manifest: The phase's manifest, which need not be signed.
        peer: The bootstrap peer.
        files: The folder of the files that the manifest pins.
        paths: Where the data is. By default, it is where it was signed.
        on_progress: Called with the bytes of data that the peer has, and their total.

    Raises:
        TransportError: The peer does not answer, or takes no uploads.
        ResourceError: It cannot store the files.
        DataError: The local files differ from the pinned ones.
    """
    data = manifest.data

    async def is_served() -> bool:
        await _send(stream, encode(Find()))
        return await _answer(stream, bool)

    async with _offered(transport, owner, manifest, peer) as (stream, terms):
        await _put(transport, stream, _pinned_in(files), lambda done, total: None)
        if not terms.is_sharing or data.get("source") not in LOCAL_SOURCES:
            return False
        if await is_served():
            return True
        pieces = await transport.offload(lambda: locate_pieces(data, read_list(data, files), paths, pinned=files))
        await _put(transport, stream, pieces, on_progress)
        return await is_served()


def _pinned_in(folder: Path) -> list[SharedRange]:
    return [SharedRange(path.name, path) for path in sorted(folder.glob("*")) if re.fullmatch(DIGEST, path.name)]


async def _put(transport: Transport, stream: Stream, pieces: Sequence[SharedRange], on_progress: OnProgress) -> None:
    unique = list({piece.digest: piece for piece in pieces}.values())
    sizes = {piece.digest: piece.path.stat().st_size if piece.size is None else piece.size for piece in unique}
    done, total = 0, sum(sizes.values())
    for start in range(0, len(unique), BATCH):
        batch = unique[start : start + BATCH]
        await _send(stream, encode(Files([(piece.digest, sizes[piece.digest]) for piece in batch])))
        lacking = set(await _answer(stream, list[Natural]))
        for at, piece in enumerate(batch):
            size = sizes[piece.digest]
            for sent in range(0, size if at in lacking else 0, PIECE):
                await _send(stream, await transport.offload(_read, piece, sent, min(PIECE, size - sent)))
                on_progress(done + sent, total)
            done += size
        await _answer(stream, bool)
        on_progress(done, total)


def _read(piece: SharedRange, start: int, size: int) -> bytes:
    try:
        with piece.path.open("rb") as file:
            return os.pread(file.fileno(), size, piece.offset + start)
    except OSError as error:
        raise DataError(why_unreadable(piece.path, error)) from None
