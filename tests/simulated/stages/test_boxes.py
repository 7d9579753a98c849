"""Boxes on the simulated network: their placement, their lanes, their shared link and their credit."""

import asyncio
import math
from itertools import pairwise

import pytest

from atoll.protocol.pipeline.forming import BOX_PATIENCE
from atoll.protocol.wire.box import box_of_member
from tests.sim.network import SimNetwork

from ..lanes import RESUMES_WITHIN, SILENCE, StagedRun, staged_manifest
from ..support.staged_runs import play, reach


def box_run(stages, quorum=1, **options):
    return StagedRun(staged_manifest(stages, quorum=quorum, rounds=10_000), **options)


def lanes(run):
    """Return the complete lanes, as the names of their members."""
    alive = [name for name in run.peers if run.stage_of[name] == 0 and run.network.hosts[name].running]
    return sorted(filter(None, map(run.lane_of, alive)))


def cuts(lane):
    return sum(one.partition("/")[0] != other.partition("/")[0] for one, other in pairwise(lane))


@pytest.mark.slow_after(2)
@pytest.mark.long_after(7)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
@pytest.mark.parametrize(
    ("stages", "sizes", "expected"),
    [
        (4, [2, 2, 2, 2], [1, 1]),
        (8, [3, 3, 2], [2]),
        (4, [3, 2], [1]),
        (4, [3, 1], [1]),
        (2, [5, 1], [0, 0, 1]),
    ],
)
def test_boxes_that_start_together_make_as_many_lanes_as_they_can(stages, sizes, expected, seed):
    run = box_run(stages, seed=seed)

    async def scenario():
        for number, size in enumerate(sizes):
            run.add_box(f"{seed}b{number}", size) if size > 1 else run.add(f"{seed}b{number}")
        await run.until(lambda: sorted(map(cuts, lanes(run))) == expected, 120)
        await reach(run, max(run.outer_steps()) + 2)
        assert sorted(map(cuts, lanes(run))) == expected, run.stage_of

    play(run, scenario)


def test_a_spare_box_moves_as_a_whole_to_the_stages_of_a_lost_one():
    run = box_run(4)

    async def scenario():
        run.add("archive", is_archive=True)
        for name in "abc":
            run.add_box(name, 2)
            await asyncio.sleep(10)
        await reach(run, 2)
        assert run.stage_of["c/0"] in (0, 2)
        lost = next(name for name in "ab" if run.stage_of[f"{name}/0"] != run.stage_of["c/0"])
        for index in range(2):
            run.network.hosts[f"{lost}/{index}"].crash()
        await reach(run, max(run.outer_steps()) + 2, 200)
        assert list(map(cuts, lanes(run))) == [1]

    play(run, scenario)


def test_a_lane_waits_for_a_node_of_its_box_then_takes_another_and_returns():
    run = StagedRun(staged_manifest(2, quorum=1, rounds=10_000, silence=20.0), pass_seconds=2.0)

    async def scenario():
        run.add_box("a", 2)
        await reach(run, 1)
        run.add("spare", 1)
        await asyncio.sleep(30)
        run.network.hosts["a/1"].crash()
        waited = await run.until(lambda: lanes(run) == [["a/0", "spare"]], 2 * BOX_PATIENCE)
        assert BOX_PATIENCE <= waited < BOX_PATIENCE + 40
        assert any("waits for stage 1 of its own box" in one.fields["reason"] for one in run.named("no_lane", "a/0"))
        await reach(run, max(run.outer_steps()) + 1)
        run.network.hosts["a/1"].restart()
        assert await run.until(lambda: lanes(run) == [["a/0", "a/1"]], 100) < math.inf
        await reach(run, max(run.outer_steps()) + 1)

    play(run, scenario)
    assert run.repeated_units() == []


def test_a_box_that_cannot_reach_the_next_stage_gives_way_to_one_that_can():
    run = box_run(4)

    async def scenario():
        run.add("first", 0)
        run.add("last", 3, reachable=False)
        run.add_box("hidden", 2, 1, reachable=False)
        await asyncio.sleep(5 * SILENCE)
        assert len(run.peers["first"].member.lane.members) == 3
        run.add_box("open", 2, 1)
        await reach(run, 1)
        assert lanes(run) == [["first", "open/0", "open/1", "last"]]

    play(run, scenario)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("victim", ["a/0", "a/1", "b/0", "b/1"])
def test_a_lane_of_two_boxes_forms_again_after_any_node_restarts_and_credits_the_boxes(victim):
    run = box_run(4)

    async def scenario():
        run.add_box("a", 2, 0)
        run.add_box("b", 2, 2)
        await reach(run, 2)
        run.network.hosts[victim].restart()
        await reach(run, max(run.outer_steps()) + 2, RESUMES_WITHIN)
        assert lanes(run) == [["a/0", "a/1", "b/0", "b/1"]]

    play(run, scenario)
    for name, peer in run.peers.items():
        assert list(map(box_of_member, peer.store.commit(peer.head.id).body.roster.members)) == [
            run.boxes[name].peers[0]
        ]


@pytest.mark.long
@pytest.mark.parametrize("pace", ["slowest", "majority"])
def test_the_rounds_of_a_box_share_its_link_and_meet_their_deadlines(pace):
    rate, stages = 4e6, 4
    manifest = staged_manifest(stages, rounds=10_000, parameters=3_000_000, inner_steps=20, pace=pace)
    run = StagedRun(manifest, pass_seconds=0.5, upload=rate, download=rate)

    async def scenario():
        for name in "ab":
            run.add_box(name, stages)
        for _ in range(4):
            await reach(run, max(run.outer_steps()) + 1)
            for box in run.boxes.values():  # The first node of a real box passes this on.
                box.link.probed = next(one.link.probed for one in run.boxes.values() if one.peers is box.peers)

    play(run, scenario)
    assert run.named("void") == []
    assert {event.name for event in run.named("probe")} == {"a/0", "b/0"}
    for peer in run.peers.values():
        assert rate / stages / 2 < peer.rates.upload < 1.2 * rate / stages


def test_the_hosts_of_a_simulated_box_share_its_link_but_not_among_themselves():
    network, size, done = SimNetwork(latency=0.001), 1_000_000, {}
    a0, a1, a2 = (network.host(f"a{n}", box="a", upload=1e6, download=1e6, reachable=False) for n in range(3))
    far = network.host("far")

    async def serve(transport):
        async def take(stream):
            await stream.receive()
            done[stream.peer, transport.peer_id] = network.loop.time()

        await transport.serve("bulk", take)

    async def send(transport, target):
        await (await transport.open(target.peer_id, "bulk", timeout=1)).send(bytes(size))

    async def main():
        await asyncio.gather(far.run(serve), a2.run(serve))
        for source, target in ((a0, far), (a1, far), (a0, a2)):
            source.run(lambda transport, target=target: send(transport, target))
        await asyncio.sleep(5)

    network.run(main())
    assert done.pop(("sim-a0", "sim-a2")) < 0.01
    assert list(done.values()) == pytest.approx([2.0, 2.0], abs=0.1)
