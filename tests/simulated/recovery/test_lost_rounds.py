"""After a fault of one peer, the healthy ones lose no round, and the one that returns loses as little as it can."""

import asyncio
import itertools

import pytest

from atoll.protocol.engine.matchmaking.coordinator import Coordinator
from atoll.protocol.engine.rounds.round_runner import RoundRunner
from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.engine.trigger.who_calls import Due
from atoll.protocol.wire.messages import hash_of
from tests.support.patching import override

from ..support.elastic_swarms import BATCH, LONG_ROUNDS, STEPS, contributors, elastic_swarm, entry, play, until
from ..support.small_swarms import SILENCE

pytestmark = pytest.mark.slow


def test_a_peer_whose_trainer_died_between_rounds_still_calls_in_its_turn():
    swarm = elastic_swarm([0.3] * 4, keep_every=0.5)

    async def main():
        for height in range(3, 9):
            await until(lambda height=height: all(swarm.life(name).peer.head.height >= height for name in swarm.steps))
            first = swarm.life("p0").peer._coordination.election.ordered()[0]
            swarm.life(swarm.name_of(first)).island.fail_next = True
        await until(lambda: swarm.best.height >= 10)

    times = [swarm.sealed_at[hash_of(seal)] for seal in play(swarm, main())[2:]]
    assert max(later - earlier for earlier, later in itertools.pairwise(times)) < 3 + 2 * SILENCE


def test_reducers_do_not_wait_for_a_member_that_has_restarted():
    # The restarted peer needs up to 3 s to reconnect over these full links, which must be less than the timeout.
    swarm = elastic_swarm([2.0] * 4, rules={"silence": 6.0}, **LONG_ROUNDS)

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        sealed = len(swarm.seals)
        await until(lambda: len(swarm.seals) > sealed)
        await asyncio.sleep(0.3)
        swarm.crash("p3")
        swarm.restart("p3")
        await until(lambda: swarm.best.outer_step >= 3)

    play(swarm, main())
    reasons = [fields["reason"] for _, _, fields in swarm.named("refused") if fields["peer"] == "sim-p3"]
    assert [reason for reason in reasons if reason.startswith("its part")]
    assert [reason for reason in reasons if reason.startswith("no chunk")] == []


def test_a_peer_that_restarts_keeps_its_batch_and_its_rates():
    swarm = elastic_swarm([0.1, 0.8, 0.8, 0.8], nodes=4, bandwidth=20_000)
    before, after = [], []

    def note(found):
        core = swarm.life("p0").peer._context
        found += [core.rosters.batch, core.rates.upload]

    async def main():
        await until(lambda: swarm.life("p0").running and swarm.life("p0").peer.replica is not None)
        await until(lambda: swarm.life("p0").peer.head.outer_step >= 6)
        note(before)
        swarm.crash("p0")
        swarm.restart("p0")
        await asyncio.sleep(0.3)
        note(after)

    play(swarm, main())
    assert before[0] > 2 * BATCH
    assert before[1] > 0
    assert after == pytest.approx(before, rel=0.3)


def test_the_batch_is_divided_before_the_first_round_has_ended():
    swarm = elastic_swarm([0.1, 0.8, 0.8, 0.8], nodes=4, **LONG_ROUNDS)
    seals = [seal for seal in play(swarm, until(lambda: swarm.best.height >= 3)) if seal.parts]
    # It is eight times as fast, and has already raised its batch by its step time, though not by that much.
    assert 2 < entry(seals[0], "p0").steps / entry(seals[0], "p1").steps < 5
    assert entry(seals[1], "p0").steps < 2 * entry(seals[1], "p1").steps


def test_a_peer_without_samples_gets_some_before_a_long_round():
    swarm, heights = elastic_swarm([0.1] * 4, **LONG_ROUNDS), []

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        await until(lambda: swarm.life("p3").peer.is_in_round)
        heights.append(swarm.best.height)
        swarm.crash("p3")
        swarm.restart("p3")
        await until(lambda: swarm.best.height >= heights[0] + 5)

    seals = [seal for seal in play(swarm, main())[heights[0] :] if entry(seal, "p3")]
    assert seals[0].leases
    assert entry(seals[2], "p3").weight > 0


@pytest.mark.long
def test_peers_outside_a_long_round_start_no_rival_to_it():
    swarm = elastic_swarm([0.5] * 2, parameters=1 << 18, bandwidth=20_000)

    async def main():
        await until(lambda: swarm.best.height >= 3)
        await asyncio.sleep(1)
        await until(lambda: swarm.life("p0").peer._flights)
        for name in ("p2", "p3", "p4"):
            swarm.add(name, upload=1e6, download=1e6)
            swarm.disks[name].files = dict(swarm.disks["p0"].files)
        height = swarm.best.height
        await until(lambda: swarm.best.height > height)

    assert contributors(swarm, play(swarm, main())[-1]) == {"p0", "p1"}


