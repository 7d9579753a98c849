"""A peer's on-disk state for one run, and recovery from it.

The store has a folder of its own (mode 0700, locked while in use) with these contents:

- ``run.json``: the run id.
- ``log/``: commits and their averaged chunks (:mod:`.commit_log`).
- ``checkpoints/``: the two newest checkpoints (:mod:`.checkpoints`).
- ``incoming/``: a checkpoint being downloaded, or the remains of a damaged one (:mod:`.partial_checkpoints`).
- ``residual.safetensors``: the error-feedback residual at one commit.
- ``progress.safetensors``: the local weights that the island has trained since one commit.
- ``head``: the best head that has ever been restorable from this store.
- ``anchor`` and ``lineage/``: the newest anchor and the proof of descent from it (:mod:`.anchor_proofs`).
- ``damaged/``: files that failed verification.

All writes are atomic, so the store loads after a crash at any moment. Later damage is detected by hash, and the file is
set aside and reported.

Methods block on the disk, so call them through :meth:`Transport.offload`. They may be called from any thread, but only
one caller at a time may append, save a checkpoint or load.
"""

import contextlib
import json
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from atoll.protocol.base.disk import REFUSED, Buffer, Disk, FolderDisk
from atoll.protocol.base.errors import CheckpointError, DiskFull, PeerMisbehaved, ResourceError, StateError
from atoll.protocol.base.vectors import Vectors
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.allotments import cursor_after
from atoll.protocol.rules.position import START, Position
from atoll.protocol.wire.cursor import leased_at
from atoll.protocol.wire.messages import GENESIS, NO_DIGEST, Body, Commit, Head, better, decode, encode, hash_of

from .anchor_proofs import Lineage, keep_quietly
from .checkpoints import Checkpoint, Checkpoints, blank_state, file_pieces, float32_header, float32_pieces, read_vector
from .commit_log import CommitLog, LogEntry, Unlogged, set_aside
from .partial_checkpoints import Download, bytes_missing, remove_up_to

RUN_FILE = "run.json"
HEAD_FILE = "head"
RESIDUAL_FILE = "residual.safetensors"
PROGRESS_FILE = "progress.safetensors"
LOST = Head(b"\xff" * 32, 1, 0, 0, 0)
"""Stands in for a damaged ``head`` file. It ranks above genesis and below every real commit."""
_HASH = 32


@dataclass(frozen=True)
class Loaded:
    """A state loaded from disk, and the commits to replay on top of it."""

    position: Position
    """The position of ``state`` in the chain."""
    state: GlobalState | None
    """The global weights and outer momentum. None at the start of the run, where the initial state is used."""
    replay: list[LogEntry]
    """The following commits in order. Apply each one with its :meth:`Store.chunks`."""

    @property
    def head(self) -> Head:
        """The peer's head after the replay."""
        return self.replay[-1].head if self.replay else self.position.head


