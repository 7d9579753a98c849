"""A member votes only for valid proposals.

In a run of two peers, a commit needs both votes. The coordinator proposes and votes for commit bodies that each have
one error, so the other peer's vote would commit them.
"""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
import pytest

from atoll.protocol.averaging.round import Round
from atoll.protocol.rules.averaged_chunk import hash_chunk, pack, unpack
from atoll.protocol.rules.commits import make_body
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.wire.control_messages import Ballot, Control, Reassign
from atoll.protocol.wire.messages import Body, ChunkEntry, Commit, Partition, Vote, hash_of, vote_bytes
from atoll.protocol.wire.transport import PeerId
from tests.support.patching import override

from ..swarm import Swarm, manifest

HONEST, HOSTILE = "p0", "p1"
change = msgspec.structs.replace


@dataclass
class Leader:
    """The hostile peer's round, which it leads."""

    round: Round
    made: dict[bytes, bytes] = field(default_factory=dict)
    """Averaged chunks that it has made up, and serves."""

    def entries(self, index: int, chunk: bytes, contributors: bytes) -> list[ChunkEntry]:
        """Those of the true body, with another chunk."""
        self.made[hash_chunk(chunk)] = chunk
        found = list(self.true().chunks)
        found[index] = ChunkEntry(hash_chunk(chunk), contributors)
        return found

    def another_mean(self) -> list[ChunkEntry]:
        """A sound chunk, of values that nobody has sent."""
        codec, entry = self.round.services.replica.codec, self.true().chunks[0]
        old = unpack(self.round.state.averages.held[entry.hash])
        payload = codec.encode(np.full(self.round.services.layout.size(0), 0.25, np.float32))
        return self.entries(0, pack(0, entry.contributors, old.weight, payload), entry.contributors)

    def true(self) -> Body:
        around = self.round.services
        chunks = [
            ChunkEntry(digest, unpack(self.round.state.averages.held[digest]).contributors)
            for digest in self.round.state.averages.chunks
            if digest is not None
        ]
        return self.of(chunks, around.replica._digest.result())  # type: ignore[union-attr]

    def of(self, chunks: list[ChunkEntry], state: bytes | None = None) -> Body:
        """The body that would follow from these chunks."""
        current, around = self.round, self.round.services
        state = self.true().state if state is None else state
        return make_body(
            current.roster, current.roster_id, around.replica.position, state, chunks, around.manifest, around.layout
        )


def other(**fields: Callable[[Body], Any]) -> Callable[[Leader], Body]:
    return lambda leader: change(leader.true(), **{name: make(leader.true()) for name, make in fields.items()})


def other_seal(**fields: Callable[[Body], Any]) -> Callable[[Leader], Body]:
    def forge(leader: Leader) -> Body:
        true = leader.true()
        return change(true, roster=change(true.roster, **{name: make(true) for name, make in fields.items()}))

    return forge


def fewer_contributors(leader: Leader) -> Body:
    """The average is said to be of the coordinator alone; all sums follow from that."""
    chunks = list(leader.true().chunks)
    chunks[0] = ChunkEntry(chunks[0].hash, bitmap([leader.round.me], 2))
    return leader.of(chunks)


def junk(leader: Leader) -> Body:
    """What decodes to nothing, after a reducer is said to have been replaced, so that other averages may be."""
    return leader.of(leader.entries(0, b"no averaged chunk", leader.true().chunks[0].contributors))


NOT_OF_THE_ROSTER, NOT_OF_THE_BASE = "does not fit its roster", "does not follow from its base"
NOT_OF_THE_PARENT = "do not follow from its parent"
FALSE: dict[str, tuple[Callable[[Leader], Body], str]] = {
    "run": (other(run=lambda body: bytes(32)), NOT_OF_THE_ROSTER),
    "round": (other(round=lambda body: body.round + 1), NOT_OF_THE_ROSTER),
    "fragment": (other(fragment=lambda body: 1), NOT_OF_THE_ROSTER),
    "parent": (other(parent=lambda body: bytes(32)), NOT_OF_THE_ROSTER),
    "height": (other(height=lambda body: body.height + 1), NOT_OF_THE_BASE),
    "outer step": (other(outer_step=lambda body: body.outer_step + 1), NOT_OF_THE_BASE),
    "weight": (other(weight=lambda body: body.weight + 1), NOT_OF_THE_BASE),
    "state": (other(state=lambda body: bytes(32)), "attests another state"),
    "seal": (other_seal(limit=lambda body: body.roster.deadline * 1.001), "another roster's body"),
    "chunks that are missing": (other(chunks=lambda body: body.chunks[:-1]), r"a body of \d+ chunks"),
    "an average that nobody sent": (lambda leader: leader.of(leader.another_mean()), "is not proposed as its reducer"),
    "an average that is none": (junk, "an averaged chunk of"),
    "contributors": (fewer_contributors, "other contributors than its commit says"),
    "leases": (other(leases=lambda body: body.leases[:-1]), NOT_OF_THE_PARENT),
    "cursor": (other(cursor=lambda body: body.cursor + 1), NOT_OF_THE_PARENT),
    "tokens": (other(tokens=lambda body: body.tokens + 1), NOT_OF_THE_PARENT),
}


