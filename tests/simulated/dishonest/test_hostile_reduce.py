"""One hostile peer of four during averaging, on the simulated network.

Whatever it sends on its streams, it is refused within the bounds and named, and the others complete the same round with
the mean over the actual contributors.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from atoll.protocol.averaging import all_reduce as reduce
from atoll.protocol.averaging.all_reduce import PROTOCOL, Hello
from atoll.protocol.averaging.reducer import Reducer
from atoll.protocol.averaging.reducing import presence
from atoll.protocol.averaging.reducing.averages import Averages
from atoll.protocol.averaging.reducing.reassignment import MAX_REDUCED
from atoll.protocol.averaging.roster_builder import Calling, make_roster
from atoll.protocol.averaging.round import Round
from atoll.protocol.base.errors import StreamClosed
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.wire.control_messages import Reassign
from atoll.protocol.wire.messages import Member, Partition, Roster, encode, hash_of
from atoll.protocol.wire.transport import Stream
from tests.sim.host import SimTransport
from tests.support.patching import override

from ...hostile import (
    HONEST,
    HOSTILE,
    MEMBER,
    REDUCER,
    Case,
    as_many_stories_as_members,
    at_random,
    overstate,
    seal_heavily,
)
from ..support.attacked import LIMIT, Attacked, check_honest_whole, completed_without, refused_by
from ..swarm import Swarm, manifest, round_of

pytestmark = pytest.mark.slow


@pytest.mark.long_after(1)
@pytest.mark.parametrize("case", MEMBER, ids=lambda case: case.name)
def test_a_round_completes_without_a_hostile_member(
    case: Case, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    completed_without(case, Attacked(tmp_path, monkeypatch))


@pytest.mark.long_after(1)
@pytest.mark.parametrize("case", REDUCER, ids=lambda case: case.name)
def test_a_round_completes_without_a_hostile_reducer(
    case: Case, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    completed_without(case, Attacked(tmp_path, monkeypatch))


def test_a_reducer_that_sends_conflicting_averages_is_named_and_the_run_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody can know who lies, so that roster ends void; both suspects are named, and those who saw it give this
    reducer no part on that base: the next rosters commit."""
    swarm = Attacked(tmp_path, monkeypatch)
    case = Case(as_many_stories_as_members, "one of the two lies")
    swarm.play(case, rounds=2)
    suspects = {
        fields["peer"]
        for _, name, fields in swarm.named("refused")
        if name in HONEST and "one of the" in fields["reason"]
    }
    assert swarm.ids[HOSTILE] in suspects
    void = {fields["roster"] for _, name, fields in swarm.named("void") if name in HONEST}
    assert swarm.attack.rosters[0] in void
    assert len(swarm.commits) >= 4


@pytest.mark.long
def test_a_reducer_that_always_stalls_soon_gets_no_partition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each coordinator has seen it fail, and gives it nothing to reduce for 4, 8, 16 commits."""
    swarm = Attacked(tmp_path, monkeypatch)

    async def main() -> None:
        swarm.attack.case, swarm.attack.once = next(case for case in REDUCER if "stall" in case.name), False
        while len(swarm.commits) < 16 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    assert swarm.violations == []
    seals = [commit.body.roster for commit in swarm.commits.values() if commit.body.chunks]
    assert len(seals) >= 14
    given = [any(seal.members[p.reducer].peer == swarm.ids[HOSTILE] for p in seal.parts) for seal in seals]
    led = [seal.coordinator == swarm.ids[HOSTILE] for seal in seals]
    assert given[0]
    assert sum(g for g, own in zip(given, led, strict=True) if not own) <= len(HONEST) + 1
    assert all(any(member.peer == swarm.ids[HOSTILE] for member in seal.members) for seal in seals)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("as_member", [True, False], ids=["member", "reducer"])
@pytest.mark.parametrize("seed", range(2))
def test_random_data_on_round_streams_gets_no_honest_peer_blamed(
    seed: int, as_member: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever it sends, nothing breaks, and no honest peer is held to be hostile."""
    swarm = Attacked(tmp_path, monkeypatch)
    swarm.play(at_random(seed, as_member=as_member), rounds=3)
    assert len(swarm.attack.rosters) == 3
    assert len(swarm.commits) >= 4
    blamed = [
        fields
        for _, name, fields in swarm.named("refused")
        if name in HONEST and fields["peer"] != swarm.ids[HOSTILE] and "one of the two" not in fields["reason"]
    ]
    assert [fields for fields in blamed if fields["fault"] == "hostile"] == []


