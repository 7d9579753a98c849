"""A served chain with a signed commit that attests a false state costs the other peers only the time to check it."""

import asyncio

import msgspec
import numpy as np
import pytest

from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.peer import Peer
from atoll.protocol.phases.late_start import LateStart
from atoll.protocol.rules.averaged_chunk import hash_chunk, pack
from atoll.protocol.rules.commits import make_body, position_of
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.position import Position
from atoll.protocol.wire.control_messages import Control, Heard, Report
from atoll.protocol.wire.messages import (
    GENESIS,
    ChunkEntry,
    Commit,
    Head,
    Member,
    Partition,
    Roster,
    Vote,
    better,
    hash_of,
    vote_bytes,
)
from atoll.protocol.wire.transport import PeerId
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..steered import SteeredRun, steerable
from ..support.anchored import chain_of, until
from ..support.dishonesty import HONEST, rewrite_messages, take_no_part
from ..support.steered_runs import reach
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

LIARS = [PeerId("sim-p3"), PeerId("sim-accomplice")]
"""Two identities: a quorum."""


def forge(peer: Peer, parent: Position, state: bytes, *, weight: int = 0) -> tuple[Commit, list[bytes]]:
    """A commit that both liars have signed, of leases alone or, with a weight, of averages that are all zero."""
    rules, layout = peer.manifest, peer.layout
    members = [Member(liar, bytes(16), weight, 1, 1, 0.0, 0.0, True) for liar in LIARS]
    chunks = []
    for index in range(layout.count if weight else 0):
        payload = bytes(peer.replica.averages.encode(np.zeros(layout.size(index), np.float32)))
        chunks.append(pack(index, bitmap([0, 1], 2), 2 * weight, payload))
    seal = Roster(
        rules.run_id,
        parent.head.round + 1,
        0,
        parent.head,
        LIARS[0],
        bytes(16),
        members,
        [Partition(0, 0, layout.count)] if weight else [],
        not weight,
        deadline_seconds(members, layout, rules.codec.name, rules.round.silence),
    )
    entries = [ChunkEntry(hash_chunk(data), bitmap([0, 1], 2)) for data in chunks]
    body = make_body(seal, hash_of(seal), parent, state, entries, rules, layout)
    signed = vote_bytes(hash_of(body))
    return Commit(body, [Vote(number, FastSigner(liar).sign(signed)) for number, liar in enumerate(LIARS)]), chunks


def serve(peer: Peer, commits: list[tuple[Commit, list[bytes]]]) -> Head:
    """Log false commits as if they had been applied, to be given to others; the head that they make."""
    for commit, chunks in commits:
        peer.store.append(commit, chunks)
    body = commits[-1][0].body
    return position_of(body, hash_of(body)).head


def one_more(peer: Peer) -> list[tuple[Commit, list[bytes]]]:
    """Leases on its head, with the state of another: no better than the head but for being higher."""
    return [forge(peer, peer.replica.position, bytes(32))]


def heavy_fork(peer: Peer) -> list[tuple[Commit, list[bytes]]]:
    """Two commits beside the last ones, of great weight; only the second has a false state."""
    before, after = peer.store.chain(peer.head.id, 0)[-3:-1]
    first = forge(peer, before.position, after.state, weight=10_000)
    body = first[0].body
    return [first, forge(peer, position_of(body, hash_of(body)), bytes(32), weight=10_000)]


def lie(liar: Peer, served: list[Head]) -> None:
    """Whatever it says names the newest of these heads."""

    def change(message: Control) -> list[Control]:
        claims = served and isinstance(message, Report | Heard)
        return [msgspec.structs.replace(message, head=served[-1]) if claims else message]

    rewrite_messages(liar, change)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("make", [one_more, heavy_fork])
