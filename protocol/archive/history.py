"""What an archive keeps beyond a node's store: every commit, a thinning series of checkpoints, and old averages.

The history has a disk of its own, with these contents:

- ``lineage/<height>-<id>.commit``: every commit with its votes, or ``.body`` if only its body could be obtained.
  Old ones are moved into ``lineage/<height>.pack`` (:mod:`.packs`).
- ``log/``: the newest commits with their averages, in the format of the commit log.
- ``checkpoints/``: the series of checkpoints.
- ``initial.safetensors``: the initial weights. A later phase has its base as the checkpoint of height 0 instead.

It is separate from the store, so the cost of following the run and of joining it does not grow with the history.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.disk import REFUSED, Buffer, Disk
from atoll.protocol.base.errors import DiskFull, PeerMisbehaved, StateError
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.checkpoints import Checkpoint, Checkpoints, float32_pieces, safetensors_header
from atoll.protocol.storage.commit_log import LogEntry, set_aside, write_entry
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.messages import NO_DIGEST, Body, Commit, Head, decode, encode, hash_of

from .ancestry import Ancestry
from .packing import Packer
from .packs import pack_of
from .reader import Key, Reader, key_of

STORE_FOLDER = "store"
HISTORY_FOLDER = "history"
INITIAL_FILE = "initial.safetensors"
BUDGET = 20_000_000_000
"""The default limit in bytes for the checkpoints and averages of a history."""
_PIECE = 1 << 24


def thinned(numbers: Sequence[int]) -> set[int]:
    """Select the checkpoints to keep, by their number in the run, so that the gaps double with age.

    A checkpoint whose number is divisible by 2ᵏ stays until it is 2ᵏ⁺¹ old, which keeps about log₂(n) of n. The first
    and the newest always stay.
    """
    newest = max(numbers, default=0)
    return {n for n in numbers if n in (min(numbers), newest) or newest - n < 2 * (n & -n)}


class Quota(Protocol):
    """A budget that several histories share."""

    def trim(self, room: int) -> None:
        """Remove old data until ``room`` more bytes fit."""

    def free(self, size: int) -> bool:
        """Give up about ``size`` bytes. Returns False if nothing is left."""


class History:
    """The history of one run on one disk. Methods block, and only one caller at a time may add checkpoints or averages.

    Args:
        disk: A disk that holds nothing else.
        manifest: The run's manifest.
        budget: The limit in bytes for checkpoints and averages. Checkpoints take at most half of it.
        warn: Called with a message for each damaged file and failed write.
        quota: Decides what is removed, if the budget covers other phases too.
    """

    def __init__(
        self, disk: Disk, manifest: Manifest, budget: int, warn: Callable[[str], None], quota: Quota | None = None
    ) -> None:
        self._quota = quota
        self._base: Callable[[], GlobalState] | None = None
        self.disk = disk
        self.budget = budget
        self.reader = Reader([disk], manifest.run_id, ("lineage",))
        self.ancestry = Ancestry(self.reader, self.has_averages)
        self._packer = Packer(disk, self.reader, warn)
        self.checkpoints = Checkpoints(disk, manifest.run_id, manifest.layout, warn)
        self._manifest = manifest
        self._warn = warn
        self._sizes = disk.sizes("log")
        """The size of each file of averages."""
        self._averages_size = sum(self._sizes.values())
        self._is_failing = False
        self.has_initial = disk.size(INITIAL_FILE) >= 0 or self.checkpoints.get(NO_DIGEST) is not None
        with self._reporting():
            for name in disk.names("incoming"):  # A damaged checkpoint of the series is never downloaded again.
                disk.remove(name)
            self._trim()

    @property
    def used(self) -> int:
        """The bytes that count against the budget."""
        return self._averages_size + len(self.checkpoints.all()) * self.checkpoint_size

    @property
    def checkpoint_size(self) -> int:
        """The bytes of one checkpoint."""
        return len(self.checkpoints.header(bytes(32))) + 8 * self._manifest.layout.parameters

    @contextlib.contextmanager
    def _reporting(self) -> Iterator[None]:
        """Turn a disk error into one warning for each series of failures. The archive must keep following the run."""
        try:
            yield
        except (*REFUSED, OSError) as error:
            if not self._is_failing:
                self._warn(f"the run's history was not saved: {error}")
            self._is_failing = True
        else:
            self._is_failing = False

    def _fitted[T](self, write: Callable[[], T]) -> T:
        """Call ``write``. While the disk is full, give up old data and retry."""
        while True:
            try:
                return write()
            except DiskFull:
                if not self.free(self.checkpoint_size):
                    raise

    # --- commits and averages

    def has(self, key: Key) -> bool:
        """Return whether a commit is stored with its votes."""
        if self.disk.size(key.name("lineage")) >= 0:
            return True
        return any(entry.is_signed and key_of(entry) == key for entry in self.reader.packed(pack_of(key.height)))

    def add(self, commit: Commit, chunks: Sequence[Buffer] | None = None) -> None:
        """Store a verified commit, which may have no votes, and its averaged chunks if they are given."""
        key = Key.of(commit.body.height, hash_of(commit.body))
        with self._reporting():
            if commit.votes:
                self._fitted(lambda: self.disk.write(key.name("lineage"), [encode(commit)]))
            else:
                self.disk.write(key.name("lineage", "body"), [encode(commit.body)])
            self.reader.note(key)
            if chunks is not None and key.name("log") not in self._sizes:
                self._trim(sum(map(len, chunks)))
                entry = self._fitted(lambda: write_entry(self.disk, commit, chunks))
                self._sizes[entry.name] = size = self.disk.size(entry.name)
                self._averages_size += size
                self.ancestry.mark(key)
                self._trim()

    def pack(self, height: int) -> bool:
        """Move some commits that are well below a height into a pack. Returns False if there is no more to do."""
        with contextlib.suppress(*REFUSED, OSError, PeerMisbehaved):  # Then they keep their own files.
            return self._packer.pack_next(height)
        return False

    def _trim(self, room: int = 0) -> None:
        """Thin the checkpoints, and remove the oldest data until ``room`` more bytes fit in the budget."""
        if self._quota is not None:
            self._quota.trim(room)
            return
        held, every = self.checkpoints.all(), self._manifest.state.checkpoint_every
        # Of several checkpoints with one number, which forks leave behind, the highest stays.
        numbered = {-(-checkpoint.head.outer_step // every): checkpoint.id for checkpoint in held}
        numbers = sorted(thinned(list(numbered)), reverse=True)[: self.budget // 2 // self.checkpoint_size]
        self.checkpoints.keep({numbered[number] for number in numbers})
        self.drop_averages(self.used + room - self.budget)

    def has_averages(self, key: Key) -> bool:
        """Return whether a commit's averages are stored."""
        return key.name("log") in self._sizes

    def drop_checkpoint(self, commit_id: bytes) -> None:
        """Remove one checkpoint from the series."""
        self.checkpoints.keep({held.id for held in self.checkpoints.all()} - {commit_id})
        if commit_id == NO_DIGEST:
            self.has_initial = self._base is not None

    def drop_averages(self, size: int, above: int = 0) -> int:
        """Remove the oldest averages above a height until ``size`` bytes are freed, and return the freed bytes."""
        freed, lowest = 0, Key(above + 1, b"").name("log", "")[:-1]
        for name in sorted(name for name in list(self._sizes) if name >= lowest) if size > 0 else ():
            if freed >= size:
                break
            self.disk.remove(name)
            file_size = self._sizes.pop(name, 0)
            self._averages_size -= file_size
            freed += file_size
            if (key := Key.in_name(name)) is not None:
                self.ancestry.mark(key)
        return freed

    def free(self, size: int) -> bool:
        """Give up ``size`` bytes of old averages, or else the oldest checkpoint. Returns False if nothing is left."""
        if self._quota is not None:
            return self._quota.free(size)
        if self.drop_averages(size):
            return True
        held = self.checkpoints.all()
        self.checkpoints.keep({checkpoint.id for checkpoint in held[1:]})
        return bool(held)

    # --- states

    def add_checkpoint(self, checkpoint: Checkpoint, source: Disk) -> None:
        """Copy a checkpoint from a store into the series."""
        size = self.checkpoint_size
        if self.checkpoints.get(checkpoint.id) is not None or 2 * size > self.budget:
            return

        def pieces() -> Iterator[bytes]:
            return (source.read(checkpoint.name, at, _PIECE) for at in range(0, size, _PIECE))

        with self._reporting():
            self._fitted(lambda: self.disk.write(checkpoint.name, pieces()))
            self.checkpoints.describe(checkpoint.position, checkpoint.digest, checkpoint.hashes, checkpoint.name)
            self._trim()

    def save_initial(self, params: NDArray[np.float32]) -> None:
        """Store verified initial weights."""
        with self._reporting():
            write_initial(self.disk, self._manifest, params)
            self.has_initial = True

    def take_base(self, read: Callable[[], GlobalState]) -> None:
        """Use ``read`` for the state from which a later phase starts, and copy it into the series of a new phase."""
        self._base, self.has_initial = read, True
        if not self.used and 2 * self.checkpoint_size <= self.budget:
            with self._reporting():
                self._fitted(lambda: self.checkpoints.save(self._manifest.start, read()))
                self._trim()

    def initial(self) -> GlobalState:
        """Read and verify the initial state. Raises :class:`StateError` if it is missing or damaged."""
        if self._base is not None:
            return self._base()
        if (held := self.checkpoints.get(NO_DIGEST)) is not None:
            return self.checkpoints.read(held)
        try:
            return read_initial(self.disk, self._manifest)
        except StateError as error:
            if self.has_initial:
                self.has_initial = False
                set_aside(self.disk, INITIAL_FILE, str(error), self._warn)
            raise