def test_a_member_with_a_weight_above_the_cap_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Above the manifest's cap it is not taken into the roster, and said why; the others go on without it."""
    swarm = Attacked(tmp_path, monkeypatch)

    async def main() -> None:
        while len(swarm.commits) < 2 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)
        overstate(swarm.life(HOSTILE).peer, 100)
        while len(swarm.commits) < 6 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    assert swarm.violations == []
    cap = swarm.manifest.round.weight_cap
    weights = [m.weight for c in swarm.commits.values() for m in c.body.roster.members if m.peer == swarm.ids[HOSTILE]]
    assert max(weights) <= cap
    refused = [(name, fields) for _, name, fields in swarm.named("refused") if name in HONEST]
    assert {fields["peer"] for _, fields in refused} == {swarm.ids[HOSTILE]}
    # Whoever coordinates refuses the entry; when that is the hostile peer, everyone refuses its seal.
    assert all(f"the limit is {cap}" in f["reason"] or f"above the cap {cap}" in f["reason"] for _, f in refused)
    assert len(swarm.commits) >= 6


def test_a_roster_that_overstates_its_coordinators_weight_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its seal is signed, so it is its own; the members refuse it and the next in order calls, without a long wait."""
    swarm = Attacked(tmp_path, monkeypatch)

    async def main() -> None:
        while len(swarm.commits) < 2 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)
        seal_heavily(swarm.life(HOSTILE).peer, 100, monkeypatch)
        blamed: list[Any] = []
        while not blamed and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)
            blamed = [f for _, name, f in swarm.named("refused") if name in HONEST]
        began, count = swarm.network.loop.time(), len(swarm.commits)
        assert {f["peer"] for f in blamed} == {swarm.ids[HOSTILE]}
        assert "above the cap" in blamed[0]["reason"]
        while len(swarm.commits) == count and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)
        # Grace and quorum hold already: a call and a round of three, as of any other.
        assert swarm.network.loop.time() - began < 2 * swarm.manifest.round.silence

    swarm.network.run(main())
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize("codec", ["float16", "int8", "int4", "int2", "sparse", "lowrank"])
def test_an_aborted_round_restores_residuals_and_loses_no_samples(codec: str) -> None:
    """Everybody is cut off from everybody in a round: it ends void. Residuals are as before the freeze, no sample is
    lost, and the next commit brings what the void one would have brought, and what was trained since."""
    swarm = Swarm(manifest(budget={"rounds": 40}, round={"quorum": 3}, codec={"name": codec}), seed=1)
    for name in HONEST:
        swarm.add(name)
    void: dict[str, str] = {}
    residuals: dict[tuple[str, str], bytes] = {}
    cut: list[Any] = []

    def hook(name: str, event: str, fields: dict[str, Any]) -> None:
        residual = swarm.life(name).peer.replica.residual
        if event == "seal" and len(swarm.commits) == 3:
            assert residual is not None
            residuals[(name, fields["roster"])] = residual.tobytes()
            if len(residuals) == 3 and not cut:
                cut.extend(swarm.network.isolate(other) for other in HONEST)
        if event == "void" and fields["roster"]:
            void[name] = fields["roster"]
            assert residual is not None
            assert residual.tobytes() == residuals[(name, fields["roster"])]

    swarm.hooks.append(hook)

    async def main() -> None:
        while len(void) < 3 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)
        swarm.network.heal()
        while len(swarm.commits) < 5 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    assert swarm.violations == []
    assert len(set(void.values())) == 1
    assert any(residual.strip(b"\0") for residual in residuals.values())
    after = next(commit for commit in swarm.commits.values() if len(swarm.chain(hash_of(commit.body))) == 4)
    roster = hash_of(after.body.roster).hex()
    for member in after.body.roster.members:
        name = next(name for name, host in swarm.hosts.items() if host.peer_id == member.peer)
        before, now = (
            [unit for span in swarm.contributions[(name, which)].units for unit in span]
            for which in (void[name], roster)
        )
        assert now[: len(before)] == before
        assert member.weight == 10 * len(now)


def test_a_non_member_that_knows_the_roster_is_refused() -> None:
    """It knows the seal, and is not in it: refused at once, by whoever is in that round and whoever is not yet."""
    swarm = Swarm(manifest(budget={"rounds": 6}, round={"quorum": 3}), seed=1)
    for name in HONEST:
        swarm.add(name)
    outsider = swarm.network.host("outsider")

    async def intrude(transport: SimTransport, hello: Hello) -> None:
        for name in HONEST:
            stream = await transport.open(swarm.hosts[name].peer_id, PROTOCOL, timeout=5.0)
            await stream.send(encode(hello))
            with pytest.raises(StreamClosed):
                await stream.receive()
            await stream.close()

    intruding: list[asyncio.Task[None]] = []

    async def main() -> None:
        while not all(swarm.life(name).done for name in HONEST) and swarm.network.loop.time() < LIMIT:
            current = round_of(swarm.life("p0").peer)
            if current is not None and current.roster.parts and not intruding:
                part = current.roster.parts[0]
                hello = Hello(current.roster, current.state.signature, part.first, part.count, part.first)
                intruding.append(outsider.run(lambda transport, hello=hello: intrude(transport, hello)))
            await asyncio.sleep(0.01)

    swarm.network.run(main())
    assert [task.exception() for task in intruding] == [None]
    assert swarm.violations == []
    refused = [(name, fields["peer"], fields["fault"]) for _, name, fields in swarm.named("refused")]
    assert sorted(refused) == [(name, "sim-outsider", "hostile") for name in HONEST]


@pytest.mark.long_after(1)
@pytest.mark.parametrize("role", ["member", "reducer"])
def test_a_peer_that_sends_each_chunk_just_before_the_timeout_is_dropped(
    role: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody is silent for T, and yet the round would be over before the part is: it is done without that peer in time
    for the others, on links where the transfer takes four times T."""
    rate = 30e3
    rules = {"budget": {"rounds": 1}, "state": {"chunk": 1024}}
    swarm = Swarm(manifest(parameters=3 * 60 * 1024, **rules), seed=1, bandwidth=rate)
    for name in HONEST:
        swarm.add(name)
    slow = swarm.hosts["p2"].peer_id
    exchange, accept = reduce.exchange, Reducer.accept

    def delay(stream: Stream, kind: int) -> None:
        send, sent = stream.send, [0]

        async def late(*parts: bytes | bytearray | memoryview) -> None:
            if bytes(parts[0])[:1] == bytes([kind]):
                sent[0] += 1
                await asyncio.sleep(0.8 * 2.0 * (sent[0] > 1))
            await send(*parts)

        override(stream, "send", late)

    async def contribute(stream: Stream, *args: Any, transport: SimTransport, **more: Any) -> None:
        if role == "member" and transport.peer_id == slow:
            delay(stream, reduce.CONTRIBUTION)
        await exchange(stream, *args, transport=transport, **more)

    async def average(self: Reducer, member: int, stream: Stream, *args: Any) -> None:
        if role == "reducer" and self._transport.peer_id == slow:
            delay(stream, reduce.AVERAGE)
        await accept(self, member, stream, *args)

    monkeypatch.setattr("atoll.protocol.averaging.reducing.partition_work.exchange", contribute)
    monkeypatch.setattr(Reducer, "accept", average)

    async def main() -> None:
        await asyncio.sleep(0.001)
        for name in HONEST:
            swarm.life(name).peer.rates.probed(rate, rate, 0.0)
        while not all(swarm.life(name).done for name in HONEST) and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert swarm.violations == []
    assert swarm.named("void") == []
    assert len(swarm.commits) == 2
    seconds = swarm.commit_times()[1] - swarm.commit_times()[0]
    assert seconds < 3 * 8.0, "a reducer may take three times the transfer, and the deadline has room for four"
    named = {(fields["peer"], fields["fault"]) for _, _, fields in swarm.named("refused")}
    leads = swarm.named("seal")[-1][2]["coordinator"] == slow
    assert named == {(slow, "slow")} or (leads and role == "reducer" and not named), "who leads does not name itself"


