"""One of four admitted peers replays messages from earlier rounds, other peers and another run.

Each message was once valid and is signed. The other peers must neither be stopped by it nor keep it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import combinations
from typing import Any

import msgspec
import numpy as np
import pytest

from atoll.protocol.averaging.all_reduce import PROTOCOL, Hello
from atoll.protocol.averaging.reducing.partition_work import PartitionWork
from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import TransportError
from atoll.protocol.engine.peer import Peer
from atoll.protocol.engine.plan_download import MAX_DONORS
from atoll.protocol.engine.rounds.round_routing import EARLY_EACH
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.anchor_gossip import exchange
from atoll.protocol.sync.messages import Heads, Request, Response
from atoll.protocol.wire.control_messages import (
    Aborted,
    Ballot,
    Busy,
    Control,
    Heard,
    Invite,
    Join,
    Reassign,
    Refuse,
    Release,
    Report,
    SignedRoster,
)
from atoll.protocol.wire.messages import Head, Partition, encode
from atoll.protocol.wire.peer_records import sign_record
from atoll.protocol.wire.stream_quota import PLACES
from atoll.protocol.wire.transport import PeerId, Standing
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..support.anchored import hand_over, owned, sealed, until
from ..support.attacked import check_honest_whole, refused_by
from ..support.dishonesty import HONEST, OTHERS, take_no_part
from ..swarm import Swarm, manifest, round_of

pytestmark = pytest.mark.slow

HOSTILE = "p3"
LIMIT = 30.0
"""Seconds for six commits; undisturbed they take 15. Whoever is waited for costs T = 2 s, and who does not call when it
is its turn 3T and more, once."""
Replay = Callable[["Haunted", list[Control]], Coroutine[Any, Any, None]]


def run(make: Callable[..., Manifest] = manifest, **rules: Any) -> Manifest:
    """The small run, of which each round needs three."""
    return make(**{"budget": {"rounds": 10**6}, **rules, "round": {"quorum": 3, **rules.get("round", {})}})


class Haunted(Swarm):
    """Three honest peers, all of whom a round needs, and one that remembers what it has heard."""

    def __init__(self, rules: Manifest | None = None, *, trains: bool = True, step: float = 0.1, seed: int = 1) -> None:
        super().__init__(rules or run(), seed=seed, steps=dict.fromkeys([*HONEST, HOSTILE], step))
        self.heard: list[Control] = []
        for name in HONEST:
            self.add(name)
        self.add(HOSTILE, trains=trains)

    @property
    def hostile(self) -> Peer:
        return self.life(HOSTILE).peer

    async def remember(self, commits: int) -> None:
        """So many commits, and a round of which nothing comes, as all are cut off in it: the next has the same base."""
        await asyncio.sleep(0.01)
        handle = self.hostile.messenger._handler

        def hear(peer: PeerId, message: Control) -> None:
            self.heard.append(message)
            handle(peer, message)

        override(self.hostile.messenger, "_handler", hear)
        await until(self, lambda: len(self.commits) >= commits)
        count = len(self.named("seal"))

        def cut(name: str, event: str, fields: dict[str, Any]) -> None:
            if len(self.named("seal")) == count + 4:
                self.hooks.remove(cut)
                for other in HONEST:
                    self.network.isolate(other)

        self.hooks.append(cut)
        await until(self, lambda: len(self.named("void")) >= 4)
        self.healed_on = self.best.id
        self.network.heal()

    async def go_on(self, replay: Coroutine[Any, Any, None]) -> None:
        """Six more commits beside a replay, in time; what the others keep of it is bounded, and let go afterwards."""
        peer, before, events = self.hostile.transport.peer_id, len(self.commits), len(self.events)
        task = asyncio.get_running_loop().create_task(replay)
        kept, streams = [0], [0]

        def done() -> bool:
            for other in (self.life(name).peer for name in HONEST):
                kept.append(sum(sender == peer for _, sender, _ in other._runner._early))
                streams.append(other.transport._quota._held[peer])  # type: ignore[attr-defined]
            return len(self.commits) >= before + 6

        await until(self, done, LIMIT)
        assert not task.done()
        task.cancel()
        assert max(kept) <= EARLY_EACH
        assert max(streams) <= PLACES[Standing.MEMBER].each
        await asyncio.sleep(2 * self.manifest.round.silence)
        done()
        assert max(streams[-3:]) <= 4
        blamed = {f["peer"] for _, name, event, f in self.events[events:] if event == "refused" and name in HONEST}
        assert blamed <= {peer}


async def say_again(swarm: Haunted, heard: list[Control]) -> None:
    """All control messages, and what a leader might have sent for the same rosters."""
    old = [message for message in heard if not isinstance(message, Report | Heard)]
    for roster in dict.fromkeys(message.roster for message in old if isinstance(message, Ballot)):
        old += [Reassign(roster, 1, [Partition(0, 0, swarm.layout.count)]), Aborted(roster, "")]
    while True:
        for message in old:
            swarm.hostile.messenger.post_all(OTHERS, message)
            await asyncio.sleep(0.005)


def hellos(heard: list[Control]) -> list[Hello]:
    """Those that go with the seals among these messages."""
    return [
        Hello(message.roster, message.signature, part.first, part.count, part.first)
        for message in heard
        if isinstance(message, SignedRoster)
        for part in message.roster.parts
    ]


async def greet_again(swarm: Haunted, heard: list[Control]) -> None:
    """Reduce streams for all rosters, that of the round in flight included, more at once than there are places."""
    known = hellos(heard)

    async def learn() -> None:
        while True:
            await asyncio.sleep(0.1)
            known[:] = hellos(heard)

    async def greet(to: PeerId, turn: int) -> None:
        while True:
            try:
                stream = await swarm.hostile.transport.open(to, PROTOCOL, timeout=2.0)
                try:
                    await stream.send(encode(known[turn % len(known)]))
                    await stream.receive()
                finally:
                    await stream.close()
            except TransportError:
                pass
            turn += 1
            await asyncio.sleep(0.1)

    await asyncio.gather(learn(), *(greet(to, turn) for to in OTHERS for turn in range(70)))


@pytest.mark.long_after(1)
@pytest.mark.parametrize("which", ["this", "another"])
@pytest.mark.parametrize("replay", [say_again, greet_again])
def test_replayed_messages_of_earlier_rounds_and_other_runs_do_no_harm(replay: Replay, which: str) -> None:
    """With the same members, and of the other run with heavier commits than there are here."""
    swarm = Haunted()
    heard = swarm.heard
    if which == "another":
        other = Haunted(run(budget={"rounds": 10**5}), seed=2)  # calls have other nonces there
        other.network.run(other.remember(12))
        heard = other.heard

    async def main() -> None:
        await swarm.remember(4)
        await swarm.go_on(replay(swarm, heard))

    swarm.network.run(main())
    assert swarm.violations == []
    check_honest_whole(swarm, HONEST, swarm.healed_on)
    reasons = {fields["reason"] for _, name, fields in swarm.named("refused") if name in HONEST}
    assert ("a roster of another run" in reasons) == (which == "another")


def test_streams_for_rounds_that_the_sender_is_not_in_are_refused() -> None:
    """Somebody has told it the seals of rounds that it is not in."""
    swarm, leaked = Haunted(trains=False), list[Control]()

    def leak(name: str, event: str, fields: dict[str, Any]) -> None:
        if event == "commit" and (current := round_of(swarm.life(name).peer)) is not None:
            leaked.append(SignedRoster(current.roster, current.state.signature))

    swarm.hooks.append(leak)

    async def main() -> None:
        await until(swarm, lambda: len(hellos(leaked)) > 0)
        await swarm.go_on(greet_again(swarm, leaked))

    swarm.network.run(main())
    assert swarm.violations == []
    check_honest_whole(swarm, HONEST)
    assert refused_by(swarm, HONEST) == {HOSTILE}


def test_a_repeated_contribution_biases_the_model_only_by_its_weight(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody can tell, and it is what it weighs: a quarter of each mean. The others pull back with three quarters, so
    the model ends a third of the first way beyond where they would have it."""
    swarm, kept, own = Haunted(run(codec={"name": "float32"})), dict[int, bytes](), PartitionWork._own

    def again(work: PartitionWork) -> Any:
        current = work._state
        sends = own(work)
        if sends is None or current.services.transport.peer_id != swarm.hosts[HOSTILE].peer_id:
            return sends
        brought = swarm.contributions[(HOSTILE, current.roster_id.hex())].x
        for index in range(swarm.layout.count):
            data = kept.setdefault(index, bytes(sends(index)))
            brought[swarm.layout.span(index)] = np.frombuffer(data, np.float32)  # what the mean is checked against

        def old(index: int, out: bytearray | None = None) -> BytesLike:
            return kept[index]

        return old

    monkeypatch.setattr(PartitionWork, "_own", again)

    async def main() -> float:
        await until(swarm, lambda: len(swarm.commits) >= 1)
        first = swarm.loss("p0")
        await until(swarm, lambda: len(swarm.commits) >= 25)
        return swarm.loss("p0") / first

    assert swarm.network.run(main()) == pytest.approx(1 / 9, rel=0.25)
    assert swarm.violations == []
    check_honest_whole(swarm, HONEST)


