"""Runs the organiser's commands against a simulated run."""

import asyncio
import io
from pathlib import Path

import pytest
from rich.console import Console

from atoll.cli.output.status import render
from atoll.node.lookup.run_client import RunClient
from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.live_run import Steering
from atoll.protocol.wire.address import RunAddress
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..steered import SIGNER, SteeredRun, steerable
from ..tickets import BOOTSTRAP

TABLES = {"model": {"context": 8}, "data": {"files": "0" * 64}, "inner": {"batch": 4, "lr": 0.02, "final_lr": 0.1}}
NOTHING = Change()


@pytest.fixture(autouse=True)
def no_daemon_threads(monkeypatch, no_threads):
    monkeypatch.setattr("atoll.organiser.steering.proposer.run_in_thread", asyncio.to_thread)


class Terminal:
    """The organiser's machine, whose address names a bootstrap peer that is down unless the run has tickets."""

    def __init__(self, run, transport):
        self.run, self.lines = run, []
        self.address = RunAddress(run.manifest.run_id, [f"/ip4/127.0.0.1/tcp/1/p2p/{BOOTSTRAP.peer_id}"])
        self.client = RunClient(self.address, transport, FastSigner(transport.peer_id))
        self.client._manifest = run.manifest

    async def open(self):
        override(self.client.transport, "contacts", lambda: [host.peer_id for host in self.run.hosts.values()])
        return Steering(self.client, self.address, SIGNER, await self.client.phases(5.0), Path("unused"), 5.0)

    async def do(self, command, *arguments, think=0.0, **options):
        steering = await self.open()
        proposal = await (command if callable(command) else getattr(Steering, command))(steering, *arguments, **options)
        self.lines = proposal.describe()
        await asyncio.sleep(think)
        fields = proposal.to_json() | await steering.carry_out(proposal, 60.0, self.lines.append)
        self.run.log.load(self.client._log.dump())
        return fields

    async def status(self):
        snapshot, text = await self.client.read(5.0), io.StringIO()
        Console(file=text, width=300).print(render(snapshot, self.client.wall()))
        return snapshot.to_json(self.client.wall()), text.getvalue()

    async def reach(self, outer_step):
        assert await self.run.until(lambda: self.run.outer_step() >= outer_step, 300)


def play(first, scenario, nodes=3, targets=None, **access):
    run = SteeredRun(steerable(first.replace(**TABLES), **access), seed=1, targets=targets or {})

    async def program(transport):
        if run.has_tickets:
            admission = run.root.admission_of("terminal", transport, FastSigner(transport.peer_id), [BOOTSTRAP])
            await admission.join("guest", run.root.issue(uses=0), 20.0)
        await scenario(Terminal(run, transport))

    async def main():
        for number in range(nodes):
            run.add(f"p{number}")
        await run.network.host("terminal").run(program)

    run.network.run(main())
    run.check()
    assert run.violations == []
