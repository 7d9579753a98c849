import errno
import os
import resource
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.numpy import load_file

from atoll.protocol.base.disk import Disk, FolderDisk, MemoryDisk
from atoll.protocol.base.errors import CheckpointError, DiskFull, ResourceError, StateError, StateLocked
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.position import START, Position
from atoll.protocol.storage import commit_log as unlogged
from atoll.protocol.storage.checkpoints import blob_span
from atoll.protocol.storage.store import LOST, Loaded, Store
from atoll.protocol.wire.messages import GENESIS, NO_DIGEST, Commit
from tests.unit.runchain import Run

RUN = Run()
CHAIN = RUN.chain(12)
POSITIONS = [position for _, _, position in CHAIN]


@pytest.fixture(params=["folder", "memory"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    return FolderDisk(tmp_path / "run") if request.param == "folder" else MemoryDisk()


def opened(disk: Disk, warn: Callable[[str], None] | None = None) -> Store:
    return Store(disk, RUN.run_id, RUN.layout, warn=warn)


def filled(disk: Disk, commits: int = 12, checkpoints: tuple[int, ...] = (4, 8)) -> Store:
    store = opened(disk)
    for commit, chunks, position in CHAIN[:commits]:
        store.append(commit, chunks)
        if position.head.height in checkpoints:
            store.save_checkpoint(position, RUN.states[position.head.id])
            store.tidy(position.head)
    return store


def replayed(store: Store, loaded: Loaded | None) -> bytes:
    """The state digest after what was loaded, checked on the way; the id reached."""
    assert loaded is not None
    state = loaded.state or RUN.states[NO_DIGEST]
    assert state.digest() == RUN.states[loaded.position.head.id].digest()
    assert loaded.position == RUN.positions[loaded.position.head.id]
    parent = loaded.position.head.id
    for entry in loaded.replay:
        assert entry.parent == parent
        chunks = {position.head.id: chunks for _, chunks, position in CHAIN}.get(entry.id)
        assert chunks is None or store.chunks(entry.id) == chunks
        parent = entry.id
    assert parent == loaded.head.id
    return parent


def test_a_fresh_store_has_nothing(disk: Disk) -> None:
    store = opened(disk)
    assert store.load() is None
    assert store.best() == store.seen == GENESIS
    assert store.commits() == []
    assert set(store.restorable()) == {NO_DIGEST}
    at_start = store.load(NO_DIGEST)
    assert at_start == Loaded(START, None, [])


def test_commits_come_back_after_a_restart(disk: Disk) -> None:
    filled(disk, checkpoints=())
    store = opened(disk)
    assert [entry.position for entry in store.commits()] == POSITIONS
    assert [entry.head.height for entry in store.chain(POSITIONS[5].head.id, 3)] == [3, 4, 5, 6]
    for commit, chunks, position in CHAIN:
        assert store.commit(position.head.id) == commit
        assert store.chunks(position.head.id) == chunks
        for entry, data in zip(commit.body.chunks, chunks, strict=True):
            assert store.chunk(entry.hash) == data
    assert store.chunk(bytes(32)) is None
    assert store.commit(bytes(32)) is None
    loaded = store.load()
    assert loaded is not None
    assert loaded.state is None
    assert replayed(store, loaded) == POSITIONS[-1].head.id
    assert store.seen == POSITIONS[-1].head


def test_appending_again_changes_nothing_and_wrong_chunks_are_refused(disk: Disk) -> None:
    store = filled(disk, 1, ())
    commit, chunks, _ = CHAIN[0]
    before = {name: disk.read(name) for name in disk.names("log")}
    store.append(commit, chunks)
    assert {name: disk.read(name) for name in disk.names("log")} == before
    with pytest.raises(ValueError, match="chunks"):
        store.append(CHAIN[1][0], chunks[:-1])


@pytest.mark.parametrize(("limits", "kept"), [({}, 4), ({"MOST": 3}, 3), ({"ROOM": 0, "LEAST_ROOM": 0}, 1)])
def test_the_newest_commits_that_the_disk_refused_are_given_from_memory(
    limits: dict[str, int], kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(unlogged, name, value)
    disk = MemoryDisk()
    store = filled(disk, 4, ())
    disk.capacity = 0
    for commit, chunks, _ in [*CHAIN[4:8], CHAIN[7]]:
        with pytest.raises(DiskFull):
            store.append(commit, chunks)
    assert sum(store.commit(position.head.id) == commit for commit, _, position in CHAIN[4:8]) == kept
    commit, chunks, last = CHAIN[7]
    assert [store.chunk(entry.hash) for entry in commit.body.chunks] == chunks
    assert store.offered() == last.head
    assert store.gives(last.head) == (kept == 4)
    assert store.best() == store.seen == POSITIONS[3].head, "a restart must not wait for what only memory had"

    disk.capacity = None
    for commit, chunks, position in CHAIN[8:10]:
        store.append(commit, chunks)
        assert store.offered() == position.head
        store.save_checkpoint(position, RUN.states[position.head.id])
        store.tidy(position.head)
    assert store.commit(last.head.id) is None, "the memory is given back"


def test_two_checkpoints_and_the_log_since_the_older_are_kept(disk: Disk) -> None:
    store = filled(disk, checkpoints=(2, 4, 8))
    assert [head.height for head in store.checkpoint_heads()] == [4, 8]
    assert [entry.head.height for entry in store.commits()] == list(range(5, 13))
    assert len(disk.names("checkpoints")) == 4
    loaded = opened(disk).load()
    assert loaded is not None
    assert loaded.position == POSITIONS[7]
    assert replayed(store, loaded) == POSITIONS[-1].head.id


def test_a_checkpoint_in_use_is_kept(disk: Disk) -> None:
    store = filled(disk, checkpoints=(2, 4))
    store.save_checkpoint(POSITIONS[7], RUN.states[POSITIONS[7].head.id])
    store.tidy(POSITIONS[7].head, keep=[POSITIONS[1].head.id])
    assert [head.height for head in store.checkpoint_heads()] == [2, 4, 8]
    assert store.commits()[0].head.height == 3


def test_the_log_is_kept_from_where_a_client_is(disk: Disk) -> None:
    store = filled(disk, checkpoints=(2, 4))
    store.save_checkpoint(POSITIONS[7], RUN.states[POSITIONS[7].head.id])
    store.tidy(POSITIONS[7].head, since=4)
    assert [head.height for head in store.checkpoint_heads()] == [4, 8]
    assert [entry.head.height for entry in store.commits()] == list(range(4, 13))
    store.tidy(POSITIONS[7].head, since=7)
    assert store.commits()[0].head.height == 5, "what two checkpoints need stays in any case"


def test_checkpoints_are_read_in_pieces_and_by_safetensors(tmp_path: Path) -> None:
    store = filled(FolderDisk(tmp_path), checkpoints=(4,))
    commit_id = POSITIONS[3].head.id
    state = RUN.states[commit_id]
    assert store.checkpoint_hashes(commit_id) == b"".join(state.hashes())
    assert [store.checkpoint_blob(commit_id, i) for i in range(state.blob_count)] == [
        state.blob(i) for i in range(state.blob_count)
    ]
    assert store.checkpoint_blob(commit_id, state.blob_count) is None
    assert store.checkpoint_blob(bytes(32), 0) is None
    assert store.checkpoint_hashes(bytes(32)) is None
    (path,) = (tmp_path / "checkpoints").glob("*.safetensors")
    tensors = load_file(path)
    np.testing.assert_array_equal(tensors["params"], state.params)
    np.testing.assert_array_equal(tensors["momentum"], state.momentum)


def test_checkpoints_of_one_commit_are_the_same_bytes_everywhere() -> None:
    one, other = MemoryDisk(), MemoryDisk()
    filled(one, 5, (4,))
    filled(other, 12, (2, 4))
    names = one.names("checkpoints")
    assert {name: one.read(name) for name in names} == {name: other.read(name) for name in names}


def test_a_fork_is_followed_by_weight_and_left_again(disk: Disk) -> None:
    store = filled(disk, 10, (4, 8))
    branch = RUN.chain(3, POSITIONS[4], salt=1)
    heavy = RUN.commit(branch[-1][2], weight=100)
    for commit, chunks, _ in [*branch, heavy]:
        store.append(commit, chunks)
    assert store.best() == heavy[2].head
    loaded = opened(disk).load()
    assert loaded is not None
    assert loaded.position == POSITIONS[3]
    assert replayed(store, loaded) == heavy[2].head.id
    # And back to a commit on the other side, from the checkpoint there.
    back = store.load(POSITIONS[9].head.id)
    assert back is not None
    assert back.position == POSITIONS[7]
    assert replayed(store, back) == POSITIONS[9].head.id
    below = store.load(POSITIONS[4].head.id)
    assert below is not None
    assert below.position == POSITIONS[3]
    assert store.load(bytes(31) + b"x") is None
    assert heavy[2].head.id in store.restorable()
    # The next checkpoint is kept with its own ancestor, not with the one that was left.
    store.save_checkpoint(heavy[2], RUN.states[heavy[2].head.id])
    store.tidy(heavy[2].head)
    assert [head.id for head in store.checkpoint_heads()] == [POSITIONS[3].head.id, heavy[2].head.id]


def test_a_checkpoint_that_its_child_does_not_attest_is_not_used() -> None:
    disk, warnings = MemoryDisk(), list[str]()
    store = opened(disk, warnings.append)
    for commit, chunks, _ in CHAIN[:6]:
        store.append(commit, chunks)
    store.save_checkpoint(POSITIONS[1], RUN.states[POSITIONS[1].head.id])
    store.save_checkpoint(POSITIONS[3], RUN.states[POSITIONS[2].head.id])
    loaded = store.load()
    assert loaded is not None
    assert loaded.position == POSITIONS[1]
    assert "attests another state" in warnings[0]


def damage(disk: MemoryDisk, name: str, at: int, mask: int) -> None:
    data = bytearray(disk.files[name])
    if mask:
        data[at % len(data)] ^= mask
    else:
        del data[at % len(data) :]
    disk.files[name] = bytes(data)


FULL = MemoryDisk()
filled(FULL)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.sampled_from(sorted(FULL.files)), st.integers(0, 1 << 16), st.integers(0, 255))
def test_any_damage_is_found_and_survived(name: str, at: int, mask: int) -> None:
    disk, warnings = MemoryDisk(), list[str]()
    disk.files = dict(FULL.files)
    damage(disk, name, at, mask)
    store = opened(disk, warnings.append)
    for _ in range(3):
        loaded = store.load()
        try:
            reached = replayed(store, loaded)
        except CheckpointError:
            continue
        break
    else:
        pytest.fail("loading again does not get around the damage")
    assert loaded is not None
    if name.startswith("log/"):
        # The chain ends below the damaged commit, or begins above it.
        height = int(name[4:16])
        assert loaded.head.height == (height - 1 if height > 8 else 12)
    else:
        assert reached == POSITIONS[-1].head.id
        if name.startswith("checkpoints/000000000008"):
            assert loaded.position == POSITIONS[3]
            assert store.checkpoint_hashes(POSITIONS[7].head.id) is None
        else:
            assert loaded.position == POSITIONS[7]
    # Chunks below the newest checkpoint are not read by a load.
    above = name.startswith("log/") and int(name[4:16]) > 8
    assert warnings or not (above or name.startswith("checkpoints/000000000008") or name in ("head", "run.json"))
    if name == "head":
        assert store.seen == opened(disk).seen == LOST, "that a head had been seen is not forgotten"
        assert all(store.prefers(position.head, LOST) for position in POSITIONS)
        store.see(POSITIONS[0].head)
        assert opened(disk).seen == POSITIONS[0].head


@settings(max_examples=100, deadline=None)
@given(st.sampled_from(sorted(FULL.files)), st.integers(0, 1 << 16), st.integers(0, 255))
def test_damage_is_survived_where_nothing_can_be_moved_away(name: str, at: int, mask: int) -> None:
    """A disk that the system has made read-only, since it found errors."""
    disk = MemoryDisk()
    disk.files = dict(FULL.files)
    store = opened(disk)
    damage(disk, name, at, mask)
    disk.failing = errno.EROFS
    for _ in range(3):
        try:
            reached = replayed(store, store.load())
        except CheckpointError:
            continue
        assert name.startswith("log/") or reached == POSITIONS[-1].head.id
        break
    else:
        pytest.fail("loading again does not get around the damage")


@settings(max_examples=150, deadline=None)
@given(st.integers(0, 1 << 16), st.integers(0, 255), st.booleans())
def test_damage_found_while_serving_is_never_served(at: int, mask: int, blob: bool) -> None:
    disk, warnings = MemoryDisk(), list[str]()
    disk.files = dict(FULL.files)
    store = opened(disk, warnings.append)
    kind = "checkpoints/000000000008" if blob else "log/000000000010"
    name = next(name for name in disk.files if name.startswith(kind) and not name.endswith(".json"))
    damage(disk, name, at, mask)
    checkpoint, (commit, chunks, position) = POSITIONS[7].head.id, CHAIN[9]
    state = RUN.states[checkpoint]
    for index in range(state.blob_count):
        assert store.checkpoint_blob(checkpoint, index) in (None, state.blob(index))
    for entry, data in zip(commit.body.chunks, chunks, strict=True):
        assert store.chunk(entry.hash) in (None, data)
    assert store.commit(position.head.id) in (None, commit)


def test_leftovers_of_a_crash_go(tmp_path: Path) -> None:
    filled(FolderDisk(tmp_path), 6, (2, 4)).close()
    (tmp_path / "log" / "000000000007-00.commit.tmp").write_bytes(b"half")
    (tmp_path / "checkpoints" / "000000000006-00.safetensors").write_bytes(b"a state without its description")
    store = opened(FolderDisk(tmp_path))
    assert replayed(store, store.load()) == POSITIONS[5].head.id
    assert not list(tmp_path.glob("*/*.tmp"))
    assert len(list((tmp_path / "checkpoints").iterdir())) == 4


def test_damaged_files_do_not_pile_up() -> None:
    disk = MemoryDisk()
    disk.files = dict(FULL.files)
    for name in disk.names("log"):
        damage(disk, name, 3, 1)
    opened(disk)
    assert disk.names("log") == []
    assert len(disk.names("damaged")) == 4


def test_progress_belongs_to_one_head(disk: Disk) -> None:
    store = opened(disk)
    assert store.load_progress(NO_DIGEST) is None
    theta = np.arange(RUN.layout.parameters, dtype=np.float32)
    store.save_progress(POSITIONS[0].head.id, theta, '{"steps": 3, "text": "\u00e4\\""}')
    assert store.load_progress(POSITIONS[1].head.id) is None
    found = opened(disk).load_progress(POSITIONS[0].head.id)
    assert found is not None
    np.testing.assert_array_equal(found[0], theta)
    assert found[1] == '{"steps": 3, "text": "\u00e4\\""}'
    store.save_progress(POSITIONS[1].head.id, theta, "")
    assert opened(disk).load_progress(POSITIONS[0].head.id) is None


@given(at=st.integers(0, 1 << 16), mask=st.integers(0, 255))
def test_damaged_progress_is_void(at: int, mask: int) -> None:
    disk = MemoryDisk()
    store = opened(disk)
    store.save_progress(NO_DIGEST, np.ones(RUN.layout.parameters, np.float32), "7 steps")
    damage(disk, "progress.safetensors", at, mask)
    assert store.load_progress(NO_DIGEST) is None


def test_the_residual_belongs_to_one_head(disk: Disk) -> None:
    store = opened(disk)
    assert store.load_residual(NO_DIGEST) is None
    residual = np.arange(RUN.layout.parameters, dtype=np.float32)
    store.save_residual(POSITIONS[0].head.id, residual)
    assert store.load_residual(POSITIONS[1].head.id) is None
    found = opened(disk).load_residual(POSITIONS[0].head.id)
    assert found is not None
    np.testing.assert_array_equal(found, residual)
    assert found.flags.writeable


@given(st.integers(0, 1 << 16), st.integers(0, 255))
def test_a_damaged_residual_is_void(at: int, mask: int) -> None:
    disk = MemoryDisk()
    store = opened(disk)
    store.save_residual(NO_DIGEST, np.ones(RUN.layout.parameters, np.float32))
    damage(disk, "residual.safetensors", at, mask)
    assert store.load_residual(NO_DIGEST) is None


def test_a_download_survives_a_restart_and_becomes_a_checkpoint(disk: Disk) -> None:
    position = POSITIONS[7]
    state = RUN.states[position.head.id]
    facts = (position, state.digest(), b"".join(state.hashes()))
    first = opened(disk).download(*facts)
    for index in (0, 3):
        first.write(index, state.blob(index))
    with pytest.raises(ValueError, match="missing"):
        first.finish()
    store = opened(disk)
    second = store.download(*facts)
    assert [index for index in range(state.blob_count) if second.have(index)] == [0, 3]
    for index in range(state.blob_count):
        if not second.have(index):
            second.write(index, state.blob(index))
    second.finish()
    assert disk.names("incoming") == []
    again = opened(disk)
    assert again.checkpoints.taken(position.head.id), "that it came from others is known after a restart"
    loaded = again.load()
    assert replayed(store, loaded) == position.head.id
    fresh = MemoryDisk()
    filled(fresh, 8, (8,))
    for name in disk.names("checkpoints"):
        assert disk.read(name) == fresh.read(name)
    store.checkpoints.keep([])
    assert disk.names("taken") == []
    assert not opened(fresh).checkpoints.taken(position.head.id)


def test_another_download_replaces_the_first(disk: Disk) -> None:
    for position in (POSITIONS[3], POSITIONS[7]):
        state = RUN.states[position.head.id]
        download = opened(disk).download(position, state.digest(), b"".join(state.hashes()))
        assert not any(download.have(index) for index in range(state.blob_count))
    assert len(disk.names("incoming")) == 2


class Failing(MemoryDisk):
    """Fails at the change number ``last``, and at all after it while ``dead``: a crash, or space that ran out."""

    def __init__(self, last: int, error: BaseException | None) -> None:
        super().__init__()
        self.left, self.error = last, error

    def _refuse(self, number: int) -> None:
        self.left -= 1
        if self.left < 0:
            raise self.error or Killed
        super()._refuse(number)


class Killed(BaseException):
    pass


@pytest.mark.parametrize("full", [False, True])
@pytest.mark.parametrize("damaged", [False, True])
def test_a_download_can_be_had_whatever_happened_to_an_earlier_one(full: bool, damaged: bool) -> None:
    """Killed between two files, or without space for the last one: that must not end the node, again at each start."""
    position = POSITIONS[7]
    state = RUN.states[position.head.id]
    facts = (position, state.digest(), b"".join(state.hashes()))

    def fetch(store: Store) -> None:
        download = store.download(*facts)
        for index in range(state.blob_count):
            if not download.have(index):
                download.write(index, state.blob(index))
        download.finish()

    last, whole = 0, False
    while not whole:
        disk = Failing(1 << 30, DiskFull("full") if full else None)
        store = opened(disk)
        if damaged:
            held = store.save_checkpoint(POSITIONS[3], RUN.states[POSITIONS[3].head.id])
            store.checkpoints.drop(held, "its file is written over")
        disk.left = last
        try:
            fetch(store)
            whole = True
        except Killed, DiskFull:
            last += 1
        disk.left = 1 << 30
        if not whole:
            fetch(store if full else opened(disk))
        assert disk.names("incoming") == []
        assert len(disk.names("checkpoints")) == 2
        assert replayed(store, opened(disk).load()) == position.head.id
    assert last > state.blob_count


@pytest.mark.parametrize("harm", ["gone", "short", "empty", "unreadable"])
def test_a_download_whose_file_is_of_no_use_begins_anew(harm: str, monkeypatch: pytest.MonkeyPatch) -> None:
    position, disk = POSITIONS[7], MemoryDisk()
    state = RUN.states[position.head.id]
    facts = (position, state.digest(), b"".join(state.hashes()))
    opened(disk).download(*facts).write(0, state.blob(0))
    (name,) = (name for name in disk.names("incoming") if name.endswith(".safetensors"))
    size = len(disk.files[name])
    if harm == "gone":
        del disk.files[name]
    elif harm == "short":
        disk.files[name] = disk.files[name][:-1]
    elif harm == "empty":  # allocated, and never written before the power went
        disk.files[name] = bytearray(size)
    else:
        read = disk.read

        def fails(asked: str, *where: int) -> bytes:
            if disk.files.get(asked) is harmed:
                raise OSError(errno.EIO, "a bad sector")
            return read(asked, *where)

        harmed = disk.files[name]
        monkeypatch.setattr(disk, "read", fails)
    download = opened(disk).download(*facts)
    assert not any(download.have(index) for index in range(state.blob_count))
    for index in range(state.blob_count):
        download.write(index, state.blob(index))
    download.finish()
    assert replayed(opened(disk), opened(disk).load()) == position.head.id


def differing(position: Position, *changed: int) -> tuple[GlobalState, tuple[Position, bytes, bytes]]:
    """A state at a commit that is that of POSITIONS[7] but for some blobs, and what a download of it is told."""
    before = RUN.states[POSITIONS[7].head.id]
    state = before.copy()
    for index in changed:
        state.set_blob(index, (np.frombuffer(before.blob(index), "<f4") + 1).tobytes())
    return state, (position, state.digest(), b"".join(state.hashes()))


def test_a_damaged_blob_costs_its_own_bytes_only(disk: Disk) -> None:
    """One flipped byte set the whole checkpoint aside, and all of it was fetched again."""
    store = filled(disk, 9, (8,))
    (held,) = store.checkpoints.all()
    place = held.data_at + blob_span(RUN.layout, 3)[0] + 1
    disk.patch(held.name, place, bytes([disk.read(held.name, place, 1)[0] ^ 1]))
    store = opened(disk)
    loaded = store.load()
    assert loaded is not None
    assert loaded.position == START, "the damaged state is not used"
    state = RUN.states[held.id]
    assert store.bytes_missing(held.id) == blob_span(RUN.layout, 3)[1]
    download = store.download(held.position, state.digest(), b"".join(state.hashes()))
    assert [index for index in range(state.blob_count) if not download.have(index)] == [3]
    download.write(3, state.blob(3))
    download.finish()
    assert disk.names("incoming") == []
    assert replayed(store, opened(disk).load()) == POSITIONS[8].head.id


def test_a_damaged_description_costs_nothing_but_itself(disk: Disk) -> None:
    store = filled(disk, 9, (8,))
    (held,) = store.checkpoints.all()
    disk.patch(held.meta_name, 20, b"?")
    store = opened(disk)
    assert store.checkpoints.all() == []
    state = RUN.states[held.id]
    store.download(held.position, state.digest(), b"".join(state.hashes())).finish()
    assert replayed(store, opened(disk).load()) == POSITIONS[8].head.id


@pytest.mark.parametrize("note", [b"", b"{", b'{"format": 1}', b"\xff"])
def test_a_damaged_note_of_a_download_is_of_no_use_and_no_harm(note: bytes, disk: Disk) -> None:
    """An empty one, as a power cut leaves it, ended the node at every start."""
    state, store = RUN.states[POSITIONS[7].head.id], opened(disk)
    facts = POSITIONS[7], state.digest(), b"".join(state.hashes())
    store.download(*facts).write(0, state.blob(0))
    (name,) = (name for name in disk.names("incoming") if name.endswith(".json"))
    disk.write(name, [note])
    assert store.bytes_missing(POSITIONS[7].head.id) == 8 * RUN.layout.parameters
    download = store.download(*facts)
    assert download.have(0)


@pytest.mark.parametrize("before", ["whole", "damaged", "interrupted", "unreadable"])
def test_a_download_begins_with_the_blobs_of_other_checkpoints(
    before: str, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of a model of which some chunks were not averaged, say, and so are the same in the next checkpoint."""
    old, facts = differing(POSITIONS[7])
    store = opened(disk)
    if before == "interrupted":
        first = store.download(*facts)
        for index in range(1, old.blob_count):
            first.write(index, old.blob(index))
    else:
        held = store.save_checkpoint(POSITIONS[7], old)
        if before != "whole":
            store.checkpoints.drop(held, "a test")
    if before == "unreadable":
        (name,) = (name for name in disk.names("incoming") if name.endswith(".safetensors"))
        read, bad = disk.read, held.data_at + blob_span(RUN.layout, 0)[0]

        def fails(asked: str, offset: int = 0, length: int = 1 << 62) -> bytes:
            if asked == name and offset <= bad < offset + length:
                raise OSError(errno.EIO, "a bad sector")
            return read(asked, offset, length)

        monkeypatch.setattr(disk, "read", fails)
    new, facts = differing(POSITIONS[11], 2, 5)
    download = store.download(*facts)
    missing = [index for index in range(new.blob_count) if not download.have(index)]
    assert missing == ([0, 2, 5] if before in ("interrupted", "unreadable") else [2, 5])
    assert len(disk.names("incoming")) == 2, "nothing is left of the one before"
    for index in missing:
        download.write(index, new.blob(index))
    kept = store.checkpoints.read(download.finish())
    assert kept.digest() == new.digest()
    if before == "whole":
        assert store.checkpoints.read(store.checkpoints.all()[0]).digest() == old.digest()


def test_what_is_left_of_a_damaged_checkpoint_goes_with_those_of_its_age() -> None:
    disk = MemoryDisk()
    store = filled(disk, 12, (2, 4))
    store.checkpoints.drop(store.checkpoints.all()[-1], "a test")
    assert len(disk.names("incoming")) == 2
    for at, left in ((5, 2), (7, 0)):
        store.save_checkpoint(POSITIONS[at], RUN.states[POSITIONS[at].head.id])
        store.tidy(POSITIONS[at].head)
        assert len(disk.names("incoming")) == left


def test_a_download_that_nobody_goes_on_with_gives_its_room_to_what_needs_it() -> None:
    disk = MemoryDisk()
    store = filled(disk, 8, (4,))
    state = RUN.states[POSITIONS[11].head.id]
    store.download(POSITIONS[11], state.digest(), b"".join(state.hashes())).write(0, state.blob(0))
    disk.capacity = sum(map(len, disk.files.values()))
    store.save_checkpoint(POSITIONS[7], RUN.states[POSITIONS[7].head.id])
    assert disk.names("incoming") == []
    assert [head.height for head in store.checkpoint_heads()] == [4, 8]


# --- folders that cannot be used


def test_a_folder_of_another_run_is_refused_and_unharmed(tmp_path: Path) -> None:
    filled(FolderDisk(tmp_path), 3, ()).close()
    with pytest.raises(StateError, match=f"{RUN.run_id.hex()[:12]}.*616161.*--state"):
        Store.open(tmp_path, b"a" * 32, RUN.layout)
    assert Store.open(tmp_path, RUN.run_id, RUN.layout).best() == POSITIONS[2].head


def test_a_checkpoint_of_another_model_is_not_taken(tmp_path: Path) -> None:
    filled(FolderDisk(tmp_path), 5, (4,)).close()
    warnings = list[str]()
    store = Store.open(tmp_path, RUN.run_id, ChunkLayout(601, 256), warn=warnings.append)
    assert store.checkpoint_heads() == []
    assert "the run's model has 601" in warnings[0]


def test_the_folder_is_private_and_for_one_process(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    store = Store.open(folder, RUN.run_id, RUN.layout)
    assert folder.stat().st_mode & 0o777 == 0o700
    script = (
        "import sys; from pathlib import Path; from atoll.protocol.base.disk import FolderDisk\n"
        "from atoll.protocol.base.errors import StateLocked\n"
        "try: FolderDisk(Path(sys.argv[1]))\n"
        "except StateLocked as error: print(error); sys.exit(6)\n"
    )
    command = [sys.executable, "-c", script, str(folder)]
    second = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert second.returncode == 6, second.stderr
    assert "in use by another atoll process" in second.stdout
    with pytest.raises(StateLocked):
        Store.open(folder, RUN.run_id, RUN.layout)
    store.close()
    assert subprocess.run(command, capture_output=True, timeout=60).returncode == 0


def test_a_file_in_place_of_the_folder(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    for folder in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(StateError, match="--state"):
            Store.open(folder, RUN.run_id, RUN.layout)


def test_a_read_only_file_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(Path, "mkdir", refuse)
    with pytest.raises(ResourceError, match="read-only"):
        Store.open(tmp_path / "run", RUN.run_id, RUN.layout)


def test_a_full_disk_keeps_what_was_there(tmp_path: Path) -> None:
    store = filled(FolderDisk(tmp_path), 6, (4,))
    before = {name: store.disk.read(name) for folder in ("log", "checkpoints") for name in store.disk.names(folder)}
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (256, hard))
    try:
        with pytest.raises(DiskFull):
            store.append(*CHAIN[6][:2])
        with pytest.raises(DiskFull):
            store.save_checkpoint(POSITIONS[5], RUN.states[POSITIONS[5].head.id])
        state = RUN.states[POSITIONS[5].head.id]
        with pytest.raises(DiskFull):
            store.download(POSITIONS[5], state.digest(), b"".join(state.hashes()))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    after = {name: store.disk.read(name) for folder in ("log", "checkpoints") for name in store.disk.names(folder)}
    assert after == before
    assert not list(tmp_path.glob("*/*.tmp"))
    store.append(*CHAIN[6][:2])
    assert store.best() == POSITIONS[6].head


def live(disk: MemoryDisk, chain: list[tuple[Commit, list[bytes], Position]], *, hold: bool) -> int:
    """Log a chain with a checkpoint every other commit; with ``hold`` clients are downloading all there is. The most
    bytes that were on the disk."""
    store, sizes = opened(disk), list[int]()
    for commit, chunks, position in chain:
        store.append(commit, chunks)
        sizes.append(sum(map(len, disk.files.values())))
        if position.head.height % 2:
            continue
        store.save_checkpoint(position, RUN.states[position.head.id])
        sizes.append(sum(map(len, disk.files.values())))
        if hold:
            store.tidy(position.head, keep=[head.id for head in store.checkpoint_heads()], since=1)
        else:
            store.tidy(position.head)
    assert replayed(store, opened(disk).load()) == chain[-1][2].head.id
    return max(sizes)


def test_what_is_held_for_clients_needs_no_larger_disk() -> None:
    """It filled the disk. Then no checkpoint could be written, and only after one had been was anything removed."""
    most = live(MemoryDisk(), CHAIN, hold=False)
    assert live(MemoryDisk(), CHAIN, hold=True) > 1.5 * most
    assert live(MemoryDisk(most), CHAIN, hold=True) <= most


def test_a_disk_that_was_filled_for_clients_is_of_use_again_after_a_restart() -> None:
    disk = MemoryDisk()
    disk.capacity = live(disk, CHAIN[:8], hold=True)
    store = opened(disk)
    assert [head.height for head in store.checkpoint_heads()] == [2, 4, 6, 8]
    state = RUN.states[POSITIONS[11].head.id]
    store.download(POSITIONS[11], state.digest(), b"".join(state.hashes()))
    assert [head.height for head in store.checkpoint_heads()] == [6, 8]
    live(disk, CHAIN[8:], hold=False)


def test_a_full_disk_keeps_the_log_where_no_checkpoint_leads_to_the_head() -> None:
    disk = MemoryDisk()
    store = opened(disk)
    for commit, chunks, position in RUN.chain(4, salt=1):
        store.append(commit, chunks)
        store.save_checkpoint(position, RUN.states[position.head.id])
    for commit, chunks, _ in CHAIN[:6]:
        store.append(commit, chunks)
    disk.capacity = sum(map(len, disk.files.values()))
    store.append(*CHAIN[6][:2])
    assert [head.height for head in store.checkpoint_heads()] == [3, 4]
    disk.capacity = sum(map(len, disk.files.values()))
    with pytest.raises(DiskFull):
        store.append(*CHAIN[7][:2])
    assert replayed(store, opened(disk).load()) == POSITIONS[6].head.id


@given(st.integers(0, 40_000))
@settings(max_examples=60, deadline=None)
def test_a_disk_that_fills_at_any_moment(capacity: int) -> None:
    disk = MemoryDisk(capacity)
    try:
        store = opened(disk)
    except DiskFull:
        return
    last = GENESIS
    for commit, chunks, position in CHAIN:
        try:
            store.append(commit, chunks)
            last = position.head
        except DiskFull:
            pass
        if position.head.height % 4 == 0:
            try:
                store.save_checkpoint(position, RUN.states[position.head.id])
                store.tidy(position.head)
            except DiskFull:
                pass
    disk.capacity = None
    store = opened(disk)
    loaded = store.load()
    if loaded is not None:
        replayed(store, loaded)
    assert (loaded is None) == (store.best() == GENESIS)
    assert last == GENESIS or store.seen.height >= 0


def test_a_chain_with_a_hole_is_joined_again_by_the_next_checkpoint() -> None:
    disk = MemoryDisk()
    store = opened(disk)
    for commit, chunks, position in CHAIN:
        if position.head.height != 3:
            store.append(commit, chunks)
    assert store.best() == POSITIONS[1].head
    assert store.seen == POSITIONS[1].head, "a restart goes on from there, and waits for nobody to give it more"
    store.save_checkpoint(POSITIONS[3], RUN.states[POSITIONS[3].head.id])
    assert store.seen == POSITIONS[-1].head
    assert replayed(store, store.load()) == POSITIONS[-1].head.id


def test_a_process_that_ends_waits_for_no_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow disk took minutes to write the checkpoint, and Ctrl-C as long."""
    monkeypatch.setattr("atoll.protocol.base.disk.SYNC_EVERY", 4)
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    now = [0.0]
    monkeypatch.setattr("atoll.protocol.base.disk.time.monotonic", lambda: now[0])

    def slowly(data: bytes, seconds: float) -> Iterator[bytes]:
        yield data[:1]
        now[0] += seconds
        yield data[1:]

    disk = FolderDisk(tmp_path / "run")
    disk.write("log/a", [b"1234", b"56", b"78", b"9"])
    assert len(synced) == 4, "twice on the way, at the end, and the folder"
    disk.write("log/a", slowly(b"slow", 100.0))
    synced.clear()
    disk.hurry(4.0)
    now[0] += 60.0  # an inner step ends, say: only writing counts
    disk.write("log/a", slowly(b"old", 3.0))
    assert not synced
    with pytest.raises(ResourceError, match="too slow to write it before this process ends"):
        disk.write("log/a", slowly(b"new", 2.0))
    assert disk.read("log/a") == b"old"
    assert os.listdir(tmp_path / "run" / "log") == ["a"]
