"""The judge of averages finds what is wrong with them, when something is; and what it judges by is written down."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path
from typing import Any

import msgspec
import pytest

from atoll.node.runtime.contribution_log import AVERAGED, RECORD, SENT, Contributions
from atoll.protocol.rules.averaged_chunk import hash_chunk
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.wire.messages import ChunkEntry, Commit, hash_of

from ..recomputed_averages import Found, Means
from ..simulated.swarm import Swarm, manifest
from ..support.kept_contributions import read


@dataclass
class Run:
    """Three peers that have kept what they sent, and a commit with something of all."""

    swarm: Swarm
    folder: Path
    commit: Commit
    chunks: list[bytes]

    def file(self, name: str) -> Path:
        """What a peer kept of the commit's roster."""
        (path,) = (self.folder / name).glob(f"*-{hash_of(self.commit.body.roster).hex()[:16]}-*.kept")
        return path

    def judged(self, commit: Commit | None = None, chunks: list[bytes] | None = None) -> Found:
        return Means(self.swarm.manifest, self.folder).judge([(commit or self.commit, chunks or self.chunks)])

    def forged(self, inside: list[int], added: list[int], number: int = 0, **seal: Any) -> tuple[Commit, list[bytes]]:
        """The commit with the average of ``added`` in a chunk that says to be that of ``inside``."""
        means = Means(self.swarm.manifest, self.folder)
        kept = means.kept_of(self.commit)
        body = self.commit.body
        members = seal.get("members", body.roster.members)
        payloads = {i: kept[members[i].peer].sent[number][0] for i in range(len(members))}
        other = msgspec.structs.replace(body, roster=msgspec.structs.replace(body.roster, members=members))
        honest = means.averaged(msgspec.structs.replace(self.commit, body=other), number, payloads, added)
        stated = means.averaged(self.commit, number, payloads, inside)
        # The header says one thing, and the sum is another.
        length = 14 + (len(members) + 7) // 8
        chunk = stated[:length] + honest[length:]
        chunks = [*self.chunks[:number], chunk, *self.chunks[number + 1 :]]
        entries = list(body.chunks)
        entries[number] = ChunkEntry(hash_chunk(chunk), bitmap(inside, len(members)))
        return msgspec.structs.replace(self.commit, body=msgspec.structs.replace(body, chunks=entries)), chunks


def run(folder: Path, **changes: Any) -> Run:
    swarm = Swarm(manifest(budget={"rounds": 3}, state={"checkpoint_every": 50}, **changes))
    swarm.witnesses = lambda name: Contributions(folder / name, 100, warn=swarm.violations.append)
    for name in ("p0", "p1", "p2"):
        swarm.add(name)

    async def main() -> None:
        while not all(swarm.life(name).done for name in swarm.lives):  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert swarm.violations == []
    store = swarm.life("p0").peer.store
    commits = [commit for commit in swarm.chain(swarm.best_head().id) if commit.body.chunks]
    found = Means(swarm.manifest, folder).judge((c, store.chunks(hash_of(c.body))) for c in commits)
    assert found.wrong == []
    assert found.commits == len(commits)
    assert (found.exact, found.searched, found.near) == (sum(len(c.body.chunks) for c in commits), 0, 0)
    return Run(swarm, folder, commits[-1], store.chunks(hash_of(commits[-1].body)))


@pytest.fixture(scope="module")
def kept(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return run(tmp_path_factory.mktemp("kept"))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "changes",
    [
        {"codec": {"name": "sparse"}}, {"codec": {"name": "lowrank"}}, {"round": {"average": "radial"}},
        {"round": {"fragments": 2, "overlap": 3}}, {"round": {"weights": "tokens2/steps"}},
    ],
    ids=["sparse", "lowrank", "radial", "fragments", "weights"],
)  # fmt: skip
def test_honest_averages_come_out_bit_for_bit(tmp_path: Path, changes: dict[str, Any]) -> None:
    run(tmp_path, **changes)


def test_a_contributor_too_many_is_found(kept: Run) -> None:
    assert "is not the mean of [0, 1, 2]" in "\n".join(kept.judged(*kept.forged([0, 1, 2], [0, 1])).wrong)


def test_a_missing_contributor_is_found(kept: Run) -> None:
    assert "is not the mean of [0, 1]" in "\n".join(kept.judged(*kept.forged([0, 1], [0, 1, 2])).wrong)


def test_another_weight_is_found(kept: Run) -> None:
    members = list(kept.commit.body.roster.members)
    members[1] = msgspec.structs.replace(members[1], weight=members[1].weight + 10)
    wrong = kept.judged(*kept.forged([0, 1, 2], [0, 1, 2], members=members)).wrong
    assert "is not the mean of [0, 1, 2]" in wrong[0]
    seal = msgspec.structs.replace(kept.commit.body.roster, members=members)
    other = msgspec.structs.replace(kept.commit, body=msgspec.structs.replace(kept.commit.body, roster=seal))
    # A roster that says something else of a member than it had frozen; its files are those of another roster.
    means = Means(kept.swarm.manifest, kept.folder)
    stated = means.kept_of(kept.commit)[members[1].peer]
    assert list(means.stated(kept.commit, 1, stated)) == []
    assert f"has the weight {members[1].weight}" in next(means.stated(other, 1, stated))
    members[1] = msgspec.structs.replace(kept.commit.body.roster.members[1], steps=99)
    seal = msgspec.structs.replace(seal, members=members)
    other = msgspec.structs.replace(kept.commit, body=msgspec.structs.replace(kept.commit.body, roster=seal))
    assert "states 99 steps" in next(means.stated(other, 1, stated))


