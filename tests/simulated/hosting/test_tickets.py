"""Admission by ticket in a simulated swarm: each refusal has its reason, and the run continues."""

import asyncio
import contextlib

import msgspec
import pytest

from atoll.protocol.base.errors import NetworkError, PeerMisbehaved, TransportError
from atoll.protocol.membership import lobby
from atoll.protocol.membership.admission import EVERY, HIDDEN
from atoll.protocol.membership.ticket_exchange import PROTOCOL, Answer, Hello, receive, send
from atoll.protocol.membership.ticket_guests import MORE_GUESTS
from atoll.protocol.rules.commits import check_roster, verify_commit
from atoll.protocol.sync.client import ask
from atoll.protocol.sync.messages import GetHeads, Heads
from atoll.protocol.wire.control_messages import Heard
from atoll.protocol.wire.messages import decode
from atoll.protocol.wire.private_link import PrivateLink, new_secret
from atoll.protocol.wire.ticket import Badge, make_claim
from atoll.protocol.wire.transport import DHT_READ, DHT_WRITE
from tests.support.patching import override

from ... import churn
from ...sim.signer import FastSigner
from ..swarm import manifest
from ..tickets import BOOTSTRAP, OWNER, SECOND, TicketSwarm, with_tickets

RUN = with_tickets(manifest(budget={"rounds": 10_000}))
ROUND = 2.5
"""About the virtual seconds of one round."""


def swarm_of(*names):
    """Return a swarm in which ``names`` share one ticket."""
    swarm = TicketSwarm(RUN)
    shared = swarm.issue(uses=len(names))
    for name in names:
        join(swarm, name, shared)
    return swarm


def join(swarm, name, invitation, **host):
    swarm.invitations[name] = invitation
    swarm.add(name, **host)


def play(swarm, story):
    swarm.network.run(story())
    swarm.check_samples()
    assert swarm.violations == []


async def next_members(swarm):
    """Wait for a few more commits, and return the names in the last one."""
    height = swarm.best.height
    async with asyncio.timeout(60):
        while swarm.best.height < height + 3:
            await asyncio.sleep(0.5)
    return {swarm.name_of(member.peer) for member in swarm.commits[swarm.best.id].body.roster.members}


def reasons_logged(swarm, by):
    return {fields["reason"] for _, name, fields in swarm.named("refused") if name == by}


def test_a_link_hides_the_run_from_strangers_while_its_members_go_on():
    swarm = swarm_of("a", "b")

    async def story():
        assert await next_members(swarm) == {"a", "b"}
        peers = [swarm.admissions[name] for name in ("bootstrap", "a")]
        assert not any(peer.allows("stranger", service) for peer in peers for service in HIDDEN)
        link = PrivateLink.sign(new_secret(), RUN.run_id, OWNER, [BOOTSTRAP.peer_id], issued=1)
        swarm.ends[link.issue.ticket.id] = float("inf")
        peers[0].add(link.issue)
        join(swarm, "friend", link.invitation(RUN.run_id))
        await asyncio.sleep(3 * EVERY)
        assert await next_members(swarm) == {"a", "b", "friend"}
        assert peers[0].is_invited("sim-friend")
        for peer in peers:
            assert [peer.hides_run_from(other) for other in ("stranger", "sim-b")] == [True, False]
            assert not any(peer.allows("stranger", service) for service in HIDDEN)

    play(swarm, story)


def test_each_bad_ticket_is_refused_with_its_reason_while_the_run_continues():
    swarm = swarm_of("a", "b")

    async def story():
        assert await next_members(swarm) == {"a", "b"}
        revoked = swarm.issue()
        swarm.revoke(revoked)
        tickets = {
            "missing": None,
            "expired": swarm.issue(until=1),
            "revoked": revoked,
            "overused": swarm.invitations["a"],
            "foreign": swarm.issue(owner=SECOND),
            "foreign run": swarm.issue(run_id=bytes(32)),
            "overused reader": swarm.issue(uses=0),
        }
        for name, invitation in tickets.items():
            join(swarm, name, invitation)
        join(swarm, "c", swarm.issue())
        await asyncio.sleep(2 * ROUND)
        assert dict(swarm.refusals) == {name: name.split()[0] for name in tickets}
        assert await next_members(swarm) == {"a", "b", "c"}

    play(swarm, story)
    assert len(reasons_logged(swarm, "bootstrap")) == 3, "missing and foreign tickets are noticed before asking"