def test_a_round_on_an_outdated_base_ends_at_once(monkeypatch):
    swarm, began = elastic_swarm([2.0] * 4, **LONG_ROUNDS), []

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        sealed = len(swarm.seals)
        await until(lambda: len(swarm.seals) > sealed)
        began.append(swarm.network.loop.time())
        with monkeypatch.context() as patched:
            patched.setattr(RoundRunner, "_obsolete", lambda *_: True)
            await until(lambda: swarm.named("void"))

    play(swarm, main())
    assert swarm.named("void")[0][0] < began[0] + SILENCE


def test_a_coordinator_that_restarts_during_its_call_is_not_penalised(monkeypatch):
    swarm, struck = elastic_swarm([0.3] * 4), []

    async def restart(coordinator, *_):
        struck.append(swarm.name_of(coordinator._me))
        await asyncio.Event().wait()

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        with monkeypatch.context() as patched:
            patched.setattr(Coordinator, "_may_sign_roster", restart)
            await until(lambda: struck)
        swarm.crash(struck[0], power_cut=True)
        swarm.restart(struck[0])
        height = swarm.best.height
        await until(lambda: swarm.best.height > height)

    play(swarm, main())
    assert [name for name in swarm.steps if swarm.life(name).peer._context.penalties.of(Role.COORDINATOR)] == []


@pytest.mark.long
def test_a_round_waits_only_briefly_for_a_late_peer_that_is_dead():
    swarm, times = elastic_swarm([0.3] * 4, parameters=65536, bandwidth=20_000), []

    async def main():
        await until(lambda: swarm.best.outer_step >= 3)
        sealed = len(swarm.seals)
        await until(lambda: len(swarm.seals) > sealed)
        await asyncio.sleep(1)
        swarm.hosts["p3"].freeze()
        height = swarm.best.height
        await until(lambda: swarm.best.height > height)
        times.append(swarm.network.loop.time())
        await until(lambda: len(swarm.seals) > sealed + 1)
        times.append(swarm.network.loop.time())

    play(swarm, main())
    assert times[1] - times[0] < 2 * SILENCE


def test_a_peer_that_leaves_a_fork_may_call_for_leases_at_once():
    swarm = elastic_swarm([0.1] * 5)
    is_paused = []

    def note_pause():
        trigger = swarm.life("p4").peer._coordination.trigger
        is_paused.append(not trigger.may_call_for("sim-p3", swarm.life("p4").peer.transport.now()))

    def on_event(name, event, fields):
        if (name, event) == ("p4", "resync"):
            note_pause()

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        cut = swarm.network.cut(["p0", "p1", "p2"], ["p3", "p4"])
        await asyncio.sleep(SILENCE)
        forked_at = swarm.life("p4").peer.head.outer_step
        await until(lambda: swarm.life("p4").peer.head.outer_step > forked_at)
        swarm.crash("p3")  # A contribution would end its pause too.
        await asyncio.sleep(2 * SILENCE)
        peer = swarm.life("p4").peer
        for _ in range(8):
            peer._coordination.trigger.called_for("sim-p3", peer.transport.now())
        note_pause()
        swarm.hooks.append(on_event)
        cut.heal()
        await until(lambda: len(is_paused) == 2)

    play(swarm, main())
    assert is_paused == [True, False]


@pytest.mark.long_after(1)
@pytest.mark.parametrize("liar", ["p0", "p1"])
def test_a_member_that_keeps_calling_rounds_for_leases_does_not_stall_the_run(liar):
    swarm = elastic_swarm([0.5] * 4, nodes=4)

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        trigger = swarm.life(liar).peer._coordination.trigger
        override(trigger, "back_off", lambda now: None)
        override(trigger, "due", lambda: Due.LEASES)
        await asyncio.sleep(12 * STEPS * 0.5)

    seals = play(swarm, main())
    assert sum(bool(seal.parts) for seal in seals) >= 11
    assert sum(seal.leases for seal in seals) < 60


def test_a_fast_node_takes_no_more_steps_than_slow_ones_whose_batch_cannot_shrink():
    swarm = elastic_swarm([0.1] + [1.0] * 7)
    last = [seal for seal in play(swarm, until(lambda: swarm.best.height >= 6)) if seal.parts][-1]
    assert entry(last, "p0").steps < 1.5 * entry(last, "p1").steps


def test_a_fast_node_beside_one_slow_node_keeps_its_steps():
    swarm = elastic_swarm([0.1, 5.0])
    last = [seal for seal in play(swarm, until(lambda: swarm.best.height >= 6)) if seal.parts][-1]
    assert entry(last, "p0").steps > 0.7 * STEPS