def test_an_average_that_is_a_bit_off_is_found_even_where_it_is_within_the_codecs_error(kept: Run) -> None:
    commit, chunks = kept.forged([0, 1, 2], [0, 1, 2])
    assert kept.judged(commit, chunks).wrong == [], "the same sum, in an order that was tried"
    chunk = bytearray(chunks[0])
    chunk[-1] ^= 1
    entries = [ChunkEntry(hash_chunk(bytes(chunk)), commit.body.chunks[0].contributors), *commit.body.chunks[1:]]
    body = msgspec.structs.replace(commit.body, chunks=entries)
    said = kept.judged(msgspec.structs.replace(commit, body=body), [bytes(chunk), *chunks[1:]]).wrong
    assert len(said) in (1, 2)
    assert "in any order" in said[0]


def changed(path: Path, change: Callable[[bytes], bytes], judged: Callable[[], Found]) -> str:
    """What is said with a file changed."""
    before = path.read_bytes()
    path.write_bytes(change(before))
    try:
        return "\n".join(judged().wrong)
    finally:
        path.write_bytes(before)


def test_a_member_that_sent_nothing_or_two_things_is_found(kept: Run) -> None:
    path = kept.file("p1")
    assert "which has sent nothing of it" in changed(path, lambda data: b"", kept.judged)
    # A process that died as it wrote has not sent what it was writing.
    whole = read(path)
    assert whole is not None
    last = max(whole.sent)
    cut = path.read_bytes().rindex(RECORD.pack(SENT, last, len(whole.sent[last][0])))
    assert f"chunk {last} names member 1, which has sent nothing" in changed(
        path, lambda data: data[: cut + 40], kept.judged
    )
    payload = bytes(len(whole.sent[0][0]))
    again = RECORD.pack(SENT, 0, len(payload)) + payload
    assert "2 versions" in changed(path, lambda data: data + again, kept.judged)


def test_a_reducer_that_names_others_than_it_has_added_is_found(kept: Run) -> None:
    commit, chunks = kept.forged([0, 1], [0, 1])
    assert kept.judged(commit, chunks).wrong == []
    said = hash_chunk(chunks[0]) + bytes([2, 0, 1])
    record = RECORD.pack(AVERAGED, 0, len(said)) + said
    found = changed(kept.file("p0"), lambda data: data + record, lambda: kept.judged(commit, chunks))
    assert "names [0, 1], its reducer has added [2, 0, 1]" in found


@pytest.mark.slow
def test_orders_of_addition_differ_in_their_bits(tmp_path: Path) -> None:
    """Else the order that a reducer keeps would be good for nothing."""
    kept = run(tmp_path, codec={"name": "float32"})
    means = Means(kept.swarm.manifest, kept.folder)
    files = means.kept_of(kept.commit)
    sums = set()
    for index in range(len(kept.chunks)):
        payloads = {i: files[m.peer].sent[index][0] for i, m in enumerate(kept.commit.body.roster.members)}
        sums.add(len({means.averaged(kept.commit, index, payloads, order) for order in permutations(range(3))}))
    assert max(sums) > 1


def test_what_is_kept_is_bounded_and_costs_no_round(tmp_path: Path, kept: Run) -> None:
    seal, warnings = kept.commit.body.roster, list[str]()

    async def main() -> None:
        several = Contributions(tmp_path / "several", 2, warn=warnings.append)
        for number in (9, 10, 11, 12):
            other = msgspec.structs.replace(seal, round=number)
            several(other, hash_of(other), 0, 2, 10).sent(0, b"abc")
        assert [int(path.name[:12]) for path in sorted((tmp_path / "several").iterdir())] == [11, 12]
        # Gone over to another chain, whose rounds have lower numbers.
        for number in (3, 4, 5):
            other = msgspec.structs.replace(seal, round=number)
            several(other, hash_of(other), 0, 2, 10).sent(0, b"abc")
        assert [int(path.name[:12]) for path in sorted((tmp_path / "several").iterdir())] == [4, 5]
        # A disk that does not take it: that is said once, and nothing else happens.
        full = Contributions(tmp_path / "full", 2, warn=warnings.append)
        witness = full(seal, hash_of(seal), 0, 2, 10)
        next((tmp_path / "full").iterdir()).unlink()
        for index in range(2):
            witness.sent(index, b"abc")
        await asyncio.sleep(0)
        full(seal, hash_of(seal), 0, 2, 10).averaged(0, [0], bytes(32))
        await asyncio.sleep(0)

    asyncio.run(main())
    assert len(warnings) == 1
    assert "contributions are not kept any more" in warnings[0]


def test_old_files_that_cannot_be_removed_cost_no_round(
    tmp_path: Path, kept: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file system that has become read-only, for one."""
    seal, warnings = kept.commit.body.roster, list[str]()

    def fails(*_: Any, **__: Any) -> None:
        raise OSError("planted")

    async def main() -> None:
        one = Contributions(tmp_path / "one", 1, warn=warnings.append)
        for number in (9, 10, 11):
            other = msgspec.structs.replace(seal, round=number)
            one(other, hash_of(other), 0, 2, 10)
            monkeypatch.setattr(Path, "unlink", fails)

    asyncio.run(main())
    assert len(warnings) == 1
    assert "planted" in warnings[0]
