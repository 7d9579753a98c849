"""``status``, the poller, ``verify`` and exports follow the auditor's records on a server, and the owner's pardon."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from blake3 import blake3

from atoll.node.lookup.run_client import RunClient
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.runtime.contributors import UNKNOWN_AUDITS
from atoll.node.runtime.remote_weights import download_newest
from atoll.organiser import proof_checks, verify
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.audit.book import FILE, FOLDER
from atoll.protocol.audit.keeper import AuditKeeper, fetch_audits
from atoll.protocol.audit.records import Activity, TrackRecord, UnconfirmedRecord
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.chains.census import read_records
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.membership.names import serve_names
from atoll.protocol.status.poller import Poller
from atoll.protocol.watch import credit_keeper
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.transition import sign_transition
from tests.real.harness import text_folder
from tests.support.manifests import new_manifest
from tests.unit.bootstrap.monitor.audit_books import AUDITOR, FIGURES, book_of, named
from tests.unit.node.reporting.snapshots import told

from ...sim.signer import FastSigner
from ..steered import SIGNER
from ..support.downloads import MODEL, download
from ..support.served_run import ServedRun, simulated_signatures  # noqa: F401
from ..swarm import start_params

pytestmark = pytest.mark.slow


def peer_id(name):
    return Ed25519Signer.from_seed(blake3(name.encode()).digest()).peer_id


class AuditedRun(ServedRun):
    """Only the server keeps the auditor's records, so a removed node stays and goes on publishing its own."""

    keeps_credits = ignores_audits = True

    def add(self, name, **host):
        super().add(name, peer_id=peer_id(name), **host)

    async def _follow(self, name, transport):
        if name == "archive":
            await serve_names(transport, self.folder, lambda peer: True)
        return await super()._follow(name, transport)

    def book(self, *records, auditor=AUDITOR.peer_id):
        return book_of(records, self.manifest.run_id, 1.0, FastSigner(auditor))

    async def report(self, *records):
        book = self.book(*records)
        await self.visit(lambda transport: fetch_audits(transport, book, self.log.newest, SIGNER, [self.peer]))

    async def pardon(self, peer):
        bases, phase = (await self.points()).bases, self.log.newest
        settings = phase.manifest.replace(audit={"pardoned": [f"{peer}@{phase.number + 1}"]})
        transition = phase.next_transition("set", bases, now=self.network.loop.time(), settings=settings)
        await self.publish(sign_transition(transition, SIGNER), ["archive"])

    async def status(self):
        async def program(transport):
            address = RunAddress(self.manifest.run_id, [f"/ip4/127.0.0.1/tcp/9/p2p/{self.peer}"])
            client = RunClient(address, transport, FastSigner(transport.peer_id))
            client._manifest = self.manifest
            return told(await client.read(10.0), transport.wall())

        return await self.visit(program)

    async def polled(self):
        """Return the peers that a poller and the DHT show, before and after the removed ones are dismissed."""

        async def program(transport):
            updates = []
            poller = Poller(transport, FastSigner(transport.peer_id), self.manifest)
            polling = asyncio.ensure_future(poller.run(updates.append))
            await asyncio.sleep(10)
            before = {row.peer for row in updates[-1].peers}
            transport.admission.dismiss(self.keeper.book.removed(self.log.newest))
            await asyncio.sleep(3)
            polling.cancel()
            records, _ = await read_records(transport, SIGNER, self.manifest.run_id)
            return before, {row.peer for row in (*updates[-1].peers, *records)}

        return await self.visit(program)

    async def exported(self, *, has_records=True):
        """Return the provenance of an export from the address, and its warnings."""

        async def work(session):
            events = []
            if not has_records:
                session.run.audits = AuditKeeper(session.run.gossip, session.signer)
            session.log = EventLog(None, echo=events.append)
            found = await download_newest(session, [self.peer], 30.0, lambda: 0.0)
            return found.provenance, [event["message"] for event in events if event["event"] == "warning"]

        return await download(self, work)


