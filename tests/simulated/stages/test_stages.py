"""Lanes of pipeline stages on the simulated network: forming, steps, failures, placement and invalid frames."""

import asyncio
import math

import numpy as np
import pytest

from atoll.protocol.base.errors import StreamClosed
from atoll.protocol.engine.trigger.leader_election import LeaderElection
from atoll.protocol.pipeline.frames import PROTOCOL, Apply, Backward, Beat, Cancel, Forward, Hello, Mate
from atoll.protocol.status.poller import Poller
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import encode
from tests.support.patching import override

from ...sim.signer import FastSigner
from ...support.pairwise import every_pair
from ..lanes import RESUMES_WITHIN, SHAPE, SILENCE, StagedRun, churn, staged_manifest
from ..support.staged_runs import ONE_LANE, play, reach


def reasons(run, name):
    return " ".join(event.fields["reason"] for event in run.named("no_lane", name))


def test_volunteers_that_start_together_spread_over_the_stages_and_finish_in_step():
    run = StagedRun(staged_manifest(rounds=3))

    async def scenario():
        for number in range(7):
            run.add(f"n{number}")
        assert await run.until(lambda: len(run.done) == 7, 120) < math.inf

    play(run, scenario)
    assert sorted(list(run.stage_of.values()).count(stage) for stage in range(3)) == [2, 2, 3]
    assert run.outer_steps() == [3, 3, 3]
    assert run.applied[0].keys() == run.applied[1].keys() == run.applied[2].keys()
    units = [unit for attempt in run.applied[0] for unit in run.units[attempt]]
    assert len(units) == len(set(units))
    for stage in range(3):
        last = [event for event in run.named("commit") if event.stage == stage][-1]
        assert last.fields["tokens"] == len(run.applied[stage]) * SHAPE.batch * SHAPE.context


@pytest.mark.long_after(2)
@pytest.mark.parametrize(
    "rules",
    [{"overlap": 2}, {"fragments": 2}, {"fragments": 2, "overlap": 3}, {"by": "tokens", "every": 64, "grace": 0}],
)
def test_other_kinds_of_rounds_finish(rules):
    run = StagedRun(staged_manifest(2, rounds=3, **rules))

    async def scenario():
        run.add_lanes(2)
        assert await run.until(lambda: len(run.done) == 4, 120) < math.inf

    play(run, scenario)
    assert run.outer_steps() == [run.manifest.outer_steps] * 2


MOMENTS = every_pair(range(3), ("forward", "backward"), range(SHAPE.count), ("crash", "freeze"))


@pytest.mark.long_after(2)
@pytest.mark.parametrize(
    ("stage", "kind", "index", "fault"),
    [pytest.param(*moment, marks=[pytest.mark.slow] * (number % 7 > 0)) for number, moment in enumerate(MOMENTS)],
)
def test_a_fault_in_any_pass_costs_one_lane_one_step_and_a_spare_steps_in(stage, kind, index, fault):
    run = StagedRun(staged_manifest(inner_steps=1000, **ONE_LANE))

    async def scenario():
        run.add_lanes(2)
        await run.until(lambda: len({name for _, _, name in run.updates}) == 6, 60)
        run.add("spare", stage)
        await asyncio.sleep(2 * SILENCE)
        victim, struck = f"a{stage}", []
        lane = run.lane_of(victim)
        other = next(run.lane_of(name) for name in ("a0", "b0") if name not in lane)

        def strike(compute, *moment):
            if (compute.name, *moment) == (victim, kind, index) and not struck:
                struck.append(run.now)
                run.network.at(run.now, getattr(run.network.hosts[victim], fault))

        override(run, "on_pass", strike)
        assert await run.until(lambda: any(name == "spare" for _, _, name in run.updates), 6 * SILENCE) < math.inf
        assert set(run.lane_of("spare")) == {*lane, "spare"} - {victim}
        assert not [event for event in run.named("lane_broken") if event.name in other]
        times = [at for at, _, name in run.updates if name == other[0] and at > struck[0] - 1]
        assert max(np.diff(times)) < 1.1 * min(np.diff(times))
        assert len(run.units) - len(run.applied[0]) <= 1 + 2  # Each lane also has a step under way.

    play(run, scenario)
    assert run.repeated_units() == []


def test_an_empty_stage_is_named_and_resumes_from_a_follower_when_a_node_joins():
    run = StagedRun(staged_manifest(**ONE_LANE))

    async def scenario():
        run.add_lanes(1)
        run.add("archive", is_archive=True)
        await reach(run, 4)
        run.network.hosts["a1"].crash()
        await asyncio.sleep(40)
        stalled = run.outer_steps()
        assert max(stalled) - min(stalled) <= 1
        assert (await run.census()).problems()[0].startswith("stage 1 has no node")
        assert "a lane needs 3 nodes, one for each stage, and the run has 2" in reasons(run, "a0")
        run.add("newcomer")
        await reach(run, max(stalled) + 1, RESUMES_WITHIN)
        assert run.stage_of["newcomer"] == 1
        assert (
            min(e.fields["outer_step"] for e in run.named("commit", "newcomer") if e.fields["took_part"]) > stalled[1]
        )

    play(run, scenario)


