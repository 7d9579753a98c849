"""A sealed round ends soon, although its leader's link collapses, or a member never takes part."""

import asyncio

import pytest

from atoll.protocol.averaging.agreement.voting import Voter
from atoll.protocol.averaging.round import Round
from atoll.protocol.engine.commits.apply_commit import CommitApplier
from atoll.protocol.engine.matchmaking.coordinator import Coordinator
from atoll.protocol.engine.rounds.round_runner import RoundRunner
from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.wire.control_messages import Aborted, Ping
from atoll.protocol.wire.messages import hash_of

from ..support.elastic_swarms import LONG_ROUNDS, elastic_swarm, play, until
from ..support.small_swarms import SILENCE
from ..swarm import round_of

pytestmark = pytest.mark.slow


async def next_seal(swarm):
    """Return the next roster with work, as soon as it is sealed."""
    await until(lambda: swarm.best.outer_step >= 2)
    known = set(swarm.seals)
    await until(lambda: any(seal.parts for roster, seal in swarm.seals.items() if roster not in known))
    return list(swarm.seals.values())[-1]


def test_a_member_without_a_partition_leads_only_after_the_reducers(monkeypatch):
    swarm = elastic_swarm([0.3] * 5)
    monkeypatch.setattr(RoundRunner, "excluded_reducers", lambda *_: ["sim-p0", "sim-p1"])

    async def main():
        for _ in range(4):
            seal = await next_seal(swarm)
            current = round_of(swarm.life(swarm.name_of(seal.coordinator)).peer)
            reducers = {part.reducer for part in seal.parts}
            is_reducer = [member in reducers for member in current.state.presence.leader_order[1:]]
            assert is_reducer == sorted(is_reducer, reverse=True)

    play(swarm, main())


def test_a_voter_soon_follows_another_that_has_stopped_waiting_for_a_vote(monkeypatch):
    swarm, consider, delays = elastic_swarm([2.0] * 4, **LONG_ROUNDS), Voter._consider, {}

    async def consider_late(voter, *args):
        await asyncio.sleep(delays.get(voter._state.services.transport.peer_id, 0))
        await consider(voter, *args)

    def aborts(seal):
        return [at for at, _, fields in swarm.named("void") if fields["roster"] == hash_of(seal).hex()]

    async def main():
        monkeypatch.setattr(Voter, "_consider", consider_late)
        seal = await next_seal(swarm)
        second, silent, crashed = (peer for peer in seal.peers if peer != seal.coordinator)
        delays.update({second: SILENCE / 2, silent: 100, crashed: 100})
        await until(lambda: (current := round_of(swarm.life(swarm.name_of(second)).peer)) and current.voter.proposals)
        swarm.crash(swarm.name_of(crashed))
        await until(lambda: len(aborts(seal)) >= 2)
        delays.clear()
        assert aborts(seal)[1] - aborts(seal)[0] < SILENCE

    play(swarm, main())


def test_a_member_that_has_missed_the_abort_of_its_round_soon_leaves_it(monkeypatch):
    swarm, say_void = elastic_swarm([2.0] * 4, **LONG_ROUNDS), Round._say_aborted

    def rounds():
        return {name: round_of(swarm.life(name).peer) for name in swarm.steps}

    async def main():
        seal = await next_seal(swarm)
        last = swarm.name_of(seal.coordinator)
        await until(lambda: all(rounds().values()))
        monkeypatch.setattr(Round, "_say_aborted", lambda *_: None)
        for name in sorted(set(swarm.steps) - {last}):
            next(iter(swarm.life(name).peer._flights)).end("the test ends it")
        await until(lambda: sum(map(bool, rounds().values())) == 1)
        monkeypatch.setattr(Round, "_say_aborted", say_void)
        began = swarm.network.loop.time()
        await until(lambda: rounds()[last] is None or rounds()[last].roster != seal)
        assert swarm.network.loop.time() - began < 1.5 * SILENCE

    play(swarm, main())


def with_slow_link(name, peers):
    swarm = elastic_swarm([0.2] * peers, parameters=1 << 17, bandwidth=160_000)
    swarm.hosts[name].bandwidth(upload=16_000, download=160_000)
    return swarm


@pytest.mark.long
def test_a_slow_member_has_most_averages_when_its_round_commits(monkeypatch):
    swarm, committed, missing = with_slow_link("p3", 4), Voter.committed, []
    swarm.hosts["p3"].bandwidth(upload=16_000, download=60_000)

    def note_missing(voter, commit):
        current = voter._state
        if current.me in current.roster.slow and not current.outcome.done():
            missing.append(current.averages.chunks.count(None) / len(current.averages.chunks))
        committed(voter, commit)

    monkeypatch.setattr(Voter, "committed", note_missing)
    play(swarm, until(lambda: len(missing) >= 3))
    assert max(missing) < 0.3


def test_a_peer_that_fetches_one_commit_keeps_the_next_instead_of_catching_up(monkeypatch):
    swarm, fetch, following = elastic_swarm([0.1] * 4), CommitApplier._fetch_averages, []

    async def outlast_the_next_commit(applier, body):
        monkeypatch.setattr(CommitApplier, "_fetch_averages", fetch)
        await until(lambda: swarm.best.height > body.height)
        await asyncio.sleep(0.1)
        following.append(body.height + 1)
        return await fetch(applier, body)

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        monkeypatch.setattr(CommitApplier, "_fetch_averages", outlast_the_next_commit)
        with monkeypatch.context() as patched:
            patched.setattr(swarm.life("p3").peer._loop.member, "on_invite", lambda *_: None)
            await until(lambda: following)
        await asyncio.sleep(0.4)
        assert swarm.life("p3").peer.head.height >= following[0]

    play(swarm, main())


def test_a_restarted_peer_leaves_its_earlier_roster_even_while_it_is_calling(monkeypatch):
    swarm, callers, sent = elastic_swarm([0.3] * 4), [], []

    async def stay(coordinator, *_):
        callers.append(swarm.life(swarm.name_of(coordinator._me)).peer)
        await asyncio.Event().wait()

    async def main():
        monkeypatch.setattr(Coordinator, "_may_sign_roster", stay)
        await until(lambda: callers)
        with monkeypatch.context() as patched:
            patched.setattr(callers[0]._context.messenger, "post", lambda *arguments: sent.append(arguments))
            callers[0]._runner.receive("sim-other", Ping(bytes(32)))

    play(swarm, main())
    assert [(peer, type(message), message.roster) for peer, message in sent] == [("sim-other", Aborted, bytes(32))]


def test_two_peers_that_a_fault_has_left_do_not_wait_for_the_slower_uplink():
    swarm = with_slow_link("p1", 4)

    async def main():
        await until(lambda: any(seal.slow for seal in swarm.seals.values()))
        await until(lambda: swarm.best.outer_step >= 2)
        swarm.crash("p2", power_cut=True)
        swarm.crash("p3", power_cut=True)
        height = swarm.best.height
        await until(lambda: swarm.best.height >= height + 2)

    play(swarm, main())
    body = swarm.commits[swarm.best.id].body
    fast, slow = contributed(body.roster, body.chunks, swarm.layout)
    assert fast == 1
    assert 0 < slow < 0.8