@pytest.fixture
def run(tmp_path, monkeypatch):
    async def inline(function):
        return function()

    monkeypatch.setattr(credit_keeper, "run_in_thread", inline)
    monkeypatch.setattr(proof_checks, "Ed25519Signer", SimpleNamespace(generate=lambda: SIGNER))
    monkeypatch.setattr("atoll.node.runtime.fetching.model_download.run_in_thread", inline)
    monkeypatch.setattr("atoll.node.runtime.session_phases.on_signals", lambda stop: contextlib.nullcontext())
    monkeypatch.setattr("atoll.node.runtime.session_phases.gc.collect", int)
    data = text_folder(tmp_path / "text")
    first = new_manifest(data=data, model=MODEL, batch=4, rounds=10**5, codec="float32", round={"inner_steps": 50})
    initial = start_params(first.state.parameters)
    monkeypatch.setattr(type(spec_of(read_model_table(first.model))), "initial", lambda *_: initial.copy())
    first = first.replace(
        state={"theta0": GlobalState.fresh(first.layout, initial).digest().hex()},
        round={"robust": True, "allowance": 1},
        audit={"auditor": AUDITOR.peer_id, "remove": True},
    )
    (tmp_path / "archive").mkdir()
    return AuditedRun(tmp_path / "archive", first, nodes=3)


def test_every_report_follows_a_removal_and_its_pardon(run, capsys):
    cheat, honest = peer_id("p0"), peer_id("p1")

    async def verified():
        return await verify.verify_folder(run.folder, replay=False, on_progress=lambda *_: None)

    async def main():
        await run.train(2)
        await run.report(named(cheat, passed=1, checked_tokens=100), TrackRecord(honest, 2), Activity(3, audited_at=1))

        text, status = await run.status()
        passed = {row["peer"]: row["passed_audits"] for row in status["peers"]}
        assert (cheat in passed, passed[honest], status["live"]) == (False, 2, 2)
        assert [(row["peer"], row["removed"]) for row in status["suspects"]] == [(cheat, True)]
        assert (status["audits"]["auditor"], status["audits"]["count"]) == (AUDITOR.peer_id, 3)
        assert all(words in " ".join(text.split()) for words in (FIGURES, "audits passed", "has done 3 audits"))
        before, after = await run.polled()
        assert before - after == {cheat}

        for provenance in read_weights(run.folder).provenance, (await run.exported())[0]:
            assert provenance.credits[cheat] == 100 < provenance.revoked[cheat]
        assert (await run.exported(has_records=False))[1] == [UNKNOWN_AUDITS]
        report = await verified()
        row = report.to_json()["credits"][-1]
        assert (row["peer"], row["tokens"], row["passed_audits"]) == (cheat, 100, 1)
        assert row["counted_tokens"] == report.report.contributors[cheat] > 100
        assert FIGURES in verify.render(report, replay=False)
        assert report.exit_code(complete=True) == 0

        await run.pardon(cheat)
        await run.train(1)
        await asyncio.sleep(10)
        _, status = await run.status()
        assert (status["suspects"], status["live"]) == ([], 3)
        provenance = read_weights(run.folder).provenance
        assert (provenance.revoked, provenance.credits[cheat] > 100) == ({}, True)

        assert UNKNOWN_AUDITS not in capsys.readouterr().err
        (run.folder / FOLDER / FILE).unlink()
        read_weights(run.folder)
        assert UNKNOWN_AUDITS in capsys.readouterr().err
        (run.folder / FOLDER / FILE).write_bytes(run.book(named(honest), auditor=cheat).dump())
        fields = (await verified()).to_json()
        assert ([problem["part"] for problem in fields["problems"]], fields["suspects"]) == (["audit"], [])

    run.play(main)


def test_every_report_shows_an_unconfirmed_claim_and_how_to_give_its_budget_back(run):
    claimant = peer_id("p0")
    extension = "atoll run extend ADDRESS --key owner.key --tokens 700"

    async def main():
        await run.train(2)
        await run.report(UnconfirmedRecord(claimant, share=0.25, tokens=700))
        report = await verify.verify_folder(run.folder, replay=False, on_progress=lambda *_: None)
        for text, fields in await run.status(), (verify.render(report, replay=False), report.to_json()):
            assert [(row["peer"], row["extension"]) for row in fields["suspects"]] == [(claimant, extension)]
            assert all(words in " ".join(text.split()) for words in ("with 25% of its tokens", extension))
        row = report.to_json()["credits"][-1]
        assert (row["peer"], row["tokens"]) == (claimant, round(row["counted_tokens"] / 4))
        assert read_weights(run.folder).provenance.revoked == {claimant: row["counted_tokens"] - row["tokens"]}

    run.play(main)