class Store:
    """The commits, checkpoints and error-feedback residual of one run on one disk.

    Args:
        disk: The state folder.
        run_id: The run's id.
        layout: The model's chunk layout.
        warn: Called with a message for each damaged file.
        start: The position before the chain's first commit, which is ``Manifest.start``.

    Raises:
        StateError: The disk holds another run.
    """

    def __init__(
        self,
        disk: Disk,
        run_id: bytes,
        layout: ChunkLayout,
        *,
        warn: Callable[[str], None] | None = None,
        start: Position = START,
    ) -> None:
        self.start = start
        self.has_start = True
        """Whether the state at :attr:`start` is at hand. A peer that entered a phase at a checkpoint lacks it."""
        self.disk = disk
        self.run_id = run_id
        self.layout = layout
        self.vectors = Vectors(disk.path if isinstance(disk, FolderDisk) else None)
        """Allocates the state and its temporary copies. Replace it before :meth:`load` to keep the state on disk."""
        self._warn = warn or (lambda message: None)
        self._is_run_file_missing = False
        self._guard_run()
        self.seen = self._read_head()
        """The best head that has ever been restorable from this store, or :data:`LOST` if its file is damaged. A peer
        that has seen a head never restarts from the initial state, whatever is left on disk."""
        self._tip = b""
        """The id of the newest logged commit whose state can be restored from this disk."""
        self._takes_checkpoints = True
        """False after a download did not fit on the disk, until a download or a checkpoint fits again."""
        self._promised: dict[bytes, Callable[[], bool]] = {}
        """The starting states that :meth:`promise` keeps, by id, each with the test of whether it still must."""
        self.log = CommitLog(disk, run_id, self._warn)
        self._unlogged = Unlogged(run_id, layout.parameters, self._warn)
        self.lineage = Lineage(disk, self.log.entries, self._warn)
        self.checkpoints = Checkpoints(disk, run_id, layout, self._warn)

    @classmethod
    def open(
        cls,
        folder: Path,
        run_id: bytes,
        layout: ChunkLayout,
        *,
        warn: Callable[[str], None] | None = None,
        start: Position = START,
    ) -> Store:
        """Open or create the store in ``folder``, which should hold nothing else.

        Raises:
            StateLocked: Another process is using the folder.
            StateError: The folder belongs to another run or cannot be used.
            ResourceError: The disk is full or read-only.
        """
        disk = FolderDisk(folder)
        try:
            store = cls(disk, run_id, layout, warn=warn)
        except BaseException:
            disk.close()
            raise
        store.start = start
        return store

    def close(self) -> None:
        """Release the folder. Calling this again does nothing."""
        self.disk.close()

    def _guard_run(self) -> None:
        mine = self.run_id.hex()
        if self.disk.size(RUN_FILE) >= 0:
            try:
                data = self.disk.read(RUN_FILE)
                found = json.loads(data)["run"]
                # A flipped bit must not look like another run's id and lock the user out of the folder.
                if data != _run_file(found):
                    raise ValueError("the hash does not match")
            except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
                # The other files also name their run, so losing this one cannot let another run's data in.
                set_aside(self.disk, RUN_FILE, str(error), self._warn)
            else:
                if found != mine:
                    raise StateError(
                        f"{self.disk} holds the state of run {found[:12]}, this is run {mine[:12]}; "
                        "choose another folder with --state"
                    )
                return
        try:
            self.disk.write(RUN_FILE, [_run_file(mine)])
        except DiskFull as error:
            # A peer keeps running when its disk fills up, so it must be able to restart on that disk too.
            self._is_run_file_missing = True
            self._warn(f"{RUN_FILE} was not written: {error}")

    def _read_head(self) -> Head:
        if self.disk.size(HEAD_FILE) < 0:
            return GENESIS
        try:
            return read_head(self.disk)
        except (OSError, CheckpointError) as error:
            set_aside(self.disk, HEAD_FILE, str(error), self._warn)
        with contextlib.suppress(ResourceError, StateError):  # if this fails, only the next start is affected
            self._write_head(LOST)
        return LOST

    def _write_head(self, head: Head) -> None:
        data = encode(head)
        self.disk.write(HEAD_FILE, [data, blake3(data).digest()])
        if self._is_run_file_missing:
            with contextlib.suppress(DiskFull):
                self.disk.write(RUN_FILE, [_run_file(self.run_id.hex())])
                self._is_run_file_missing = False

    # -- the log

    def append(self, commit: Commit, chunks: Sequence[Buffer]) -> LogEntry:
        """Log a commit and its averaged chunks (see :meth:`CommitLog.append`).

        If the write fails, the error is raised and the commit is kept in memory for a while. It can then be read like a
        logged commit, but :meth:`load` does not use it.
        """
        try:
            entry = self._fitted(lambda: self.log.append(commit, chunks), commit.body.roster.base)
        except REFUSED:
            self.lineage.link_unlogged(hash_of(commit.body), commit.body)
            self._unlogged.keep(commit, chunks)
            raise
        self.lineage.link(entry.id, entry.parent)
        # If an earlier commit did not fit on the disk, this one is not restorable, and a restart must not wait for it.
        if entry.parent == self._tip or entry.id in self.restorable():
            self._tip = entry.id
            self.see(entry.head)
        return entry

    def see(self, head: Head) -> None:
        """Record that ``head`` was reached. The peer never again takes part in a round below it."""
        if self.prefers(head, self.seen):
            self._write_head(head)
            self.seen = head

    # -- the organiser's anchor

    def prefers(self, a: Head, b: Head) -> bool:
        """Return whether ``a`` beats ``b``. Descent from the newest anchor decides first, then :func:`better`."""
        holds = self.lineage.holds(a.id), self.lineage.holds(b.id)
        return holds[0] if holds[0] != holds[1] else better(a, b)

    def _best_of(self, heads: Iterable[Head], start: Head) -> Head:
        for head in heads:
            if self.prefers(head, start):
                start = head
        return start

    def bodies(self, commit_id: bytes, above: int) -> Iterator[bytes]:
        """Yield the encoded bodies of a commit and its ancestors, newest first, as proof of descent from an anchor.

        The iteration ends at height ``above`` + 1, or at the first body that is not stored.
        """
        while True:
            data = self.lineage.body(commit_id)
            if data is None:
                commit = self.commit(commit_id)
                if commit is None:
                    return
                data = encode(commit.body)
            body = decode(data, Body)
            if body.height <= above:
                return
            yield data
            commit_id = body.parent

    def _log_of(self, commit_id: bytes) -> CommitLog:
        return self.log if self._unlogged.get(commit_id) is None else self._unlogged

    def commit(self, commit_id: bytes) -> Commit | None:
        """Return a logged commit, or None."""
        return self._log_of(commit_id).commit(commit_id)

    def commit_bytes(self, commit_id: bytes) -> bytes | None:
        """Return the canonical encoding of a logged commit, or None."""
        return self._log_of(commit_id).commit_bytes(commit_id)

    def chunk(self, chunk_hash: bytes) -> bytes | None:
        """Return the verified averaged chunk with this hash, or None."""
        found = self.find_chunk(chunk_hash)
        return None if found is None else found[1]

    def find_chunk(self, chunk_hash: bytes) -> tuple[Head, bytes] | None:
        """Like :meth:`chunk`, but also return the newest logged commit that contains the chunk."""
        return self.log.find_chunk(chunk_hash) or self._unlogged.find_chunk(chunk_hash)

    def chunks(self, commit_id: bytes) -> list[bytes]:
        """Read and verify all averaged chunks of a logged commit.

        Raises:
            CheckpointError: The commit is damaged. The state before it remains valid, and the caller can continue by
                fetching from peers or by calling :meth:`load` again.
        """
        return self._log_of(commit_id).chunks(commit_id)

    def commits(self, head_id: bytes | None = None) -> list[LogEntry]:
        """Return the logged chain, oldest first, that ends in ``head_id`` (by default, in the best head)."""
        return self.log.chain(self.best().id if head_id is None else head_id)

    def chain(self, head_id: bytes, first: int) -> list[LogEntry]:
        """Return the chain that ends in ``head_id``, from height ``first`` or from as low as the log reaches."""
        found: list[LogEntry] = []
        while part := self._log_of(head_id).chain(head_id, first):
            found, head_id = part + found, part[0].parent
        return found

    def _bases(self) -> list[tuple[Head, dict[bytes, LogEntry], Checkpoint | None]]:
        """Return each starting state (the checkpoints, newest first, then genesis) with its descendants in the log."""
        held = self.checkpoints.all()[::-1]
        bases: list[tuple[Head, dict[bytes, LogEntry], Checkpoint | None]] = [
            (checkpoint.head, self.log.above([checkpoint.id]), checkpoint) for checkpoint in held
        ]
        if self.has_start:
            bases.append((self.start.head, self.log.above([NO_DIGEST]), None))
        return bases

    def best(self) -> Head:
        """Return the best head that can be restored from this disk, or that of :attr:`start` if there is none."""
        best = self.start.head
        for head, above, _ in self._bases():
            best = self._best_of((entry.head for entry in above.values()), self._best_of([head], best))
        return best

    def offered(self) -> Head:
        """Return the best head to offer to other peers. Unlike :meth:`best`, it may depend on in-memory commits."""
        kept = self._unlogged.entries()
        above = self.log.above(entry.id for entry in kept) if kept else {}
        return self._best_of((entry.head for entry in [*kept, *above.values()]), self.best())

    def gives(self, head: Head) -> bool:
        """Return whether a peer without any state could reach ``head`` from this store. Does not read the disk."""
        starts = {NO_DIGEST, *(held.id for held in self.checkpoints.all())}
        return head in (GENESIS, self.start.head) or any(entry.parent in starts for entry in self.chain(head.id, 0))

    def reaches_start(self) -> bool:
        """Return whether the best head can be replayed from the initial state. Does not read the disk."""
        best = self.best()
        return best == self.start.head or any(entry.parent == NO_DIGEST for entry in self.log.chain(best.id)[:1])

    def restorable(self) -> dict[bytes, Head]:
        """Return all heads that :meth:`load` can restore unless it finds damage, by id, including a held start."""
        found = {}
        for head, above, _ in self._bases():
            found[head.id] = head
            found.update((entry.id, entry.head) for entry in above.values())
        return found

    # -- checkpoints

    def save_checkpoint(self, position: Position, state: GlobalState) -> Checkpoint:
        """Save the state at a commit. Call :meth:`tidy` afterwards to remove what is no longer needed.

        Raises:
            DiskFull: There is no space. The best head is still restorable.
        """
        saved = self._fitted(lambda: self.checkpoints.save(position, state))
        self._tip, self._takes_checkpoints = position.head.id, True
        self.see(self.best())
        return saved

    def tidy(self, head: Head, keep: Collection[bytes] = (), since: int | None = None) -> None:
        """Remove old checkpoints and commits after the checkpoint of ``head`` has been saved.

        This keeps that checkpoint, the previous one on its chain, and the log from the oldest kept checkpoint on.
        Incomplete checkpoints are removed unless they are newer than the oldest kept checkpoint. What :meth:`promise`
        has returned stays restorable.

        Args:
            head: The current head.
            keep: Ids of further checkpoints to keep, because other peers are downloading them.
            since: A height from which to keep the log in any case, because other peers still need it.
        """
        promised = {start for start, is_binding in self._promised.items() if is_binding()}
        if NO_DIGEST in promised:
            since = 0  # The states after the initial one are restored from the start of the log.
        self._keep({*self._leading_to(head), *keep, *promised}, since)
        # An abandoned download that is older than all checkpoints that peers keep cannot be resumed.
        remove_up_to(self.disk, min((held.head.height for held in self.checkpoints.all()), default=0))

    def promise(self, head: Head, is_binding: Callable[[], bool]) -> set[bytes]:
        """Keep the recent states restorable while ``is_binding()`` holds, and return their ids. Does not read the disk.

        What only an earlier promise has kept is not promised again, so that repeated calls cannot fill the disk. A full
        disk ends all promises.
        """
        starts = self._leading_to(head)
        if len(starts) < 2:  # Until there are two checkpoints, the older recent states start from the initial one.
            starts.add(NO_DIGEST)
        still_binding = {start: test for start, test in self._promised.items() if test()}
        self._promised = still_binding | dict.fromkeys(starts, is_binding)
        recent = {*starts, *self.log.above(starts)}
        return recent & self.restorable().keys()

    def _chain(self, head: Head) -> set[bytes]:
        """Return the ids of a commit and of its ancestors, as far as the log knows them."""
        return {head.id, *(entry.parent for entry in self.log.chain(head.id))}

    def _leading_to(self, head: Head) -> set[bytes]:
        """Return the ids of the two newest checkpoints up to ``head``, preferring those on its chain."""
        chain = self._chain(head)
        ranked = sorted(
            self.checkpoints.all(),
            key=lambda held: (held.id in chain, held.head.height <= head.height, held.head.height),
        )
        return {held.id for held in ranked[-2:]}

    def _keep(self, wanted: Collection[bytes], since: int | None) -> None:
        """Keep only the wanted checkpoints, and prune the commits that are below both them and ``since``."""
        if len(self.checkpoints.all()) > 1:
            self.checkpoints.keep(wanted)
            # A checkpoint's position follows from the next commit, so its own commit is not needed.
            lowest = min(held.head.height for held in self.checkpoints.all()) + 1
            self._prune(lowest if since is None else min(lowest, since))

    def _fitted[T](self, write: Callable[[], T], *heads: Head) -> T:
        """Call ``write``, freeing space and retrying if the disk is full.

        The first retry removes what is kept only for downloading peers, who could otherwise fill any disk. The second
        removes an unfinished download.

        Args:
            write: The write operation.
            *heads: Heads that must stay restorable in addition to the best one.
        """
        try:
            return write()
        except DiskFull:
            if self._make_room([self.best(), *heads]):
                with contextlib.suppress(DiskFull):
                    return write()
            if not self._end_download():
                raise
        return write()

    def _end_download(self) -> bool:
        """Remove any unfinished checkpoint download, and return whether there was one."""
        names = self.disk.names("incoming")
        for name in names:
            self.disk.remove(name)
        return bool(names)

    def _make_room(self, heads: Sequence[Head]) -> bool:
        """Remove what is not needed to restore these heads, and return whether anything was removed."""

        def count() -> int:
            return len(self.checkpoints.all()) + len(self.log.entries())

        before = count()
        held = {checkpoint.id for checkpoint in self.checkpoints.all()}
        # A head with no checkpoint on its chain needs the whole log, replayed from the initial state.
        whole = any(held.isdisjoint(self._chain(head)) for head in heads)
        wanted = {commit_id for head in heads for commit_id in self._leading_to(head)}
        self._keep(wanted, 0 if whole else None)
        return count() < before

    def _prune(self, below: int) -> None:
        """Remove the commits below height ``below``, but keep the bodies of those that descend from the anchor."""
        anchor = self.lineage.anchor
        if anchor is not None:
            leaving = [
                entry
                for entry in self.log.entries()
                if anchor.head.height < entry.head.height < below and self.lineage.holds(entry.id)
            ]
            commits = [self.log.commit(entry.id) for entry in leaving]
            bodies = [encode(commit.body) for commit in commits if commit is not None]
            if bodies:
                keep_quietly(self.lineage, bodies)
        self.log.prune(below)
        self._unlogged.prune(below)

    def checkpoint_heads(self) -> list[Head]:
        """Return the heads of the stored checkpoints, oldest first."""
        return [held.head for held in self.checkpoints.all()]

    def checkpoint_hashes(self, commit_id: bytes) -> bytes | None:
        """Return a checkpoint's concatenated 32-byte blob hashes, or None if it is not stored."""
        held = self.checkpoints.get(commit_id)
        return None if held is None else held.hashes

    def checkpoint_blob(self, commit_id: bytes, index: int) -> bytes | None:
        """Read and verify one blob of a checkpoint. Returns None if it is not stored or is damaged."""
        held = self.checkpoints.get(commit_id)
        if held is None or not 0 <= index < 2 * self.layout.count:
            return None
        try:
            blob = self.checkpoints.blob(held, index)
            if blake3(blob).digest() == held.hashes[index * _HASH : (index + 1) * _HASH]:
                return blob
            reason = f"blob {index} does not match its hash"
        except OSError as error:
            reason = str(error)
        self.checkpoints.drop(held, reason)
        return None

    def verify_checkpoint(self, commit_id: bytes) -> bool:
        """Read a whole checkpoint, and return whether it is intact. A damaged one is set aside."""
        return all(self.checkpoint_blob(commit_id, index) for index in range(2 * self.layout.count))

    def load(self, target: bytes | None = None, *, is_temporary: bool = False) -> Loaded | None:
        """Load the newest intact checkpoint on the chain to a head, and list the commits to replay on it.

        A damaged checkpoint is set aside, and an older one is used instead.

        Args:
            target: The id of the commit to restore, for example on another fork. The default is the best head.
            is_temporary: Whether the state is needed beside the peer's own, so that it should not take RAM.

        Returns:
            None if the head cannot be restored, or if the store has nothing beyond the initial state.
        """
        ways = []
        for head, above, checkpoint in self._bases():
            if target is None:
                end = self._best_of((entry.head for entry in above.values()), head)
            elif target == head.id:
                end = head
            elif target in above:
                end = above[target].head
            else:
                continue
            ways.append((end, head, checkpoint))
        holds = self.lineage.holds
        ways.sort(key=lambda way: (not holds(way[0].id), -way[0].weight, -way[0].height, way[0].id, -way[1].height))
        for end, head, checkpoint in ways:
            replay = [entry for entry in self.log.chain(end.id) if entry.head.height > head.height]
            if checkpoint is None:
                return Loaded(self.start, None, replay) if replay or target == NO_DIGEST else None
            if replay and replay[0].state != checkpoint.digest:
                self.checkpoints.drop(checkpoint, "the commit after it attests another state")
                continue
            try:
                state = self.checkpoints.read(
                    checkpoint, blank_state(self.layout, self.vectors, is_temporary=is_temporary)
                )
            except CheckpointError:
                continue
            return Loaded(checkpoint.position, state, replay)
        return None

    def download(self, position: Position, digest: bytes, hashes: bytes) -> Download:
        """Start or resume the download of a checkpoint, reusing the blobs that are already on this disk.

        Raises:
            DiskFull: The whole checkpoint would not fit.
        """
        self._takes_checkpoints = False
        begun = self._fitted(lambda: Download(self.disk, self.checkpoints, position, digest, hashes))
        self._takes_checkpoints = True
        return begun

    def download_cost(self, commit_id: bytes) -> int:
        """Return :meth:`bytes_missing`, or a huge cost if no checkpoint fits. Replaying commits needs no disk space."""
        return self.bytes_missing(commit_id) if self._takes_checkpoints else sys.maxsize

    def bytes_missing(self, commit_id: bytes) -> int:
        """Return how many bytes a download of this checkpoint would fetch, given its partial file on this disk."""
        return bytes_missing(self.disk, self.checkpoints, commit_id)

    # -- the residual

    def save_residual(self, commit_id: bytes, residual: NDArray[np.float32]) -> None:
        """Save the error-feedback residual for a head, replacing the previous one."""
        header = self._residual_header(commit_id, _check_of(residual))
        self._fitted(lambda: self.disk.write(RESIDUAL_FILE, file_pieces(header, residual)))

    def load_residual(self, commit_id: bytes) -> NDArray[np.float32] | None:
        """Return the saved residual, or None if it is missing, damaged or belongs to another head."""
        header, residual = self._read_vector(RESIDUAL_FILE, commit_id)
        is_intact = residual is not None and header == self._residual_header(commit_id, _check_of(residual))
        return residual if is_intact else None

    def _read_vector(self, name: str, commit_id: bytes) -> tuple[bytes, NDArray[np.float32] | None]:
        """Return a file's header and unverified vector. The vector is None unless the header names the commit."""
        commit = commit_id.hex().encode()
        found = read_vector(self.disk, name, self.layout.parameters, self.vectors, lambda header: commit in header)
        return found or (b"", None)

    # -- uncommitted progress

    def save_progress(self, commit_id: bytes, theta: NDArray[np.float32], island: str) -> None:
        """Save uncommitted training progress, replacing what was saved before.

        Args:
            commit_id: The head from which the weights were trained.
            theta: The local weights (float32, one element per parameter).
            island: The island's own metadata about the weights.
        """
        header = self._progress_header(commit_id, island, _check_of(theta, island))
        self.disk.write(PROGRESS_FILE, file_pieces(header, theta))

    def load_progress(self, commit_id: bytes) -> tuple[NDArray[np.float32], str] | None:
        """Return the saved local weights and metadata, or None if they are missing, damaged or of another head."""
        header, theta = self._read_vector(PROGRESS_FILE, commit_id)
        if theta is None:
            return None
        try:
            island = json.loads(header[8:])["__metadata__"]["island"]
            check = _check_of(theta, island)
        except ValueError, LookupError, TypeError, AttributeError:
            return None
        return (theta, island) if header == self._progress_header(commit_id, island, check) else None

    def forget_progress(self) -> None:
        """Remove the saved progress and residual, because another chain has taken them over."""
        self.disk.remove(PROGRESS_FILE)
        self.disk.remove(RESIDUAL_FILE)

    def cursor_at(self, head: Head) -> int | None:
        """Return the number of sample units that are leased at ``head``, or None if the store does not know it."""
        if head.id == NO_DIGEST:
            return leased_at(self.start.cursor)
        commit = self.commit(head.id)
        return None if commit is None else leased_at(cursor_after(commit.body))

    def _progress_header(self, commit_id: bytes, island: str, check: str) -> bytes:
        metadata = {"format": "atoll progress 1", "commit": commit_id.hex(), "island": island, "blake3": check}
        return float32_header(metadata, {"theta": [self.layout.parameters]})

    def _residual_header(self, commit_id: bytes, check: str) -> bytes:
        metadata = {"format": "atoll residual 1", "commit": commit_id.hex(), "blake3": check}
        return float32_header(metadata, {"residual": [self.layout.parameters]})


def read_head(disk: Disk) -> Head:
    """Read the ``head`` file. Raises :class:`CheckpointError` if it is damaged, and :class:`OSError`."""
    data = disk.read(HEAD_FILE)
    try:
        if blake3(data[:-_HASH]).digest() != data[-_HASH:]:
            raise CheckpointError("the hash does not match")
        return decode(data[:-_HASH], Head)
    except PeerMisbehaved as error:
        raise CheckpointError(str(error)) from None


def _check_of(vector: NDArray[np.float32], prefix: str = "") -> str:
    hasher = blake3(prefix.encode())
    for piece in float32_pieces(vector):
        hasher.update(piece)
    return hasher.hexdigest()


def _run_file(run: str) -> bytes:
    check = blake3(run.encode()).hexdigest()
    return json.dumps({"format": 1, "run": run, "check": check}).encode() + b"\n"
