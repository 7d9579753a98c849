"""``atoll run``, ``atoll status`` and the web page against a simulated run."""

import asyncio
from types import SimpleNamespace

import pytest

from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.history import History
from atoll.cli.output.phase_history import describe_history, history_of
from atoll.node.runtime.checks.doctor import check_phases
from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.extension import propose_extension
from atoll.protocol.base.errors import ManifestError, NetworkError, UsageError
from atoll.protocol.phases.base_choice import BaseFinder
from atoll.protocol.status.poller import Poller
from atoll.protocol.status.service import describe_run

from ..lanes import staged_manifest
from ..steered import SIGNER
from ..support.terminal import (
    NOTHING,
    no_daemon_threads,  # noqa: F401
    play,
)
from ..support.threads import no_threads  # noqa: F401
from ..swarm import manifest


@pytest.mark.slow
@pytest.mark.parametrize("admit", ["open", "ticket"])
def test_a_change_starts_from_the_head_after_the_answer_and_keeps_the_learning_rate(admit):
    async def scenario(terminal):
        await terminal.reach(2)
        done = await terminal.do("extend", Change.read(["round.quorum=3"]), rounds=60, think=20.0)
        asked_at = int(terminal.lines[0].split("outer step ")[1].split()[0])
        assert done["outer_step"] >= asked_at + 3
        assert (done["nodes"], done["followed"], done["phase"]) == (3, 3, 1)
        assert done["changes"]["budget.rounds"] == {"before": 40, "after": 100}
        assert done["learning_rate"]["after"] == pytest.approx(done["learning_rate"]["before"])
        await terminal.reach(done["outer_step"] + 3)
        await asyncio.sleep(10)
        fields, text = await terminal.status()
        assert (fields["phase"], fields["state"], fields["quorum"], fields["live"]) == (1, "running", 3, 3)
        assert fields["best"]["outer_step"] > done["outer_step"]
        assert "quorum from 2 to 3" in text

    play(manifest(budget={"rounds": 40}), scenario, admit=admit)


@pytest.mark.slow
def test_lowering_the_quorum_to_two_warns_that_the_protection_ends():
    async def scenario(terminal):
        await terminal.reach(1)
        done = await terminal.do("set", Change.read(["round.quorum=2"]))
        assert ["a single dishonest node" in warning for warning in done["warnings"]] == [True]
        await terminal.reach(done["outer_step"] + 1)
        assert (await terminal.do("set", Change.read(["outer.lr=0.5"])))["warnings"] == []

    play(manifest(round={"robust": True, "allowance": 1, "quorum": 3}, budget={"rounds": 40}), scenario)


