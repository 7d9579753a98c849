"""Concurrent rounds of several fragments on the simulated network: exact results, ordered commits and no idle time."""

import asyncio
from itertools import pairwise
from typing import Any

import msgspec
import numpy as np
import pytest

from atoll.protocol.averaging.all_reduce import Progress
from atoll.protocol.averaging.reducing.partition_work import PartitionWork
from atoll.protocol.averaging.round import Round
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.errors import PeerMisbehaved, RoundAborted
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.commits import check_body, check_child, check_roster, make_body, parent_of, position_of
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.rules.round_slots import slot_of
from atoll.protocol.wire.control_messages import Invite
from atoll.protocol.wire.messages import Body, Commit, Head, Member, Partition, Roster, Vote, hash_of, vote_bytes
from atoll.protocol.wire.transport import PeerId
from tests.support.patching import override

from ...rounds_in_flight import InFlight, measure
from ...sim.signer import FastSigner
from ..faults import Chaos
from ..island import SimulatedIsland
from ..support.plain_training import ALL, PLAIN, island_of, trained, trained_steps
from ..support.small_swarms import build, run
from ..swarm import Swarm, manifest, start_params

pytestmark = pytest.mark.slow


def several(**changes: Any) -> dict[str, Any]:
    """Sections of a manifest of three fragments with a round every 7 steps, each for up to 21."""
    changes["round"] = {"inner_steps": 21, "fragments": 3, "overlap": 21, **changes.get("round", {})}
    return changes


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("merge", "tau"), [("carry", 14), ("carry", 21), ("eager", 14), ("delay", 14)])
@pytest.mark.parametrize("aborted", [0.0, 0.4])
def test_one_trainer_with_a_plain_outer_step_equals_local_training(
    monkeypatch: pytest.MonkeyPatch, merge: str, tau: int, aborted: float
) -> None:
    """As with one round in flight, on a network on which a round takes longer than it is to the next."""
    if merge == "delay":
        monkeypatch.setattr(SimulatedIsland, "pull", 0.0)
    rules = {"quorum": 1, "overlap": tau, "merge": merge, "silence": 2.0}
    rules |= {"eager": 1.0} if merge == "eager" else {}
    # The run id orders the coordinators. With a few ids, so short a run never has three rounds in flight.
    settings = manifest(**several(round=rules, budget={"rounds": 5}, **PLAIN)).replace(name="one trainer")
    swarm = Swarm(settings, latency=0.25, steps={"p1": 3000.0})
    finish, dice, drawn = Round.run, np.random.default_rng(tau), dict[bytes, bool]()

    async def draw(current: Round) -> Commit:
        weighed = any(member.weight for member in current.roster.members)
        lost = drawn.setdefault(current.roster_id, weighed and bool(dice.random() < aborted))
        if lost:
            override(current.services, "obsolete", lambda: True)
        return await finish(current)

    monkeypatch.setattr(Round, "run", draw)
    flights = InFlight(swarm, "p0")
    for name in ("p0", "p1"):
        swarm.add(name)
    run(swarm, limit=900)
    island, replica = island_of(swarm, "p0"), swarm.life("p0").peer.replica
    assert swarm.best_head().outer_step == 5 * 3 + 2
    assert bool(swarm.named("void")) == any(drawn.values()) == (aborted > 0)
    assert flights.most == -(-tau * 3 // 21)
    assert island.count == island.batch * len(trained_steps(island))
    for theta in (island.local, replica.params):
        assert np.abs(theta - trained(island)).max() < 1e-6
    assert abs(replica.position.tokens - 10 * island.count) <= len(swarm.commits)
    assert swarm.life("p0").peer.contributed == replica.position.tokens


def test_rounds_overlap_and_commits_keep_their_order() -> None:
    swarm = Swarm(manifest(**several(budget={"rounds": 6})), latency=0.25)
    flights = [InFlight(swarm, f"p{index}") for index in range(3)]
    for index in range(3):
        swarm.add(f"p{index}")
    run(swarm)
    assert all(watched.most >= 2 for watched in flights)
    chain = [commit.body for commit in swarm.chain(swarm.best_head().id)]
    averaged = [body for body in chain if body.chunks]
    assert [body.fragment for body in averaged] == [step % 3 for step in range(6 * 3 + 2)]
    assert [body.outer_step for body in averaged] == list(range(1, 6 * 3 + 3))
    # Some were sealed before the commit that they stand on was there.
    assert any(body.roster.base.id != body.parent for body in averaged)
    assert all(body.outer_step == slot_of(body.roster, swarm.layout) + 1 for body in averaged)
    assert len(set(swarm.heads().values())) == 1
    assert all(len(found) == 1 for found in swarm.digests.values())
    assert swarm.loss("p0") < 0.4 * float(np.mean((start_params() - 1.0) ** 2))


@pytest.mark.long
def test_concurrent_rounds_remove_idle_time_when_rounds_outlast_their_interval() -> None:
    """Seven steps of 0.1 s from round to round, messages of 0.15 s one way: a round takes ten or eleven steps, and
    three more from its freeze to its seal. On links without a limit, and on links that are filled to a good part."""
    for link in ({"latency": 0.15}, {"latency": 0.08, "bandwidth": 600e3, "parameters": 120_000}):
        one, several_of_them = measure(7, **link), measure(21, **link)
        assert one.most == 1 < several_of_them.most
        assert 0.7 < one.seconds < 1.5 > several_of_them.seconds
        assert one.idle > 0.15
        assert several_of_them.idle < 0.01
        assert several_of_them.between < 0.65 * one.between
        assert several_of_them.link <= 1


@pytest.mark.long_after(1)
@pytest.mark.parametrize("merge", ALL)
def test_peers_agree_and_learn_with_every_merge_rule(merge: str) -> None:
    sections = several(round={"overlap": 20, "merge": merge}, budget={"rounds": 8})
    swarm = Swarm(manifest(**sections), latency=0.15)
    flights = InFlight(swarm, "p0")
    for index in range(3):
        swarm.add(f"p{index}")
    run(swarm)
    assert flights.most >= 2
    swarm.check_samples()
    assert swarm.violations == []
    assert len(set(swarm.heads().values())) == 1
    assert swarm.loss("p0") < 0.5 * float(np.mean((start_params() - 1.0) ** 2))


def test_an_aborted_round_is_retried_before_later_rounds_in_flight_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The round for one place comes to nothing while the next is in flight: that waits, and nothing of it is lost."""
    swarm = Swarm(manifest(**several(budget={"rounds": 6})), latency=0.25)
    finish, failed = Round.run, dict[str, int]()

    async def fail(current: Round) -> Commit:
        weighed = any(member.weight for member in current.roster.members)
        if weighed and current.slot == 6 and (not failed or failed.get("round") == current.roster.round):
            failed["round"] = current.roster.round
            override(current.services, "obsolete", lambda: True)
            override(current, "_abort_if_obsolete", lambda: None)

            async def later() -> None:
                await asyncio.sleep(3.0)
                current.outcome.set_exception(RoundAborted("as if the votes had split"))

            current.state.spawn(later())
        return await finish(current)

    monkeypatch.setattr(Round, "run", fail)
    for index in range(3):
        swarm.add(f"p{index}")
    run(swarm)
    averaged = [commit.body for commit in swarm.chain(swarm.best_head().id) if commit.body.chunks]
    assert [body.outer_step for body in averaged] == list(range(1, 6 * 3 + 3))
    again, behind = averaged[6], averaged[7]
    assert again.roster.round > failed["round"]
    assert behind.roster.round < again.roster.round, "it was in flight all the time"
    assert {fields["round"] for _, _, fields in swarm.named("void")} == {failed["round"]}


@pytest.mark.long
def test_an_aborted_round_can_commit_late_while_another_is_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Swarm(manifest(**several(budget={"rounds": 6})), latency=0.25)
    finish, failed = Round.run, set[str]()

    async def miss(current: Round) -> Commit:
        commit = await finish(current)
        if current.slot == 7:
            failed.add(str(current.services.transport.peer_id))
            raise RoundAborted("as if the commit had not come")
        return commit

    monkeypatch.setattr(Round, "run", miss)
    for index in range(3):
        swarm.add(f"p{index}")
    run(swarm)
    assert len(failed) == 3
    voids = {fields["roster"] for _, _, fields in swarm.named("void")}
    late = [c for c in swarm.chain(swarm.best_head().id) if swarm.commit_rosters[hash_of(c.body)].hex() in voids]
    assert [commit.body.outer_step for commit in late] == [8]
    swarm.check_samples()
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize("merge", ["carry", "delay"])
def test_a_trainer_that_dies_applying_a_commit_recovers_with_rounds_in_flight(merge: str) -> None:
    swarm = Swarm(manifest(**several(round={"merge": merge}, budget={"rounds": 6})), latency=0.25)
    flights = InFlight(swarm, "p1")
    aloft: list[int] = []

    def die(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p1" and event == "seal" and len(flights.aloft) >= 2 and not aloft:
            aloft.append(len(flights.aloft))
            island_of(swarm, "p1").fail_next = True

    swarm.hooks.append(die)
    for index in range(3):
        swarm.add(f"p{index}")
    run(swarm)
    assert aloft
    assert any("are lost" in f["message"] or "not hand over" in f["message"] for _, _, f in swarm.named("warning"))
    assert np.isfinite(island_of(swarm, "p1").local).all()
    late = [f for _, name, f in swarm.named("commit") if name == "p1" and f["outer_step"] > 12]
    assert any(fields["contributors"].get("sim-p1") == 1 for fields in late)
    swarm.check_samples()
    assert swarm.violations == []


@pytest.mark.long
def test_a_member_left_out_of_a_commit_keeps_its_residual_if_its_trainer_dies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It dies while its parameters are moved, with another round in flight, into whose averages nothing of it comes."""
    swarm = Swarm(manifest(**several(budget={"rounds": 6})), latency=0.25)
    exchange, move, residuals = PartitionWork._exchange, SimulatedIsland.move, list[tuple[float, bytes]]()

    async def miss(work: PartitionWork, part: Partition, progress: Progress) -> None:
        if swarm.name_of(work._state.services.transport.peer_id) == "p2" and work._state.slot == 8:
            await asyncio.sleep(60.0)
        if work._state.slot == 7:
            await asyncio.sleep(1.0)  # so that the next round is sealed before this one commits
        await exchange(work, part, progress)

    async def die(island: SimulatedIsland, *args: Any, **options: Any) -> Snapshot:
        if island is island_of(swarm, "p2"):
            island.fail_next = [flight.slot for flight in swarm.life("p2").peer._flights][:2] == [7, 8]
        return await move(island, *args, **options)

    monkeypatch.setattr(PartitionWork, "_exchange", miss)
    monkeypatch.setattr(SimulatedIsland, "move", die)

    def look(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p2" and event == "commit" and fields["outer_step"] in (8, 9):
            residual, part = swarm.life("p2").peer.replica.residual, swarm.layout.fragment(8 % 3)
            assert residual is not None
            kept = b"".join(residual[stretch].tobytes() for stretch in part.stretches())
            residuals.append((fields["contributors"]["sim-p2"], kept))

    swarm.hooks.append(look)
    for index in range(3):
        swarm.add(f"p{index}", reachable=index != 2)
    run(swarm)
    assert any("are lost" in fields["message"] for _, name, fields in swarm.named("warning") if name == "p2")
    (averaged, before), (left_out, after) = residuals
    assert (averaged, left_out) == (1, 0)
    assert before.strip(b"\0")
    assert after == before


@pytest.mark.long_after(1)
@pytest.mark.parametrize("victim", ["coordinator", "member"])
def test_a_crash_with_rounds_in_flight_delays_commits_within_the_bound(victim: str) -> None:
    swarm = Swarm(manifest(**several(budget={"rounds": 6})), latency=0.15, seed=3)
    struck: list[str] = []

    def strike(name: str, event: str, fields: dict[str, Any]) -> None:
        if event == "seal" and fields["round"] >= 8 and not struck:
            others = [m.removeprefix("sim-") for m in fields["members"] if m != fields["coordinator"]]
            struck.append(fields["coordinator"].removeprefix("sim-") if victim == "coordinator" else others[0])
            loop = swarm.network.loop
            loop.kernel_at(loop.time() + 0.05, swarm.crash, struck[0])

    swarm.hooks.append(strike)
    for index in range(4):
        swarm.add(f"p{index}")

    async def main() -> None:
        while not struck:
            await asyncio.sleep(0.05)
        while not all(swarm.life(n).done for n in swarm.hosts if n != struck[0]) and swarm.network.loop.time() < 300:
            await asyncio.sleep(0.5)
        assert all(swarm.life(n).done for n in swarm.hosts if n != struck[0])

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    voids = len({fields["roster"] for _, _, fields in swarm.named("void")})
    deadline = max(fields["deadline"] for _, _, fields in swarm.named("seal"))
    times = swarm.commit_times()
    assert max(b - a for a, b in pairwise(times)) <= (voids + 1) * (deadline + 6.0) + 3.0


@pytest.mark.long
def test_new_and_restarted_peers_contribute_to_every_fragment() -> None:
    swarm = Swarm(manifest(**several(budget={"rounds": 9})), latency=0.15)

    def join(name: str, event: str, fields: dict[str, Any]) -> None:
        loop = swarm.network.loop
        if event == "commit" and fields["outer_step"] == 10 and "late" not in swarm.hosts:
            swarm.hosts["late"] = swarm.hosts["p0"]  # taken, until it is really added
            loop.kernel_at(loop.time(), swarm.add, "late")
        if (name, event) == ("p1", "commit") and fields["outer_step"] == 8 and len(swarm.lives["p1"]) == 1:
            loop.kernel_at(loop.time() + 0.3, swarm.restart, "p1")

    swarm.hooks.append(join)
    for index in range(3):
        swarm.add(f"p{index}")
    run(swarm, names=["p0", "p1", "p2"])
    for late in ("late", "p1"):
        found = {
            f["fragment"]
            for _, _, f in swarm.named("commit")
            if f["outer_step"] > 12 and f["contributors"].get(f"sim-{late}", 0) > 0
        }
        assert found == {0, 1, 2}
    swarm.check_samples()
    assert swarm.violations == []
    assert len(set(swarm.heads().values())) == 1


def check_both(body: Body, parent: Position, rules: Manifest, layout: ChunkLayout) -> None:
    check_body(body, rules, layout)
    check_child(body, parent, rules, layout)


def test_messages_for_an_invalid_outer_step_slot_or_parent_are_refused() -> None:
    """Calls, seals and bodies for a place that is not to be had, or with a parent that cannot be theirs."""
    sections = several(round={"overlap": 14}, budget={"rounds": 4})
    swarm = Swarm(manifest(**sections), latency=0.25)
    sent: list[int] = []

    def lie(name: str, event: str, fields: dict[str, Any]) -> None:
        if (name, event) == ("p0", "commit") and fields["outer_step"] in (4, 5):
            peer = swarm.life("p0").peer
            fragment = (peer.head.outer_step + 2) % 3 if not sent else 2**62
            sent.append(fragment)
            call = Invite(bytes(16), peer.head.round + 1, fragment, peer.head, False)
            peer.messenger.post(swarm.hosts["p1"].peer_id, call)

    swarm.hooks.append(lie)
    for index in range(2):
        swarm.add(f"p{index}")
    run(swarm)
    assert len(sent) == 2
    refused = [f["reason"] for _, name, f in swarm.named("refused") if name == "p1" and "a call for" in f["reason"]]
    assert len(refused) >= 1

    rules, layout = swarm.manifest, swarm.layout
    commits = swarm.chain(swarm.best_head().id)
    ahead = next(i for i, c in enumerate(commits) if c.body.chunks and c.body.roster.base.id != c.body.parent)
    body, parent = commits[ahead].body, position_of(commits[ahead - 1].body, hash_of(commits[ahead - 1].body))
    check_child(body, parent, rules, layout)
    assert parent_of(body, rules, layout) == parent.head
    due = body.roster.base.outer_step % 3
    for fragment in ((due + 2) % 3, 3, 2**62):
        wrong = msgspec.structs.replace(body.roster, fragment=fragment)
        with pytest.raises(PeerMisbehaved, match=f"fragment {fragment} where {due} is due, or one of 1 after it"):
            check_roster(wrong, rules, layout)
    with pytest.raises(PeerMisbehaved, match="is due"):
        check_roster(msgspec.structs.replace(body.roster, leases=True), rules, layout)
    for change in (
        {"height": body.height + 1},
        {"height": body.roster.base.height + 1},
        {"outer_step": body.outer_step + 1},
        {"parent": body.roster.base.id},
        {"weight": 0},
        {"round": body.round + 1},
    ):
        with pytest.raises(PeerMisbehaved):
            check_both(msgspec.structs.replace(body, **change), parent, rules, layout)
    # From the last regular round on there is one at a time.
    last = msgspec.structs.replace(body.roster.base, outer_step=rules.regular_steps - 2)
    wrong = msgspec.structs.replace(body.roster, base=last, fragment=(rules.regular_steps - 1) % 3)
    with pytest.raises(PeerMisbehaved, match="is due"):
        check_roster(wrong, rules, layout)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("left", [0, 1])
def test_the_run_finishes_when_peers_restart_during_its_final_rounds(left: int) -> None:
    swarm = build(2, **several(budget={"rounds": 3}))

    def strike(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p0" and event == "commit" and fields["outer_step"] == 9 and len(swarm.lives["p0"]) == 1:
            loop = swarm.network.loop
            for victim in ["p0", "p1"][: 2 - left % 2]:
                loop.kernel_at(loop.time() + 0.01 * left, swarm.restart, victim)

    swarm.hooks.append(strike)
    run(swarm, limit=600)
    assert swarm.best_head().outer_step == 3 * 3 + 2
    swarm.check_samples()
    assert swarm.violations == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    merge = ALL[seed % len(ALL)]
    sections = several(round={"overlap": [21, 14, 20][seed % 3], "merge": merge}, budget={"rounds": 6})
    swarm = Swarm(manifest(**sections), seed=seed, latency=[0.02, 0.15][seed % 2])
    for index in range(4 + seed % 3):
        swarm.add(f"p{index}")
    swarm.add("archive", trains=False)
    chaos = Chaos(swarm, seed, every=4.0)
    run(swarm, limit=900)
    assert len(swarm.commits) >= 6 * 3 + 2
    assert chaos.log
    for lives in swarm.lives.values():
        island = lives[-1].island
        assert island is None or np.isfinite(island.local).all()


@pytest.mark.long
def test_a_member_that_never_votes_delays_the_next_slot_within_the_bound(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """However many rounds have followed one another without a pause before, each sealed less than 2T after the last."""
    swarm = Swarm(manifest(**several(budget={"rounds": 24})), latency=0.25)
    finish, mute = Round.run, set[str]()
    flights = InFlight(swarm, "p0")

    async def keep_silent(current: Round) -> Commit:
        if str(current.services.transport.peer_id) == "sim-p1" and current.slot >= 50 and not swarm.named("void"):
            mute.add(current.roster_id.hex())
            override(current.services, "obsolete", lambda: True)  # it goes on pinging
        return await finish(current)

    monkeypatch.setattr(Round, "run", keep_silent)
    for name in ("p0", "p1"):
        swarm.add(name)
    run(swarm, limit=900)
    rules = swarm.manifest.round
    sealed = [(at, fields) for at, name, fields in swarm.named("seal") if name == "p0"]
    deadline = max(fields["deadline"] for _, fields in sealed)
    longest = deadline + 2 * (rules.in_flight - 1) * rules.silence
    assert flights.most == rules.in_flight == 3
    row = [at for at, fields in sealed if fields["roster"] not in mute][3:40]
    assert max(b - a for a, b in pairwise(row)) < 2 * rules.silence
    began = {fields["roster"]: at for at, fields in sealed}
    voids = {fields["roster"]: at for at, name, fields in swarm.named("void") if name == "p0"}
    assert mute & set(voids)
    assert set(voids) <= mute
    assert all(at - began[roster] <= longest + 0.5 for roster, at in voids.items())
    assert all(fields["bound"] <= longest + 3 * rules.silence for _, fields in sealed)
    gaps = [b - a for a, b in pairwise(swarm.commit_times())]
    assert max(gaps) <= (len(voids) + 1) * (deadline + 3 * rules.silence) + longest - deadline
    assert max(gaps) <= longest + deadline + 6 * rules.silence
    assert swarm.best_head().outer_step == 24 * 3 + 2


def test_forged_commits_of_one_peer_do_not_evict_buffered_future_commits() -> None:
    """Above the head it signs commits of its own, of any height, and several of each."""
    swarm = Swarm(manifest(**several(round={"quorum": 1}, budget={"rounds": 6})), latency=0.15)
    seen: list[tuple[list[int], bool, bool]] = []
    again: list[bool] = []
    """Signatures of a commit that is kept, looked at once more."""

    def invent(victim: Peer, signer: str, height: int, salt: int) -> Commit:
        """Sound in itself, for the place of the present head, on a parent that nobody has."""
        head, me, rules, layout = victim.head, PeerId(f"sim-{signer}"), victim.manifest, victim.layout
        member = Member(me, bytes(16), 0, 0, salt, 0.0, 0.0, True)
        fragment = layout.due(head.outer_step)
        base = msgspec.structs.replace(head, id=bytes([salt]) * 32)
        deadline = deadline_seconds([member], layout.fragment(fragment), rules.codec.name, rules.round.silence, 3)
        seal = Roster(rules.run_id, head.round + 1, fragment, base, me, bytes(16), [member], [], False, deadline)
        parent = Head(bytes([salt, height % 256]) * 16, height - 1, head.weight, height - 1, head.outer_step)
        position = msgspec.structs.replace(victim.replica.position, head=parent)
        body = make_body(seal, hash_of(seal), position, bytes(32), [], rules, layout)
        return Commit(body, [Vote(0, FastSigner(me).sign(vote_bytes(hash_of(body))))])

    def lie(name: str, event: str, fields: dict[str, Any]) -> None:
        if (name, event) != ("p1", "commit") or fields["outer_step"] != 9:
            return
        victim = swarm.life("p1").peer
        head, liar = victim.head, PeerId("sim-p0")
        real = invent(victim, "p0", head.height + 2, 200)
        honest = invent(victim, "p2", head.height + 2, 201)
        for commit in (real, honest):
            victim._applier.inbox.offer(liar, commit)
        with pytest.MonkeyPatch.context() as patch:
            # Three members send each commit to everyone; a liar may send it as often as it likes.
            patch.setattr(victim.signer, "verify", lambda *_: again.append(True))
            victim._applier.inbox.offer(liar, real)
        for salt in range(1, 9):
            for height in (2, 3, 4, 5, 40, 1000):
                victim._applier.inbox.offer(liar, invent(victim, "p0", head.height + height, salt))
        kept = [commit.body for _, commit in victim._applier.inbox.commits if commit.body.parent != head.id]
        heights = sorted(body.height - head.height for body in kept if body.roster.coordinator == liar)
        seen.append((heights, real.body in kept, honest.body in kept))

    swarm.hooks.append(lie)
    for index in range(3):
        swarm.add(f"p{index}")
    run(swarm, limit=900)
    # Heights above the head: no more than rounds may be in flight.
    assert seen == [([2, 3], True, True)]
    assert again == []
    assert swarm.best_head().outer_step == 6 * 3 + 2