def hold_back(stream: Stream, kind: int, before: Callable[[int], Awaitable[None]]) -> None:
    """Whatever a stream carries of a kind waits for ``before``, which is told how many frames of it went out."""
    send, sent = stream.send, [0]

    async def late(*parts: bytes | bytearray | memoryview) -> None:
        if bytes(parts[0])[:1] == bytes([kind]):
            await before(sent[0])
            sent[0] += 1
        await send(*parts)

    override(stream, "send", late)


@pytest.mark.long
def test_two_members_that_take_turns_stalling_a_reducer_are_both_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each for less than T: together they would use up the time of the others, whose reducer then seemed to stand
    still."""
    names, hostile = [f"p{i}" for i in range(5)], ["p3", "p4"]
    swarm = Swarm(manifest(parameters=100 * 128, budget={"rounds": 40}, round={"quorum": 3}), seed=1)
    for name in names:
        swarm.add(name)
    exchange, loop, silence = reduce.exchange, swarm.network.loop, swarm.manifest.round.silence
    attacked: set[int] = set()

    async def contribute(stream: Stream, hello: Hello, *args: Any, transport: SimTransport, **more: Any) -> None:
        name, seal, began = swarm.name_of(transport.peer_id), hello.roster, loop.time()
        others = [m.peer for m in seal.members if swarm.name_of(m.peer) not in hostile and m.peer != seal.coordinator]
        if len(swarm.commits) > 1 and name in hostile and stream.peer == others[0]:
            attacked.add(seal.round)
            turn = hostile.index(name)

            async def before(count: int) -> None:
                if count == turn:
                    await asyncio.sleep(began + 0.95 * silence * (turn + 1) - loop.time())
                elif count > 1:
                    await asyncio.sleep(100 * silence)

            hold_back(stream, reduce.CONTRIBUTION, before)
        await exchange(stream, hello, *args, transport=transport, **more)

    monkeypatch.setattr("atoll.protocol.averaging.reducing.partition_work.exchange", contribute)

    async def main() -> None:
        while len(swarm.commits) < 4 and loop.time() < LIMIT:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    assert swarm.violations == []
    assert attacked
    assert refused_by(swarm, names[:3]) == set(hostile)
    check_honest_whole(swarm, names[:3])


@pytest.mark.long
def test_a_reducer_that_stalls_and_then_delays_its_successor_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """The part is begun anew late: were it waited for until the cut-off, the others' chunks would miss that, too."""
    rate = 16e6
    rules = {"budget": {"rounds": 40}, "state": {"chunk": 8192}, "round": {"quorum": 3}}
    swarm = Swarm(manifest(parameters=4 * 32 * 8192, **rules), seed=1, bandwidth=rate, latency=0.0005, window=16384)
    for name in [*HONEST, HOSTILE]:
        swarm.add(name)
    hostile, loop = swarm.hosts[HOSTILE].peer_id, swarm.network.loop
    exchange, accept = reduce.exchange, Reducer.accept

    async def never(count: int) -> None:
        await asyncio.sleep(LIMIT)

    async def contribute(stream: Stream, hello: Hello, *args: Any, transport: SimTransport, **more: Any) -> None:
        sealed = {(p.first, p.count): hello.roster.members[p.reducer].peer for p in hello.roster.parts}
        if transport.peer_id == hostile and sealed.get((hello.first, hello.count)) != stream.peer:
            hold_back(stream, reduce.CONTRIBUTION, never)
        await exchange(stream, hello, *args, transport=transport, **more)

    async def average(self: Reducer, member: int, stream: Stream, hello: Hello, *args: Any) -> None:
        if self._transport.peer_id == hostile and hello.roster.coordinator != hostile:
            hold_back(stream, reduce.AVERAGE, never)
        await accept(self, member, stream, hello, *args)

    monkeypatch.setattr("atoll.protocol.averaging.reducing.partition_work.exchange", contribute)
    monkeypatch.setattr(Reducer, "accept", average)

    async def main() -> None:
        await asyncio.sleep(0.001)
        for name in swarm.hosts:
            swarm.life(name).peer.rates.probed(rate, rate, 0.0)
        while not swarm.named("reassign") and loop.time() < LIMIT:
            await asyncio.sleep(0.1)
        count = len(swarm.commits)
        while len(swarm.commits) == count and loop.time() < LIMIT:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    assert swarm.violations == []
    assert swarm.named("reassign")
    assert refused_by(swarm, HONEST) == {HOSTILE}
    check_honest_whole(swarm, HONEST)