@pytest.mark.long
@pytest.mark.parametrize("whose", ["another's", "its own"])
def test_invitations_that_are_withdrawn_at_once_do_not_block_rounds(whose: str) -> None:
    """Whoever is called may call others with the same nonce, and be there first, where it is nearer to them: they must
    enter the true call all the same. Nor must its own calls, one after another, keep anybody from those of others."""
    swarm = Haunted(run(round={"inner_steps": 5}), step=1.0)
    for one, other in combinations(HONEST, 2):
        swarm.network.link(one, other, latency=0.05 if whose == "another's" else 0.02)

    async def main() -> None:
        await until(swarm, lambda: len(swarm.commits) >= 3)
        hostile = swarm.hostile
        await take_no_part(swarm, hostile)

        def release(peer: PeerId, message: Join | Busy | Refuse) -> None:
            if isinstance(message, Join):
                hostile.messenger.post(peer, Release(message.call))

        def repeat(peer: PeerId, call: Invite) -> None:
            hostile.messenger.post_all([other for other in OTHERS if other != peer], call)

        async def call() -> None:
            while True:
                head = hostile.head
                hostile.messenger.post_all(OTHERS, Invite(hostile.transport.nonce(), head.round + 1, 0, head, False))
                await asyncio.sleep(0.02)

        override(hostile._loop.coordinator, "on_answer", release)
        if whose == "its own":
            hostile._tasks.spawn(call())
        else:
            override(hostile._loop.member, "on_invite", repeat)
        await until(swarm, lambda: len(swarm.commits) >= 10, 100)

    swarm.network.run(main())
    assert swarm.violations == []


