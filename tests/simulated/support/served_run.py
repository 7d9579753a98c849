"""A steered run that a real bootstrap peer serves."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from atoll.bootstrap.peer.archive import ArchiveOptions, keep_manifest
from atoll.bootstrap.peer.roles import Roles
from atoll.bootstrap.peer.sharing import PhaseFiles
from atoll.organiser import verify
from atoll.organiser.exports import state_folders
from atoll.protocol.archive.restore_points import ask_points
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.chains.census import read_records
from atoll.protocol.phases.disks import FolderDisks
from atoll.protocol.phases.gossip import fetch_phases
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.sync.files import FileServer
from atoll.protocol.watch import messages
from atoll.protocol.wire.messages import GENESIS, encode
from atoll.protocol.wire.transition import sign_transition

from ..steered import SIGNER, SteeredRun, steerable
from ..swarm import manifest

ENDLESS = {"rounds": 10**6}
ROOMY = ArchiveOptions(10**9, 5.0)


class ServedRun(SteeredRun):
    """A steered run whose host ``archive`` is a real bootstrap peer, with a state folder on disk."""

    roles = None
    keeps_credits = False
    """Counting them takes threads, which a test must replace."""

    def __init__(self, folder, first=None, options=ROOMY, nodes=2):
        super().__init__(steerable(first or manifest(budget=ENDLESS)))
        self.folder, self.options, self.warnings, self.logged, self.diverged = folder, options, [], [], set()
        keep_manifest(folder, self.manifest)
        for name in ("archive", *(f"p{number}" for number in range(nodes))):
            self.add(name)
        self.peer = self.hosts["archive"].peer_id

    async def _follow(self, name, transport):
        if name != "archive":
            await transport.serve(messages.PROTOCOL, partial(self._report, name))
            return await super()._follow(name, transport)
        self.serving, disks = asyncio.current_task(), FolderDisks(self.folder)
        disks.path = self.folder if self.keeps_credits else None
        log, book = EventLog(None, echo=self.logged.append), SimpleNamespace(note=dict)
        role = "bootstrap" if self.options is None else "archive"
        if self.has_tickets:  # The tickets name another server, so this one needs a badge.
            role = "member"
        async with self.join(name, transport, disks, role, log.write) as run:
            files = PhaseFiles(transport, FileServer(transport, bool), self.folder, None, None, print)
            self.keeper = run.audits
            self.roles = Roles(
                run.gossip, run.signer, self.folder, None, self.options, files, log, book, self.warnings.append
            )
            return await self.roles.run()

    async def _report(self, name, stream):
        await stream.receive()
        reason = "the loss is 99" if name in self.diverged else ""
        status = messages.Status(b"", 0, name, "", "training", "", True, GENESIS, 0, None, 0.0, True, [], reason)
        await stream.send(encode(status))
        await stream.close()

    async def stop_archive(self):
        self.serving.cancel()
        await asyncio.sleep(5)
        self.crash("archive")

    async def visit(self, work):
        return await self.network.host(f"visitor {len(self.network.hosts)}").run(work)

    async def train(self, steps):
        goal = max(self.outer_step(), self.log.newest.outer_step) + steps
        assert await self.until(lambda: self.outer_step() >= goal, 2000)

    def restart(self, name):
        if name == "archive":
            self.roles = None
        super().restart(name)

    async def points(self, outer_step=None):
        await self.until(lambda: self.roles is not None, 20)  # A server that has restarted joins the run first.
        return await self.visit(lambda transport: ask_points(transport, self.peer, outer_step))

    async def start_from(self, kind, bases):
        transition = self.log.newest.next_transition(kind, bases, now=self.network.loop.time())
        await self.publish(sign_transition(transition, SIGNER), ["archive"])

    async def verify_remotely(self):
        async def program(transport):
            log = PhaseLog(self.manifest, SIGNER)
            await fetch_phases(transport, log, [self.peer])
            records, _ = await read_records(transport, SIGNER, log.newest.chain_ids[0])
            snapshot = SimpleNamespace(records=records, anchor=None, address=SimpleNamespace(peer_ids=[self.peer]))
            return await verify._verify_peers(transport, log.newest, 0, snapshot, True, lambda *_: None)

        return await self.visit(program)

    def play(self, main):
        async def whole():
            try:
                await main()
            finally:
                await self.stop_archive()

        self.network.run(whole())
        assert self.violations == []

    def verified(self):
        return asyncio.run(verify.verify_folder(self.folder, replay=True, on_progress=lambda *_: None))


@pytest.fixture(autouse=True)
def simulated_signatures(monkeypatch):
    for module in (verify, state_folders):
        monkeypatch.setattr(module, "Ed25519Signer", SimpleNamespace(generate=lambda: SIGNER))
