"""The protocol's invariants on the simulated network, without faults and with every kind of fault."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from atoll.protocol.averaging.round import Round
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.event_log import missing
from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.engine.trigger.call_state import Invitation
from atoll.protocol.wire.control_messages import Ballot, Committed, Control, Invite, Ping
from atoll.protocol.wire.messages import GENESIS, hash_of
from atoll.protocol.wire.transport import PeerId
from tests.support.patching import override

from ...support.pairwise import every_pair
from ..accounts import Accounts, inner_seconds
from ..fairness import penalties_of
from ..faults import Chaos
from ..island import noise
from ..sizes import scaled
from ..support.small_swarms import SILENCE, build, run
from ..swarm import Swarm, manifest, start_params


@pytest.mark.slow
@pytest.mark.long_after(2)
@pytest.mark.parametrize("count", [2, 3, 8, 32])
def test_fault_free_swarms_agree_to_the_last_bit(count: int) -> None:
    rounds = 12 if count < 32 else 3
    swarm = build(count, budget={"rounds": rounds}, round={"max_group": 32})
    run(swarm)
    assert len(set(swarm.heads().values())) == 1
    assert len(swarm.commits) == rounds + 1  # one of leases alone
    finals = {swarm.life(f"p{i}").peer.replica.params.tobytes() for i in range(count)}
    assert len(finals) == 1
    assert swarm.loss("p0") < 0.3 * float(np.mean((start_params() - 1.0) ** 2))
    assert swarm.named("void") == []
    # Whoever had not found the others in time for the first roster is in the third at the latest.
    sizes = {fields["round"]: len(fields["members"]) for _, _, fields in swarm.named("commit")}
    assert all(size == count for number, size in sizes.items() if number >= 3), sizes


@pytest.mark.long
def test_a_swarm_completes_hundreds_of_rounds() -> None:
    swarm = build(3, budget={"rounds": 200})
    run(swarm, limit=2000)
    assert len(swarm.commits) == 201


@pytest.mark.slow_after(1)
@pytest.mark.long_after(2)
@pytest.mark.parametrize("codec", ["float32", "float16", "int8", "int4", "int2", "sparse", "lowrank"])
def test_the_average_is_the_mean_of_the_contributions(codec: str) -> None:
    swarm = build(3, codec={"name": codec}, budget={"rounds": 6})
    run(swarm)  # Swarm checks every chunk of every commit
    assert len(swarm.commits) == 7


def test_the_frame_limit_admits_the_end_marker_with_tiny_sparse_chunks() -> None:
    """Found by a seed: the reader's limit for a frame came from the chunk's size alone."""
    swarm = build(3, codec={"name": "sparse"}, state={"chunk": 64}, budget={"rounds": 3})
    run(swarm)
    assert swarm.named("refused") == []


def test_only_the_coordinators_own_release_counts_as_abandoning_a_round() -> None:
    """A commit that comes meanwhile, or the own end, is not held against whoever called."""
    swarm = build(2, budget={"rounds": 2})
    run(swarm)
    peer, caller = swarm.life("p0").peer, swarm.life("p1").peer.transport.peer_id
    call_state, call = peer._coordination.call_state, Invite(b"n" * 16, 9, 0, peer.head, False)

    async def end(by: Callable[[], None]) -> bool:
        call_state.enter(caller, call)
        by()
        assert call_state.signed is not None
        assert call_state.signed.result() is None
        call_state.release(caller, call.call)  # it comes all the same, too late
        return call_state.was_released

    assert asyncio.run(end(lambda: call_state.release(caller, call.call)))
    assert not asyncio.run(end(lambda: call_state.resolve(None)))
    assert not asyncio.run(end(lambda: call_state.on_withdrawal(caller, call.call)))


def test_an_invitation_that_arrives_while_its_base_commit_is_applied_is_kept() -> None:
    """It was thrown away with those on the base before, and its caller waited in vain."""
    swarm = build(2, budget={"rounds": 2})
    run(swarm)
    peer, caller = swarm.life("p0").peer, swarm.life("p1").peer.transport.peer_id
    for base, kept in ((peer.head, True), (GENESIS, False)):
        peer._coordination.call_state.invite(Invitation(caller, Invite(b"n" * 16, base.round + 1, 0, base, False)))
        peer._loop.member.new_head()
        assert (peer._coordination.call_state.take_invitation() is not None) == kept


@pytest.mark.long
def test_a_peer_without_samples_gets_into_a_roster_within_bounded_rounds() -> None:
    """With a few tokens, and nothing to make more of them with, it comes behind all others who wait for a place."""
    swarm = build(16, round={"max_group": 3, "inner_steps": 4, "first_lease": 32}, budget={"rounds": 40})
    run(swarm)
    chain = swarm.chain(swarm.best_head().id)
    for peer in [f"sim-p{index}" for index in range(16)]:
        there = [n for n, commit in enumerate(chain) if any(m.peer == peer for m in commit.body.roster.members)]
        assert max(b - a for a, b in pairwise([0, *there, len(chain)])) < 26, peer  # it was up to 38


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_more_peers_than_a_group_holds_take_turns(seed: int) -> None:
    """Who was not in the first round had no samples to bring, and was never called."""
    swarm = build(7, seed=seed, round={"max_group": 4}, budget={"rounds": 12})
    run(swarm)
    commits = {fields["id"]: fields for _, _, fields in swarm.named("commit")}
    assert all(len(fields["members"]) <= 4 for fields in commits.values())
    taken = Counter(member for fields in commits.values() for member in fields["members"])
    assert len(taken) == 7
    assert min(taken.values()) >= 3
    # Each log tells the rounds that its peer was in from those that it has only caught up with.
    told = [(name, fields) for _, name, fields in swarm.named("commit")]
    assert all(fields["took_part"] == (f"sim-{name}" in fields["members"]) for name, fields in told)
    assert {fields["took_part"] for _, fields in told} == {True, False}
    assert all(fields["averaged"] == (sum(fields["contributors"].values()) > 0) for _, fields in told)


def test_a_slow_peer_contributes_its_partial_progress() -> None:
    swarm = build(4, steps={"p3": 0.5}, round={"quorum": 3}, budget={"rounds": 8})
    run(swarm)
    shares = [fields["contributors"].get("sim-p3", 0) for _, name, fields in swarm.named("commit") if name == "p0"]
    assert sum(shares) >= 5


def test_single_peer_commits_are_marked_and_add_no_chain_weight() -> None:
    swarm = build(1, round={"quorum": 1}, budget={"rounds": 4})
    run(swarm)
    commits = [fields for _, _, fields in swarm.named("commit")]
    assert len(commits) == 5
    assert all(fields["lone"] and fields["weight"] == 0 for fields in commits)
    assert commits[-1]["tokens"] > 0


def test_one_peer_with_a_plain_outer_step_equals_local_training() -> None:
    """Learning rate 1, no momentum, float32: the global parameters are the local ones (research: the free test)."""
    swarm = build(
        1, round={"quorum": 1}, outer={"lr": 1.0, "momentum": 0.0}, codec={"name": "float32"}, budget={"rounds": 5}
    )
    run(swarm)
    island = swarm.life("p0").island
    assert island is not None
    expected = start_params().astype(np.float64)
    used = [unit for span in island.used for unit in span]
    for unit in used[:: island.batch][: len(used) // island.batch]:
        expected += 0.01 * (island.target - expected) + noise(unit, len(expected))
    # What was trained after the last commit is not in the global parameters, but is in the local ones.
    assert np.abs(island.local - expected).max() < 1e-5


def test_a_joiner_catches_up_and_takes_part() -> None:
    swarm = build(3, budget={"rounds": 25})

    def join(name: str, event: str, fields: dict[str, Any]) -> None:
        if event == "commit" and fields["outer_step"] == 12 and not joining:
            joining.append(name)
            swarm.network.loop.kernel_at(swarm.network.loop.time(), swarm.add, "late")

    joining: list[str] = []
    swarm.hooks.append(join)
    run(swarm, names=["p0", "p1", "p2"])
    joined = [f for _, _, f in swarm.named("commit") if f["contributors"].get("sim-late", 0) > 0]
    assert joined
    # One round to catch up, one to be leased samples, one to contribute; and one more for luck.
    assert min(fields["outer_step"] for fields in joined) <= 16


def at_event(swarm: Swarm, wanted: str, act: Callable[[str, dict[str, Any]], None], *, step: int = 4) -> None:
    """Call ``act`` once, right after the first event of that name in round ``step`` or later."""
    done: list[bool] = []

    def hook(name: str, event: str, fields: dict[str, Any]) -> None:
        if not done and event == wanted and fields.get("round", 0) >= step:
            done.append(True)
            loop = swarm.network.loop
            loop.kernel_at(loop.time(), act, name, fields)

    swarm.hooks.append(hook)


def slowest_commit(swarm: Swarm) -> float:
    times = swarm.commit_times()
    return max(b - a for a, b in pairwise(times))


def bound(swarm: Swarm, voids: int) -> float:
    """(v+1)(D+3T), and the inner steps before it."""
    deadline = max(fields["deadline"] for _, _, fields in swarm.named("seal"))
    return (voids + 1) * (deadline + 3 * SILENCE) + 20 * 0.1 * 1.5


@pytest.mark.slow_after(1)
@pytest.mark.long_after(2)
@pytest.mark.parametrize(
    ("kind", "victim", "delay"),
    every_pair(["crash", "power", "freeze"], ["coordinator", "member"], [0.0, 0.03, 0.07, 0.1, 0.13]),
)
def test_survivors_commit_within_the_bound_after_a_crash_in_any_phase(kind: str, victim: str, delay: float) -> None:
    """From the seal on a round takes 0.14 s here, so the delays fall into reducing, signing and applying."""
    swarm = build(4, seed=3, budget={"rounds": 10})
    struck: list[str] = []

    def strike(name: str, fields: dict[str, Any]) -> None:
        coordinator = fields["coordinator"].removeprefix("sim-")
        others = [m.removeprefix("sim-") for m in fields["members"] if m != fields["coordinator"]]
        target = coordinator if victim == "coordinator" else others[0]
        struck.append(target)

        def act() -> None:
            if kind == "freeze":
                swarm.hosts[target].freeze()
                swarm.network.at(swarm.network.loop.time() + 9.0, swarm.hosts[target].thaw)
            else:
                swarm.crash(target, power_cut=kind == "power")

        swarm.network.loop.kernel_at(swarm.network.loop.time() + delay, act)

    at_event(swarm, "seal", strike)
    names = [f"p{i}" for i in range(4)]

    async def main() -> None:
        while not struck:
            await asyncio.sleep(0.05)
        rest = names if kind == "freeze" else [n for n in names if n != struck[0]]
        while not all(swarm.life(n).done for n in rest) and swarm.network.loop.time() < 300:
            await asyncio.sleep(0.5)
        assert all(swarm.life(n).done for n in rest)

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    voids = len({fields["roster"] for _, _, fields in swarm.named("void")})
    print(f"slowest commit {slowest_commit(swarm):.1f} s, bound {bound(swarm, voids):.1f} s, {voids} void")
    assert slowest_commit(swarm) <= bound(swarm, voids)


@pytest.mark.slow
def test_a_peer_that_switches_forks_reports_the_lost_commits() -> None:
    swarm = build(5, seed=5, round={"quorum": 2}, budget={"rounds": 30})
    left, right = ["p0", "p1", "p2"], ["p3", "p4"]

    async def main() -> None:
        while len(swarm.commits) < 5:
            await asyncio.sleep(0.1)
        cut = swarm.network.cut(left, right)
        await asyncio.sleep(25)
        cut.heal()
        while not all(swarm.life(n).done for n in left + right) and swarm.network.loop.time() < 300:
            await asyncio.sleep(0.5)
        assert all(swarm.life(n).done for n in left + right)

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    assert len(set(swarm.heads().values())) == 1
    went = swarm.named("resync")
    assert went, "one side has to give up its fork"
    chain = {hash_of(commit.body) for commit in swarm.chain(swarm.best_head().id)}
    forked = len(swarm.commits) - len(chain)
    assert forked > 0
    for _, name, fields in went:
        assert 0 < fields["lost_commits"] <= forked, name
        assert fields["lost_more"] == (fields["lost_commits"] < forked)
        assert fields["lost_averaged"] > 0


@pytest.mark.long
@pytest.mark.parametrize("seed", [14, 18])
def test_a_peer_without_samples_rejoins_a_roster_soon_after_a_partition(seed: int) -> None:
    """Seed 25263: for each side of a partition the other was out of reach, and who went over to the others' chain
    reported to whoever was left, which did not lead: 12 and 15 s until it had samples, two rounds of others."""
    rules = {"by": "time", "every": 10.0, "grace": 0.0, "quorum": 2, "silence": SILENCE}
    swarm = build(9, seed=seed, budget={"rounds": 10**6}, round=rules)
    few, many = ["p0", "p3"], [f"p{i}" for i in range(9) if i not in (0, 3)]
    waited: dict[str, float] = {}

    async def main() -> None:
        await asyncio.sleep(45)
        cut = swarm.network.cut(few, many)
        await asyncio.sleep(30 + seed * 0.7)
        cut.heal()
        healed = swarm.network.loop.time()
        await asyncio.sleep(60)
        for name in few:
            back = min(at for at, who, _ in swarm.named("resync") if who == name and at > healed)
            waited[name] = min(
                swarm.committed_at[i] - back
                for i, commit in swarm.commits.items()
                if swarm.committed_at[i] > back
                and any(swarm.name_of(member.peer) == name for member in commit.body.roster.members)
            )

    swarm.network.run(main())
    print(waited)
    # It tells everybody after 2T; T for the call, and as much for whoever hears it to find that it may lead.
    assert max(waited.values()) < 4.5 * SILENCE
    assert swarm.violations == []


def test_a_peer_reports_a_missing_quorum_while_it_still_has_samples() -> None:
    swarm = build(2, seed=7, budget={"rounds": 10**6}, round={"first_lease": 10_000, "max_lease": 10_000})

    async def main() -> None:
        await asyncio.sleep(20)
        swarm.crash("p1", power_cut=True)
        await asyncio.sleep(20)
        swarm.restart("p1")
        await asyncio.sleep(20)

    swarm.network.run(main())
    assert swarm.violations == []
    said = [(at, fields) for at, name, fields in swarm.named("state") if name == "p0" and at > 20]
    reasons = [(at, fields) for at, fields in said if "reason" in fields]
    assert [fields for _, fields in reasons] == [{"state": "training", "reason": missing(1, 2)}]
    assert swarm.manifest.round.silence < reasons[0][0] - 20 + 2 < 10
    after = [fields for at, fields in said if at > 40]
    assert after
    assert not any("reason" in fields for fields in after)


@pytest.mark.long
def test_a_peer_that_receives_no_reports_does_not_claim_a_missing_quorum() -> None:
    """Reports go to those who may lead, so most peers hear none; with T of a second they wait for them longest."""
    swarm = build(8, seed=7, budget={"rounds": 10**6}, round={"quorum": 4, "silence": 1.0})

    async def main() -> None:
        await asyncio.sleep(60)
        for name in ("p1", "p2", "p3", "p4", "p5"):
            swarm.crash(name)
        await asyncio.sleep(20)

    swarm.network.run(main())
    assert swarm.violations == []
    said = [(at, fields["reason"]) for at, _, fields in swarm.named("state") if "reason" in fields]
    assert [(at, reason) for at, reason in said if 10 < at < 60] == []
    assert {reason for at, reason in said if at > 60} == {missing(3, 4)}


def test_a_restarted_peer_resumes_from_its_disk() -> None:
    swarm = build(3, seed=7, budget={"rounds": 14})
    at_event(swarm, "commit", lambda name, fields: swarm.crash("p1"), step=7)

    async def main() -> None:
        while not swarm.hosts["p1"].dead:
            await asyncio.sleep(0.1)
        await asyncio.sleep(1)
        swarm.restart("p1")
        while not all(swarm.life(f"p{i}").done for i in range(3)) and swarm.network.loop.time() < 300:
            await asyncio.sleep(0.5)
        assert all(swarm.life(f"p{i}").done for i in range(3))

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    assert [name for _, name, _ in swarm.named("resumed")] == ["p1"]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("delay", [0.1, 3.0])
def test_a_peer_that_has_crashed_continues_without_its_residual(delay: float) -> None:
    """Only a peer that leaves saves it, so it is gone whether the head is that of a checkpoint or a later one."""
    swarm = build(3, seed=7, budget={"rounds": 9}, codec={"name": "int4"})
    kept: list[bool] = []

    def hook(name: str, event: str, fields: dict[str, Any]) -> None:
        residual = swarm.life("p1").peer.replica.residual if event in ("digest", "resumed") and name == "p1" else None
        if event == "digest" and name == "p1" and fields["outer_step"] == 5 and not swarm.named("resumed"):
            swarm.network.loop.kernel_at(swarm.network.loop.time() + delay, swarm.crash, "p1")
        elif event == "resumed":
            assert residual is not None
            kept.append(bool(residual.any()))

    swarm.hooks.append(hook)

    async def main() -> None:
        while not swarm.hosts["p1"].dead:
            await asyncio.sleep(0.1)
        swarm.restart("p1")
        while not all(swarm.life(f"p{i}").done for i in range(3)) and swarm.network.loop.time() < 300:
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert swarm.violations == []
    assert kept == [False]


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize("seed", range(4))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    """Crashes, power cuts, freezes, cuts and dying trainers at random; an archive keeps the run's end available. Each
    death, or change of head, costs one lease at most."""
    swarm = build(4 + seed % 4, seed=seed, budget={"rounds": 20})
    swarm.add("archive", trains=False)
    chaos = Chaos(swarm, seed, every=6.0)
    run(swarm, limit=900)
    assert len(swarm.commits) >= 21
    assert chaos.log
    assert Accounts(swarm, chaos, inner_seconds(swarm)).lost_leases()[1] == []


def test_a_trainer_that_keeps_failing_neither_stops_the_run_nor_floods_the_log() -> None:
    """Seen with real processes: a coordinator whose trainer was being restarted called 70,000 times in ten seconds."""
    swarm = build(3, budget={"rounds": 8})

    async def main() -> None:
        while len(swarm.commits) < 3:
            await asyncio.sleep(0.1)
        island = swarm.life("p0").island
        assert island is not None
        island.fail_always = True
        await asyncio.sleep(20)
        island.fail_always = False
        while not all(swarm.life(f"p{i}").done for i in range(3)) and swarm.network.loop.time() < 200:
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert all(swarm.life(f"p{i}").done for i in range(3))
    assert swarm.violations == []
    assert len(swarm.named("warning")) < 30


def test_a_coordinator_that_never_starts_a_round_is_skipped() -> None:
    """It lives, reports and enters others' rounds; the order must exclude nobody, and depend on nobody."""
    swarm = build(3, budget={"rounds": 10})

    async def main() -> None:
        while len(swarm.commits) < 2:
            await asyncio.sleep(0.1)
        override(swarm.life("p0").peer._coordination.trigger, "due", lambda: None)
        while not all(swarm.life(f"p{i}").done for i in range(3)) and swarm.network.loop.time() < 200:
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert all(swarm.life(f"p{i}").done for i in range(3))
    assert swarm.violations == []
    # 3T + grace at most after the quorum was ready, in the rounds where it stands first.
    assert slowest_commit(swarm) <= 2.0 + 3 * SILENCE + 0.5 + 2 * SILENCE


