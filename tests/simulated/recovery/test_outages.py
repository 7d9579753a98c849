"""A peer that a fault has not struck loses little work to it, and nobody loses any once it is over."""

import asyncio
from statistics import median_high
from unittest.mock import Mock

import pytest

from atoll.protocol.averaging.agreement.voting import Voter
from atoll.protocol.averaging.checking import Checker
from atoll.protocol.base.errors import Fault
from atoll.protocol.engine.rounds.round_runner import RoundRunner
from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.engine.trigger.leader_election import LeaderElection
from atoll.protocol.membership.messenger import PROTOCOL, Messenger
from atoll.protocol.rules.counting.work import work_of
from atoll.protocol.wire.control_messages import Release
from tests.sim.network import SimNetwork

from ..support.elastic_swarms import LONG_ROUNDS, contributors, elastic_swarm, entry, play, until
from ..support.home_links import homes
from ..support.leaders import lead_in_order
from ..support.small_swarms import SILENCE
from ..swarm import round_of

pytestmark = pytest.mark.slow


def others(swarm, *names):
    return [name for name in swarm.steps if name not in names]


@pytest.mark.parametrize("one_way", [False, True])
def test_messages_arrive_soon_after_an_outage(one_way, monkeypatch):
    """TCP would repeat what was stuck for 15 s only after 25 s."""
    swarm, message, senders = elastic_swarm([0.3] * 3), Release(bytes(16)), set()

    def note(peer, said, handler):
        if said == message:
            senders.add(peer)
        handler(peer, said)

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        cut = swarm.network.cut("p0", "p1", one_way=one_way)
        await asyncio.sleep(15)
        cut.heal()
        await asyncio.sleep(1.5 * SILENCE)
        for name, other in ("p0", "p1"), ("p1", "p0"):
            messenger = swarm.life(name).peer.messenger
            monkeypatch.setattr(messenger, "_handler", lambda *heard, was=messenger._handler: note(*heard, was))
            messenger.post(f"sim-{other}", message)
        await asyncio.sleep(SILENCE / 2)

    play(swarm, main())
    assert senders == {"sim-p0", "sim-p1"}


def test_two_peers_that_seldom_write_do_not_renew_their_streams_for_ever():
    network, opened = SimNetwork(), []

    async def start(transport):
        messenger = Messenger(transport, Mock(), silence=SILENCE, admits=bool, refused=Mock(), limit=1024)
        await transport.serve(PROTOCOL, lambda stream: opened.append(stream) or messenger._receive(stream))
        for number in range(20):
            await asyncio.sleep(2 * SILENCE)
            if number % 2 == (transport.peer_id == "sim-a"):
                messenger.post("sim-b" if transport.peer_id == "sim-a" else "sim-a", Release(bytes(16)))
        await messenger.close()

    async def main():
        await asyncio.gather(*(network.host(name).run(start) for name in "ab"))

    network.run(main())
    assert 2 <= len(opened) <= 4


def test_peers_without_samples_do_not_wait_long_for_each_other_to_call(monkeypatch):
    """After restarts, they may disagree on the order. The one that has samples takes a minute to make a round due."""
    swarm, ordered = elastic_swarm([0.1, 0.1, 1.5]), LeaderElection.ordered

    def with_another_first(election):
        return sorted(ordered(election), key=lambda peer: (peer == "sim-p2", peer == election._me))

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        monkeypatch.setattr(LeaderElection, "ordered", with_another_first)
        for name in "p0", "p1":
            swarm.crash(name, power_cut=True)
            swarm.restart(name)
        began = swarm.network.loop.time()
        await asyncio.sleep(1)
        await until(lambda: swarm.life("p0").island.progress().leased and swarm.life("p1").island.progress().leased)
        assert swarm.network.loop.time() - began < 5 * SILENCE

    play(swarm, main())


