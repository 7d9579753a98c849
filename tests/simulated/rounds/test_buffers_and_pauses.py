"""The two protocol features that a user's own loop needs: buffers without the outer optimizer, and paused peers."""

import asyncio

import numpy as np
import pytest

from ..liars import checked, dishonest
from ..support.elastic_swarms import until
from ..support.small_swarms import build, run
from ..swarm import Swarm, manifest, start_params

BUFFERS = 140
EXACT = {"buffers": BUFFERS, "exact": 400}


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "changes",
    [
        {"codec": {"name": "float32"}},
        {"codec": {"name": "int4"}, "round": {"fragments": 2, "overlap": 5}},
        {"codec": {"name": "sparse"}, "outer": {"optimizer": "delayed-nesterov", "period": 2}},
        {"codec": {"name": "lowrank"}},
    ],
    ids=lambda changes: changes["codec"]["name"],
)
def test_buffers_take_the_plain_average(changes):
    swarm = build(3, state={"buffers": BUFFERS}, budget={"rounds": 4}, **changes)
    run(swarm)
    peer = swarm.life("p0").peer
    replica, expected = peer.replica, start_params()
    assert len({swarm.life(f"p{i}").peer.replica.params.tobytes() for i in range(3)}) == 1
    assert replica.state.momentum[:-BUFFERS].any()
    assert not replica.state.momentum[-BUFFERS:].any()
    if replica.residual is not None:
        assert replica.residual[:-BUFFERS].any()
        assert not replica.residual[-BUFFERS:].any()
    if changes["codec"]["name"] == "float32":
        for entry in peer.store.chain(peer.head.id, 1):
            body = peer.store.commit(entry.id).body
            if body.chunks:
                expected -= np.concatenate(replica.means(body, peer.store.chunks(entry.id)))
        assert replica.params[-BUFFERS:].tobytes() == expected[-BUFFERS:].tobytes()
        assert (replica.params[:-BUFFERS] != expected[:-BUFFERS]).all()


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"codec": {"name": "int8"}, "round": {"robust": True, "allowance": 1}},
        {"codec": {"name": "float16"}, "round": {"average": "radial", "robust": True}},
        {"codec": {"name": "int4"}, "round": {"fragments": 2, "overlap": 15, "average": "radial"}},
        {"codec": {"name": "sparse"}, "round": {"robust": True, "fragments": 3}},
        {"codec": {"name": "lowrank"}, "round": {"robust": True, "overlap": 5}},
    ],
    ids=lambda changes: changes["codec"]["name"],
)
def test_exact_chunks_pass_through_rounds_checks_and_catching_up(changes, monkeypatch):
    # The swarm compares each average with its own merge, and allows no codec's error in an exact chunk.
    monkeypatch.setattr("atoll.protocol.averaging.checking.SAMPLED", 1.5)
    swarm = build(3, state=EXACT, budget={"rounds": 10}, **changes)
    swarm.checked_means = 1

    names = "p0", "p1", "p2", "late"

    async def main():
        await asyncio.sleep(1)
        await until(lambda: swarm.life("p0").peer.head.outer_step >= 6)
        swarm.add("late")
        await asyncio.sleep(1)
        await until(lambda: all(swarm.life(name).done for name in names))

    swarm.network.run(asyncio.wait_for(main(), 600))
    assert swarm.violations == []
    replicas = [swarm.life(name).peer.replica for name in names]
    assert len({replica.params.tobytes() for replica in replicas}) == 1
    assert replicas[0].residual[:-400].any()
    assert not replicas[0].residual[-BUFFERS:].any()
    assert not swarm.named("lie")
    assert not swarm.named("refused")


@pytest.mark.slow
def test_a_false_average_of_exact_chunks_is_proven():
    swarm = dishonest(5, {"p1": "huge"}, checked(state={"buffers": BUFFERS, "exact": 1000}, budget={"rounds": 100}))
    swarm.play(3)
    assert {swarm.name_of(fields["peer"]) for _, _, fields in swarm.named("lie")} == {"p1"}


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "rules", [{}, {"overlap": 5, "fragments": 2}, {"by": "tokens", "every": 1600, "grace": 0.0}], ids=str
)
def test_a_paused_peer_counts_for_the_quorum_and_is_not_waited_for(rules):
    # The bound on the time between commits does not hold while every peer is paused, so it is not checked.
    swarm = Swarm(manifest(round=rules, budget={"rounds": 60}), log=False)
    swarm.add("a")
    swarm.add("b")

    async def main():
        await asyncio.sleep(15)
        a, b, peer = swarm.life("a").island, swarm.life("b").island, swarm.life("a").peer
        b.is_parked, before = True, peer.head.outer_step
        await asyncio.sleep(40)
        assert peer.head.outer_step >= before + 8
        a.is_parked = True
        await asyncio.sleep(10)
        head = peer.head
        await asyncio.sleep(300)
        assert peer.head == head, "nothing is committed while nobody trains"
        a.is_parked = b.is_parked = False
        contributed = swarm.life("b").peer.contributed
        await asyncio.sleep(15)
        assert swarm.life("b").peer.contributed > contributed

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
