"""Checkpoints of the global state. All peers write identical bytes for the same commit.

A checkpoint consists of two files. ``<height>-<id>.safetensors`` is the state file. It holds ``params`` and
``momentum`` (float32, one element per model parameter) and can be read by any safetensors library.
``<height>-<id>.json`` holds the metadata as canonical JSON with its own hash. It is written last, and the checkpoint
does not exist without it.

Blobs (see :class:`~atoll.protocol.diloco.global_state.GlobalState`) are read straight from the state file, so serving a
checkpoint does not load it into memory.
"""

import contextlib
import json
import math
import struct
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from atoll.protocol.base.disk import REFUSED, Buffer, Disk
from atoll.protocol.base.errors import AtollError, CheckpointError, DiskFull, PeerMisbehaved
from atoll.protocol.base.vectors import Vectors, pieces
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.position import Position
from atoll.protocol.wire.cursor import Cursor
from atoll.protocol.wire.messages import Group, Head, encode

from .commit_log import set_aside

FORMAT = 1
INCOMING = "incoming"
"""The folder for incomplete state files (see :mod:`atoll.protocol.storage.partial_checkpoints`)."""
MAX_HEADER = 100_000_000
"""Bytes in the largest header that the safetensors format allows."""
_HASH = 32


class Meta(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A checkpoint's JSON metadata. Digests and ids are in hex, and ``hashes`` concatenates the blob hashes."""

    format: int
    run: str
    commit: str
    height: int
    round: int
    outer_step: int
    weight: int
    cursor: int | Cursor
    tokens: int
    parameters: int
    chunk: int
    digest: str
    hashes: str
    rank: int | msgspec.UnsetType = msgspec.UNSET
    """The low-rank codec's rank in the round that made this commit. Set only if the run re-estimates the rank."""
    groups: str | msgspec.UnsetType = msgspec.UNSET
    """The encoding of the chain's recent groups, in hex. Set only if the run uses group scaling."""
    check: str = ""
    """BLAKE3 hash of this file with ``check`` empty."""


@dataclass(eq=False)
class Checkpoint:
    """A checkpoint on disk: its position in the chain, its hashes and the location of its blobs."""

    position: Position
    digest: bytes
    hashes: bytes
    name: str
    """Name of the state file."""
    data_at: int
    """Byte offset of the tensors in the state file."""

    @property
    def id(self) -> bytes:
        return self.position.head.id

    @property
    def head(self) -> Head:
        return self.position.head

    @property
    def meta_name(self) -> str:
        return _meta_name(self.name)


class Checkpoints:
    """The checkpoints on one disk. Methods may be called from any thread.

    Args:
        disk: The state folder.
        run_id: The run that the checkpoints must belong to.
        layout: The model's chunk layout.
        warn: Called with a message for each damaged file.
    """

    def __init__(self, disk: Disk, run_id: bytes, layout: ChunkLayout, warn: Callable[[str], None]) -> None:
        self._disk = disk
        self._run = run_id
        self.layout = layout
        self._warn = warn
        self._held: dict[bytes, Checkpoint] = {}
        self._guard = threading.RLock()
        names = disk.names("checkpoints")
        for name in names:
            if name.endswith(".json"):
                try:
                    checkpoint = self._read_meta(name)
                except (OSError, CheckpointError) as error:
                    set_aside(disk, name, str(error), warn)
                else:
                    self._held[checkpoint.id] = checkpoint
        known = {checkpoint.name for checkpoint in self._held.values()}
        for name in names:
            # A state file without its metadata file is not a checkpoint.
            if name.endswith(".safetensors") and name not in known:
                self._leave(name)
        for mark in disk.names("taken"):
            if f"checkpoints/{mark.removeprefix('taken/')}.safetensors" not in known:
                disk.remove(mark)

    def header(self, commit_id: bytes) -> bytes:
        """Return the header of a commit's state file. Its length is the same for all commits."""
        return state_header(self._run, commit_id, self.layout)

    def _read_meta(self, name: str) -> Checkpoint:
        data = self._disk.read(name)
        try:
            meta = msgspec.json.decode(data, type=Meta)
            if data != _meta_bytes(meta):
                raise CheckpointError("the description does not match its hash")
            head = Head(bytes.fromhex(meta.commit), meta.height, meta.weight, meta.round, meta.outer_step)
            digest, hashes = bytes.fromhex(meta.digest), bytes.fromhex(meta.hashes)
            groups = msgspec.msgpack.decode(bytes.fromhex(meta.groups), type=tuple[Group, ...]) if meta.groups else ()
        except (msgspec.MsgspecError, UnicodeDecodeError, ValueError) as error:
            raise CheckpointError(f"unreadable description: {error}") from None
        if meta.format != FORMAT:
            raise CheckpointError(f"format {meta.format}, this atoll reads {FORMAT}")
        if meta.run != self._run.hex():
            raise CheckpointError(f"a checkpoint of run {meta.run[:12]}, this is {self._run.hex()[:12]}")
        if (meta.parameters, meta.chunk) != (self.layout.parameters, self.layout.chunk):
            raise CheckpointError(f"{meta.parameters} parameters, the run's model has {self.layout.parameters}")
        if len(hashes) != 2 * self.layout.count * _HASH or digest_of(self.layout, hashes) != digest:
            raise CheckpointError("the blob hashes do not match the digest")
        if name != f"checkpoints/{stem_of(head)}.json":
            raise CheckpointError("named for another commit")
        state = f"checkpoints/{stem_of(head)}.safetensors"
        front = self.header(head.id)
        if self._disk.size(state) != len(front) + 8 * self.layout.parameters:
            raise CheckpointError(f"its state has {self._disk.size(state)} bytes")
        if self._disk.read(state, 0, len(front)) != front:
            raise CheckpointError("its state file has the wrong header")
        position = Position(head, meta.cursor, meta.tokens, meta.rank or 0, groups)
        return Checkpoint(position, digest, hashes, state, len(front))

    def save(self, position: Position, state: GlobalState) -> Checkpoint:
        """Write the state at a commit, atomically and durably. Saving an existing checkpoint does nothing.

        Raises:
            DiskFull: There is no space. Existing checkpoints are unaffected.
        """
        known = self.get(position.head.id)
        if known is not None:
            return known
        hashes = b"".join(state.hashes())
        front = self.header(position.head.id)
        name = f"checkpoints/{stem_of(position.head)}.safetensors"
        self._disk.write(name, file_pieces(front, state.params, state.momentum))
        return self.describe(position, state.digest(), hashes, name)

    def describe(
        self, position: Position, digest: bytes, hashes: bytes, name: str, *, note: str | None = None
    ) -> Checkpoint:
        """Write the metadata of a complete state file, which turns it into a checkpoint.

        Args:
            position: The checkpoint's position in the chain.
            digest: The state digest.
            hashes: The concatenated blob hashes.
            name: The state file.
            note: A file that already holds the metadata. It is renamed into place, which also works on a full disk.
        """
        checkpoint = Checkpoint(position, digest, hashes, name, len(self.header(position.head.id)))
        try:
            if note is not None:
                self._disk.rename(note, checkpoint.meta_name)
            else:
                self._disk.write(checkpoint.meta_name, [self.description(position, digest, hashes)])
        except BaseException:
            self._leave(name)
            raise
        with self._guard:
            self._held[checkpoint.id] = checkpoint
        return checkpoint

    def description(self, position: Position, digest: bytes, hashes: bytes) -> bytes:
        """Return the contents of a checkpoint's metadata file."""
        head = position.head
        return _meta_bytes(
            Meta(
                format=FORMAT,
                run=self._run.hex(),
                commit=head.id.hex(),
                height=head.height,
                round=head.round,
                outer_step=head.outer_step,
                weight=head.weight,
                cursor=position.cursor,
                tokens=position.tokens,
                parameters=self.layout.parameters,
                chunk=self.layout.chunk,
                digest=digest.hex(),
                hashes=hashes.hex(),
                rank=position.rank or msgspec.UNSET,
                groups=encode(position.groups).hex() if position.groups else msgspec.UNSET,
            )
        )

    def mark_taken(self, name: str) -> None:
        """Mark a state file as downloaded. Such a state is confirmed only by the digest in the next commit."""
        with contextlib.suppress(DiskFull):  # without the mark, it counts as computed locally
            self._disk.write(_mark_of(name), [])

    def taken(self, commit_id: bytes) -> bool:
        """Return whether a checkpoint was downloaded from other peers."""
        held = self.get(commit_id)
        return held is not None and self._disk.size(_mark_of(held.name)) >= 0

    def get(self, commit_id: bytes) -> Checkpoint | None:
        with self._guard:
            return self._held.get(commit_id)

    def all(self) -> list[Checkpoint]:
        """Return all checkpoints, by increasing height."""
        with self._guard:
            return sorted(self._held.values(), key=lambda held: (held.head.height, held.id))

    def blob(self, checkpoint: Checkpoint, index: int) -> bytes:
        """Read one blob without verifying it; the caller must check its hash. Raises :class:`OSError`."""
        return read_blob(self._disk, checkpoint.name, checkpoint.data_at, self.layout, index)

    def read(self, checkpoint: Checkpoint, into: GlobalState | None = None) -> GlobalState:
        """Read and verify the whole state. It overwrites ``into``, or by default a new state in RAM.

        Raises:
            CheckpointError: The checkpoint is damaged, and has been set aside.
        """
        state = into if into is not None else blank_state(self.layout, Vectors())
        wanted = split(checkpoint.hashes)
        try:
            for index in range(state.blob_count):
                blob = self.blob(checkpoint, index)
                if blake3(blob).digest() != wanted[index]:
                    raise CheckpointError(f"blob {index} does not match its hash")
                state.set_blob(index, blob)
        except (OSError, CheckpointError, PeerMisbehaved) as error:
            self.drop(checkpoint, str(error))
            raise CheckpointError(f"checkpoint {checkpoint.name} is damaged: {error}") from None
        return state

    def drop(self, checkpoint: Checkpoint, reason: str) -> None:
        """Set a damaged checkpoint aside. Its intact blobs are kept, so the next download fetches only the rest."""
        with self._guard:
            if self._held.get(checkpoint.id) is not checkpoint:
                return
            del self._held[checkpoint.id]
        set_aside(self._disk, checkpoint.meta_name, reason, self._warn)
        self._leave(checkpoint.name)
        with contextlib.suppress(AtollError):  # if this fails, the next start removes the mark
            self._disk.remove(_mark_of(checkpoint.name))
            note = self.description(checkpoint.position, checkpoint.digest, checkpoint.hashes)
            self._disk.write(f"{INCOMING}/{stem_of(checkpoint.head)}.json", [note])

    def _leave(self, name: str) -> None:
        """Move a state file that is no longer a checkpoint to ``incoming/``, where a download can reuse it."""
        with contextlib.suppress(AtollError, OSError):  # if this fails, the next start moves the file
            if self._disk.size(name) >= 0:
                self._disk.rename(name, name.replace("checkpoints/", f"{INCOMING}/"))

    def keep(self, wanted: Collection[bytes]) -> None:
        """Remove all checkpoints except those of the given commits."""
        with self._guard:
            old = [held for held in self._held.values() if held.id not in wanted]
            for held in old:
                del self._held[held.id]
        for held in old:
            # Remove the metadata first. After a crash, the next start cleans up a state file that has none.
            self._disk.remove(held.meta_name)
            self._disk.remove(held.name)
            self._disk.remove(_mark_of(held.name))


def blank_state(layout: ChunkLayout, vectors: Vectors, *, is_temporary: bool = False) -> GlobalState:
    """Allocate a state of zeros, either as the peer's own or as a temporary one beside that."""
    params = vectors.zeros(layout.parameters, None if is_temporary else "weights")
    return GlobalState(layout, params, vectors.zeros(layout.parameters, None if is_temporary else "momentum"))


def read_vector(
    disk: Disk, name: str, size: int, vectors: Vectors, is_wanted: Callable[[bytes], bool]
) -> tuple[bytes, NDArray[np.float32]] | None:
    """Read a file that consists of a header and ``size`` float32 values, piece by piece.

    Args:
        disk: The state folder.
        name: The file.
        size: The number of values.
        vectors: Allocates the result, as a temporary copy.
        is_wanted: Decides from the header whether to read the values.

    Returns:
        The header and the values, or None if the file is missing, unreadable or not wanted, or has no room.
    """
    try:
        at = disk.size(name) - 4 * size
        if not 0 < at <= MAX_HEADER or not is_wanted(header := disk.read(name, 0, at)):
            return None
        values = vectors.zeros(size)
        for piece in pieces(values):
            piece[:] = np.frombuffer(disk.read(name, at, piece.nbytes), "<f4", len(piece))
            at += piece.nbytes
    except (OSError, ValueError, *REFUSED):
        return None
    return header, values


def state_header(run_id: bytes, commit_id: bytes, layout: ChunkLayout) -> bytes:
    """Return the safetensors header of a state file, which describes two float32 vectors."""
    metadata = {"format": "atoll state 1", "run": run_id.hex(), "commit": commit_id.hex()}
    return float32_header(metadata, {"params": [layout.parameters], "momentum": [layout.parameters]})


def float32_header(metadata: dict[str, str], shapes: Mapping[str, Sequence[int]]) -> bytes:
    """Return the safetensors header for float32 tensors that are stored in the order of ``shapes``."""
    header: dict[str, object] = {"__metadata__": metadata}
    end = 0
    for name, shape in shapes.items():
        start, end = end, end + 4 * math.prod(shape)
        header[name] = {"dtype": "F32", "shape": shape, "data_offsets": [start, end]}
    return safetensors_header(header)


def safetensors_header(header: dict[str, object]) -> bytes:
    """Encode a safetensors header as length and JSON, padded so that the tensors start at a multiple of 8 bytes."""
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text


def digest_of(layout: ChunkLayout, hashes: bytes) -> bytes:
    """Compute the state digest from concatenated blob hashes. Raises :class:`PeerMisbehaved` for a wrong count."""
    return GlobalState.digest_of(layout, split(hashes))


def blob_span(layout: ChunkLayout, index: int) -> tuple[int, int]:
    """Return a blob's offset after the state file's header, and its length, in bytes."""
    span = layout.span(index // 2)
    return 4 * (span.start + (index % 2) * layout.parameters), 4 * (span.stop - span.start)


def read_blob(disk: Disk, name: str, data_at: int, layout: ChunkLayout, index: int) -> bytes:
    """Read one blob from a state file."""
    start, size = blob_span(layout, index)
    return disk.read(name, data_at + start, size)


def write_blob(disk: Disk, name: str, data_at: int, layout: ChunkLayout, index: int, blob: Buffer) -> None:
    """Write one blob into a state file."""
    start, size = blob_span(layout, index)
    if len(blob) != size:
        raise ValueError(f"{len(blob)} bytes for a blob of {size}")
    disk.patch(name, data_at + start, blob)


def split(hashes: bytes) -> list[bytes]:
    """Split concatenated 32-byte hashes into a list."""
    return [hashes[at : at + _HASH] for at in range(0, len(hashes), _HASH)]


def float32_pieces(array: NDArray[np.float32]) -> Iterator[memoryview]:
    """Yield a float32 vector as little-endian bytes, in pieces of bounded size."""
    for piece in pieces(array.reshape(-1)):
        yield np.ascontiguousarray(piece, dtype="<f4").view(np.uint8).data


def file_pieces(front: bytes, *arrays: NDArray[np.float32]) -> Iterator[Buffer]:
    """Yield the content of a file that consists of the header ``front`` and float32 vectors."""
    yield front
    for array in arrays:
        yield from float32_pieces(array)


def stem_of(head: Head) -> str:
    """Return the file name of a commit's checkpoint, without the extension."""
    return f"{head.height:012d}-{head.id.hex()[:16]}"


def _meta_name(name: str) -> str:
    return name.removesuffix(".safetensors") + ".json"


def _mark_of(name: str) -> str:
    return name.removesuffix(".safetensors").replace("checkpoints/", "taken/")


def _meta_bytes(meta: Meta) -> bytes:
    check = blake3(msgspec.json.encode(msgspec.structs.replace(meta, check=""))).hexdigest()
    return msgspec.json.encode(msgspec.structs.replace(meta, check=check))
