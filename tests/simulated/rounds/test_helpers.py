"""Helpers reduce for the members, earn their share, and are never needed."""

import asyncio

import pytest

from atoll.protocol.averaging.proofs import open_proof
from atoll.protocol.engine.rounds.helping import HelperRound
from atoll.protocol.rules.cost import shares_of
from atoll.protocol.status.poller import Poller
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..support.home_links import PARAMETERS, SERVER, UPLINK, add_helper, homes, rounds, told

pytestmark = pytest.mark.slow

ALONE = 1.25 * 2 * 5 / 6 * 4 * PARAMETERS / UPLINK
"""The seconds of a round of six members without a helper. Messages and latency add a quarter to the ideal time."""


def helped(swarm):
    """Return the helpers' share in each commit."""
    seals = [body.roster for body in swarm.bodies()]
    return [
        sum(share for number, share in shares_of(seal.parts).items() if number >= len(seal.members)) for seal in seals
    ]


def on_helper_round(monkeypatch, act):
    run = HelperRound.run

    async def acting(current):
        act(current)
        return await run(current)

    monkeypatch.setattr(HelperRound, "run", acting)


def test_the_server_shortens_the_rounds_and_downloads_no_average():
    swarm = homes(relay=20, helps=True)
    seconds = rounds(swarm, 3)
    assert helped(swarm) == [1, 1, 1]
    assert max(seconds) < 0.6 * ALONE
    assert swarm.server.peer.head == swarm.life("p0").peer.head
    assert swarm.server.host.bytes_received < 1.15 * 3 * 6 * 4 * PARAMETERS
    assert told(swarm, "commit")[-1]["helpers"] == {swarm.server.host.peer_id: 1}


@pytest.mark.long
def test_a_server_with_a_low_cap_takes_a_part_and_keeps_to_its_cap():
    swarm = homes(relay=3, helps=True, ports=6)
    swarm.server.host.bandwidth(upload=100 * UPLINK, download=100 * UPLINK)
    seconds = rounds(swarm, 3)
    assert all(0.4 < share < 0.8 for share in helped(swarm))
    assert max(seconds) < ALONE
    sent = [fields["bytes_sent"] for event, fields in swarm.server.events if event == "helped"]
    assert max(size / took for size, took in zip(sent, seconds, strict=True)) < 1.05 * 3 * UPLINK


@pytest.mark.long
def test_a_stranger_earns_its_share():
    swarm = homes()
    add_helper(swarm, 20, states=1000)
    seconds = rounds(swarm, 7)
    assert helped(swarm)[0] < 0.5
    assert helped(swarm)[-1] == 1
    assert max(seconds) < 1.2 * ALONE
    assert seconds[-1] < 0.6 * ALONE


@pytest.mark.long
def test_a_server_that_is_slower_than_it_states_delays_one_round():
    swarm = homes(relay=20, helps=True, ports=6)
    swarm.server.host.bandwidth(upload=2 * UPLINK, download=2 * UPLINK)
    seconds = rounds(swarm, 4)
    assert seconds[0] > 1.5 * ALONE
    assert max(seconds[1:]) < 1.15 * ALONE


@pytest.mark.long
def test_a_server_keeps_its_share_although_it_waits_for_slow_members():
    swarm = homes(relay=20, helps=True, slow=1, rules={"inner_steps": 40, "overlap": 40})
    rounds(swarm, 3)
    assert all(body.roster.spare > ALONE for body in swarm.bodies())
    assert helped(swarm) == [1, 1, 1]


@pytest.mark.long
def test_a_server_keeps_its_share_although_it_has_waited_for_a_dead_member(monkeypatch):
    swarm = homes(relay=20, helps=True, rules={"silence": 8.0})

    def cut_power(current):
        victim = next(name for name, host in swarm.hosts.items() if host.peer_id != current.roster.coordinator)
        if all(host.running for host in swarm.hosts.values()):
            swarm.network.at(swarm.network.loop.time() + 1, lambda: swarm.hosts[victim].crash(power_cut=True))

    _, struck, _ = rounds(swarm, 3, lambda: on_helper_round(monkeypatch, cut_power))
    assert struck > ALONE
    assert helped(swarm) == [1, 1, 1]


@pytest.mark.long
def test_a_server_that_was_late_once_regains_its_share_in_rounds_that_wait_for_slow_members(monkeypatch):
    monkeypatch.setattr("atoll.protocol.averaging.helper_ratings.CAREFUL_ROUNDS", 1)
    swarm = homes(4, relay=20, helps=True, slow=1, rules={"inner_steps": 40, "overlap": 40})
    swarm.server.host.bandwidth(upload=UPLINK / 1.5, download=UPLINK / 1.5)
    rounds(swarm, 8, lambda: swarm.server.host.bandwidth(upload=20 * UPLINK, download=20 * UPLINK))
    assert helped(swarm)[1] < 0.6
    assert helped(swarm)[-1] == 1