class Scene:
    """Two peers, of which one proposes what it is told to in the first round with averages that it leads."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, propose: Callable[[Leader], list[Control]]) -> None:
        self.swarm = Swarm(manifest(budget={"rounds": 10**6}, round={"quorum": 2}), seed=1)
        self.swarm.ignored.add(HOSTILE)
        self.leader: Leader | None = None
        self.proposed: set[bytes] = set()
        """Ids of the bodies that it proposed."""
        self.honest: Callable[[Round], None] = lambda current: None
        """Told of the honest peer's rounds before they begin."""
        run = Round.run

        async def hostile(current: Round) -> Commit:
            peer = self.swarm.name_of(current.services.transport.peer_id)
            leads = self.swarm.name_of(current.roster.coordinator) == HOSTILE
            if peer == HONEST:
                self.honest(current)
            elif leads and current.roster.parts and self.leader is None:
                self.leader = leader = Leader(current)
                recent = self.swarm.life(HOSTILE).peer.state_server._recent
                override(
                    self.swarm.life(HOSTILE).peer.state_server,
                    "_recent",
                    lambda digest: leader.made.get(digest) or recent(digest),
                )

                async def proposing() -> None:
                    await current.services.replica.digest(current.services.transport)
                    messages = propose(leader)
                    self.proposed |= {hash_of(m.body) for m in messages if isinstance(m, Ballot)}
                    for message in messages:
                        current.services.messenger.post_all([PeerId(f"sim-{HONEST}")], message)

                async def nothing(*_: Any) -> None:
                    return

                override(current.voter, "propose", proposing)
                override(current.voter, "_consider", nothing)
            return await run(current)

        monkeypatch.setattr(Round, "run", hostile)

    def play(self) -> set[bytes]:
        """What the honest peer has signed of that."""
        self.swarm.add(HONEST)
        self.swarm.add(HOSTILE)

        async def main() -> None:
            while not self.proposed:
                await asyncio.sleep(0.1)
            await asyncio.sleep(30)

        self.swarm.network.run(main())
        assert self.swarm.violations == []
        assert len(self.swarm.commits) > 5, "they go on"
        return self.proposed & set(self.swarm.signed.values())


def voted(leader: Leader, body: Body) -> Ballot:
    """A proposal with the coordinator's vote."""
    signature = leader.round.services.signer.sign(vote_bytes(hash_of(body)))
    return Ballot(leader.round.roster_id, body, [Vote(leader.round.me, signature)])


@pytest.mark.slow_after(1)
@pytest.mark.long_after(4)
@pytest.mark.parametrize("name", list(FALSE))
def test_a_member_does_not_vote_for_an_invalid_proposal(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    forge, reason = FALSE[name]

    def propose(leader: Leader) -> list[Control]:
        replaced: list[Control] = (
            [Reassign(leader.round.roster_id, 1, [Partition(leader.round.me, 0, 1)])] if forge is junk else []
        )
        return [*replaced, voted(leader, forge(leader))]

    scene = Scene(monkeypatch, propose)
    assert scene.play() == set()
    refused = [fields["reason"] for _, name, fields in scene.swarm.named("refused") if name == HONEST]
    assert any(re.search(reason, what) for what in refused), refused


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("moved", [[], [7]], ids=["nothing", "another chunk"])
def test_a_reassignment_does_not_let_a_leader_replace_other_averages(moved, monkeypatch):
    def propose(leader):
        parts = [Partition(leader.round.me, index, 1) for index in moved]
        return [Reassign(leader.round.roster_id, 1, parts), voted(leader, leader.of(leader.another_mean()))]

    assert Scene(monkeypatch, propose).play() == set()


def test_a_member_votes_only_once_per_roster(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of a chunk there may be two averages when a reducer has been replaced, and so two bodies about which nothing is
    wrong. The judge looks at what is signed."""

    def propose(leader: Leader) -> list[Control]:
        roster, bodies = leader.round.roster_id, [leader.true(), leader.of(leader.another_mean())]
        return [Reassign(roster, 1, []), *(Ballot(roster, body, []) for body in bodies)]

    scene = Scene(monkeypatch, propose)
    assert len(scene.play()) == 1
    assert len(scene.proposed) == 2


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("why", ["", "a better head is known", "it is too late"])
def test_a_member_does_not_vote_in_an_expired_or_obsolete_round(why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The true body, with the coordinator's vote: signed, but where the round has no future."""
    rounds: list[Round] = []

    def propose(leader: Leader) -> list[Control]:
        if why == "it is too late":
            rounds[0].state.ends = 0.0
        return [voted(leader, leader.true())]

    async def nothing() -> None:
        """Stand in for the task that would have aborted the round. Its timer may stand still."""

    def told(current: Round) -> None:
        if rounds or current.roster.coordinator != f"sim-{HOSTILE}" or not current.roster.parts:
            return
        rounds.append(current)
        if why == "a better head is known":
            override(current.services, "obsolete", lambda: True)
        if why:
            override(current, "_lead", nothing)

    scene = Scene(monkeypatch, propose)
    override(scene, "honest", told)
    assert len(scene.play()) == (not why)