@pytest.mark.slow
def test_a_new_first_stage_gets_its_lease_although_every_peer_expects_another_to_coordinate(monkeypatch):
    ordered = LeaderElection.ordered
    monkeypatch.setattr(
        LeaderElection, "ordered", lambda self: sorted(ordered(self), key=lambda peer: peer == self._me)
    )
    run = StagedRun(staged_manifest(rounds=1000))

    async def scenario():
        run.add_lanes(2)
        await reach(run, 1)
        run.network.hosts["b0"].crash()
        await asyncio.sleep(5 * SILENCE)
        run.add("newcomer")
        await reach(run, max(run.outer_steps()) + 1)

    play(run, scenario)


def test_a_monitor_shows_the_outer_step_that_all_stages_have_taken_and_names_an_empty_stage():
    run, updates, shown = StagedRun(staged_manifest(**ONE_LANE)), [], [0]

    def on_update(update):
        updates.append(update)
        shown.extend(commit.outer_step for chain in update.chains for commit in chain)
        run.check(shown[-1] <= min(run.outer_steps()), f"outer step {shown[-1]} was shown too early")

    async def monitor(transport):
        await Poller(transport, FastSigner(transport.peer_id), run.manifest).run(on_update)

    async def scenario():
        run.add_lanes(1)
        run.add("archive", is_archive=True)
        run.network.host("monitor").run(monitor)
        await reach(run, 3)
        assert {row.name: row.stage for row in updates[-1].peers if row.stage is not None} == {
            "a0": 0,
            "a1": 1,
            "a2": 2,
        }
        assert updates[-1].problems == []
        run.network.hosts["a1"].crash()
        await asyncio.sleep(60)
        assert shown[-1] == min(run.outer_steps())
        assert updates[-1].problems[0].startswith("stage 1 has no node")

    play(run, scenario)


def test_a_stage_that_has_lost_its_state_does_not_start_again_from_the_initial_weights():
    run = StagedRun(staged_manifest(**ONE_LANE))

    async def scenario():
        run.add_lanes(1)
        await reach(run, 4)
        run.network.hosts["a1"].crash()
        await asyncio.sleep(70)  # Its record expires.
        run.add("newcomer")
        await asyncio.sleep(80)
        assert not any(name == "newcomer" for _, _, name in run.updates)
        assert "stage 1 has no running peer with the trained weights" in reasons(run, "newcomer")
        run.network.hosts["a1"].restart()
        await reach(run, max(run.outer_steps()) + 1)

    play(run, scenario)


def test_a_spare_moves_to_a_thin_stage_and_members_of_lanes_stay():
    run = StagedRun(staged_manifest(2, rounds=1000))

    async def scenario():
        for number in range(5):
            run.add(f"n{number}")
        await reach(run, 1)
        spare = next(name for name in run.peers if not run.lane_of(name))
        before = dict(run.stage_of)
        victim = next(name for name in before if before[name] != before[spare])
        (partner,) = set(run.lane_of(victim)) - {victim}  # It becomes a spare too, and either of them may move.
        run.network.hosts[victim].crash()
        await reach(run, max(run.outer_steps()) + 2)
        assert run.stage_of in [before | {mover: before[victim]} for mover in (spare, partner)]

    play(run, scenario)


def test_a_stage_that_is_behind_catches_up_and_the_finished_ones_wait_for_it():
    run = StagedRun(staged_manifest(2, quorum=1, rounds=6))

    async def scenario():
        run.add_lanes(1)
        await reach(run, 2)
        old = {key: dict(disk.files) for key, disk in run.disks.items()}
        await reach(run, 5)
        run.network.hosts["a1"].crash()
        run.disks["a1", 1].files = old["a1", 1]
        await asyncio.sleep(70)
        run.network.hosts["a1"].restart()
        assert await run.until(lambda: len(run.done) == 2, 200) < math.inf

    play(run, scenario)
    assert [peer.head.outer_step for peer in run.peers.values()] == [6, 6]


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("hidden", [{0}, {1}, {0, 2}])
def test_one_reachable_side_of_each_link_is_enough(hidden):
    run = StagedRun(staged_manifest(**ONE_LANE))

    async def scenario():
        for stage in range(3):
            run.add(f"a{stage}", stage, reachable=stage not in hidden)
        await reach(run, 1)

    play(run, scenario)


def test_neighbours_that_cannot_connect_say_so_until_a_third_node_links_them():
    run = StagedRun(staged_manifest(**ONE_LANE))

    async def scenario():
        for stage in range(3):
            run.add(f"a{stage}", stage, reachable=stage == 0)
        await asyncio.sleep(5 * SILENCE)
        assert "the nodes of stages 1 and 2 cannot connect to each other" in reasons(run, "a1")
        run.add("b1", 1)
        await reach(run, 1)
        assert run.lane_of("a0") == ["a0", "b1", "a2"]

    play(run, scenario)