def test_a_peer_that_has_left_leaves_no_task_behind() -> None:
    """Others go on reporting to it until its transport closes: that must not open streams to answer them."""
    swarm = build(4, seed=5, budget={"rounds": 50})

    async def main() -> list[str]:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        life = swarm.life("p1")
        life.peer.stop()
        while not life.done:
            await asyncio.sleep(0.1)
        await asyncio.sleep(3 * SILENCE)  # the others still see it as a peer
        await life.peer.transport.close()
        await asyncio.sleep(2 * SILENCE)
        process = swarm.hosts["p1"].transport.process
        return [task.get_name() for task in swarm.network.loop.tasks_of(process)]

    assert swarm.network.run(main()) == []
    assert swarm.violations == []


def test_a_leaving_peer_announces_it_and_stops_being_a_candidate() -> None:
    """Its last record would say for a minute that it trains; one that crashed leaves just that."""
    swarm = build(4, seed=5, budget={"rounds": 50})

    def seen(name: str) -> tuple[str, bool]:
        directory, peer = swarm.life("p0").peer.directory, swarm.hosts[name].peer_id
        record = directory.known[peer].record
        assert record is not None
        return record.state, peer in directory.candidates()

    async def main() -> None:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        assert seen("p1")[1]
        swarm.life("p1").peer.stop()
        swarm.crash("p2")
        # READ_EVERY at the most until p0 looks again.
        await asyncio.sleep(10.0 + 2.0)

        assert seen("p1") == ("leaving", False)
        assert seen("p2")[1]
        swarm.restart("p1")
        directory, peer = swarm.life("p0").peer.directory, swarm.hosts["p1"].peer_id
        heard = directory.known[peer].seen
        while directory.known[peer].seen == heard:
            await asyncio.sleep(0.01)
        # Its first word is enough, whether its new record has been read or not.
        assert peer in directory.candidates()

    swarm.network.run(main())
    assert swarm.violations == []


