"""One hostile peer of four sends malformed messages. The three honest peers form a quorum and finish the run."""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import pytest

from atoll.protocol.averaging.roster_builder import Calling, JoinBallots
from atoll.protocol.averaging.round import Round
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.averaged_chunk import hash_chunk
from atoll.protocol.rules.commits import make_body
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.wire.control_messages import Ballot, Committed, Control, Heard, Join, Reassign, Report, SignedRoster
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import (
    GENESIS,
    ChunkEntry,
    Commit,
    Head,
    Member,
    Partition,
    Roster,
    Vote,
    hash_of,
    vote_bytes,
)
from atoll.protocol.wire.transport import PeerId
from tests.support.patching import override

from ...sim.signer import FastSigner
from ...unit.runchain import Run
from ..support.dishonesty import HONEST, rewrite_messages
from ..swarm import Swarm, manifest, round_of

OTHERS = [PeerId(f"sim-{name}") for name in HONEST]
Attack = Callable[[Swarm, Peer], None]


def huge_round(swarm: Swarm, peer: Peer) -> None:
    def change(message: Control) -> list[Control]:
        return [msgspec.structs.replace(message, round=2**63 - 1) if isinstance(message, Report | Heard) else message]

    rewrite_messages(peer, change)


def invented_head(swarm: Swarm, peer: Peer) -> None:
    claim = Head(b"\1" * 32, 99, 2**62, 99, 9)

    def change(message: Control) -> list[Control]:
        return [msgspec.structs.replace(message, head=claim) if isinstance(message, Report | Heard) else message]

    rewrite_messages(peer, change)


def endless_step(swarm: Swarm, peer: Peer) -> None:
    override(peer._loop.member, "on_invite", lambda *_: None)

    def change(message: Control) -> list[Control]:
        slow = {"step_time": 1e300, "ready": False, "eta": 0.0, "leased": 1}
        return [msgspec.structs.replace(message, **slow) if isinstance(message, Report) else message]

    rewrite_messages(peer, change)


def _entering(**fields: Any) -> Attack:
    def attack(swarm: Swarm, peer: Peer) -> None:
        def change(message: Control) -> list[Control]:
            if isinstance(message, Join):
                return [msgspec.structs.replace(message, member=msgspec.structs.replace(message.member, **fields))]
            return [message]

        rewrite_messages(peer, change)

    return attack


def _lone_commit(*, garbage: bool) -> Attack:
    def attack(swarm: Swarm, peer: Peer) -> None:
        asyncio.get_running_loop().create_task(_send_lone_commits(peer, garbage))

    return attack


async def _send_lone_commits(peer: Peer, garbage: bool) -> None:
    junk = b"x"
    recent = peer.state_server._recent
    override(peer.state_server, "_recent", lambda digest: junk if digest == hash_chunk(junk) else recent(digest))
    for want in range(6):
        position, count = peer.replica.position, peer.layout.count
        me = Member(peer.transport.peer_id, bytes(16), 100 if garbage else 0, 1, want, 0.0, 0.0, True)
        parts = [Partition(0, 0, count)] if garbage else []
        seal = Roster(
            peer.manifest.run_id, position.head.round + 1, 0, position.head, me.peer, bytes(16), [me], parts, False, 8.0
        )
        chunks = [ChunkEntry(hash_chunk(junk), bitmap([0], 1))] * count if garbage else []
        state = await peer.replica.digest(peer.transport) if garbage else bytes(32)
        body = make_body(seal, hash_of(seal), position, state, chunks, peer.manifest, peer.layout)
        vote = Vote(0, peer.signer.sign(vote_bytes(hash_of(body))))
        peer.messenger.post_all(OTHERS, Committed(Commit(body, [vote])))
        await asyncio.sleep(2)