@pytest.mark.slow
def test_a_paused_run_can_be_changed_rewound_resumed_and_stopped_and_the_page_follows():
    async def scenario(terminal):
        run = terminal.run
        await terminal.open()
        board = Board(describe_run(run.manifest, "address"), History(None, "run"), clock=run.network.loop.time)
        poller = Poller(terminal.client.transport, SIGNER, run.manifest, phases=terminal.client._log)
        polling = asyncio.create_task(poller.run(board.apply))
        await terminal.reach(14)
        paused = await terminal.do("pause")
        assert paused["followed"] == 3
        with pytest.raises(UsageError, match="paused already"):
            await terminal.do("pause")
        with pytest.raises(
            UsageError, match=rf"step 2 cannot be restored; .* 0, \d+ to {paused['outer_step']}\. Nodes"
        ):
            await terminal.do("rewind", 2, NOTHING)
        target = paused["outer_step"] - 3
        done = await terminal.do("rewind", target, Change.read(["inner.lr=0.01"]))
        assert (done["status"], done["phase"], done["followed"]) == ("paused", 3, 3)
        assert done["learning_rate"]["after"] == pytest.approx(done["learning_rate"]["before"] / 2)
        assert run.log.newest.bases[0].cursor == run.log.phases[1].bases[0].cursor
        undone = await terminal.do("rewind", target + 1, Change.read(["inner.schedule_done=0.9"]))
        target += 1
        await terminal.do("announce", "<b>Upgrade</b> [red]now", "99.0")
        await asyncio.sleep(5)
        fields, text = await terminal.status()
        assert (fields["state"], fields["below_quorum"], fields["best"]["outer_step"]) == ("paused", False, target)
        assert "<b>Upgrade</b> [red]now (nodes need atoll 99.0" in text
        assert [one.status for one in check_phases(run.log)] == ["warning", "warning"]
        view = board.view()
        assert (view["state"], view["outer_step"], view["nodes"]) == ("paused", target, 3)
        assert view["announcement"]["text"] == "<b>Upgrade</b> [red]now"
        resumed = await terminal.do("resume", NOTHING)
        assert resumed["learning_rate"]["after"] == undone["learning_rate"]["after"] < done["learning_rate"]["after"]
        assert run.log.newest.manifest.inner["lr"] == 0.01
        assert await run.until(lambda: board.view()["outer_step"] >= target + 3, 120)
        assert (board.view()["state"], board.view()["contributor_count"]) == ("training", 3)
        assert (await terminal.do("stop"))["followed"] == 3
        assert await run.until(lambda: len(run.exits) == 3 and board.view()["state"] == "stopped", 30)
        polling.cancel()
        history = history_of(run.log)
        assert [one["action"] for one in history["phases"]] == [
            "start",
            "pause",
            *["rewind", "pause"] * 2,
            "resume",
            "stop",
        ]
        assert "    inner.lr: 0.02 -> 0.01" in describe_history(history)

    play(manifest(budget={"rounds": 100}), scenario)


def test_an_extension_by_epochs_says_that_the_volunteers_have_exited(monkeypatch):
    async def scenario(terminal):
        await terminal.reach(3)
        with pytest.raises(UsageError, match="--epochs needs the size of the data"):
            await terminal.do(propose_extension, NOTHING, epochs=2)
        epoch.append(SimpleNamespace(tokens=3 * 2 * 20 * 4 * 8))
        monkeypatch.setattr("atoll.organiser.steering.delivery.nodes_in", lambda chains: frozenset())
        monkeypatch.setattr("atoll.organiser.steering.live_run.nodes_in", lambda chains: frozenset())
        done = await terminal.do(propose_extension, NOTHING, epochs=2)
        assert done["changes"]["budget.rounds"]["after"] == 3 + 6
        assert "nodes exited when the run ended" in terminal.lines[-1]

        monkeypatch.setattr("atoll.organiser.steering.proposal.fill_of", lambda data: 0.1)
        steering = await terminal.open()
        by_epochs = await propose_extension(steering, NOTHING, epochs=2)
        assert "an epoch has 384 tokens" in by_epochs.notes
        assert any(note.startswith("768 tokens are ") for note in by_epochs.notes)
        assert "padding" not in str(by_epochs.warnings)
        by_half = await propose_extension(steering, NOTHING, epochs=0.5)
        assert any(note.startswith("192 tokens are ") for note in by_half.notes)
        by_tokens = await propose_extension(steering, NOTHING, tokens=5000)
        assert "are only 500 tokens of this data" in str(by_tokens.warnings)

    epoch = [None]
    monkeypatch.setattr("atoll.organiser.steering.epoch_size.run_in_thread", asyncio.to_thread)
    monkeypatch.setattr("atoll.organiser.steering.epoch_size.epoch_of", lambda settings: epoch[-1])
    play(manifest(budget={"rounds": 3}), scenario)