def _initial_header(manifest: Manifest) -> bytes:
    count = manifest.layout.parameters
    return safetensors_header({"params": {"dtype": "F32", "shape": [count], "data_offsets": [0, 4 * count]}})


def write_initial(disk: Disk, manifest: Manifest, params: NDArray[np.float32]) -> None:
    """Store verified initial weights on the disk of a history."""
    disk.write(INITIAL_FILE, [_initial_header(manifest), *float32_pieces(params)])


def read_initial(disk: Disk, manifest: Manifest) -> GlobalState:
    """Read and verify a history's initial state. Raises :class:`StateError` if it is missing or damaged."""
    header, layout = _initial_header(manifest), manifest.layout
    state = GlobalState.fresh(layout, np.empty(layout.parameters, np.float32))
    try:
        size = disk.size(INITIAL_FILE)
        if size != len(header) + 4 * layout.parameters or disk.read(INITIAL_FILE, 0, len(header)) != header:
            raise StateError("the initial weights have the wrong size or header")
        for index in range(layout.count):
            at = len(header) + 4 * layout.span(index).start
            state.set_blob(2 * index, disk.read(INITIAL_FILE, at, 4 * layout.size(index)))
    except (OSError, PeerMisbehaved) as error:
        raise StateError(f"the initial weights cannot be read: {error}") from None
    if state.digest().hex() != manifest.state.theta0:
        raise StateError("the initial weights do not match the digest in the manifest")
    return state