def test_a_coordinator_waits_for_a_late_peer_until_it_is_silent_and_no_longer() -> None:
    """p2 would be ready within the grace window, and dies in it: the round begins the moment p2 counts as gone."""
    swarm = Swarm(manifest(budget={"rounds": 1}, round={"grace": 1.0}), steps={"p2": 0.5})
    for name in ("p0", "p1", "p2"):
        swarm.add(name)
    gone: list[float] = []

    def watch(name: str, event: str, fields: dict[str, Any]) -> None:
        if event == "seal" and fields["round"] > 1 and not gone:
            peer = swarm.life("p0").peer
            gone.append(peer.messenger.heard(swarm.hosts["p2"].peer_id) + SILENCE)

    async def main() -> None:
        while swarm.life("p2").peer.head.height == 0:
            await asyncio.sleep(0.01)
        for name in ("p0", "p1"):
            swarm.life(name).island.step_time = 0.4  # type: ignore[union-attr]
        swarm.hooks.append(watch)
        await asyncio.sleep(8.5)  # the others are ready after 8 s, and p2 after 10
        swarm.crash("p2")
        while not gone:
            await asyncio.sleep(0.01)

    swarm.network.run(main())
    assert swarm.violations == []
    called = swarm.named("seal")[-1][0]
    assert called - gone[0] < 0.1 * SILENCE


