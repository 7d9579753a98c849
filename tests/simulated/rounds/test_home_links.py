"""Rounds on home links: any mix of open ports works, and no single member can waste the run."""

import asyncio

import pytest
from msgspec.structs import replace

from atoll.protocol.averaging.roster_builder import make_roster
from atoll.protocol.engine.trigger.who_calls import Due
from atoll.protocol.rules.cost import shares_of
from atoll.protocol.rules.deadline import SLOWEST, deadline_seconds
from tests.support.patching import override

from ...churn import parse
from ...churn.trial import prepare
from ..support.home_links import PARAMETERS, UPLINK, homes, rounds, told

pytestmark = pytest.mark.slow

QUIET = "--faults= --speeds 1 --punches 0 --overlap 0 --fragments 1 --set codec.name=int8 --step-time 0.5 --helper 0"
ONCE = 4 * PARAMETERS / UPLINK
"""The seconds in which an uplink carries one contribution."""


def trial_of(options):
    return prepare(parse(f"{QUIET} {options}".split()), 1)


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("ports", "relay", "punches", "rules"),
    [(0, 50, 0, {}), (1, 50, 0, {}), (2, 50, 0, {}), (1, 2, 1, {}), (1, 50, 0, {"helpers": False})],
)
def test_open_ports_do_not_slow_the_rounds(ports, relay, punches, rules):
    swarm = homes(6, ports, relay=relay, punches=punches, rules=rules)
    assert max(rounds(swarm, 3)[1:]) < 1.4 * 2 * 5 / 6 * ONCE
    assert told(swarm, "void") == []


@pytest.mark.long
def test_an_open_port_relieves_a_slow_relay():
    without, with_one = (homes(6, ports, relay=2) for ports in (0, 1))
    assert rounds(with_one, 2)[-1] < 0.7 * rounds(without, 2)[-1]
    assert told(with_one, "void") == told(without, "void") == []


@pytest.mark.long
def test_eight_peers_commit_with_one_open_port_and_no_relay():
    swarm = homes(8, 1)
    swarm.network.relay = None
    assert rounds(swarm, 2)[-1] < 1.4 * 7 * ONCE
    assert told(swarm, "void") == []


def test_the_open_port_takes_over_when_the_relay_dies():
    swarm = homes(5, 1)
    rounds(swarm, 3, swarm.server.host.crash)
    assert len({fields["roster"] for fields in told(swarm, "void")}) <= 1
    assert all(any(entry.contributors) for entry in swarm.bodies()[-1].chunks)


def greedy(swarm, monkeypatch, change):
    """Let the last peer pass its seals through ``change``."""
    cheat = swarm.hosts[max(swarm.hosts)].peer_id

    def sealing(calling, own, **options):
        is_cheat = own.peer == cheat and own.weight
        return change(calling, own, options) if is_cheat else make_roster(calling, own, **options)

    monkeypatch.setattr("atoll.protocol.engine.matchmaking.coordinator.make_roster", sealing)
    return cheat


def taking_all(calling, own, options):
    return make_roster(calling, own, **options | {"unfit": list(calling.entered)})


def test_empty_averages_use_up_no_outer_step_and_count_against_their_reducer(monkeypatch):
    swarm = homes(5, 1, conduct={"p4": "empty"})
    cheat = greedy(swarm, monkeypatch, taking_all)
    rounds(swarm, 4)
    assert all(any(entry.contributors) for body in swarm.bodies() for entry in body.chunks)
    voids = [fields for fields in told(swarm, "void") if "empty" in fields["reason"]]
    assert len({fields["roster"] for fields in voids}) == 1
    assert any(cheat in fields["reason"] for fields in voids)


@pytest.mark.long
def test_the_nodes_say_why_nothing_is_committed(monkeypatch):
    swarm = homes(4, 1, conduct={"p3": "empty"})
    swarm.network.relay = None
    swarm.network.run(asyncio.sleep(120))
    assert swarm.best.outer_step == 0
    warned = {name for name, event, fields in swarm.told if "rounds in a row were aborted" in fields.get("message", "")}
    assert warned >= {"p0", "p1", "p2"}


@pytest.mark.long
def test_a_coordinator_that_takes_all_chunks_is_passed_over(monkeypatch):
    swarm = homes(8, 1)
    cheat = greedy(swarm, monkeypatch, taking_all)
    rounds(swarm, 3)
    assert [body.roster.coordinator == cheat for body in swarm.bodies()] == [True, False, False]