class ArchiveStore(Store):
    """A store that copies its commits, averages and attested checkpoints into a history."""

    def __init__(
        self,
        disk: Disk,
        history_disk: Disk,
        manifest: Manifest,
        budget: int,
        warn: Callable[[str], None],
        quota: Quota | None = None,
    ) -> None:
        # The store comes first, because it rejects the folder of another run before any file is set aside.
        super().__init__(disk, manifest.run_id, manifest.layout, warn=warn, start=manifest.start)
        self.history = History(history_disk, manifest, budget, warn, quota)

    def append(self, commit: Commit, chunks: Sequence[Buffer]) -> LogEntry:
        # The history comes first, so that a crash cannot leave a commit in the store only.
        before = self.checkpoints.get(commit.body.parent)
        if before is not None and before.digest == commit.body.state:
            self.history.add_checkpoint(before, self.disk)
        self.history.add(commit, chunks)
        return super().append(commit, chunks)

    def bodies(self, commit_id: bytes, above: int) -> Iterator[bytes]:
        """Like :meth:`Store.bodies`, but continue in the history, so that an anchor of any age can be proved."""
        key = None
        for data in super().bodies(commit_id, above):
            yield data
            key = Key.before(decode(data, Body))
        key = key or self.history.reader.find(commit_id, above)
        with contextlib.suppress(PeerMisbehaved):
            while key is not None and key.height > above and (stored := self.history.reader.get(key)) is not None:
                body = stored.commit().body
                yield encode(body)
                key = Key.before(body)

    def download_cost(self, commit_id: bytes) -> int:
        """Make a checkpoint the last resort, because a fast-forward would leave a gap in the averages."""
        return 1 << 62

    def _bases(self) -> list[tuple[Head, dict[bytes, LogEntry], Checkpoint | None]]:
        bases = super()._bases()
        # Without the initial weights, the log from the first commit is only of use until there is a checkpoint.
        return bases if self.history.has_initial or len(bases) == 1 else bases[:-1]

    def _make_room(self, heads: Sequence[Head]) -> bool:
        # The newest state matters more than old data.
        return super()._make_room(heads) | self.history.free(16 * self.layout.parameters)