def test_an_older_peer_record_does_not_replace_newer_addresses() -> None:
    """It says where its peer was, and must not be dialled there."""
    swarm = Haunted()

    async def main() -> None:
        await until(swarm, lambda: "sim-p1" in swarm.life("p0").peer.transport.known)  # type: ignore[attr-defined]
        reader, writer = swarm.life("p0").peer, swarm.life("p1").peer
        signer, now = FastSigner(writer.transport.peer_id), writer.transport.wall()
        for issued, address in ((now, "/ip4/10.0.0.2/tcp/1"), (now - 20, "/ip4/10.0.0.1/tcp/1")):
            record = msgspec.structs.replace(writer._record(issued + 60), issued=issued, addresses=(address,))
            reader.directory._take(signer.peer_id, sign_record(record, signer))
        assert reader.transport.known["sim-p1"] == ["/ip4/10.0.0.2/tcp/1"]  # type: ignore[attr-defined]

    swarm.network.run(main())


def test_an_older_anchor_is_answered_with_the_newest() -> None:
    """It is no news, and whoever brings it is given the newest."""
    swarm = Haunted(run(owned))

    async def main() -> None:
        await until(swarm, lambda: len(swarm.commits) >= 2)
        old = sealed(swarm, swarm.life("p0").peer.head, 1)
        hand_over(swarm, "p0", old)
        await until(swarm, lambda: len(swarm.commits) >= 4)
        new = sealed(swarm, swarm.life("p0").peer.head, 2)
        hand_over(swarm, "p0", new)
        await asyncio.sleep(1)
        for to in OTHERS:
            assert await swarm.hosts[HOSTILE].run(partial(exchange, peer=to, signed=old)) == new
        await asyncio.sleep(1)
        assert {swarm.life(name).peer.anchor_tracker.anchors.signed for name in HONEST} == {new}

    swarm.network.run(main())
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("count", "slow"), [(1, 0.0), (MAX_DONORS, 3.0)])
def test_a_newcomer_catches_up_although_peers_advertise_old_heads(count: int, slow: float) -> None:
    """By one, or by as many as are asked at once, who speak to it all the time: as their head they name the commit
    after its own, with a log that is sound. Alone they would lead it on more slowly than the run goes on."""
    swarm = Swarm(run(state={"checkpoint_every": 100}), seed=1)
    names = [f"o{number}" for number in range(count)]
    for name in [*HONEST, *names]:
        swarm.add(name, trains=name in HONEST)

    def height(name: str) -> int:
        peer = swarm.life(name).peer if swarm.lives.get(name) else None
        return peer.head.height if peer is not None and peer.replica is not None else 0

    def show(peer: Peer) -> None:
        respond = peer.state_server._respond

        def next_head() -> Head:
            return peer.store.chain(peer.head.id, min(height("late") + 1, peer.head.height))[0].position.head

        async def past(client: Any, request: Request) -> Response:
            answer = await respond(client, request)
            if isinstance(answer, Heads):
                await asyncio.sleep(slow)
                return msgspec.structs.replace(answer, best=next_head())
            return answer

        async def speak() -> None:
            while True:
                peer.messenger.post(PeerId("sim-late"), Heard(next_head(), 0))
                await asyncio.sleep(0.05)

        override(peer.state_server, "_respond", past)
        peer._tasks.spawn(speak())

    async def main() -> None:
        await until(swarm, lambda: len(swarm.commits) >= 12)
        for name in names:
            show(swarm.life(name).peer)
        swarm.add("late")
        await until(swarm, lambda: height("late") >= height("p0") - 1, 5 + 5 * slow)

    swarm.network.run(main())
    assert swarm.violations == []