def test_a_served_commit_with_a_false_state_is_refused_and_the_run_continues(make: object) -> None:
    swarm = Swarm(manifest(budget={"rounds": 10**6}), seed=1)
    for name in [*HONEST, "p3"]:
        swarm.add(name)
    swarm.ignored.add("p3")
    served: list[Head] = []

    async def main() -> None:
        while len(swarm.commits) < 6:
            await asyncio.sleep(0.1)
        liar = swarm.life("p3").peer
        await take_no_part(swarm, liar)
        lie(liar, served)
        heads = set()
        for _ in range(100):
            # Whoever would believe it is asked for its newest lie, on whatever head there is by now.
            if liar.head not in heads and liar.head.height > 4:
                heads.add(liar.head)
                served.append(serve(liar, make(liar)))  # type: ignore[operator]
            await asyncio.sleep(0.2)
        height = min(swarm.life(name).peer.head.height for name in HONEST)
        swarm.restart("p1")
        await asyncio.sleep(20)
        for name in HONEST:
            peer = swarm.life(name).peer
            assert peer.head.height > height + 3, name
            assert not peer._coordination.head_tracker.needs_lost_state()
            assert not {head.id for head in served} & {entry.id for entry in peer.store.log.entries()}, name

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    told = [fields["reason"] for _, name, fields in swarm.named("refused") if name in HONEST]
    assert any("attests a state that is not its parent's" in reason for reason in told), told


def test_peers_do_not_wait_for_the_state_of_a_chain_proved_invalid() -> None:
    """Who was shown an outer step before it had a head does not begin the run, unless that was a lie."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}), seed=1)
    for name in ("p3", "accomplice"):
        swarm.add(name)
        swarm.ignored.add(name)
    swarm.crash("accomplice")  # the judge is to know its name

    async def main() -> None:
        await asyncio.sleep(2)
        liar = swarm.life("p3").peer
        await take_no_part(swarm, liar)
        leases = forge(liar, liar.replica.position, bytes.fromhex(liar.manifest.state.theta0))
        body = leases[0].body
        lie(liar, [serve(liar, [leases, forge(liar, position_of(body, hash_of(body)), bytes(32), weight=100)])])
        for name in HONEST:
            swarm.add(name)
        await asyncio.sleep(10)
        swarm.crash("p3")
        await until(swarm, lambda: all(swarm.life(name).peer.head.outer_step > 3 for name in HONEST), 60)

    swarm.network.run(main())
    assert swarm.violations == []
    assert {name for _, name, fields in swarm.named("warning") if "is invalid" in fields["message"]} >= set(HONEST)


@pytest.mark.long
def test_peers_do_not_wait_for_a_chain_proved_invalid_on_the_way_to_a_later_head() -> None:
    swarm = Swarm(manifest(budget={"rounds": 10**6}), seed=1)
    for name in ("p3", "accomplice"):
        swarm.add(name)
        swarm.ignored.add(name)
    swarm.crash("accomplice")

    async def main() -> None:
        await asyncio.sleep(2)
        liar = swarm.life("p3").peer
        await take_no_part(swarm, liar)
        chain = [forge(liar, liar.replica.position, bytes.fromhex(liar.manifest.state.theta0))]
        for _ in range(2):
            body = chain[-1][0].body
            chain.append(forge(liar, position_of(body, hash_of(body)), bytes(32), weight=100))
        served = [serve(liar, chain[:2])]
        lie(liar, served)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(liar.store, "find_chunk", lambda digest: None)  # so that only the leases are applied
            for name in "ab":
                swarm.add(name)
            await until(swarm, lambda: all(swarm.lives[n] and swarm.life(n).peer.head.height == 1 for n in "ab"))
            await asyncio.sleep(1)
        served.append(serve(liar, chain[2:]))
        await until(swarm, lambda: all(swarm.life(name).peer._applier.inbox.is_rejected(served[0].id) for name in "ab"))
        await asyncio.sleep(10)
        swarm.crash("p3")
        await until(swarm, lambda: all(swarm.life(name).peer.head.outer_step > 3 for name in "ab"), 60)

    swarm.network.run(main())
    assert swarm.violations == []


def test_newcomers_continue_from_the_valid_commits_below_a_false_one() -> None:
    """They had it on their disks, and began the run again when their only donor had gone."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}), seed=1)
    for name in ("p3", "accomplice"):
        swarm.add(name)

    async def main() -> bytes:
        await until(swarm, lambda: swarm.best.outer_step >= 17)
        swarm.crash("accomplice")
        await asyncio.sleep(3)
        liar = swarm.life("p3").peer
        await take_no_part(swarm, liar)
        swarm.ignored.add("p3")
        true = liar.head
        lie(liar, [serve(liar, one_more(liar))])
        for name in "ab":
            swarm.add(name)
        await asyncio.sleep(10)
        swarm.crash("p3")
        await until(swarm, lambda: all(swarm.life(n).peer.head.outer_step > true.outer_step for n in "ab"))
        return true.id

    assert swarm.network.run(main()) in chain_of(swarm, "a")
    assert swarm.violations == []


