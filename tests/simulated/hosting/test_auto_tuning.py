"""A server tunes a simulated run under the owner's permission, and a stolen one gets no further."""

import asyncio
from unittest.mock import AsyncMock

import msgspec
import pytest

from atoll.bootstrap.hosting.tuning.retune import apply
from atoll.bootstrap.hosting.tuning.tuner import Outcome, Request
from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.history import History
from atoll.cli.output.phase_history import describe_history, history_of
from atoll.organiser.steering import proposer
from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.withdrawal import propose_withdrawal
from atoll.protocol.base.errors import PeerMisbehaved, UsageError
from atoll.protocol.phases.consenting import Answer, ask_consent
from atoll.protocol.phases.gossip import fetch_phases
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.status.phase_rows import phase_row
from atoll.protocol.status.service import describe_run
from atoll.protocol.status.updates import Update
from atoll.protocol.wire.transition import open_signed, sign_proposal, sign_transition

from ...sim.signer import FastSigner
from ..steered import SIGNER
from ..support.served_run import simulated_signatures  # noqa: F401
from ..support.terminal import no_daemon_threads  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..support.tuned_run import NODES, TunedRun


@pytest.mark.long
def test_the_server_tunes_up_and_down_and_a_late_newcomer_and_the_verifier_accept_it(tmp_path, monkeypatch):
    monkeypatch.setattr(proposer, "epoch_tokens", AsyncMock(side_effect=UsageError("nobody knows the data's size")))
    run = TunedRun(tmp_path)

    async def scenario(terminal):
        up = {"round.nodes": 6, "round.max_group": 8, "codec.name": "int4", "budget.rounds": 500}
        assert (await run.tune(up)).status == "applied"
        expires = int(terminal.client.wall()) + 60
        await terminal.do("set", Change.read(["round.overlap=2", f"tuning.expires={expires}"]))
        await run.train(3)
        refused = await run.tune({"round.overlap": 5})
        assert (refused.status, "the owner has set round.overlap" in refused.message) == ("refused", True)
        assert (await run.tune({"round.nodes": 4, "budget.rounds": 10**6})).status == "applied"
        assert "raise tuning.max_tokens" in (await run.tune({"budget.rounds": 10**6})).message
        await asyncio.sleep(expires + 1 - terminal.client.wall())
        assert "has expired" in (await run.tune({"round.max_group": 4})).message
        await terminal.do(propose_withdrawal)
        await run.train(2)
        assert "no permission" in (await run.tune({"round.max_group": 4})).message
        run.add("late")
        await run.settle()

    run.act(scenario)
    last = run.log.newest.manifest
    assert (last.round.nodes, last.round.overlap, last.codec.name) == (4, 2, "int4")
    assert last.budget.rounds < 1000  # The size of the data is unknown, so the budget stays within the owner's.
    history = history_of(run.log)
    assert [phase["delegated"] for phase in history["phases"]] == [False, False, True, False, True, False]
    assert any("by the server: More nodes have come." in line for line in describe_history(history))
    assert run.verified().report.problems == []


@pytest.mark.slow
def test_a_stolen_server_can_neither_rewind_nor_replace_the_weights_nor_leave_the_bounds(tmp_path):
    run = TunedRun(tmp_path)

    async def scenario(terminal):
        phase = run.log.newest
        old = run.bases(phase)[0]
        await run.train(4)
        forged = [msgspec.structs.replace(run.bases(phase)[0][0], digest=b"x" * 32)]
        for make, named in [
            (lambda: run.proposal(old), "and the run is at|does not have that state"),
            (lambda: run.proposal(forged), "does not have that state"),
            (lambda: run.proposal(late=200), "not dated now"),
            (lambda: run.proposal(round={"quorum": 1}), "may not change round.quorum"),
        ]:
            for answer in await run.answers(make()):
                assert not answer.signature
                assert any(words in answer.refusal for words in named.split("|")), answer
        proposal = run.proposal()
        tuned = open_signed(proposal, SIGNER, run.manifest.run_id, run.manifest.owner).content
        strangers = sign_proposal(tuned.transition, FastSigner("stranger"))
        for record, named in [
            (proposal, "without the members' consent"),
            (run.completed(strangers, lambda members: []), "no permission"),
            (run.completed(proposal, lambda members: [(0, members[0])]), "only 1 distinct"),
            (run.completed(proposal, lambda members: [(0, members[0])] * 2), "only 1 distinct"),
            (run.completed(proposal, lambda members: [(0, run.peer), (1, run.peer)]), "forged consent"),
            (run.completed(run.proposal(round={"quorum": 1}), enumerate), "may not change round.quorum"),
        ]:
            with pytest.raises(PeerMisbehaved, match=named):
                run.log.add(record)
        await run.settle()
        assert run.log.newest is phase

    run.act(scenario)