@pytest.mark.slow
def test_no_honest_peer_is_backed_off_when_two_coordinators_compete() -> None:
    """Two cannot reach each other, so both call at once, and whoever finds no place is ready from one base to the
    next: whose call loses is told, and nobody takes another for one that does not answer, or does not call."""
    swarm = build(5, seed=1, round={"max_group": 3}, budget={"rounds": 12})
    swarm.network.loop.kernel_at(3.0, swarm.network.cut, "p1", "p2")
    wrongly: list[tuple[str, str, str]] = []

    def look(name: str, event: str, fields: dict[str, Any]) -> None:
        wrongly.extend((name, event, why) for _, why, _ in penalties_of(swarm.life(name).peer))

    swarm.hooks.append(look)
    run(swarm)
    assert wrongly == []
    # Who stands where in the order follows from the run's id, so a single round may be unlucky; 36.6 s when each was.
    took = swarm.commit_times()[-1] - swarm.commit_times()[0]
    assert took < 31, "two calls at once cost their loser a round"
    print(f"{took:.1f} s for 12 rounds")


@pytest.mark.parametrize("uneven", [0.0, 0.2 * SILENCE])
def test_rounds_form_when_a_snapshot_takes_longer_than_the_invitation_timeout(uneven: float) -> None:
    """A large model: the coordinator's time for answers was over before it had frozen its own contribution."""
    swarm = build(3, budget={"rounds": 4})

    def seconds(function: Any, *_: Any) -> float:
        return 1.6 * SILENCE if getattr(function, "__qualname__", "").endswith("sendable") else 0.0

    def slow(name: str, event: str, fields: dict[str, Any]) -> None:
        swarm.life(name).island.freeze_time = uneven * int(name[1:])  # type: ignore[union-attr]

    override(swarm.network, "offload_seconds", seconds)
    swarm.hooks.append(slow)
    run(swarm)
    averages = [commit for commit in swarm.commits.values() if commit.body.chunks]
    assert len(averages) >= 4
    assert all(len(commit.body.roster.members) == 3 for commit in averages)