@pytest.mark.parametrize("late", [1, 2])
def test_a_member_given_less_than_the_failure_timeout_is_not_blamed(
    late: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The successor of a reducer that stood still has T/2 at most until the cut-off. Honest members on a busy machine,
    which missed that, were named as slow: one for its pace, two at the cut-off."""
    # The hostile peer leads last. Earlier, it would propose its own averages before the cut-off, and nobody is late.
    monkeypatch.setattr(presence, "rank", lambda run, base, peer: peer.encode())
    swarm = Attacked(tmp_path, monkeypatch)
    exchange, slow = reduce.exchange, list[str]()

    async def busy(count: int) -> None:
        await asyncio.sleep(0.6 * swarm.manifest.round.silence)

    async def contribute(stream: Stream, hello: Hello, *args: Any, transport: SimTransport, **more: Any) -> None:
        sealed = {(p.first, p.count): hello.roster.members[p.reducer].peer for p in hello.roster.parts}
        anew = sealed.get((hello.first, hello.count)) != stream.peer
        if anew and transport.host.name in HONEST and len(slow) < late:
            slow.append(transport.peer_id)
            hold_back(stream, reduce.CONTRIBUTION, busy)
        await exchange(stream, hello, *args, transport=transport, **more)

    monkeypatch.setattr("atoll.protocol.averaging.reducing.partition_work.exchange", contribute)
    swarm.play(next(case for case in REDUCER if case.name == "close_after_half"))
    assert swarm.violations == []
    assert refused_by(swarm, HONEST) == {HOSTILE}
    warnings = " ".join(fields["message"] for _, _, fields in swarm.named("warning"))
    assert len(slow) == late
    assert all(f"goes on without {peer}" in warnings for peer in slow)


@pytest.mark.long
def test_repeated_reassignments_do_not_accumulate_averages_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each time to another average: nobody keeps more than two of a chunk, and those that are proposed."""
    swarm = Swarm(manifest(parameters=40 * 128, budget={"rounds": 40}, round={"quorum": 3}), seed=1)
    for name in [*HONEST, HOSTILE]:
        swarm.add(name)
    hostile, most, given = swarm.hosts[HOSTILE].peer_id, [0], [0]
    average, add = Reducer._average, Averages.add

    class Again(Round):
        async def _lead(self) -> None:
            if not (self.services.transport.peer_id == hostile == self.roster.coordinator and self.roster.parts):
                await super()._lead()
                return
            while not self.outcome.done():
                await asyncio.sleep(self.state.silence / 10)
                if not self.reducing:
                    given[0] += 1
                    whole = Partition(self.me, 0, len(self.state.averages.chunks))
                    message = Reassign(self.roster_id, self.reassigner.generation + 1, [whole])
                    self.services.messenger.post_all(self.peers, message)
                    self.reassigner._apply(message)

    def counting(averages: Averages, *arguments: Any) -> None:
        add(averages, *arguments)
        most[0] = max(most[0], len(averages.held) - 2 * len(averages.chunks))

    def another(self: Reducer, index: int, inside: list[int]) -> Any:
        if self._transport.peer_id == hostile and inside:
            self._aggregator._sums[index] *= np.float32(1 + given[0] / 100)
        return average(self, index, inside)

    monkeypatch.setattr("atoll.protocol.engine.rounds.round_runner.Round", Again)
    monkeypatch.setattr(Reducer, "_average", another)
    monkeypatch.setattr(Averages, "add", counting)

    async def main() -> None:
        while given[0] < 8 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)
        count = len(swarm.commits)
        while len(swarm.commits) < count + 2 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    assert [sentence for sentence in swarm.violations if "mean off" not in sentence] == []
    assert given[0] >= 8
    assert most[0] <= 40, "one version that is proposed"