@pytest.mark.long
def test_consent_cannot_be_kept_for_later_because_the_members_publish_it(tmp_path):
    run = TunedRun(tmp_path)

    async def scenario(terminal):
        phase = run.log.newest
        assert all(answer.signature for answer in await run.answers(run.proposal()))
        second = await run.answers(run.proposal(round={"max_group": 6}))
        assert all("still open" in answer.refusal for answer in second)
        await asyncio.sleep(3 * phase.manifest.round.silence)
        await run.settle()
        assert (run.log.newest.previous, run.log.newest.manifest.round.max_group) == (phase, 5)

    run.act(scenario)


@pytest.mark.parametrize("changes", [pytest.param(1, marks=pytest.mark.long), pytest.param(2, marks=pytest.mark.slow)])
def test_the_owner_wins_a_race_against_the_server(tmp_path, changes):
    run = TunedRun(tmp_path)
    board = Board(describe_run(run.manifest, "address"), History(None, "run"))

    async def scenario(terminal):
        owners = PhaseLog(run.manifest, SIGNER)
        owners.load(run.log.dump())
        phase = owners.newest
        settings = phase.manifest.replace(tuning={"server": ""})
        bases = run.bases(run.log.newest)[0]
        owners.add(sign_transition(phase.next_transition("set", bases, now=0, settings=settings), SIGNER))
        for seats in range(5, 5 + changes):
            assert (await run.tune({"round.max_group": seats})).status == "applied"
        board.apply(Update(phases=[phase_row(one) for one in run.log.phases[1:]]))
        await fetch_phases(terminal.client.transport, owners, [run.hosts["p0"].peer_id])
        await asyncio.sleep(10)
        await run.settle()
        assert run.log.newest.id == owners.newest.id
        board.apply(Update(phases=[phase_row(one) for one in run.log.phases[1:]]))

    run.act(scenario)
    assert board.view()["phases"][-1]["summary"].endswith("the server may no longer tune the run")
    board.history.close()


@pytest.mark.long
def test_the_permission_is_withdrawn_while_the_server_is_down(tmp_path):
    run = TunedRun(tmp_path)

    async def scenario(terminal):
        await run.stop_archive()
        done = await terminal.do(propose_withdrawal)
        assert (done["followed"], done["changes"]["tuning.server"]["after"]) == (3, "")

    run.act(scenario)


@pytest.mark.long
@pytest.mark.parametrize("server_is_behind", [False, True])
def test_a_node_that_has_gone_silent_does_not_make_a_change_too_late(tmp_path, monkeypatch, server_is_behind):
    run = TunedRun(tmp_path)

    async def refuse(transport, peer, proposal):
        if peer == run.peer:
            return Answer(refusal="this peer does not have that state")
        return await ask_consent(transport, peer, proposal)

    async def scenario(terminal):
        steering = await terminal.open()
        await steering.look()
        first = next(record.peer for record in steering.records if record.state in ("training", "averaging"))
        gone = next(name for name in NODES if run.hosts[name].peer_id == first)
        run.crash(gone, power_cut=True)
        if server_is_behind:
            monkeypatch.setattr("atoll.organiser.steering.permission.ask_consent", refuse)
        request = Request(run.log.newest.number, {"round.max_group": 5}, "")
        assert await apply(steering, run.server, request) == Outcome("applied")
        run.restart(gone)

    run.act(scenario)
