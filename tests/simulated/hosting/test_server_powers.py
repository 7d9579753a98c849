"""The owner withdraws a server's powers in any state, and does not take its word for the state of a pause."""

import asyncio

import pytest

from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.withdrawal import propose_withdrawal
from atoll.protocol.base.errors import NetworkError, PeerMisbehaved, UsageError

from ..support.paused_run import EXPIRES, LIES, PausedRun, sealed_pause
from ..support.served_run import simulated_signatures  # noqa: F401
from ..support.terminal import NOTHING, Terminal, no_daemon_threads  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..support.tuned_run import NODES
from ..tickets import BOOTSTRAP


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture
def run(tmp_path):
    return PausedRun(tmp_path)


@pytest.mark.parametrize("lie", [slow("weights"), long("counters"), long("end"), long("old"), long("none")])
def test_a_run_resumes_from_its_true_state_whatever_the_pause_names(run, lie):
    async def scenario(terminal):
        lies = LIES | {"old": lambda base: run.log.newest.bases[0], "none": lambda base: base}
        true = await run.pause(lies[lie])
        done = await terminal.do("resume", NOTHING)
        assert run.log.newest.bases == (true,)
        assert any("is not used" in warning for warning in done["warnings"]) == (lie != "none")

    run.act(scenario)


@pytest.mark.long
@pytest.mark.parametrize("command", ["set", "stop", "rewind", "withdraw"])
def test_no_other_command_adopts_a_false_state(run, command):
    async def scenario(terminal):
        true = await run.pause(LIES["weights"])
        commands = {
            "set": ("set", Change.read(["inner.lr=0.01"])),
            "stop": ("stop",),
            "rewind": ("rewind", true.head.outer_step, NOTHING),
            "withdraw": (propose_withdrawal,),
        }
        await terminal.do(*commands[command])
        assert run.log.newest.bases == (true,)
        await terminal.do("resume", NOTHING)
        await run.restart_nodes()

    run.act(scenario)


@pytest.mark.long
@pytest.mark.parametrize("nodes", ["withholding", "restarted", "gone"])
def test_without_an_offer_of_the_last_state_the_one_before_it_is_used(run, nodes):
    async def scenario(terminal):
        true = await run.pause(LIES["weights"])
        if nodes == "withholding":
            for name in NODES:
                run.followers[name]._offers._left[true.chain].remove(true)
        elif nodes == "restarted":
            await run.stop_archive()
            await run.restart_nodes()
        else:
            await run.lose_nodes()
        await terminal.do("resume", NOTHING)
        assert run.log.newest.bases[0].head.height == true.head.height - 1
        await run.restart_nodes()

    run.act(scenario)


@pytest.mark.long
def test_a_rewind_takes_from_the_server_only_what_commits_attest(run):
    async def scenario(terminal):
        early = await run.newest()
        await run.train(3)
        true = await run.pause(LIES["weights"])
        await run.lose_nodes()
        with pytest.raises(UsageError, match="cannot be restored"):
            await terminal.do("rewind", true.head.outer_step, NOTHING)
        await terminal.do("rewind", early.head.outer_step, NOTHING)
        assert run.log.newest.bases[0].digest == early.digest
        await terminal.do("resume", NOTHING)
        await run.restart_nodes()

    run.act(scenario)


@pytest.mark.long
def test_withdrawing_needs_no_confirmed_state_and_confirms_none(run):
    async def scenario(terminal):
        true = await run.pause(LIES["end"])
        await run.lose_nodes()
        assert (await terminal.do(propose_withdrawal))["status"] == "paused"
        assert not run.log.newest.manifest.tuning.server
        with pytest.raises(NetworkError, match="no node or signed round shows"):
            await terminal.do("resume", NOTHING)
        await run.restart_nodes()
        await terminal.do("resume", NOTHING)
        assert run.log.newest.bases[0].head.height == true.head.height - 1

    run.act(scenario)


