"""A stolen server that cuts the owner off from the nodes does not choose the state that the owner signs."""

import asyncio

import pytest
from msgspec.structs import replace

from atoll.organiser.steering import run_view
from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.withdrawal import propose_withdrawal
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.base.errors import NetworkError, PeerUnreachable
from atoll.protocol.phases import base_choice, replayed

from ..lanes import staged_manifest
from ..support.paused_run import FALSE, PausedRun
from ..support.served_run import ServedRun, simulated_signatures  # noqa: F401
from ..support.terminal import NOTHING, TABLES, Terminal, no_daemon_threads  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..support.true_states import assert_true
from ..swarm import manifest
from ..tickets import BOOTSTRAP

LOWER_RATE = Change.read(["outer.lr=0.5"])


class Run(ServedRun):
    """A run whose server is the one in the terminal's address."""

    def __init__(self, folder, first=None, nodes=3):
        super().__init__(folder, (first or manifest(budget={"rounds": 1000})).replace(**TABLES), nodes=nodes)

    def add(self, name):
        super().add(name, peer_id=BOOTSTRAP.peer_id if name == "archive" else None)

    def act(self, scenario, steps=4):
        async def program(transport):
            await self.train(steps)
            await scenario(Terminal(self, transport))

        self.play(lambda: self.visit(program))

    async def lose_nodes(self):
        """End all nodes, whose records stay listed, and return the newest outer step of the archive."""
        for name in self.hosts.keys() - {"archive"}:
            self.crash(name)
        await asyncio.sleep(5)
        return (await self.points()).bases[0].head.outer_step


class Thief:
    """Changes what the owner's commands hear. No node answers them, and the server names false weights."""

    def __init__(self, run, monkeypatch):
        self.withholds = set()
        """The methods of the server's history that fail for the owner."""
        self.lie = lambda base: replace(base, digest=FALSE) if base.head.height else base
        true_offers, true_points = base_choice.ask_offers, base_choice.ask_points

        async def ask_offers(transport, peer, chain, timeout):
            if peer != run.peer:
                raise PeerUnreachable("the relay refuses")
            return [self.lie(base) for base in await true_offers(transport, peer, chain, timeout)]

        async def ask_points(transport, peer, outer_step):
            found = await true_points(transport, peer, outer_step)
            return replace(found, bases=[self.lie(base) for base in found.bases])

        def guarded(name):
            true_method = getattr(RemoteHistory, name)

            async def method(history, *arguments):
                if name in self.withholds and "visitor" in history._transport.peer_id:
                    raise PeerUnreachable("the server refuses")
                return await true_method(history, *arguments)

            return method

        monkeypatch.setattr(base_choice, "ask_offers", ask_offers)
        monkeypatch.setattr(base_choice, "ask_points", ask_points)
        for name in "commits", "averages":
            monkeypatch.setattr(RemoteHistory, name, guarded(name))


def warns(done, text):
    return any(text in warning for warning in done["warnings"])


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("command", "arguments", "options"),
    [
        ("set", [LOWER_RATE], {}),
        ("pause", [], {}),
        ("extend", [NOTHING], {"rounds": 5}),
        ("set_bans", [["12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"]], {}),
    ],
)
def test_the_state_comes_from_the_commits_while_listed_nodes_are_silent(
    tmp_path, monkeypatch, capsys, command, arguments, options
):
    run = Run(tmp_path)

    async def scenario(terminal):
        step = run.outer_step()
        Thief(run, monkeypatch)
        done = await terminal.do(command, *arguments, **options)
        assert_true(run, run.log.newest.bases[0])
        assert done["outer_step"] >= step
        assert warns(done, f"the word of the server {run.peer}")
        assert capsys.readouterr().err.count("downloading") == 1

    run.act(scenario)


@pytest.mark.slow
def test_hiding_the_nodes_from_the_list_changes_nothing(tmp_path, monkeypatch):
    run = Run(tmp_path, manifest(budget={"rounds": 1000}, round={"quorum": 1}))

    async def no_records(*arguments):
        return [], 0

    async def scenario(terminal):
        step = await run.lose_nodes()
        Thief(run, monkeypatch)
        monkeypatch.setattr(run_view, "read_records", no_records)
        proposal = await (await terminal.open()).set(LOWER_RATE)
        assert_true(run, proposal.bases[0])
        assert proposal.outer_step == step
        assert warns(proposal.to_json(), "offers another state")

    run.act(scenario)


@pytest.mark.slow
def test_a_rewind_takes_the_state_that_the_commits_attest_for_its_step(tmp_path, monkeypatch):
    run = Run(tmp_path)

    async def scenario(terminal):
        step = await run.lose_nodes()
        (early,) = (await run.points(1)).bases
        thief = Thief(run, monkeypatch)
        for lie in thief.lie, lambda base: early:
            thief.lie = lie
            for target in step, step - 2:
                proposal = await (await terminal.open()).rewind(target, NOTHING)
                assert_true(run, proposal.bases[0])
                assert (proposal.outer_step, proposal.reached, proposal.warnings) == (target, step, [])

    run.act(scenario)