def ballot_before_the_seal(swarm: Swarm, peer: Peer) -> None:
    """As a coordinator: a ballot with another roster's body comes first."""
    logged = peer.store.commit(peer.head.id)
    assert logged is not None

    def change(message: Control) -> list[Control]:
        if isinstance(message, SignedRoster):
            return [Ballot(hash_of(message.roster), logged.body, []), message]
        return [message]

    rewrite_messages(peer, change)


def _in_its_rounds(monkeypatch: pytest.MonkeyPatch, act: Callable[[Peer, Round], None]) -> Attack:
    def attack(swarm: Swarm, peer: Peer) -> None:
        run = Round.run

        async def hostile(current: Round) -> Commit:
            if current.services.transport is peer.transport:
                act(peer, current)
            return await run(current)

        monkeypatch.setattr(Round, "run", hostile)

    return attack


def _reassigns(peer: Peer, current: Round) -> None:
    takes = Reassign(current.roster_id, 2**40, [Partition(current.me, 0, len(current.state.averages.chunks))])
    if current.state.averages.chunks:
        peer.messenger.post_all(OTHERS, takes)


def _false_contributors(peer: Peer, current: Round) -> None:
    hold = current.work._hold

    def holding(index: int, data: bytes) -> None:
        hold(index, data)
        if None in current.state.averages.chunks:
            return
        entries = [
            ChunkEntry(digest, bitmap([], len(current.peers))) for digest in current.state.averages.chunks if digest
        ]
        around = current.services

        async def propose() -> None:
            state = await around.replica.digest(around.transport)
            body = make_body(
                current.roster, current.roster_id, around.replica.position, state, entries, peer.manifest, peer.layout
            )
            peer.messenger.post_all(OTHERS, Ballot(current.roster_id, body, []))

        current.state.spawn(propose())

    override(current.work, "_hold", holding)


def forged_seal(swarm: Swarm, peer: Peer) -> None:
    """Called like everyone, it sends the others a seal under another's name."""
    called = peer._loop.member.on_invite

    def forge(coordinator: PeerId, call: Any) -> None:
        me = Member(coordinator, bytes(16), 0, 0, 0, 0.0, 0.0, True)
        seal = Roster(peer.manifest.run_id, call.round, 0, call.base, coordinator, call.call, [me], [], False, 8.0)
        for delay in np.arange(0.01, 0.1, 0.01):
            asyncio.get_running_loop().call_later(
                float(delay), peer.messenger.post_all, OTHERS, SignedRoster(seal, bytes(32))
            )
        called(coordinator, call)

    override(peer._loop.member, "on_invite", forge)


ATTACKS: dict[str, Any] = {
    "a huge round": huge_round,
    "an invented head": invented_head,
    "an endless step": endless_step,
    "an infinite rate": _entering(upload=float("inf"), download=float("inf")),
    "a rate of nothing": _entering(upload=1e-9, download=1e-9),
    "a lone commit of garbage": _lone_commit(garbage=True),
    "a lone commit on a false state": _lone_commit(garbage=False),
    "a ballot before the seal": ballot_before_the_seal,
    "a forged seal": forged_seal,
    "reassignment": _reassigns,
    "false contributors": _false_contributors,
}