@pytest.mark.slow
def test_a_finished_run_is_extended_and_what_cannot_work_is_refused_unsigned():
    async def scenario(terminal):
        await terminal.reach(3)
        for error, message, command, words, options in [
            (UsageError, "atoll run extend", "set", ["inner.lr=0.01"], {}),
            (ManifestError, "model.layers cannot change", "extend", ["model.layers=7"], {"rounds": 3}),
            (ManifestError, "exceeds max_group", "extend", ["round.quorum=17"], {"rounds": 3}),
            (UsageError, "decayed to zero", "extend", ["inner.final_lr=0", "inner.schedule_done=1"], {"rounds": 3}),
            (UsageError, "neither paused", "resume", [], {}),
        ]:
            with pytest.raises(error, match=message):
                await terminal.do(command, Change.read(words), **options)
        assert terminal.client._log.newest.number == 0
        done = await terminal.do("extend", NOTHING, tokens=3 * 3 * 20 * 4 * 8)
        assert (done["outer_step"], done["changes"]["budget.rounds"]["after"]) == (3, 6)
        assert done["learning_rate"]["highest"] > 3 * done["learning_rate"]["before"]
        await terminal.reach(6)
        done = await terminal.do("extend", Change.read(["inner.schedule_done=0.5"]), rounds=50)
        assert done["learning_rate"]["after"] > 3 * done["learning_rate"]["before"]
        steering = await terminal.open()
        proposal = await steering.pause()
        await terminal.do("set", Change.read(["outer.lr=0.5"]))
        with pytest.raises(UsageError, match="meanwhile"):
            await steering.carry_out(proposal, 0.0, print)
        await terminal.reach(8)
        proposal = await steering.pause()
        for name in terminal.run.hosts:
            terminal.run.crash(name)
        with pytest.raises(NetworkError, match="current state"):
            await steering.carry_out(proposal, 0.0, print)

    play(manifest(budget={"rounds": 3}), scenario)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("rounds", "name", "message"),
    [(3, "new", "has finished"), (100, "new", "offline may be further"), (100, "archive", "offline may be further")],
)
def test_a_newcomers_initial_weights_do_not_replace_the_work_of_absent_nodes(rounds, name, message):
    async def scenario(terminal):
        await terminal.reach(3)
        await asyncio.sleep(10)
        await terminal.open()
        for node in list(terminal.run.hosts):
            terminal.run.crash(node)
        await asyncio.sleep(200)
        terminal.run.add(name)
        if name == "archive":
            terminal.address = SimpleNamespace(
                run_id=terminal.address.run_id, peer_ids=[terminal.run.hosts[name].peer_id]
            )
        await asyncio.sleep(10)
        with pytest.raises(NetworkError, match=message):
            await terminal.do("extend", NOTHING, rounds=5)

    play(manifest(budget={"rounds": rounds}), scenario, nodes=2)


def test_a_change_before_the_first_commit_warns_of_the_work_that_a_lost_server_knew(monkeypatch):
    async def names(transport, peers, timeout):
        return dict.fromkeys(peers, "bootstrap")

    async def scenario(terminal):
        await asyncio.sleep(10)
        steering = await terminal.open()
        for proposal in (await steering.pause(), await steering.set(Change.read(["outer.lr=0.5"]))):
            assert ["abandons all earlier work" in warning for warning in proposal.warnings] == [True]

    monkeypatch.setattr("atoll.organiser.steering.run_view.fetch_names", names)
    play(manifest(budget={"rounds": 40}), scenario, nodes=1)


def test_all_stages_continue_from_one_outer_step():
    async def scenario(terminal):
        await terminal.reach(4)
        done = await terminal.do("set", Change.read(["outer.lr=0.5"]))
        assert done["followed"] == 2
        assert {base.head.outer_step for base in terminal.run.log.newest.bases} == {done["outer_step"]}
        await terminal.reach(done["outer_step"] + 2)
        await terminal.do("rewind", done["outer_step"] - 1, NOTHING)
        await terminal.reach(done["outer_step"] + 1)
        fields, _ = await terminal.status()
        assert (fields["phase"], len(fields["stages"]), len(fields["peers"])) == (2, 2, 2)

    play(staged_manifest(2, rounds=100, quorum=1), scenario, nodes=2)


def test_a_rewind_to_a_skipped_step_says_why_it_takes_an_earlier_one(monkeypatch):
    at = BaseFinder.at
    monkeypatch.setattr(BaseFinder, "at", lambda finder, outer_step: at(finder, 0))

    async def scenario(terminal):
        await terminal.reach(2)
        await terminal.do("rewind", 1, NOTHING)
        assert any("a long round skipped outer step 1" in line for line in terminal.lines)

    play(manifest(budget={"rounds": 40}), scenario)