@pytest.mark.long_after(1)
@pytest.mark.parametrize("fault", ["crash", "power", "stall"])
def test_the_members_take_over_from_a_failed_helper_within_the_round(fault, monkeypatch):
    swarm = homes()
    helper = add_helper(swarm, 20)
    monkeypatch.setattr("atoll.protocol.averaging.helper_ratings.TOP", 100.0)

    def fail(current):
        if fault == "stall":
            override(current.work, "throttle", lambda size: asyncio.Event().wait())
        else:
            swarm.network.at(swarm.network.loop.time() + 1, lambda: helper.host.crash(power_cut=fault == "power"))

    _, struck, after = rounds(swarm, 3, lambda: on_helper_round(monkeypatch, fail))
    assert helped(swarm) == [1, 1, 0]
    assert told(swarm, "void") == []
    assert len(told(swarm, "reassign")[0]["parts"]) == 6
    assert struck < 3.5 * ALONE
    assert after < 1.2 * ALONE


@pytest.mark.long
def test_a_helper_that_has_restarted_says_so_and_is_replaced_at_once(monkeypatch):
    swarm, restarted_at = homes(), []
    helper = add_helper(swarm, 20)

    def restart():
        helper.host.crash()
        helper.host.restart()
        helper.start()
        restarted_at.append(swarm.network.loop.time())

    def restart_soon(current):
        swarm.network.at(swarm.network.loop.time() + 1, restart)

    def note_delay(name, event, fields):
        if event == "reassign":
            delays.append(swarm.network.loop.time() - restarted_at[0])

    delays = []
    swarm.hooks.append(note_delay)
    rounds(swarm, 2, lambda: on_helper_round(monkeypatch, restart_soon))
    assert delays[0] < swarm.manifest.round.silence


def test_helpers_that_leave_cannot_abort_a_round(monkeypatch):
    swarm = homes(3, relay=2, helps=True)
    add_helper(swarm, 20)
    leaving = []

    def leave(current):
        leaving.append(current.roster_id)
        swarm.network.at(swarm.network.loop.time() + 1, lambda: current.state.abort("its helper has left"))

    rounds(swarm, 2, lambda: on_helper_round(monkeypatch, leave))
    assert leaving.count(leaving[0]) == 2
    assert told(swarm, "void") == []


def make_server_lie(swarm, conduct, monkeypatch):
    swarm.conduct["bootstrap"], swarm.lied["bootstrap"] = conduct, []
    swarm.name_of(swarm.hosts["p0"].peer_id)
    swarm._names[swarm.server.host.peer_id] = "bootstrap"
    swarm.ignored.add("bootstrap")
    take = HelperRound.__init__

    def corrupted(current, *arguments):
        take(current, *arguments)
        swarm._corrupt("bootstrap", current)

    monkeypatch.setattr(HelperRound, "__init__", corrupted)


def test_a_lying_helper_is_proven_and_replaced(monkeypatch):
    swarm = homes(relay=20, helps=True)
    make_server_lie(swarm, "huge", monkeypatch)
    rounds(swarm, 2)
    assert open_proof(swarm.proofs[0], swarm.manifest, FastSigner("anybody")).peer == swarm.server.host.peer_id
    assert not any(map(swarm.spoiled, swarm.commits.values()))
    assert helped(swarm) == [1, 0]


def test_a_server_that_reduces_everything_cannot_push_the_averages_of_int2(monkeypatch):
    swarm = homes(4, relay=20, helps=True, codec={"name": "int2"})
    make_server_lie(swarm, "push", monkeypatch)
    rounds(swarm, 3)
    assert swarm.named_after.keys() == {"bootstrap"}
    assert (helped(swarm)[0], helped(swarm)[-1]) == (1, 0)


@pytest.mark.long
@pytest.mark.parametrize("is_vouched", [True, False])
def test_only_the_organisers_helper_can_name_a_free_rider_alone(is_vouched, monkeypatch):
    swarm = homes(relay=20, helps=is_vouched, conduct={"p0": "zero"})
    if not is_vouched:
        monkeypatch.setattr("atoll.protocol.averaging.helper_ratings.TOP", 100.0)
        add_helper(swarm, 20)
    rounds(swarm, 3)
    assert helped(swarm) == [1, 1, 1]
    assert swarm.riders() == ({"p0": "zero"} if is_vouched else {})


@pytest.mark.long
def test_a_helper_serves_several_rounds_in_flight():
    layers = {"chunk": 2048, "layers": [[PARAMETERS // 4]] * 4}
    swarm = homes(4, relay=20, helps=True, rules={"fragments": 4, "overlap": 8}, state=layers)
    rounds(swarm, 8)
    assert swarm.manifest.round.in_flight > 1
    assert min(helped(swarm)) == 1
    assert told(swarm, "void") == []


def test_a_run_without_the_setting_has_no_helper():
    swarm = homes(3, helps=True, rules={"helpers": False})
    rounds(swarm, 1)
    assert helped(swarm) == [0]


def test_the_server_shows_as_a_helper_on_its_own_page():
    swarm, updates = homes(3, helps=True), []

    async def main():
        await asyncio.sleep(3)
        poller = Poller(swarm.server.peer.transport, FastSigner(SERVER), swarm.manifest)
        updates.append(await poller.last_update(1.0))

    swarm.network.run(main())
    assert [peer.peer for peer in updates[0].peers if peer.is_helper] == [SERVER]