@pytest.mark.long
def test_a_hidden_member_leaves_a_round_that_needs_the_vote_which_it_withholds(monkeypatch):
    swarm, propose, struck = homes(5, 1, rules={"silence": SILENCE}), Voter.propose, []

    async def lose_two(voter):
        current = voter._state
        if not struck and current.roster.parts and current.peers[current.me] == "sim-p4":
            struck.append(current.roster_id.hex())
            for name in "p0", "p1":
                swarm.crash(name, power_cut=True)
            doubter = round_of(swarm.life("p2").peer)
            average = next(
                digest for digest, reducer in doubter.state.averages.attested_by.items() if reducer != doubter.me
            )
            doubter.checker._accusers[average] = set()  # It tells nobody, so the others sign.
            doubter.checker._doubt(average, "the check has failed", Fault.GONE)
        await propose(voter)

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        monkeypatch.setattr(Voter, "propose", lose_two)
        await until(lambda: struck)
        await asyncio.sleep(3 * SILENCE)

    play(swarm, main())
    assert "p4" in {name for name, event, fields in swarm.told if event == "void" and fields["roster"] in struck}


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("seconds", "is_penalised"), [(2 * SILENCE, False), (6.5 * SILENCE, True)])
def test_a_coordinator_that_loses_its_power_is_judged_by_the_time_before(monkeypatch, seconds, is_penalised):
    swarm, sealed = elastic_swarm([1.0] * 6, **LONG_ROUNDS), []

    def all_but_the_coordinator(runner, members=()):
        return [member.peer for member in members if member.peer != runner._me]

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        with monkeypatch.context() as patched:
            patched.setattr(RoundRunner, "excluded_reducers", all_but_the_coordinator)
            await until(lambda: len(list(swarm.seals.values())[-1].parts) == 1)
        sealed.append(list(swarm.seals.values())[-1])
        await asyncio.sleep(seconds)
        swarm.crash(swarm.name_of(sealed[0].coordinator), power_cut=True)
        await until(lambda: swarm.best.height > sealed[0].base.height)
        await asyncio.sleep(SILENCE)

    play(swarm, main())
    for name in others(swarm, swarm.name_of(sealed[0].coordinator)):
        assert swarm.life(name).peer._context.penalties.of(Role.COORDINATOR) == [sealed[0].coordinator] * is_penalised


@pytest.mark.long
def test_a_majority_that_returns_after_many_rounds_does_not_outvote_the_current_members():
    swarm, returned = elastic_swarm([0.1] * 5, rules={"first_lease": 640}), []

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        await asyncio.sleep(0.3)
        cuts = [swarm.network.cut(name, others(swarm, name)) for name in ("p2", "p3", "p4")]
        await until(lambda: swarm.best.height >= 6)
        returned.append(swarm.best.height)
        for cut in cuts:
            cut.heal()
        await until(lambda: len(contributors(swarm, swarm.commits[swarm.best.id].body.roster)) == 5)

    play(swarm, main())
    for body in (commit.body for commit in swarm.chain(swarm.best.id)[returned[0] :] if commit.body.chunks):
        for member, work in zip(body.roster.members, work_of(body, swarm.manifest), strict=True):
            assert work.counted == member.weight
        current = [entry(body.roster, name).steps for name in ("p0", "p1")]
        assert 2 * median_high(member.steps for member in body.roster.members if member.weight) > min(current)


def test_a_round_in_which_two_of_four_abstain_ends_long_before_its_deadline(monkeypatch):
    swarm, screen, struck = elastic_swarm([1.0] * 4, **LONG_ROUNDS), Checker._screen_all, {}

    async def abstain(checker, digests):
        current = checker._state
        struck.setdefault(current.roster_id.hex(), swarm.network.loop.time())
        if current.me < 2 and len(struck) == 1:
            checker._abstain(digests)
        await screen(checker, digests)

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        await asyncio.sleep(SILENCE / 4)
        monkeypatch.setattr(Checker, "_screen_all", abstain)
        await until(lambda: len(struck) > 1)

    play(swarm, main())
    roster, began = next(iter(struck.items()))
    ends = [at for at, _, fields in swarm.named("void") if fields["roster"] == roster]
    assert len(ends) == 4
    assert max(ends) - began < 4 * SILENCE


def test_a_candidate_that_cannot_reach_a_third_of_the_members_lets_others_lead(monkeypatch):
    # The two cannot hear p0. If they led a few rounds in a row, it would have waited long enough to insist on its turn.
    lead_in_order(monkeypatch, last=("p1", "p2"))
    swarm, since = elastic_swarm([0.3] * 6), []

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        swarm.network.cut("p0", ["p1", "p2"], one_way=True)
        await asyncio.sleep(5 * SILENCE)
        since.append(swarm.best.height)
        await until(lambda: swarm.best.height > since[0] + 20)

    seals = [seal for seal in play(swarm, main())[since[0] + 1 :] if seal.parts]
    assert all({"p1", "p2"} <= contributors(swarm, seal) for seal in seals)