@pytest.mark.slow
def test_a_server_that_withholds_the_commits_is_believed_only_on_request(tmp_path, monkeypatch):
    run = Run(tmp_path)

    async def scenario(terminal):
        await terminal.do("extend", NOTHING, rounds=5)
        await run.train(3)
        step = await run.lose_nodes()
        Thief(run, monkeypatch).withholds = {"commits"}
        with pytest.raises(NetworkError, match=rf"only the word of the server {run.peer}.*rewind --to {step}"):
            await terminal.do("set", LOWER_RATE)
        proposal = await (await terminal.open()).rewind(step, LOWER_RATE)
        assert warns(proposal.to_json(), f"only the word of the server {run.peer}")
        assert "abandon the later ones" in proposal.describe()[0]
        monkeypatch.setattr(base_choice, "may_read_commits", lambda manifest, peer: False)
        proposal = await (await terminal.open()).pause()
        assert proposal.outer_step == step
        assert warns(proposal.to_json(), f"only the word of the server {run.peer}")

    run.act(scenario)


@pytest.mark.slow
def test_a_server_that_denies_all_commits_is_named(tmp_path, monkeypatch):
    run = Run(tmp_path)

    async def scenario(terminal):
        await run.lose_nodes()
        await terminal.do("extend", NOTHING, rounds=5)
        await asyncio.sleep(10)
        done = await terminal.do("set", LOWER_RATE)
        assert warns(done, f"the word of the server {run.peer} alone that there has been no round")

    run.act(scenario)


@pytest.mark.slow
def test_without_the_averages_one_round_is_trained_again(tmp_path, monkeypatch):
    run = Run(tmp_path)

    async def scenario(terminal):
        step = await run.lose_nodes()
        Thief(run, monkeypatch).withholds = {"averages"}
        done = await terminal.do("set", LOWER_RATE)
        assert_true(run, run.log.newest.bases[0])
        assert done["outer_step"] == step - 1
        assert warns(done, "trained again")

    run.act(scenario)


@pytest.mark.slow
def test_nodes_that_fall_silent_after_the_preview_do_not_leave_the_choice_to_the_server(tmp_path, monkeypatch):
    run = Run(tmp_path)

    async def scenario(terminal):
        owner, lines = await terminal.open(), []
        proposal = await owner.set(LOWER_RATE)
        assert proposal.warnings == []
        await run.train(2)
        thief = Thief(run, monkeypatch)
        thief.withholds = {"commits"}
        with monkeypatch.context() as patch:
            patch.setattr(base_choice, "may_read_commits", lambda manifest, peer: False)
            with pytest.raises(NetworkError, match="unlike in the preview"):
                await owner.carry_out(proposal, 0.0, lines.append)
        thief.withholds = set()
        done = await owner.carry_out(proposal, 0.0, lines.append)
        assert_true(run, proposal.bases[0])
        assert warns(done, "the word of the server")
        assert lines[0].startswith("since the preview: too few nodes")

    run.act(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_large", [False, True])
def test_an_honest_run_is_extended_after_its_nodes_have_left(tmp_path, monkeypatch, is_large):
    run = Run(tmp_path, manifest(budget={"rounds": 4}))
    if is_large:
        monkeypatch.setattr(replayed, "MAX_BYTES", 1)

    async def scenario(terminal):
        await run.lose_nodes()
        done = await terminal.do("extend", NOTHING, rounds=5)
        assert_true(run, run.log.newest.bases[0])
        assert done["outer_step"] == (3 if is_large else 4)
        assert warns(done, "too few nodes") == is_large
        for name in "p0", "p1", "p2":
            run.restart(name)
        await terminal.reach(6)

    run.act(scenario)


@pytest.mark.slow
def test_every_stage_takes_its_state_from_the_commits(tmp_path, monkeypatch):
    run = Run(tmp_path, staged_manifest(2, rounds=1000, quorum=1), nodes=2)

    async def scenario(terminal):
        step = await run.lose_nodes()
        newest, earlier = (await run.points()).bases, (await run.points(step - 2)).bases
        Thief(run, monkeypatch)
        owner = await terminal.open()
        for proposal, true in (await owner.pause(), newest), (await owner.rewind(step - 2, NOTHING), earlier):
            assert [(base.head, base.digest) for base in proposal.bases] == [(base.head, base.digest) for base in true]

    run.act(scenario)


@pytest.mark.long
def test_a_withdrawal_takes_the_state_from_the_commits(tmp_path, monkeypatch):
    run = PausedRun(tmp_path)

    async def scenario(terminal):
        with monkeypatch.context() as patch:
            Thief(run, patch)
            assert (await terminal.do(propose_withdrawal))["status"] == "running"
        assert_true(run, run.log.newest.bases[0])

    run.act(scenario)