def test_two_neighbours_behind_nat_meet_through_a_relay():
    run = StagedRun(staged_manifest(2, **ONE_LANE))
    circuit = f"/ip4/192.0.2.1/tcp/1/p2p/{Ed25519Signer.from_seed(bytes(32)).peer_id}/p2p-circuit"

    async def scenario():
        run.add_lanes(1)
        for name in ("a0", "a1"):
            run.relayed.add(name)
            override(run.network.hosts[name].transport, "addresses", lambda: [circuit])
        await reach(run, 1)
        census = await run.census()
        assert [record.reachable for stage in census.stages for record in census.nodes(stage)] == [False, False]
        assert census.problems() == []

    play(run, scenario)


@pytest.mark.parametrize("rules", [{}, {"overlap": 2}])
def test_a_lane_whose_step_outlasts_several_rounds_of_the_others_contributes(rules):
    run = StagedRun(staged_manifest(2, **ONE_LANE, **rules))
    run.slowness = {"b0": 100}

    def stages_with_its_work():
        commits = [event for event in run.named("commit") if event.fields["averaged"]]
        return {event.stage for event in commits for name in slow if event.fields["contributors"].get(f"sim-{name}")}

    async def scenario():
        run.add_lanes(2)
        await reach(run, 1)
        assert await run.until(lambda: run.lane_of("b0"), 30) < math.inf
        slow.extend(run.lane_of("b0"))
        assert await run.until(lambda: stages_with_its_work() == {0, 1}, 120) < math.inf
        assert min(run.outer_steps()) >= 3, "the others have made at least two rounds without it"

    slow = []
    play(run, scenario)
    assert run.repeated_units() == run.overstated() == []


def test_a_blocked_link_between_reachable_neighbours_is_named():
    run = StagedRun(staged_manifest(2, **ONE_LANE))

    async def scenario():
        run.network.host("bootstrap")
        run.add_lanes(1)
        run.network.cut("a0", "a1")
        await asyncio.sleep(6 * SILENCE)
        assert "cannot connect to any node of stage 1 (no answer from sim-a1" in reasons(run, "a0")

    play(run, scenario)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("stage", range(3))
def test_all_stages_skip_a_step_whose_values_are_not_finite(stage):
    run = StagedRun(staged_manifest(**ONE_LANE))
    override(run, "diverges", lambda compute: (compute.stage, compute.attempt) == (stage, 2))

    async def scenario():
        run.add_lanes(1)
        await reach(run, 1)

    play(run, scenario)
    assert [peer.progress.fields["skipped"] for peer in run.peers.values()] == [1, 1, 1]
    assert all(2 not in applied and {1, 3} <= applied.keys() for applied in run.applied)


VALUES, TARGETS = bytes(4 * SHAPE.context * SHAPE.width), bytes(4 * SHAPE.context)
FIRST = Forward(1, 0, 8, TARGETS, VALUES)
INVALID = {
    "malformed": [b"\xc1"],
    "1048576 bytes": [bytes(1 << 20)],
    "bytes, expected": [Forward(1, 0, 8, TARGETS, VALUES[4:])],
    "no encoder writes": [Forward(1, 0, 8, TARGETS, np.full(8, np.nan, np.float32).tobytes())],
    "outside the vocabulary": [Forward(1, 0, 8, np.full(4, SHAPE.vocabulary, "<i4").tobytes(), VALUES)],
    "targets that do not fit": [Forward(1, 0, 8, b"", VALUES)],
    "in a step of": [Forward(1, SHAPE.count, 8, TARGETS, VALUES)],
    "out of turn": [FIRST, FIRST],
    "not complete": [FIRST, Apply(1, 1.0, None, 0.1)],
    "second decision": [Apply(1, None, None, 0.1)] * 2,
    "wrong direction": [Cancel(1, False)],
    "gradient norms": [Backward(1, 0, VALUES, bytes(4), None)],
    "list of lane members": [Beat([Mate("somebody", 0, 0, False)])],
}


@pytest.mark.long_after(6)
@pytest.mark.slow_after(2)
@pytest.mark.parametrize("reason", INVALID)
def test_an_invalid_frame_ends_the_link_and_changes_nothing(reason):
    run = StagedRun(staged_manifest(2, **ONE_LANE))

    async def misbehave(transport):
        stream = await transport.open("sim-a1", PROTOCOL, timeout=5)
        await stream.send(encode(Hello(0, 0)))
        await stream.receive()
        try:
            for frame in INVALID[reason]:
                await stream.send(frame if isinstance(frame, bytes) else encode(frame))
            await stream.each(lambda frame: None)
        except StreamClosed:
            return

    async def scenario():
        run.add("a1", 1)
        await asyncio.sleep(3)
        await run.network.host("bad").run(misbehave)
        await asyncio.sleep(0.1)
        assert [reason in violation for violation in run.violations] == [True]
        assert run.updates == []
        run.violations.clear()

    play(run, scenario)


@pytest.mark.long_after(2)
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed > 0)) for seed in range(8)])
def test_no_invariant_breaks_under_churn(seed):
    rules = [{}, {}, {"overlap": 2}, {"fragments": 2, "overlap": 3}][seed % 4]
    run, _ = churn(seed, **rules)
    assert run.violations == []
