"""Old commits move into packs, and neither a restart nor a question reads the whole history."""

import pytest

from atoll.protocol.archive import packs
from atoll.protocol.archive.ancestry import READS
from atoll.protocol.archive.history import ArchiveStore, History
from atoll.protocol.archive.reader import Key, Reader
from atoll.protocol.archive.restore_points import RestorePoints
from atoll.protocol.archive.restorer import Restorer, Tip, rebuild, stretches_of
from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.position import START
from atoll.protocol.wire.messages import Commit, encode

from ...runchain import Run

LENGTH = 5 * packs.HEIGHTS + 10


class CountingDisk(MemoryDisk):
    reads = 0

    def read(self, *arguments):
        data = super().read(*arguments)
        self.reads += 1
        return data


@pytest.fixture(scope="module")
def made():
    run = Run()
    return run, run.chain(LENGTH)


class Archived:
    def __init__(self, made, skipped=()):
        self.run, self.chain = made
        self.disk, self.warnings = CountingDisk(), []
        self.restart()
        self.history.save_initial(self.run.states[START.head.id].params)
        for commit, chunks, position in self.chain:
            if position.head.height not in skipped:
                self.history.add(commit, chunks)

    def restart(self):
        self.history = History(self.disk, self.run.manifest, 10**9, self.warnings.append)
        self.restorer = Restorer(self.history, self.run.manifest)

    def pack(self):
        while self.history.pack(LENGTH):
            pass

    def head(self, height=LENGTH):
        return self.chain[height - 1][2].head

    def key(self, height=LENGTH):
        return Key.of(height, self.head(height).id)

    def points(self, outer_step=None, head=None):
        head = head or self.head()
        tip = Tip(self.restorer, head, self.run.states[head.id].digest(), is_held=True)
        while (stretches := stretches_of([tip])) is None:
            pass
        return RestorePoints.of([stretches], outer_step)

    def reads_of(self, work):
        before = self.disk.reads
        work()
        return self.disk.reads - before

    def remove_averages(self):
        self.history.drop_averages(10**9)


@pytest.mark.slow
def test_packed_commits_are_read_found_and_walked_like_loose_ones(made):
    archived = Archived(made)
    fork = archived.run.commit(archived.chain[6][2], salt=1)
    archived.history.add(fork[0])
    archived.remove_averages()
    archived.pack()
    assert len(archived.disk.names("lineage")) == 4 + packs.HEIGHTS + 11
    archived.restart()
    for reader in (archived.history.reader, Reader([archived.disk], archived.run.run_id)):
        assert [stored.commit() for stored in reader.walk(archived.key())][::-1] == [one[0] for one in archived.chain]
        assert reader.get(Key.of(8, fork[2].head.id)).commit() == fork[0]
        assert reader.find(archived.head(5).id) == archived.key(5)
        assert reader.below(packs.HEIGHTS) == archived.key(packs.HEIGHTS - 1)
    assert archived.history.has(archived.key(5))
    store = ArchiveStore(MemoryDisk(), archived.disk, archived.run.manifest, 10**9, pytest.fail)
    proof = list(store.bodies(archived.head(200).id, 100))
    assert proof == [encode(commit.body) for commit, _, _ in archived.chain[100:200]][::-1]


@pytest.mark.slow
def test_a_restart_reads_no_packed_commit_and_a_question_reads_only_its_own(made):
    archived = Archived(made)
    assert archived.reads_of(lambda: archived.history.ancestry.follow(archived.key())) == READS
    archived.pack()
    archived.restart()
    assert archived.reads_of(archived.points) < packs.HEIGHTS + 30
    assert archived.reads_of(archived.points) <= 2
    assert archived.points().ranges == [(0, LENGTH)]
    (base,) = archived.points(300).bases
    assert base.head == archived.head(300)
    assert rebuild(base, {base.chain: archived.restorer}).digest() == archived.run.states[base.head.id].digest()


@pytest.mark.slow
def test_the_restorable_steps_follow_averages_checkpoints_and_forks(made):
    archived = Archived(made)
    assert archived.points().ranges == [(0, LENGTH)]
    position = archived.chain[399][2]
    archived.history.checkpoints.save(position, archived.run.states[position.head.id])
    archived.history.drop_averages(1, above=100)
    assert archived.points().ranges == [(0, 100), (400, LENGTH)]
    fork = archived.run.chain(3, archived.chain[397][2], salt=1)
    for commit, chunks, _ in fork:
        archived.history.add(commit, chunks)
    assert archived.points(head=fork[-1][2].head).ranges == [(0, 100), (401, 401)]
    assert archived.points().ranges == [(0, 100), (400, LENGTH)]
    archived.history.add(*archived.chain[100][:2])
    assert archived.points().ranges == [(0, LENGTH)]


def test_commits_and_votes_that_arrive_late_join_their_pack(made):
    archived = Archived(made, skipped={20, 21})
    archived.pack()
    assert archived.history.ancestry.follow(archived.key(100)) == 22
    archived.history.add(archived.chain[20][0])
    archived.history.add(Commit(archived.chain[19][0].body, []))
    archived.pack()
    assert archived.history.ancestry.follow(archived.key(100)) == 1
    assert not archived.history.has(archived.key(20))
    archived.history.add(archived.chain[19][0])
    archived.pack()
    assert archived.history.reader.get(archived.key(20)).commit() == archived.chain[19][0]
    assert archived.disk.names("lineage")[:2] == [packs.pack_name(0), packs.pack_name(1)]


def test_a_commit_is_read_whole_while_its_pack_is_rewritten(made, monkeypatch):
    archived = Archived(made, skipped={20})
    archived.remove_averages()
    archived.pack()
    archived.history.add(archived.chain[19][0])
    read = archived.disk.read

    def read_after_packing(name, offset=0, *length):
        if offset:
            monkeypatch.undo()
            archived.pack()
        return read(name, offset, *length)

    monkeypatch.setattr(archived.disk, "read", read_after_packing)
    assert archived.history.reader.get(archived.key(50)).commit() == archived.chain[49][0]


@pytest.mark.slow
def test_damage_is_named_by_its_commit_and_a_damaged_index_is_a_gap(made):
    archived = Archived(made)
    archived.remove_averages()
    files, loose = archived.disk.files, archived.key(3).name("lineage")
    files[loose] = files[loose][:50]
    archived.pack()
    assert loose in files
    last, first = packs.pack_name(3), packs.pack_name(1)
    files[last] = files[last][:-200] + bytes(200)
    files[first] = bytes(10) + files[first][10:]
    archived.restart()
    with pytest.raises(PeerMisbehaved):
        archived.history.reader.get(archived.key(4 * packs.HEIGHTS - 1)).commit()
    assert archived.history.ancestry.follow(archived.key(300)) == 2 * packs.HEIGHTS
    archived.history.add(archived.chain[2 * packs.HEIGHTS - 2][0])
    archived.pack()
    assert archived.history.ancestry.follow(archived.key(300)) == 2 * packs.HEIGHTS - 1
    assert len(archived.warnings) == 1


@pytest.mark.slow
def test_a_full_disk_leaves_the_commits_in_their_files(made):
    archived = Archived(made)
    before = dict(archived.disk.files)
    archived.disk.capacity = sum(map(len, before.values()))
    archived.pack()
    assert archived.disk.files == before