@pytest.mark.parametrize("target", ["sim-a", BOOTSTRAP.peer_id])
def test_a_peer_that_skips_its_own_checks_is_refused_by_the_others(target):
    swarm = swarm_of("a", "b")

    async def stranger(transport):
        seen = decode(swarm.commits[swarm.best.id].body.roster.members[0].badge, Badge)
        renamed = msgspec.structs.replace(seen.claim, peer=transport.peer_id)
        foreign = make_claim(RUN.run_id, swarm.issue(owner=SECOND), transport.peer_id)
        shown = [
            (None, None),
            (seen, None),
            (None, seen.claim),
            (None, renamed),
            (None, foreign),
            (msgspec.structs.replace(seen, claim=renamed), None),
        ]
        answers = []
        for badge, claim in shown:
            stream = await transport.open(target, PROTOCOL, timeout=2)
            await send(stream, Hello(badge, claim, True, bytes(8)))
            answers.append(await receive(stream, Answer))
            await stream.close()
        assert [answer.refusal for answer in answers] == ["missing"] + 5 * ["foreign"]
        assert not any(answer.badge or answer.digest for answer in answers)
        with pytest.raises(TransportError):
            await ask(transport, "sim-a", GetHeads(), Heads, limit=1 << 16, patience=1.0)
        await send(await transport.open("sim-a", "control/1", timeout=2), Heard(swarm.best, 0))
        await asyncio.sleep(1)
        assert transport.peer_id not in swarm.life("a").peer.directory.known

    async def story():
        await next_members(swarm)
        await swarm.network.host("stranger").run(stranger)
        assert await next_members(swarm) == {"a", "b"}

    play(swarm, story)


@pytest.mark.slow
def test_a_newcomer_accepts_the_commits_of_peers_whose_tickets_have_ended():
    swarm = swarm_of("a", "b")
    join(swarm, "expiring", swarm.issue(until=20))
    join(swarm, "revoked", swarm.issue())

    async def story():
        await asyncio.sleep(2 * ROUND)
        assert await next_members(swarm) == {"a", "b", "expiring", "revoked"}
        swarm.revoke(swarm.invitations["revoked"])
        await asyncio.sleep(21 - swarm.network.loop.time())
        assert sorted(swarm.refusals) == [("expiring", "expired"), ("revoked", "revoked")]
        join(swarm, "late", swarm.issue())
        await asyncio.sleep(4 * ROUND)
        assert await next_members(swarm) == {"a", "b", "late"}

    play(swarm, story)
    for commit in swarm.chain(swarm.best.id):
        verify_commit(commit, RUN, RUN.layout, FastSigner("offline"))


@pytest.mark.slow
def test_a_revoked_peer_is_cut_off_although_the_revocation_spreads_unevenly():
    swarm = swarm_of("a", "b", "c")
    join(swarm, "stubborn", swarm.issue())

    async def story():
        await asyncio.sleep(2 * ROUND)
        assert "stubborn" in await next_members(swarm)
        swarm.ignored.add("stubborn")
        override(swarm.admissions["stubborn"], "_note_own_reason", lambda reason=None: None)
        slow = swarm.admissions["c"]
        add, slow.add = slow.add, lambda entry: None
        swarm.revoke(swarm.invitations["stubborn"])
        swarm.ends[swarm.invitations["stubborn"].ticket.id] += 30
        height = swarm.best.height
        await asyncio.sleep(30)
        assert (swarm.admissions["a"].admits("sim-stubborn"), slow.admits("sim-stubborn")) == (False, True)
        assert swarm.best.height > height + 1
        slow.add = add
        await asyncio.sleep(2 * EVERY)
        assert await next_members(swarm) == {"a", "b", "c"}
        assert swarm.life("stubborn").running
        assert swarm.life("stubborn").peer.head.height < swarm.best.height - 2

    play(swarm, story)