@pytest.mark.long
def test_a_roster_that_gives_one_reducer_too_many_partitions_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """The honest could not bring it their contributions, and would be named for it."""
    rules = {"budget": {"rounds": 40}, "round": {"quorum": 3}}
    swarm = Swarm(manifest(parameters=256 * 64, state={"chunk": 64}, **rules), seed=1, latency=0.005)
    for name in [*HONEST, HOSTILE]:
        swarm.add(name)

    def crowding(calling: Calling, own: Member, **rest: Any) -> Roster:
        seal = make_roster(calling, own, **rest)
        if seal.coordinator != swarm.hosts[HOSTILE].peer_id or not seal.parts:
            return seal
        victim = next(i for i, member in enumerate(seal.members) if swarm.name_of(member.peer) in HONEST)
        return msgspec.structs.replace(seal, parts=[Partition(victim, index, 1) for index in range(256)])

    monkeypatch.setattr("atoll.protocol.engine.matchmaking.coordinator.make_roster", crowding)

    async def main() -> None:
        while not swarm.named("refused") and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)
        count = len(swarm.commits)
        while len(swarm.commits) == count and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    assert swarm.violations == []
    assert refused_by(swarm, HONEST) == {HOSTILE}
    assert [name for _, name, _ in swarm.named("void") if name in HONEST] == []