@pytest.mark.slow_after(1)
@pytest.mark.long_after(2)
@pytest.mark.parametrize("slow", ["p0", "p1", "p2"])  # one of them leads
def test_a_peer_that_stops_waiting_for_the_roster_is_not_listed_in_it(slow: str) -> None:
    swarm = build(3, budget={"rounds": 6}, round={"quorum": 3})
    freezes = 0

    def look(name: str, *_: Any) -> None:
        island: Any = swarm.life(name).island
        if name != slow or "freeze" in vars(island):
            return
        plain = island.freeze

        async def freeze() -> Snapshot:
            """The third takes longer than anybody waits."""
            nonlocal freezes
            freezes += 1
            island.freeze_time = 5 * SILENCE if freezes == 3 else 0.0
            return await plain()  # type: ignore[no-any-return]

        override(island, "freeze", freeze)

    swarm.hooks.append(look)
    run(swarm)
    assert freezes > 3
    assert [fields["reason"] for _, _, fields in swarm.named("void") if fields["roster"]] == []
    assert len(swarm.seals) == len(swarm.commits)


@pytest.mark.long
def test_peers_without_a_place_in_a_long_round_wait_for_its_end() -> None:
    """Rounds of 10T, and three times as many peers as a group holds. Those left out took the leader for one that does
    not call, put it off for a while, and called themselves: 2.4 rosters for each commit, all but one in vain."""
    rules = manifest(
        parameters=500_000,
        state={"chunk": 8192},
        budget={"rounds": 30},
        round={"max_group": 4, "inner_steps": 160, "first_lease": 2000, "max_lease": 4000},
    )
    wrongly: list[tuple[str, PeerId]] = []
    with scaled(10):
        swarm = Swarm(rules, seed=1, bandwidth=40e3, window=1 << 15)
        for index in range(12):
            swarm.add(f"p{index}")

        def look(name: str, event: str, fields: dict[str, Any]) -> None:
            if event == "seal":
                wrongly.extend((name, peer) for peer in swarm.life(name).peer._context.penalties.of(Role.COORDINATOR))

        async def main() -> None:
            while sum(bool(commit.body.chunks) for commit in swarm.commits.values()) < 5:
                await asyncio.sleep(0.5)

        swarm.hooks.append(look)
        swarm.network.run(main(), limit=600)
    assert swarm.violations == []
    print(f"{len(swarm.seals)} rosters for {len(swarm.commits)} commits; put off: {len(wrongly)}")
    assert len(swarm.seals) <= 1.7 * len(swarm.commits)
    assert len(wrongly) <= 6