@pytest.mark.slow
def test_revocations_and_badges_survive_restarts_and_the_loss_of_the_bootstrap_peers_folder():
    swarm = swarm_of("a", "b")
    join(swarm, "c", swarm.issue())
    bootstrap = swarm.network.hosts["bootstrap"]

    async def story():
        await next_members(swarm)
        swarm.crash("c")
        swarm.revoke(swarm.invitations["c"])
        await asyncio.sleep(2)
        bootstrap.crash()
        shared = swarm.invitations.pop("a")
        for name in "abc":
            swarm.restart(name)
        await asyncio.sleep(3 * ROUND)
        assert swarm.refusals == [("c", "revoked")]
        assert await next_members(swarm) == {"a", "b"}
        swarm.files["bootstrap"].data = None
        bootstrap.restart()
        await asyncio.sleep(2 * EVERY)
        join(swarm, "d", swarm.invitations["c"])
        join(swarm, "e", shared)
        await asyncio.sleep(2)
        assert sorted(swarm.refusals[1:]) == [("d", "revoked"), ("e", "overused")]

    play(swarm, story)


def test_a_refused_invitation_does_not_cost_a_node_the_badge_that_it_has():
    swarm = swarm_of("a", "b")

    async def story():
        await next_members(swarm)
        swarm.crash("a")
        swarm.revoke(bad := swarm.issue())
        for invitation in (bad, None):
            swarm.invitations["a"] = invitation
            swarm.restart("a")
            await asyncio.sleep(2)
        assert swarm.refusals == [("a", "revoked")]
        assert await next_members(swarm) == {"a", "b"}

    play(swarm, story)


@pytest.mark.slow
def test_the_earlier_badge_wins_when_separated_bootstrap_peers_grant_the_same_one():
    swarm = swarm_of("a")
    swarm.add_bootstrap("second", SECOND, [BOOTSTRAP])
    ticket = swarm.issue(bootstrap_peers=[BOOTSTRAP, SECOND])

    async def story():
        join(swarm, "zed", ticket)
        isolated = swarm.network.cut(["second"], ["bootstrap", "a", "zed"])
        await next_members(swarm)
        join(swarm, "late", ticket)
        apart = swarm.network.cut(["late"], ["bootstrap", "a", "zed"])
        await asyncio.sleep(2 * EVERY)
        assert swarm.admissions["second"].admits("sim-late")
        isolated.heal()
        apart.heal()
        await asyncio.sleep(3 * EVERY)
        assert swarm.refusals == [("late", "overused")]
        assert len({swarm.admissions[name].book.digest for name in ("bootstrap", "second", "a", "zed")}) == 1
        assert await next_members(swarm) == {"a", "zed"}

    play(swarm, story)


