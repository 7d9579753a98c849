"""Two of eight members claim speed, or seal rosters that favour them, in runs with and without allowances."""

import asyncio
from collections import Counter
from statistics import median

import numpy as np
import pytest
from msgspec.structs import replace

from atoll.protocol.averaging.roster_builder import make_roster
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.rates import Caps
from atoll.protocol.engine.trigger.who_calls import Due
from atoll.protocol.rules.commits import make_body, verify_commit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.offenders import clipped_of
from atoll.protocol.rules.position import START
from atoll.protocol.wire.messages import NO_DIGEST, Commit, Vote, hash_of, vote_bytes
from atoll.protocol.wire.ticket import LATEST, Invitation
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..lanes import StagedRun, staged_manifest
from ..steered import SteeredRun, steerable
from ..support.small_swarms import run
from ..swarm import Swarm, manifest
from ..tickets import BOOTSTRAP, OWNER, TicketSwarm

GUARDED = {"robust": True, "allowance": 1, "pace": "majority"}
LIARS = ("p0", "p1")
FAST = dict.fromkeys(LIARS, 0.025)


def swarm_of(peers=8, rounds=5, *, outer=None, **rules):
    options = {name: rules.pop(name) for name in ("steps", "targets", "caps") if name in rules}
    rules = GUARDED | {"quorum": peers // 2 + 1} | rules
    swarm = Swarm(manifest(round=rules, budget={"rounds": rounds}, outer=outer or {}), **options)
    for number in range(peers):
        swarm.add(f"p{number}")
    return swarm


def averaging(swarm):
    return [commit.body for commit in swarm.chain(swarm.best.id) if commit.body.chunks]


def run_until(swarm, outer_step, seals=None):
    """Run until an outer step, and until two more steps have followed the first of the liars' ``seals``."""

    def is_done():
        tried = seals is None or (seals and swarm.best.outer_step >= seals[0].base.outer_step + 2)
        return tried and swarm.best.outer_step >= outer_step

    async def main():
        while not is_done() and swarm.network.loop.time() < 200:
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert is_done()
    assert swarm.violations == []


def corrupt(swarm, change):
    """Let ``change(peer)`` alter each liar before it runs."""
    start = swarm._life

    def life(name, *arguments):
        started = start(name, *arguments)
        if name in LIARS:
            change(started.peer)
        return started

    override(swarm, "_life", life)
    swarm.ignored = set(LIARS)


def sealing(monkeypatch, change):
    """Let ``change(calling, own, options)`` seal the liars' rosters that average, and return a list of them."""
    seals = []

    def lying(calling, own, **options):
        if own.peer.removeprefix("sim-") not in LIARS or not own.weight:
            return make_roster(calling, own, **options)
        seals.append(change(calling, own, options))
        return seals[-1]

    monkeypatch.setattr("atoll.protocol.engine.matchmaking.coordinator.make_roster", lying)
    return seals


def with_entries(change):
    """Return a way to seal in which ``change(place, entry)`` replaces or drops the entry of each honest peer."""

    def seal(calling, own, options):
        honest = sorted(peer for peer in calling.entered if peer.removeprefix("sim-") not in LIARS)
        entered = {peer: member for peer, member in calling.entered.items() if peer not in honest}
        entered |= {peer: m for place, peer in enumerate(honest) if (m := change(place, calling.entered[peer]))}
        return make_roster(type(calling)(**vars(calling) | {"entered": entered}), own, **options)

    return seal


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize("is_robust", [False, True])
def test_two_members_commit_with_an_absent_third_only_without_robust_merging(is_robust, monkeypatch):
    swarm = swarm_of(5, 100, robust=is_robust)
    absent = with_entries(lambda place, m: None if place else replace(m, peer="sim-absent", reachable=False))
    seals = sealing(monkeypatch, absent)
    swarm.hosts["absent"], swarm.ignored = swarm.network.host("absent"), {*LIARS, "absent"}
    swarm.log = False
    override(swarm, "_check_mean", lambda *_: None)
    run_until(swarm, 3, seals)
    alone = [commit for commit in swarm.commits.values() if commit.body.roster in seals]
    assert bool(alone) == (not is_robust)


def test_a_commit_needs_the_votes_of_a_quorum():
    swarm = swarm_of(5, 1, quorum=5)
    run(swarm)
    rules, seal = swarm.manifest, swarm.chain(swarm.best.id)[0].body.roster
    body = make_body(seal, hash_of(seal), START, NO_DIGEST, [], rules, rules.layout, bytes(5))
    votes = [Vote(n, FastSigner(m.peer).sign(vote_bytes(hash_of(body)))) for n, m in enumerate(seal.members)]
    verify_commit(Commit(body, votes), rules, rules.layout, FastSigner("anybody"))
    with pytest.raises(PeerMisbehaved, match="4 votes, the manifest's quorum is 5"):
        verify_commit(Commit(body, votes[:4]), rules, rules.layout, FastSigner("anybody"))


def unguarded(options):
    """Return the options of :func:`make_roster` for a coordinator that lists any minority as slow."""
    rules = options["manifest"]
    lax = rules.replace(round={"robust": False})
    vars(lax)["run_id"] = rules.run_id
    return options | {"manifest": lax}


def slow_listing(calling, own, options):
    """Keep three honest members, and list those that have declared a cap as slow."""
    return with_entries(lambda place, m: m if place < 3 else None)(calling, own, unguarded(options))


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        with_entries(lambda place, m: m if place < 2 else None),
        with_entries(lambda place, m: m if place < 2 else replace(m, weight=0)),
        with_entries(lambda place, m: m if place < 2 else replace(m, steps=1, reachable=False)),
        slow_listing,
    ],
    ids=["left out", "no tokens", "other steps", "listed as slow"],
)
def test_liars_are_a_minority_of_every_average(change, monkeypatch):
    caps = dict.fromkeys(("p2", "p3"), Caps(500.0)) if change is slow_listing else {}
    swarm = swarm_of(rounds=100, targets=dict.fromkeys(LIARS, -30.0), caps=caps)
    seals = sealing(monkeypatch, change)
    swarm.ignored, swarm.log = set(LIARS), False
    run_until(swarm, 5, seals)
    assert change is not slow_listing or any(seal.slow for seal in seals)
    assert not any(body.roster in seals for body in averaging(swarm))
    assert swarm.loss("p7") < 0.5