def test_pings_for_an_old_roster_get_rate_limited_answers_for_members_only() -> None:
    swarm = build(2, budget={"rounds": 4})
    outsider = swarm.network.host("outsider")
    sent: list[tuple[str, float]] = []

    async def main() -> None:
        while len(swarm.commits) < 3:
            await asyncio.sleep(0.1)
        peer = swarm.life("p0").peer
        await asyncio.sleep(SILENCE / 4)
        post, head = peer.messenger.post, peer.head

        def count(to: PeerId, message: Control) -> None:
            if isinstance(message, Committed):
                sent.append((swarm.name_of(to), swarm.network.loop.time()))
            post(to, message)

        override(peer.messenger, "post", count)
        roster = list(peer._applier.recent_commits)[-1]
        for _ in range(20):
            peer._router.receive(outsider.peer_id, Ping(roster))
            peer._router.receive(swarm.hosts["p1"].peer_id, Ping(roster))
            await asyncio.sleep(SILENCE / 40)
        assert peer.head == head, "the next round was to come later"

    swarm.network.run(main())
    assert {name for name, _ in sent} == {"p1"}
    assert 2 <= len(sent) <= 3
    assert all(later - earlier > SILENCE / 5 for (_, earlier), (_, later) in pairwise(sent))


def test_per_peer_tables_stay_within_their_size_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("atoll.protocol.membership.directory.MAX_KNOWN", 2)
    monkeypatch.setattr("atoll.protocol.membership.messenger.MAX_HEARD", 3)
    swarm = build(5, budget={"rounds": 3})

    async def main() -> None:
        while len(swarm.commits) < 3:
            await asyncio.sleep(0.1)

    swarm.network.run(main())
    for name in swarm.hosts:
        peer = swarm.life(name).peer
        for table in (
            peer._coordination.head_tracker.claimed,
            peer._coordination.head_tracker.ahead,
            peer._coordination.peer_progress.heard,
        ):
            assert set(table) <= set(peer.directory.known)
        assert len(peer.directory.known) == 2
        assert len(peer.messenger._last_heard) <= 3
    assert swarm.violations == []