def test_idle_strangers_cannot_use_up_the_stream_slots_of_a_bootstrap_peer():
    swarm = swarm_of("a", "b")
    held = []

    async def idle(transport):
        for _ in range(8):
            with contextlib.suppress(TransportError):
                held.append(await transport.open(BOOTSTRAP.peer_id, PROTOCOL, timeout=2))
        await asyncio.sleep(100)

    async def story():
        await asyncio.sleep(1)
        for number in range(lobby.SIZE // 2):
            swarm.network.host(f"stranger {number}").run(idle)
        await asyncio.sleep(1)
        assert len(held) > 2 * lobby.SIZE
        join(swarm, "c", swarm.issue())
        await asyncio.sleep(0.5)
        assert swarm.admissions["bootstrap"].admits("sim-c")

    play(swarm, story)


def test_a_guest_reads_without_taking_a_badge_until_its_ticket_is_revoked():
    swarm = swarm_of("a", "b")
    ticket = swarm.issue()

    async def guest(transport):
        admission = swarm.admission_of(transport.host.name, transport, FastSigner(transport.peer_id))
        await admission.join("guest", ticket, 5.0)

    async def read(transport):
        return await ask(transport, "sim-a", GetHeads(), Heads, limit=1 << 16, patience=2.0)

    async def story():
        await next_members(swarm)
        hosts = [swarm.network.host(f"guest {number}") for number in range(MORE_GUESTS + 2)]
        for host in hosts:
            await host.run(guest)
        assert sum(swarm.admissions["bootstrap"].allows(h.peer_id, DHT_READ) for h in hosts) == MORE_GUESTS + 1
        for host in hosts[1:]:
            host.crash()
        assert (await hosts[0].run(read)).best.height
        for service in (DHT_WRITE, "control/1", "reduce/1", "a protocol of the future"):
            assert not swarm.admissions["a"].allows(hosts[0].peer_id, service)
        join(swarm, "c", ticket)
        await asyncio.sleep(2)
        assert swarm.admissions["a"].admits("sim-c")
        swarm.revoke(ticket)
        await asyncio.sleep(2)
        with pytest.raises(TransportError):
            await hosts[0].run(read)

    play(swarm, story)


def test_a_guest_downloads_the_state_as_atoll_export_does():
    swarm = swarm_of("a", "b")

    async def story():
        await next_members(swarm)
        height = swarm.best.height
        join(swarm, "export", swarm.invitations["a"], trains=False, reachable=False)
        await asyncio.sleep(2 * EVERY)
        assert swarm.life("export").peer.head.height >= height
        assert "sim-export" not in swarm.life("a").peer.directory.known

    play(swarm, story)


def test_a_wrong_clock_does_not_end_a_ticket():
    swarm = TicketSwarm(RUN)

    async def story():
        admission = swarm.admission_of("fast", host.transport, FastSigner(host.peer_id))
        await host.run(lambda _: admission.join("member", swarm.issue(until=100), 5.0))
        await asyncio.wait([ended := host.run(lambda _: admission.ended())], timeout=90)
        assert not ended.done()
        await ended
        assert 99 < swarm.network.loop.time() < 102

    host = swarm.network.host("fast", clock_offset=86400.0)
    play(swarm, story)


def test_the_first_use_of_a_ticket_needs_a_bootstrap_peer():
    swarm = TicketSwarm(RUN)
    swarm.network.hosts["bootstrap"].crash()

    async def apply(transport):
        with pytest.raises(NetworkError, match="must be running when an invitation is first used"):
            await swarm.admission_of("a", transport, FastSigner("sim-a")).join("member", swarm.issue(), 5.0)

    async def story():
        await swarm.network.host("a").run(apply)

    play(swarm, story)


def test_a_roster_needs_a_genuine_badge_for_every_member():
    swarm = swarm_of("a", "b")
    play(swarm, lambda: next_members(swarm))
    seal = swarm.commits[swarm.best.id].body.roster
    first, second = seal.members
    check_roster(seal, RUN, RUN.layout)
    for nonce in (second.nonce[:16], first.nonce, second.nonce[:-1] + bytes([second.nonce[-1] ^ 1])):
        forged = msgspec.structs.replace(seal, members=[first, msgspec.structs.replace(second, nonce=nonce)])
        with pytest.raises(PeerMisbehaved, match="does not admit"):
            check_roster(forged, RUN, RUN.layout)
    assert not manifest().admits_member(first), "a run without tickets has no badges"


@pytest.mark.long
def test_tickets_end_under_churn():
    assert churn.main(["--unplanned", "--tickets", "--peers", "5", "--rounds=20", "--strict", "--seeds=1..2"]) == 0


@pytest.mark.slow
def test_a_round_does_not_wait_for_a_member_whose_ticket_has_ended():
    swarm = TicketSwarm(with_tickets(manifest(parameters=16384, budget={"rounds": 10_000})), bandwidth=200_000)
    for name in ("a", "b", "c", "d"):
        join(swarm, name, swarm.issue())

    async def story():
        while swarm.best.outer_step < 2:
            await asyncio.sleep(0.02)
        known = len(swarm.seals)
        while len(swarm.seals) == known:
            await asyncio.sleep(0.02)
        seal = list(swarm.seals.values())[-1]
        victim = next(seal.peers[part.reducer] for part in seal.parts if seal.peers[part.reducer] != seal.coordinator)
        swarm.hosts[swarm.name_of(victim)].freeze()  # It cannot say that it leaves.
        swarm.revoke(swarm.invitations[swarm.name_of(victim)])
        revoked = swarm.network.loop.time()
        while not swarm.named("reassign"):
            await asyncio.sleep(0.02)
        assert swarm.network.loop.time() - revoked < 0.75 * swarm.manifest.round.silence

    swarm.network.run(story(), limit=120)
    assert swarm.violations == []