@pytest.mark.long
@pytest.mark.parametrize(("alone", "restarts"), [(False, False), (True, False), (True, True)])
def test_a_newcomer_that_was_given_a_false_state_gets_the_true_one_from_the_others(alone: bool, restarts: bool) -> None:
    """It took a checkpoint as the liars' commit attests it; the others' next commit on the same one says otherwise.
    Where it had asked them too, their true state had made them liars, whom it never asked again.

    alone: it meets the others only later. restarts: before that, and it still knows where its state is from."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}), seed=1)
    for name in [*HONEST, "p3"]:
        swarm.add(name)
    swarm.ignored |= {"p3", "late"}

    def head_of(name: str) -> Head:
        return swarm.life(name).peer.head if swarm.lives[name] else GENESIS

    async def main() -> None:
        # Until the log does not reach back to the beginning any more.
        await until(swarm, lambda: head_of("p3").outer_step >= 16)
        liar = swarm.life("p3").peer
        await take_no_part(swarm, liar)
        held = liar.store.checkpoints.all()[-1]
        false = GlobalState.fresh(liar.layout, liar.replica.params + 1)
        liar.store.checkpoints.drop(held, "it is to be a lie")
        liar.store.checkpoints.save(held.position, false)
        head = serve(liar, [forge(liar, held.position, false.digest(), weight=4_000)])
        lie(liar, [head])
        swarm.add("late")
        cut = swarm.network.cut("late", HONEST if alone else [])
        await until(swarm, lambda: head_of("late") == head, 60)
        if restarts:
            swarm.restart("late")
        await until(swarm, lambda: better(head_of("p0"), head), 100)
        cut.heal()
        await until(swarm, lambda: head_of("late").id in chain_of(swarm, "p0"), 40)
        await asyncio.sleep(10)
        assert abs(head_of("late").height - head_of("p0").height) <= 1

    swarm.network.run(main(), limit=400)
    assert swarm.violations == []
    told = [fields["message"] for _, name, fields in swarm.named("warning") if name == "late"]
    assert any("differs on the better chain" in message for message in told), told


@pytest.mark.parametrize(("honest", "outer_step"), [("a", 17), ("ab", 15)])
def test_a_late_peer_that_has_started_from_a_false_checkpoint_gets_the_true_one(
    monkeypatch: pytest.MonkeyPatch, honest: str, outer_step: int
) -> None:
    """The liar leaves before it sends the commit that attests it. The true one comes in a log, or from a round."""
    run = SteeredRun(steerable(manifest(budget={"rounds": 1000})))
    for name in [*honest, "p3"]:
        run.add(name)
    download = LateStart.download

    async def lose_the_liar(self: LateStart, plan: object) -> None:
        await download(self, plan)
        run.crash("p3")

    async def main() -> None:
        await reach(run, 11)
        await run.change("set")
        await reach(run, outer_step)
        loops = [run.peers[name][0]._loop for name in honest]
        (liar,) = run.peers["p3"]
        for loop in [*loops, liar._loop]:
            override(loop, "_can_take_part", lambda: False)
        run.network.cut(["p3"], list(honest))
        await asyncio.sleep(5)
        held = liar.store.checkpoints.all()[-1]
        false = GlobalState.fresh(liar.layout, liar.replica.params + 1)
        liar.store.checkpoints.drop(held, "it is to be a lie")
        liar.store.checkpoints.save(held.position, false)
        serve(liar, [forge(liar, held.position, false.digest(), weight=10_000)])
        monkeypatch.setattr(LateStart, "download", lose_the_liar)
        run.swarms()[-1].ignored |= {"p3", "late"}
        run.add("late")
        cut = run.network.cut(["late"], list(honest))
        assert await run.until(lambda: run.hosts["p3"].dead, 30)
        cut.heal()
        await asyncio.sleep(5)
        for loop in loops:
            del loop._can_take_part
        await reach(run, 19, without=["p3"])
        assert run.outer_step() < 21  # It has not merely skipped to the next checkpoint.

    run.network.run(main())
    assert run.violations == []
    told = [fields["message"] for _, name, event, fields in run.events if (name, event) == ("late", "warning")]
    assert any("differs on the better chain" in message for message in told), told