@pytest.mark.long
def test_a_coordinator_that_leaves_out_members_leads_only_in_its_turn(monkeypatch):
    swarm = swarm_of(rounds=16)
    seals = sealing(monkeypatch, with_entries(lambda place, m: m if place < 3 else None))

    def jump_the_queue(peer):
        last = [0.0]

        def due():
            now = peer.transport.now()
            if peer._coordination.peer_progress.own().steps < 15 or now < last[0] + 1:
                return None
            last[0] = now
            return Due.ROUND

        override(peer._coordination.trigger, "due", due)

    corrupt(swarm, jump_the_queue)
    swarm.log = False
    run_until(swarm, 16)
    assert 0 < sum(body.roster in seals for body in averaging(swarm)) <= 9


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize("by", [{}, {"by": "tokens", "every": 4000, "grace": 0.0}], ids=["steps", "tokens"])
def test_a_fast_minority_does_not_start_rounds_and_is_not_clipped(by):
    swarm = swarm_of(5, 4, quorum=2, steps=FAST, **by)
    run(swarm)
    for body in averaging(swarm):
        assert median(member.steps for member in body.roster.members) >= 19
        assert max(clipped_of(body).values()) < 0.5
    warned = {name: fields["message"] for _, name, fields in swarm.named("warning")}
    assert warned.keys() == set(LIARS)
    assert "`atoll run set round.allowance=" in warned["p0"]


@pytest.mark.slow
def test_a_slow_computer_and_a_slow_link_hold_nobody_up():
    swarm = swarm_of(5, 4, steps={"p3": 1.0}, caps={"p4": Caps(500.0)})
    run(swarm)
    for body in averaging(swarm):
        assert median(member.steps for member in body.roster.members) <= 25
        assert [body.roster.members[number].peer for number in body.roster.slow] == ["sim-p4"]