@pytest.mark.long
def test_withdrawing_pauses_a_run_whose_state_nobody_offers(run, monkeypatch):
    async def nothing(*arguments):
        return []

    async def scenario(terminal):
        true = await run.newest()
        with monkeypatch.context() as patch:
            patch.setattr("atoll.protocol.phases.base_choice.ask_offers", nothing)
            shown = await propose_withdrawal(await terminal.open())
            assert "this pauses the run until `atoll run resume`" in shown.describe()
            assert (await terminal.do(propose_withdrawal))["status"] == "paused"
        await terminal.do("resume", NOTHING)
        assert run.log.newest.bases[0].head.height >= true.head.height - 1

    run.act(scenario)


@pytest.mark.long
def test_the_permission_is_withdrawn_at_a_rate_of_zero(run):
    async def scenario(terminal):
        await terminal.do("set", Change.read(["inner.final_lr=0"]))
        await run.train(3)
        await run.answers(run.proposal([await run.newest()], inner={"schedule_done": 1.0}))
        await asyncio.sleep(15)
        await run.settle()
        done = await terminal.do(propose_withdrawal)
        assert (done["status"], run.log.newest.manifest.tuning.server) == ("running", "")
        assert any("rate is zero" in warning for warning in done["warnings"])

    run.act(scenario)


@pytest.mark.slow
def test_the_permission_is_withdrawn_after_the_server_has_ended_the_run(run):
    async def scenario(terminal):
        end = run.outer_step() + 6
        assert (await run.tune({"budget.rounds": end})).status == "applied"
        await terminal.reach(end)
        await asyncio.sleep(5)
        final = await run.newest()
        await terminal.do(propose_withdrawal)
        phase = run.log.newest
        assert (phase.state, phase.bases, phase.manifest.tuning.server) == ("stopped", (final,), "")
        await terminal.do("extend", Change.read(["inner.schedule_done=0.5"]), rounds=100)
        assert (run.log.newest.bases, run.log.newest.manifest.budget.rounds) == ((final,), end + 100)
        await run.restart_nodes()

    run.act(scenario)
    assert run.verified().report.problems == []


@pytest.mark.long
def test_a_server_can_neither_outrun_a_withdrawal_nor_keep_pausing(run):
    async def scenario(terminal):
        steering = await terminal.open()
        shown = await propose_withdrawal(steering)
        await run.pause(LIES["end"])
        await steering.carry_out(shown, 10.0, terminal.lines.append)
        await terminal.do("resume", NOTHING)
        assert not run.log.newest.manifest.tuning.server
        await run.train(2)
        await run.pause()
        await terminal.do(propose_withdrawal)
        await terminal.do("resume", NOTHING)
        with pytest.raises(PeerMisbehaved, match="outside its delegation"):
            run.log.add(sealed_pause(run, await run.newest()))

    run.act(scenario)


@pytest.mark.slow
def test_withdrawing_without_nodes_does_not_take_a_trained_run_for_a_new_one(tmp_path):
    run = PausedRun(tmp_path, tuning={"server": BOOTSTRAP.peer_id, "expires": EXPIRES})

    async def program(transport):
        await run.train(4)
        await run.lose_nodes()
        await asyncio.sleep(60)  # Their records expire, and this server remembers no names.
        done = await Terminal(run, transport).do(propose_withdrawal)
        assert done["outer_step"] >= 3
        assert any("only the server vouches" in warning for warning in done["warnings"])

    run.play(lambda: run.visit(program))


@pytest.mark.slow
def test_a_second_withdrawal_after_a_pause_ends_the_pausing(run):
    async def scenario(terminal):
        await run.pause()
        await terminal.do(propose_withdrawal)
        await terminal.do(propose_withdrawal)
        with pytest.raises(UsageError, match="nothing to withdraw"):
            await terminal.do(propose_withdrawal)
        await terminal.do("resume", NOTHING)
        with pytest.raises(PeerMisbehaved, match="outside its delegation"):
            run.log.add(sealed_pause(run, await run.newest()))

    run.act(scenario)
