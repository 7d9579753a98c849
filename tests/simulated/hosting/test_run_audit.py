"""``atoll run audit``, ``unban`` and ``ban`` against a simulated run whose server holds an auditor's records."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from atoll.cli.output.phase_history import describe_bans
from atoll.organiser.steering.audits import _explain, audits_of, describe_audits, propose_audits
from atoll.organiser.steering.bans import propose_ban, propose_unban
from atoll.organiser.steering.changes import Change
from atoll.protocol.audit.records import Activity, FailedAudit, ShortRecord, TrackRecord, UnconfirmedRecord, sign_record
from atoll.protocol.base.errors import ManifestError, UsageError
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.phase_rows import phase_row

from ...sim.signer import FastSigner
from ..arithmetic import ArithmeticToy
from ..audited import audited, peer_id
from ..support.paused_run import LIES, PausedRun
from ..support.served_run import simulated_signatures  # noqa: F401
from ..support.terminal import NOTHING, no_daemon_threads  # noqa: F401
from ..support.threads import no_threads  # noqa: F401

AUDITOR = "sim-p0"
MANY_NODES = {"round.nodes": 5}


class NamingRun(PausedRun):
    """The removed nodes train on, as dishonest ones would."""

    ignores_audits = True

    def name(self, *peers):
        phase = self.log.newest
        failures = (FailedAudit(phase.number, 3, "replay", 0.01, 0.6),) * 2
        records = [Activity(audits=2), *(TrackRecord(peer, failed=failures) for peer in peers)]
        first = self.keeper.book.serial_of(AUDITOR) + 1
        signer = FastSigner(AUDITOR)
        signed = [sign_record(phase.first.run_id, one, serial, signer) for serial, one in enumerate(records, first)]
        self.keeper.book.add(signed, phase, signer)

    def removed(self):
        return set(self.keeper.book.removed(self.log.newest))


@pytest.fixture
def run(tmp_path, monkeypatch):
    for table in "access_section", "audit_section":
        monkeypatch.setattr(f"atoll.protocol.rules.tables.{table}.check_peer_id", str)
    return NamingRun(tmp_path, model={"context": 10}, round={"robust": True, "allowance": 1})


async def start_audits(terminal):
    await terminal.run.train(2)
    done = await terminal.do(propose_audits, auditor="p0", remove=True)
    await terminal.run.train(2)
    return done


@pytest.mark.long
def test_the_owner_names_an_auditor_pardons_a_member_and_withdraws_the_permission(run):
    async def scenario(terminal):
        done = await start_audits(terminal)
        assert (done["action"], done["auditor"], done["removes"]) == ("audit", AUDITOR, True)
        assert any("you must trust the machine of sim-p0" in warning for warning in done["warnings"])
        assert (await run.tune(MANY_NODES)).status == "applied"
        assert run.log.newest.manifest.removes_failed
        with pytest.raises(ManifestError, match="`atoll run audit --off`"):
            await terminal.do("set", Change.read(["round.robust=false"]))

        run.name("sim-p2")
        shown = "\n".join(describe_audits(await audits_of(terminal.client, terminal.address, 5.0)))
        assert "sim-p2  removed for failed audits" in shown
        assert "a score of 0.01, where honest work gets 0.60" in shown
        steering = await terminal.open()
        await steering.look()
        assert "sim-p2" not in {record.peer for record in steering.records}
        ban = await propose_ban(steering, ["…sim-p2", "p0"])
        assert [row["peer"] for row in ban.fields["peers"]] == ["sim-p2", AUDITOR]
        assert any("shuts out the auditor" in warning for warning in ban.warnings)

        for _ in range(2):
            assert run.removed() == {"sim-p2"}
            await terminal.do(propose_unban, ["sim-p2"])
            assert run.removed() == set()
            assert run.log.newest.manifest.audit.pardoned == (f"sim-p2@{run.log.newest.number}",)
            assert phase_row(run.log.newest).summary.endswith("pardoned …sim-p2")
            await run.train(2)
            run.name("sim-p2")
        await terminal.do(propose_audits, remove=False)
        assert run.removed() == set()
        with pytest.raises(UsageError, match="already"):
            await terminal.do(propose_audits, remove=False)

    run.act(scenario)


@pytest.mark.parametrize("state", ["training", "observing"])
def test_the_preview_says_what_audits_cost_a_node(state):
    before = ArithmeticToy().manifest
    after = audited(before, "p0")
    records = [SimpleNamespace(peer=peer_id(f"p{number}"), state=state) for number in range(3)]
    steering = SimpleNamespace(records=records, audit_book=partial(asyncio.sleep, 0))
    phase = Phase.first_of(before)
    proposal = SimpleNamespace(phase=phase, settings=after, fields={}, notes=[], warnings=[])
    asyncio.run(_explain(steering, proposal, {}))
    assert any("second copy" in note for note in proposal.notes) == (state == "training")


@pytest.mark.slow
def test_removed_peers_confirm_no_state_unless_their_removal_is_withdrawn(run):
    async def scenario(terminal):
        await start_audits(terminal)
        true = await run.pause(LIES["weights"])
        run.name("sim-p1", "sim-p2")
        steering = await terminal.open()
        await steering.look()
        assert terminal.client.transport.admission.dismissed == {"sim-p1", "sim-p2"}
        done = await terminal.do(propose_audits, remove=False)
        assert (done["status"], run.log.newest.bases) == ("paused", (true,))
        await terminal.do("resume", NOTHING)

    run.act(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ShortRecord, UnconfirmedRecord])
def test_a_pardon_restores_the_credit_that_was_lowered_to_a_share(run, kind):
    async def scenario(terminal):
        await start_audits(terminal)
        phase, book, signer = run.log.newest, run.keeper.book, FastSigner(AUDITOR)
        record = kind("sim-p2", share=0.4, phase=phase.number)
        book.add([sign_record(phase.first.run_id, record, book.serial_of(AUDITOR) + 1, signer)], phase, signer)
        assert book.records(phase)["sim-p2"].credited(100) == 40
        shown = await audits_of(terminal.client, terminal.address, 5.0)
        assert (shown["named"], [row["share"] for row in shown["short"]]) == ([], [0.4])
        assert any("sim-p2" in line for line in describe_audits(shown))
        assert "with 40% of its tokens" in describe_bans(shown | {"bans": []})[0]
        await terminal.do(propose_unban, ["sim-p2"])
        assert book.records(run.log.newest)["sim-p2"].credited(100) == 100

    run.act(scenario)


@pytest.mark.long
def test_a_pardon_and_a_withdrawal_are_signed_after_the_end(run):
    async def scenario(terminal):
        await start_audits(terminal)
        run.name("sim-p2")
        await terminal.do("set", Change.read([f"budget.rounds={run.outer_step() + 4}"]))
        assert await run.until(lambda: run.outer_step() >= run.log.newest.manifest.outer_steps, 300)
        assert (await terminal.do(propose_unban, ["sim-p2"]))["status"] == "stopped"
        assert run.removed() == set()
        assert (await terminal.do(propose_audits, off=True))["status"] == "stopped"
        assert not run.log.newest.manifest.audit.auditor
        await terminal.do("extend", NOTHING, rounds=1000)
        await run.restart_nodes()

    run.act(scenario)