@pytest.mark.long
def test_uniformly_slow_links_get_at_most_half_of_the_members_dropped() -> None:
    """Two of ten die, and the others are late, most of all in turns: that is the links, and nobody's fault."""
    rate, names = 60e3, [f"p{i}" for i in range(10)]
    rules = {"budget": {"rounds": 3}, "state": {"chunk": 1024}, "round": {"quorum": 10, "max_group": 10}}
    swarm = Swarm(manifest(parameters=10 * 40 * 1024, **rules), seed=1, bandwidth=rate)
    for name in names:
        swarm.add(name)

    def hook(name: str, event: str, fields: dict[str, Any]) -> None:
        loop = swarm.network.loop
        if event == "seal" and fields["deadline"] > 20.0 and not swarm.named("death"):  # one that averages
            swarm.events.append((loop.time(), "", "death", {}))
            # A hash chooses the coordinator. It takes over both partitions of the dead, and with one of the slower
            # links it would miss the deadline, so it keeps the fastest.
            coordinator = swarm.name_of(fields["coordinator"])
            others = [other for other in names if other != coordinator]
            for index, other in enumerate([coordinator, *others]):
                slow = rate / (1.5 + 0.1 * index)
                swarm.hosts[other].bandwidth(upload=slow, download=slow)
            for after, other in zip((0.05, 1.9), others, strict=False):
                loop.call_later(after, swarm.hosts[other].crash, True)

    swarm.hooks.append(hook)

    async def main() -> None:
        await asyncio.sleep(0.001)
        for name in names:
            swarm.life(name).peer.rates.probed(rate, rate, 0.0)
        while not any(c.body.chunks for c in swarm.commits.values()) and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert swarm.violations == []
    counts = [len(members_in(e.contributors, 10)) for commit in swarm.commits.values() for e in commit.body.chunks]
    assert len(counts) == 400
    # The limit is on leaving members out for their pace. A reassigned partition starts on links that are full, where
    # any number of members can miss the timeout for its first chunk.
    parts = [part for _, _, fields in swarm.named("reassign") for part in fields["parts"]]
    reassigned = {index for _, first, count in parts for index in range(first, first + count)}
    kept = [count for index, count in enumerate(counts) if index not in reassigned]
    assert len(kept) >= 200
    assert any("in time to finish the partition" in fields["reason"] for _, _, fields in swarm.named("refused"))
    assert min(kept) >= 6, "at most four of a reducer's nine others were left out"


@pytest.mark.long
def test_a_reassignment_that_gives_one_reducer_too_many_partitions_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    names = [*HONEST, HOSTILE, "p4"]
    swarm = Swarm(manifest(parameters=100 * 128, budget={"rounds": 40}, round={"quorum": 3}), seed=1)
    for name in names:
        swarm.add(name)
    hostile = swarm.hosts[HOSTILE].peer_id

    class Crowding(Round):
        async def _lead(self) -> None:
            if self.services.transport.peer_id == hostile == self.roster.coordinator and self.roster.parts:
                victim = next(i for i, peer in enumerate(self.peers) if peer != hostile)
                parts = [Partition(victim, index, 1) for index in range(MAX_REDUCED + 1)]
                self.services.messenger.post_all(
                    self.peers, Reassign(self.roster_id, self.reassigner.generation + 1, parts)
                )
            await super()._lead()

    monkeypatch.setattr("atoll.protocol.engine.rounds.round_runner.Round", Crowding)

    async def main() -> None:
        while not swarm.named("refused") and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)
        count = len(swarm.commits)
        while len(swarm.commits) < count + 2 and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    assert swarm.violations == []
    reasons = {(swarm.name_of(f["peer"]), f["reason"]) for _, name, f in swarm.named("refused") if name != HOSTILE}
    assert (HOSTILE, f"a reassignment that gives one reducer more than {MAX_REDUCED} parts") in reasons
    assert {name for name, _ in reasons} == {HOSTILE}
