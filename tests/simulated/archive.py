"""An archive for a simulated swarm, and checks of its guarantees."""

import asyncio
import random
from functools import partial
from typing import Any

from atoll.protocol.archive.archive import Archive
from atoll.protocol.archive.folder import LocalHistory
from atoll.protocol.archive.verifier import Report, Verifier
from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.rates import UNCAPPED, Caps
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.delegation import Delegation, Grant, grant
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import Head, hash_of
from atoll.protocol.wire.transport import PeerId
from tests.sim.host import EPOCH
from tests.sim.loop import DEAD

from ..sim.signer import FastSigner
from .swarm import Swarm
from .tickets import TicketSwarm


def with_owner(manifest: Manifest) -> Manifest:
    """Return the manifest with an owner, who can delegate."""
    owner = Ed25519Signer.from_seed(bytes(32)).peer_id
    return Manifest.from_dict(manifest.written() | {"owner": owner})


class Archived:
    """Runs an archive on a swarm's network. It is none of the swarm's hosts, so the swarm's faults pass it by."""

    def __init__(self, swarm: Swarm, name: str = "archive", caps: Caps = UNCAPPED, **settings: Any) -> None:
        self.swarm, self.name, self.settings = swarm, name, settings
        self.host, self.caps = swarm.network.host(name), caps
        self.store_disk, self.history_disk = MemoryDisk(), MemoryDisk()
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.delegation: Grant | None = None
        self.archive: Archive
        if isinstance(swarm, TicketSwarm):
            swarm.give_badge(name, swarm.issue())
        self.start()

    @classmethod
    def under_churn(cls, swarm: Swarm, seed: int, seconds: float, length: float, caps: Caps = UNCAPPED) -> Archived:
        """Return an archive that anchors, and crashes now and then for ``seconds``. A round takes ``length``."""
        archived = cls(swarm, caps=caps, anchor_every=3 * length)
        archived.delegate(10**8)
        swarm.network.host("faults").run(lambda _: archived.crash_at_random(seed, seconds, length))
        return archived

    def start(self) -> None:
        async def program(transport):
            transport.caps = self.caps
            await self.swarm.admit(self.name, transport)
            self.archive = archive = Archive(
                transport,
                FastSigner(transport.peer_id),
                self.swarm.manifest,
                self.store_disk,
                self.history_disk,
                events=self._event,
                delegation=lambda: self.delegation,
                **self.settings,
            )
            try:
                await archive.start()
                await archive.run()
            except Exception as error:
                if transport.process.state != DEAD:
                    self.swarm.violations.append(f"{self.name} failed: {type(error).__name__}: {error}")

        self.host.run(program)

    def _event(self, event: str, /, **fields: Any) -> None:
        self.events.append((event, fields))
        if event == "digest" and self.swarm.digests.get(fields["commit"], set()) - {fields["digest"]}:
            self.swarm.violations.append(f"round {fields['round']}: the archive has another state than the nodes")

    def restart(self) -> None:
        if not self.host.dead:
            self.host.crash()
        self.host.restart()
        self.start()

    def delegate(self, seconds: float) -> None:
        """Let the archive anchor from now on, in the name of the manifest's owner."""
        now, manifest = int(EPOCH + self.swarm.network.loop.time()), self.swarm.manifest
        delegation = Delegation(manifest.run_id, self.host.peer_id, now, now + int(seconds))
        self.delegation = grant(delegation, FastSigner(PeerId(manifest.owner)))

    @property
    def warnings(self) -> list[str]:
        return [fields["message"] for event, fields in self.events if event == "warning"]

    async def verify(self) -> Report:
        """Verify a copy of the archive's disks."""
        disks = [MemoryDisk(), MemoryDisk()]
        disks[0].files, disks[1].files = dict(self.history_disk.files), dict(self.store_disk.files)
        manifest = self.swarm.manifest
        return await Verifier(manifest, FastSigner(self.host.peer_id), LocalHistory(disks, manifest)).run()

    async def crash_at_random(self, seed: int, until: float, length: float) -> None:
        """Kill the archive about every 15 rounds of ``length`` seconds, and restart it up to 3 rounds later."""
        rng, loop = random.Random(f"archive {seed}"), self.swarm.network.loop
        while (pause := rng.expovariate(1 / (15 * length))) + 3 * length < until - loop.time():
            await asyncio.sleep(pause)
            loop.kernel_at(loop.time(), partial(self.host.crash, power_cut=rng.random() < 0.3))
            await asyncio.sleep(rng.uniform(0.1, 3 * length))
            loop.kernel_at(loop.time(), self.restart)

    async def exodus(self, seconds: float) -> list[str]:
        """Kill every node and erase its disk, and start them again together with a restart of the archive.

        Returns what is wrong with the commits that they make within ``seconds``, as sentences.
        """
        swarm, loop = self.swarm, asyncio.get_running_loop()
        await asyncio.sleep(swarm.manifest.round.silence)
        for name in swarm.hosts:
            swarm.crash(name)
            swarm.disks[name].files = {}
        await asyncio.sleep(2 * swarm.manifest.round.silence)
        kept: Head = self.archive.head
        self.host.crash()
        await asyncio.sleep(130.0)  # All records expire.
        known, ends = set(swarm.commits), loop.time() + seconds
        self.restart()
        for name in swarm.hosts:
            swarm.restart(name)
        while swarm.best_head().outer_step < kept.outer_step + 3 and loop.time() < ends:
            await asyncio.sleep(1.0)
        wrong = [
            f"after all nodes had left, the commit of height {commit.body.height} does not build on the archive's head"
            for name, commit in swarm.commits.items()
            if name not in known and kept.id not in {hash_of(before.body) for before in swarm.chain(name)}
        ]
        if swarm.best_head().outer_step < kept.outer_step + 3:
            wrong.append(f"the run did not continue from the archive within {seconds:g} s")
        return wrong

    async def judge(self) -> list[str]:
        """Return what is wrong with the archive's head and history, as sentences."""
        report, best = await self.verify(), self.swarm.best_head()
        wrong = [f"the archive's commit {p.height}, {p.part}: {p.message}" for p in report.problems]
        if report.head is None or report.head.height < best.height - 2:
            return [*wrong, f"the archive is at {report.head}, and the nodes are at height {best.height}"]
        if not report.is_complete:
            wrong.append(f"the archive lacks the commits {report.missing}")
        elif report.contributors.total() != report.tokens:
            wrong.append(f"the contributors have {report.contributors.total()} of {report.tokens} tokens")
        if {report.digest} != self.swarm.digests.get(report.head.id.hex()):
            wrong.append(f"the archive's history replays to {report.digest}, which is not the nodes' state")
        return wrong