@pytest.mark.long
def test_overstated_tokens_win_no_seats():
    swarm = swarm_of(9, 18, quorum=2, max_group=3, outer={"group_scaling": True})

    def overstate(peer):
        own = peer._coordination.peer_progress.own
        override(peer._coordination.peer_progress, "own", lambda: replace(own(), tokens=10_000, ready=True, eta=0.0))

    corrupt(swarm, overstate)
    run(swarm)
    seats = Counter(
        m.peer for body in averaging(swarm) for m in body.roster.members if m.peer != body.roster.coordinator
    )
    assert max(seats["sim-p0"], seats["sim-p1"]) <= 7


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize("overlap", [0, 15])
def test_a_run_with_fragments_finishes_with_a_bare_quorum(overlap):
    run(swarm_of(3, 2, quorum=3, fragments=3, overlap=overlap, steps={"p0": 0.03}))


@pytest.mark.slow
def test_paused_peers_stop_a_run_only_if_too_few_others_train():
    swarm = Swarm(manifest(round=GUARDED | {"quorum": 3}, budget={"rounds": 100}), log=False)
    for name in "abcd":
        swarm.add(name)

    async def steps_in(seconds):
        await asyncio.sleep(6)
        before = swarm.best.outer_step
        await asyncio.sleep(seconds)
        return swarm.best.outer_step - before

    async def main():
        await asyncio.sleep(3)
        swarm.life("a").island.park()
        assert await steps_in(10) >= 3
        swarm.life("b").island.park()
        assert await steps_in(10) == 0
        swarm.life("b").island.unpark()
        assert await steps_in(10) >= 3

    swarm.network.run(main())
    assert swarm.violations == []


@pytest.mark.slow
def test_a_ticket_grants_speed():
    written = manifest(round=GUARDED, budget={"rounds": 4}).written() | {"access": {"admit": "ticket", "peers": []}}
    rules = Manifest.from_dict(written).sign(OWNER)
    swarm = TicketSwarm(rules, steps=FAST)
    trusted = Invitation.issue(rules.run_id, OWNER, [BOOTSTRAP.peer_id], uses=1, expires=LATEST, speed=4)
    swarm.ends[trusted.ticket.id] = float("inf")
    swarm.invitations["p0"] = Invitation.parse(trusted.token())
    for name in ("p0", "p1", "p2", "p3", "p4"):
        swarm.invitations.setdefault(name, swarm.issue())
        swarm.add(name)
    run_until(swarm, 4)
    members = averaging(swarm)[-1].roster.members
    sizes = rules.merging.sizes(members, range(5)).with_speeds(np.ones(5))
    assert sizes.lengths[0] > 3
    assert sizes.lengths[1] == 1
    assert sizes.shares[0] == pytest.approx(2 * sizes.shares[1])
    ((_, name, fields),) = swarm.named("warning")
    assert name == "p1"
    assert "`atoll ticket issue --speed " in fields["message"]


def test_a_run_with_too_few_nodes_says_how_to_lower_its_quorum():
    swarm = Swarm(manifest(round=GUARDED | {"quorum": 9}))
    for name in "abc":
        swarm.add(name)
    swarm.network.run(asyncio.sleep(40))
    assert not swarm.commits
    assert [name for _, name, _ in sorted(swarm.named("warning"), key=lambda event: event[1])] == list("abc")
    message = swarm.named("warning")[0][2]["message"]
    assert "only 3 of 9 peers" in message
    assert "round.quorum=3`" in message


@pytest.mark.slow
def test_the_owner_lowers_the_quorum_and_raises_the_allowance_of_a_live_run():
    steered = SteeredRun(steerable(manifest(round=GUARDED | {"quorum": 4}, budget={"rounds": 100})))
    for name in "abcd":
        steered.add(name)

    async def main():
        assert await steered.until(lambda: not steered.stragglers(2), 120)
        await steered.change("set", round={"quorum": 3, "allowance": 4})
        assert await steered.until(lambda: not steered.stragglers(5), 120)
        steered.check()

    steered.network.run(main())
    assert steered.violations == []


@pytest.mark.slow
def test_the_quorum_of_a_stage_counts_lanes_beside_a_spare():
    staged = StagedRun(staged_manifest(2, quorum=3, **GUARDED))
    staged.add_lanes(3)
    staged.add("spare")
    staged.network.run(staged.until(lambda: len(staged.done) >= 6, 200))
    assert len(staged.done) >= 6
    assert staged.violations == []