@pytest.mark.long
def test_peers_that_all_act_as_coordinator_still_commit() -> None:
    """Seed 2 of ``churn --peers 8..12 --rounds 100 --step-time 0.5 --vary``: all orders and counts of void rosters
    differed, everybody called at the moment a quorum was ready, found others busy with calls that came before its own
    in their order, gave up, and called again, for ever."""
    swarm = Swarm(manifest(budget={"rounds": 1000}, round={"quorum": 5}), seed=2, latency=0.1, jitter=0.5)
    for index in range(10):
        swarm.add(f"p{index}")
    rng = random.Random(2)

    def disagree(name: str, event: str, fields: dict[str, Any]) -> None:
        if event == "digest" and fields["outer_step"] > 1:
            peer = swarm.life(name).peer
            for other in peer.directory.known:
                peer._context.penalties.impose(other, Role.COORDINATOR, "views differ")
            peer._coordination.election.demotions = {
                other: rng.randint(0, 2) for other in [*peer.directory.known, peer.transport.peer_id]
            }

    swarm.hooks.append(disagree)

    async def main() -> None:
        await asyncio.sleep(80)

    swarm.network.run(main())
    assert len(swarm.commits) >= 8
    assert swarm.violations == []


def test_a_proposal_that_arrives_while_a_round_ends_starts_no_task(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a task would look for its chunks for ever: the soak of failed rounds found one in three rounds."""
    end, begun = Round._end, []

    async def ending(self: Round) -> None:
        task = asyncio.create_task(end(self))
        await asyncio.sleep(0)  # its tasks are cancelled, and not gone yet
        seen, self.voter.proposals = self.voter.proposals, {}  # as if they came only now
        sender = next(i for i in range(len(self.peers)) if i not in (self.me, self.leader()))
        there = list(self.state.tasks)
        for proposal in seen.values():
            self.receive(self.peers[sender], Ballot(self.roster_id, proposal.body, []))
        begun.append((len(seen), [task for task in self.state.tasks if task not in there]))
        await task
        override(self.voter, "proposals", seen)

    monkeypatch.setattr(Round, "_end", ending)
    run(build(3, budget={"rounds": 3}))
    assert any(bodies for bodies, _ in begun)
    assert all(not tasks for _, tasks in begun), begun
