"""Neither one lying node nor a stolen server chooses the state that the owner signs."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.withdrawal import propose_withdrawal
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.phases.offers import OfferServer
from atoll.protocol.phases.unconfirmed import UNCONFIRMED

from ..support.paused_run import LIES, PausedRun
from ..support.served_run import simulated_signatures  # noqa: F401
from ..support.terminal import NOTHING, no_daemon_threads, play  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..support.true_states import assert_true
from ..support.tuned_run import NODES
from ..swarm import manifest

LIAR = NODES[-1]
HONEST = NODES[:-1]


def with_initial_weights(offers):
    start, *later = offers
    return [start, *(replace(base, digest=start.digest) for base in later)]


CONDUCTS = {
    "initial weights": with_initial_weights,
    "false start": lambda offers: [LIES["weights"](base) for base in offers],
    "counters": lambda offers: [LIES["counters"](base) for base in offers],
    "ahead": lambda offers: [*offers, LIES["end"](offers[-1])],
    "behind": lambda offers: offers[:2],
}
"""How a liar changes its offers. One that is ``behind`` also hides its later commits."""


class Liar:
    """Makes one node of a run lie while it has a ``conduct``, also after it restarts."""

    def __init__(self, run, monkeypatch):
        self.conduct = None
        true_offers, true_index = OfferServer.offers, RemoteHistory.index

        def is_lying(peer):
            return self.conduct is not None and peer == run.hosts[LIAR].peer_id

        async def offers(server, chain):
            found = await true_offers(server, chain)
            return CONDUCTS[self.conduct](found) if found and is_lying(server._transport.peer_id) else found

        async def index(history):
            tip, checkpoints = await true_index(history)
            if is_lying(history.peer) and self.conduct == "behind" and tip.height > 1:
                tip = (await history.commits(tip, min(tip.height, 4)))[-1].key
            return tip, checkpoints

        monkeypatch.setattr(OfferServer, "offers", offers)
        monkeypatch.setattr(RemoteHistory, "index", index)


@pytest.fixture
def run(tmp_path):
    return PausedRun(tmp_path, round={"quorum": 3})


@pytest.mark.slow
def test_a_liar_is_no_majority_among_nodes_that_have_restarted(run, monkeypatch):
    liar = Liar(run, monkeypatch)

    async def scenario(terminal):
        true = await run.pause()
        for name in HONEST:
            run.restart(name)
        await asyncio.sleep(20)
        liar.conduct = "initial weights"
        done = await terminal.do("resume", NOTHING)
        (base,) = run.log.newest.bases
        assert_true(run, base)
        assert base.head.height == true.head.height - 1
        assert ["too few nodes confirm" in warning for warning in done["warnings"]] == [True]

    run.act(scenario)


@pytest.mark.slow
def test_a_resting_node_and_the_archive_do_not_settle_on_an_old_state(tmp_path, monkeypatch):
    run = PausedRun(tmp_path, round={"quorum": 2}, budget={"by": "tokens"})
    true_offers = OfferServer.offers
    # Each commit takes four outer steps, as after a round that is four times as long as planned.
    monkeypatch.setattr("atoll.protocol.rules.counting.budget._skipped_rounds", lambda *_: 3)

    async def offers(server, chain):
        found = await true_offers(server, chain)
        is_resting = server._transport.peer_id == run.hosts[LIAR].peer_id
        return found[:-1] if is_resting else found

    async def scenario(terminal):
        for name in HONEST:
            run.crash(name)
        await asyncio.sleep(20)
        monkeypatch.setattr(OfferServer, "offers", offers)
        steering = await terminal.open()
        (base,) = (await steering.stop()).bases
        assert_true(run, base)
        commits = run.judges[run.log.newest.holding(base).id].commits.values()
        assert base.head.outer_step == max(commit.body.outer_step for commit in commits)
        monkeypatch.setattr(OfferServer, "offers", true_offers)
        await run.restart_nodes()

    run.act(scenario)


@pytest.mark.long
def test_a_liar_that_answers_alone_cannot_rewind_a_paused_run(run, monkeypatch):
    liar = Liar(run, monkeypatch)

    async def scenario(terminal):
        await run.train(3)
        await run.pause()
        await run.stop_archive()
        for name in HONEST:
            run.crash(name)
        liar.conduct = "behind"
        with pytest.raises(NetworkError, match="start the server, or 3 nodes"):
            await terminal.do("resume", NOTHING)
        liar.conduct = None
        await run.restart_nodes()
        await terminal.do("resume", NOTHING)

    run.act(scenario)


@pytest.mark.long
def test_a_pause_that_names_an_earlier_phase_does_not_hide_the_commits(run):
    async def scenario(terminal):
        true = await run.pause(lambda base: run.log.newest.bases[0])
        await run.restart_nodes()
        await terminal.do("resume", NOTHING)
        (base,) = run.log.newest.bases
        assert (base.chain, base.head.height) == (true.chain, true.head.height - 1)

    run.act(scenario)


@pytest.mark.slow
def test_a_stolen_archive_does_not_outvote_the_nodes_of_a_running_run(run, monkeypatch):
    true_offers = OfferServer.offers

    async def offers(server, chain):
        found = await true_offers(server, chain)
        if server._transport.peer_id != run.peer or not found:
            return found
        return [*with_initial_weights(found), LIES["end"](found[-1])]

    async def scenario(terminal):
        step = run.outer_step()
        monkeypatch.setattr(OfferServer, "offers", offers)
        await terminal.do("set", Change.read(["outer.lr=0.5"]))
        assert_true(run, run.log.newest.bases[0])
        assert run.log.newest.outer_step >= step

    run.act(scenario)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("command", ["set", "pause", "rewind"])
def test_a_liar_that_answers_alone_chooses_no_weights_of_a_running_run(command, monkeypatch):
    async def scenario(terminal):
        run = terminal.run
        liar = Liar(run, monkeypatch)
        await terminal.reach(4)
        for name in HONEST:
            run.crash(name)
        await asyncio.sleep(10)
        step = run.outer_step()
        arguments = {"set": [Change.read(["outer.lr=0.5"])], "pause": [], "rewind": [step - 1, NOTHING]}[command]
        liar.conduct = "initial weights"
        with pytest.raises((NetworkError, UsageError), match="start a server or 2 nodes"):
            await terminal.do(command, *arguments)
        liar.conduct = None
        done = await terminal.do(command, *arguments)
        assert done["outer_step"] == step - 1
        assert_true(run, run.log.newest.bases[0])
        assert any("too few nodes" in warning for warning in done["warnings"]) == (command != "rewind")

    play(manifest(budget={"rounds": 100}), scenario)


@pytest.mark.slow
@pytest.mark.long_after(2)
@pytest.mark.parametrize("seed", range(24))
def test_only_true_states_are_signed_after_restarts_absences_and_pauses(tmp_path, monkeypatch, seed):
    draw = random.Random(seed)
    run = PausedRun(tmp_path, round={"quorum": draw.choice([2, 3])})
    liar = Liar(run, monkeypatch)
    is_stolen = seed % 2 == 0

    async def disturb():
        for name in HONEST if not is_stolen else NODES:
            draw.choice([run.restart, run.restart, run.crash, str])(name)
        await asyncio.sleep(draw.choice([2, 20, 90]))

    async def command(terminal, step):
        commands = [
            ("resume", NOTHING),
            ("resume", NOTHING),
            ("set", Change.read([f"inner.lr={draw.uniform(0.01, 0.03)}"])),
            ("stop",),
            ("rewind", step - draw.randrange(3), NOTHING),
            (propose_withdrawal,),
        ]
        chosen = draw.choice(commands)
        try:
            done = await terminal.do(*chosen)
        except (NetworkError, UsageError) as error:
            if not any(word in str(error) for word in ("start", "choose", "nothing to withdraw")):
                raise
            return step
        if chosen[0] is propose_withdrawal and any(UNCONFIRMED in warning for warning in done["warnings"]):
            return step  # It repeats the pause, which stays a claim.
        (base,) = run.log.newest.bases
        assert_true(run, base)
        if chosen[0] == "rewind":
            return base.head.outer_step
        has_witness = not is_stolen or any(run.hosts[name].running for name in NODES)
        assert base.head.outer_step >= step - 2 or not has_witness
        return min(step, base.head.outer_step)

    async def scenario(terminal):
        await run.train(draw.randrange(3))
        lies = [*LIES.values(), lambda base: run.log.newest.bases[0]]
        step = (await run.pause(draw.choice(lies) if is_stolen else lambda base: base)).head.outer_step
        await disturb()
        if draw.random() < 0.3 and any(run.hosts[name].running for name in NODES):
            await run.stop_archive()
        liar.conduct = None if is_stolen else draw.choice(list(CONDUCTS))
        step = await command(terminal, step)
        liar.conduct = None
        run.log.load((await terminal.client.phases(5.0)).dump())
        if run.log.newest.state == "stopped":  # Its nodes exit, so nobody would be there to resume it.
            await run.publish(*await run.sign("resume"))
        await run.restart_nodes()
        if run.log.newest.state != "running":
            await terminal.do("resume", NOTHING)
            assert_true(run, run.log.newest.bases[0])
            assert run.log.newest.outer_step >= step - 1

    run.act(scenario)
