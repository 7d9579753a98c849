"""A state that the owner has chosen as a base is still there when the transition arrives."""

import asyncio

import pytest

from atoll.bootstrap.peer.archive import ArchiveOptions
from atoll.organiser.steering.changes import Change
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.phases import offers
from atoll.protocol.phases.disks import store_folder
from atoll.protocol.wire.transition import sign_transition
from tests.support.patching import override

from ..steered import SIGNER, SteeredRun, steerable
from ..support import terminal as terminals
from ..support.served_run import ENDLESS, ServedRun
from ..support.steered_runs import play, reach
from ..support.terminal import no_daemon_threads  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..swarm import manifest

OFTEN = manifest(budget=ENDLESS, state={"checkpoint_every": 2})
NAMES = "a", "b"


def steered():
    run = SteeredRun(steerable(OFTEN))
    for name in NAMES:
        run.add(name)
    return run


async def offered(run, phase):
    """Return the states after an outer step that the first peer offers."""
    peer, host = run.hosts["a"].peer_id, run.network.host(f"asker {len(run.network.hosts)}")
    bases = await host.run(lambda transport: offers.ask_offers(transport, peer, phase.id, 10.0))
    return [base for base in bases if base.head.outer_step]


def signed(phase, kind, base):
    return sign_transition(phase.next_transition(kind, [base], now=10**6), SIGNER)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("which", [0, -1], ids=["oldest", "newest"])
def test_a_peer_keeps_what_it_has_offered_while_it_trains_on(which):
    run = steered()

    async def main():
        base = (await offered(run, run.log.newest))[which]
        await reach(run, 11)
        await run.publish(signed(run.log.newest, "rewind", base), NAMES)
        await reach(run, base.head.outer_step + 2)

    play(run, main)


def test_the_store_of_an_earlier_phase_stays_if_it_was_offered_before_a_rival_transition():
    run = steered()

    async def main():
        first, second = run.log.newest, await run.change("set")
        await reach(run, 5)
        base = (await offered(run, first))[-1]
        await run.change("set")
        await reach(run, 7)
        await run.publish(signed(second, "rewind", base), NAMES)
        await reach(run, base.head.outer_step + 2)

    play(run, main)


@pytest.mark.slow
def test_repeated_requests_do_not_keep_old_states(monkeypatch):
    monkeypatch.setattr(offers, "PROMISE", 5.0)
    run = steered()

    async def main():
        first = run.log.newest
        while run.outer_step() < 16:
            await offered(run, first)
            await asyncio.sleep(1)
        assert run.peers["a"][0].store.checkpoint_heads()[0].outer_step >= 10
        for _ in range(3):
            await run.change("set")
            for _ in range(6):
                await offered(run, first)
                await asyncio.sleep(1)
        assert not run.disks["a"].names(store_folder(first.manifest))

    play(run, main)


@pytest.mark.slow
def test_a_full_archive_keeps_a_state_that_it_has_offered(tmp_path):
    run = ServedRun(tmp_path, OFTEN, ArchiveOptions(9 * 8 * OFTEN.state.parameters, 5.0))

    async def main():
        await run.train(16)
        ranges = (await run.points()).ranges
        steps = {step for first, last in ranges for step in range(first, last + 1)}
        assert (await run.points(ranges[-1][0])).bases
        await run.train(8)
        assert steps <= {step for first, last in (await run.points()).ranges for step in range(first, last + 1)}

    run.play(main)


def test_a_change_is_not_published_unless_a_peer_with_its_base_takes_it():
    async def scenario(terminal):
        run = terminal.run
        await terminal.reach(3)
        run.add("late")
        run.network.cut("late", ["p0", "p1"])
        await asyncio.sleep(5)
        steering = await terminal.open()
        proposal, choose = await steering.rewind(2, Change()), steering.bases

        async def choose_and_lose_touch(to):
            found = await choose(to)
            run.network.cut("terminal", ["p0", "p1"])
            return found

        override(steering, "bases", choose_and_lose_touch)
        with pytest.raises(NetworkError, match="nobody who has the state of outer step 2"):
            await steering.carry_out(proposal, 0.0, print)
        assert run.followers["late"].gossip.log.newest.number == 0

    terminals.play(manifest(budget={"rounds": 100}), scenario, nodes=2)