def test_one_stated_rate_cannot_stretch_the_deadline(monkeypatch):
    swarm = homes(4, 1)
    run = swarm.manifest
    monkeypatch.setattr("atoll.protocol.rules.deadline.SLOWEST", 1.0)
    monkeypatch.setattr("atoll.protocol.rules.round_times.SLOWEST", 1.0)

    def stating(calling, own, options):
        seal = make_roster(calling, own, **options)
        members = [replace(one, upload=SLOWEST / 100) if one.peer == own.peer else one for one in seal.members]
        limit = deadline_seconds(members, run.layout.wire(0, 0), run.codec.format, run.round.silence)
        return replace(seal, members=members, limit=limit)

    greedy(swarm, monkeypatch, stating)
    rounds(swarm, 2)
    assert max(body.roster.deadline for body in swarm.bodies()) > 3600
    assert max(fields["deadline"] for fields in told(swarm, "seal")) < 8 * (5 + 1.5 * ONCE) + 4 * run.round.silence


def test_a_quorum_that_needs_a_slow_link_gets_its_time():
    swarm = homes(3, 3, rules={"quorum": 3}, codec={"name": "int8"})
    swarm.caps["p0"] = type(swarm.caps["p0"])(UPLINK / 6, UPLINK)
    swarm.hosts["p0"].bandwidth(upload=UPLINK / 6)
    rounds(swarm, 3)
    assert all(share == 1 for share in told(swarm, "commit")[-1]["contributors"].values())


def test_a_round_that_is_called_far_too_early_is_not_committed():
    swarm = homes(5, 1, rules={"inner_steps": 40}, codec={"name": "int8"})
    swarm.ignored.add("p4")

    def hurry():
        trigger = swarm.life("p4").peer._coordination.trigger
        override(trigger, "due", lambda: Due.ROUND if trigger._reached(trigger._context.base_since + 1) else None)

    rounds(swarm, 3, hurry)
    assert all(sorted(member.steps for member in body.roster.members)[1] >= 40 for body in swarm.bodies())


@pytest.mark.long
def test_a_slow_member_recovers_from_one_late_portion():
    trial = trial_of("--peers 5 --planned 5 --open 5 --averaging 30 --rounds 12")
    swarm, host, stated = trial.swarm, trial.swarm.hosts["p0"], []
    upload = host.upload / 8
    host.bandwidth(upload=upload)

    def delay_one_portion(name, event, fields):
        if name == "p0" and event == "seal" and 0 in swarm.seals[fields["roster"]].slow:
            stated.append(swarm.seals[fields["roster"]].members[0].upload * trial.machines.scale.factor)
            if len(stated) == 2:
                host.bandwidth(upload=upload / 4)
                swarm.network.at(swarm.network.loop.time() + 3, lambda: host.bandwidth(upload=upload))

    swarm.hooks.append(delay_one_portion)
    result = trial.run()
    assert [text for text in result.violations + result.remarks if "ideal" not in text] == []
    assert len(stated) >= 6
    assert min(stated[1:]) > max(0.49 * stated[1], upload / 8), stated  # A late portion at most halves the rate.
    assert stated[-1] > min(stated), stated


@pytest.mark.long
def test_a_slow_uplink_is_not_taken_for_a_slow_download():
    swarm = homes(6, 6, codec={"name": "int8"}, rules={"inner_steps": 4})
    swarm.caps.pop("p0")
    swarm.hosts["p0"].bandwidth(upload=4e3)
    rounds(swarm, 14)
    links = [fields for name, event, fields in swarm.told if (name, event) == ("p0", "link") and fields["slow"]]
    assert links
    assert not any(link["behind"] or link["needed_download"] > link["download"] > 0 for link in links)


@pytest.mark.long
def test_a_peer_outside_the_round_talks_to_few_others():
    """A relay must carry 300 volunteers, of whom 210 are behind NAT."""
    trial = trial_of(
        "--peers 30 --planned 3 --max-group 4 --open 9 --step-time 2 --rounds 1 --params 16384 --set round.nodes=0"
    )
    swarm, relay = trial.swarm, trial.swarm.network.relay
    swarm.network.run(asyncio.sleep(45))
    assert len(swarm.commits) > 3
    assert relay.most_streams / 21 <= relay.max_streams / 210 / 2
    assert sum(map(len, relay.calls.values())) / 21 < 4


def test_a_round_is_reduced_by_members_behind_the_relay_too():
    swarm = homes(4, 1, codec={"name": "int8"})
    rounds(swarm, 1)
    assert sorted(shares_of(swarm.bodies()[0].roster.parts).values()) == [0.25] * 4