@pytest.mark.slow_after(1)
@pytest.mark.long_after(3)
@pytest.mark.parametrize("name", list(ATTACKS))
def test_malformed_messages_from_one_peer_do_not_stop_the_run(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    attack = ATTACKS[name]
    if name in ("reassignment", "false contributors"):
        attack = _in_its_rounds(monkeypatch, attack)
    swarm = Swarm(manifest(budget={"rounds": 14}, round={"quorum": 3}), seed=1)
    for index in range(4):
        swarm.add(f"p{index}")

    async def main() -> None:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        attack(swarm, swarm.life("p3").peer)
        while not all(swarm.life(n).done for n in HONEST) and swarm.network.loop.time() < 100:
            if any(swarm.life(n).error is not None for n in HONEST):
                break
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert {n: swarm.life(n).error for n in HONEST} == dict.fromkeys(HONEST)
    assert all(swarm.life(n).done for n in HONEST), (swarm.network.loop.time(), swarm.named("void")[-1:])
    deadline = max(fields["deadline"] for _, _, fields in swarm.named("seal"))
    assert deadline < 60


def test_a_leader_cannot_split_a_fragment_into_unboundedly_many_partitions() -> None:
    """Each part is a task and a stream to whomever the leader names."""
    swarm = Swarm(manifest(budget={"rounds": 4}))
    swarm.add("p0")
    swarm.add("p1")
    most = [0]

    async def main() -> None:
        sent = False
        while not all(swarm.life(name).done for name in ("p0", "p1")) and swarm.network.loop.time() < 200:
            current = round_of(swarm.life("p1").peer)
            if current is not None and current.roster.parts:
                most[0] = max(most[0], len(current.work.parts()))
                leader = swarm.life(swarm.name_of(current.roster.coordinator)).peer
                if not sent and leader.transport.peer_id != swarm.hosts["p1"].peer_id:
                    sent = True
                    count = leader.layout.count
                    windows = [(at, size) for size in range(count - 1, 0, -1) for at in range(count - size + 1)]
                    for generation, (at, size) in enumerate(windows, 1):
                        message = Reassign(current.roster_id, generation, [Partition(current.me, at, size)])
                        leader.messenger.post(swarm.hosts["p1"].peer_id, message)
            await asyncio.sleep(0.01)
        assert sent

    swarm.network.run(main())
    assert all(swarm.life(name).done for name in ("p0", "p1"))
    assert swarm.violations == []
    assert 2 < most[0] <= 16
    assert any("already assigned" in fields["reason"] for _, name, fields in swarm.named("refused") if name == "p1")


def test_only_a_peers_first_answer_to_an_invitation_is_kept() -> None:
    """What it shows with its entry is kept until the call ends; it must not grow with every further entry."""
    run = Run()
    calling = Calling(bytes(16), 1, GENESIS, {OTHERS[0]}, seen=JoinBallots(run.manifest, run.layout, run.verifier))
    member = Member(OTHERS[0], bytes(16), 0, 0, 0, 0.0, 0.0, True)
    for steps in range(20):
        body = run.commit(salt=steps)[0].body
        entry = Join(bytes(16), msgspec.structs.replace(member, steps=steps), [Ballot(hash_of(body.roster), body, [])])
        calling.enter(OTHERS[0], entry)
    assert calling.entered == {OTHERS[0]: member}
    assert len(calling.seen.ballots()) == 1


class Counting(FastSigner):
    """Counts the signatures that it has looked at."""

    looked = 0

    def verify(self, peer: PeerId, message: bytes, signature: bytes) -> bool:
        self.looked += 1
        return super().verify(peer, message, signature)


def test_votes_shown_during_matchmaking_are_merged_and_verified_once() -> None:
    """Junk must neither cost much nor stand in the way of a true vote."""
    run, signer = Run(), Counting(OTHERS[0])
    seen = JoinBallots(run.manifest, run.layout, signer)
    calling = Calling(bytes(16), 1, GENESIS, set(OTHERS), seen=seen)
    commit, _, _ = run.commit()
    roster, body = hash_of(commit.body.roster), commit.body
    junk = [Vote(member, bytes(32)) for member in range(3)]
    entries = {
        "liar": [Ballot(roster, body, junk)] * 8,
        "many": [Ballot(roster, body, commit.votes[:1] * 256)] * 8,
        "none": [Ballot(roster, body, [Vote(200, bytes(32))])],
        "other": [Ballot(bytes(32), run.commit(salt=1)[0].body, [])],
        "one": [Ballot(roster, body, commit.votes[:1])],
        "two": [Ballot(roster, body, commit.votes[1:])],
        "both": [Ballot(roster, body, commit.votes)] * 8,
    }
    refused = []
    for name, shown in entries.items():
        member = Member(name, bytes(16), 0, 0, 0, 0.0, 0.0, True)
        try:
            calling.enter(PeerId(name), Join(bytes(16), member, shown))
        except PeerMisbehaved:
            refused.append(name)
    assert refused == ["liar", "many", "none", "other"]
    assert calling.answered == set(entries)
    assert list(calling.entered) == ["one", "two", "both"]
    assert [ballot.votes for ballot in seen.ballots() if ballot.body == body] == [commit.votes]
    assert signer.looked == 3


def _counted(signer: Signer, found: list[bool]) -> Callable[[PeerId, bytes, bytes], bool]:
    """Notes what it says of each signature that it looks at."""
    verify = signer.verify

    def counting(peer: PeerId, message: bytes, signature: bytes) -> bool:
        found.append(verify(peer, message, signature))
        return found[-1]

    return counting


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("kind", ["ballots", "commits"])
def test_junk_votes_cause_few_signature_checks(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each took a tenth of a millisecond of the loop, 256 in one message, and the stream stayed open for more."""
    looked: list[bool] = []
    swarm = Swarm(manifest(budget={"rounds": 8}, round={"quorum": 3}), seed=1)
    for index in range(4):
        swarm.add(f"p{index}")
    sent = [0]

    def change(message: Control) -> list[Control]:
        more: list[Control] = []
        if isinstance(message, Ballot) and kind == "ballots":
            votes = [Vote(member, bytes(32)) for member in range(4)]
            more = [Ballot(message.roster, message.body, votes * times) for times in (1, 64) * 10]
        elif isinstance(message, Committed) and kind == "commits":
            false = msgspec.structs.replace(message.commit.body, state=bytes(32))
            more = [Committed(Commit(false, message.commit.votes))] * 20
        sent[0] += len(more)
        return [*more, message]

    async def main() -> None:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        monkeypatch.setattr(swarm.life("p0").peer.signer, "verify", _counted(swarm.life("p0").peer.signer, looked))
        rewrite_messages(swarm.life("p3").peer, change)
        while not all(swarm.life(n).done for n in HONEST) and swarm.network.loop.time() < 200:
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert all(swarm.life(n).done for n in HONEST)
    assert swarm.violations == []
    assert sent[0] >= 60
    assert len(looked) <= 40, (kind, looked.count(False))


@pytest.mark.slow
def test_messages_for_unknown_rosters_are_bounded_and_expire() -> None:
    """Anybody can make up a roster: what names it waits for the seal, a little while, and only with whom it names."""
    swarm = Swarm(manifest(budget={"rounds": 14}, round={"quorum": 3}), seed=1)
    for index in range(4):
        swarm.add(f"p{index}")
    kept = [0]

    def early(name: str) -> list[tuple[float, PeerId, Any]]:
        return list(swarm.life(name).peer._runner._early)

    async def main() -> None:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        hostile = swarm.life("p3").peer
        logged = hostile.store.commit(hostile.head.id)
        assert logged is not None
        body = logged.body
        strangers = [msgspec.structs.replace(member, peer=f"{member.peer}x") for member in body.roster.members]
        of_others = msgspec.structs.replace(body, roster=msgspec.structs.replace(body.roster, members=strangers))
        too_long = msgspec.structs.replace(body, chunks=body.chunks * 100)
        for number in range(20):
            for made_up in (of_others, too_long):
                hostile.messenger.post_all(OTHERS, Ballot(bytes([number]) * 32, made_up, []))
        await asyncio.sleep(0.2)
        assert [early(name) for name in HONEST] == [[], [], []]
        for number in range(20):
            hostile.messenger.post_all(OTHERS, Ballot(bytes([number]) * 32, body, []))
        await asyncio.sleep(0.2)
        kept[0] = min(len(early(name)) for name in HONEST)
        while not all(swarm.life(name).done for name in HONEST):
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert kept == [8], "as many as one peer may have"
    assert all(not early(name) for name in HONEST)
