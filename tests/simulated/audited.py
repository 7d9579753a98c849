"""A simulated swarm that trains a real model, with a server and an auditor. No random fault strikes the server."""

import asyncio
import contextlib
from collections import Counter
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import torch
from blake3 import blake3

from atoll.protocol.audit.auditor import Auditor
from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.errors import Removed, RunOver
from atoll.protocol.joining.joined_run import Application, join_run
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.counting.work import credited
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import hash_of
from tests.support.patching import override

from ..sim.signer import FastSigner
from .learning import ForgingIsland, LazyIsland, LearningIsland, PartialIsland, ShuffledIsland, Toy
from .steered import Subfolders
from .swarm import Swarm
from .tickets import BOOTSTRAP, OWNER, MemoryFile

STEP_TIME = 2.0
"""The virtual seconds of a planned step."""
CONDUCTS = ("noise", "noise, 8 times the tokens", "last average", "near-copy", "shuffled gradients")
"""The ways to cheat that the targets name. There are also ``lazy, N times``, in which the member claims that much."""


def signer_of(name):
    return BOOTSTRAP if name == "server" else Ed25519Signer.from_seed(blake3(name.encode()).digest())


def peer_id(name):
    return signer_of(name).peer_id


def audited(manifest, auditor="auditor", *, remove=True):
    """Return a run's manifest with an auditor, who is named by its host."""
    return manifest.replace(audit={"auditor": peer_id(auditor), "remove": remove}).sign(OWNER)


class TimedProber:
    """Makes a prober take virtual time, and counts its rows."""

    def __init__(self, prober, probe_time):
        self.matrices, self.draw, self.epoch_units = prober.matrices, prober.draw, prober.epoch_units
        self._prober, self._probe_time = prober, probe_time
        self.units = 0

    async def match(self, weights, places, update, drawn, half, random):
        rows = len(drawn.rows) + len(drawn.controls)
        self.units += rows
        await asyncio.sleep(self._probe_time * rows)
        return await self._prober.match(weights, places, update, drawn, half, random)


@dataclass
class AuditedSwarm(Swarm):
    """``conducts`` says how members cheat, by name. An auditor is added like any peer, and may also train."""

    toy: Toy | None = None
    conducts: dict[str, str] = field(default_factory=dict)
    precisions: dict[str, str] = field(default_factory=dict)
    probe_time: float = STEP_TIME * 10 / 150
    """The virtual seconds for a row. By default, a round leaves time for about as many as at the guide's sizes."""

    def __post_init__(self):
        super().__post_init__()
        self.batch, self.tokens_per_unit = self.toy.inner.batch, self.toy.model.context
        self.ignored |= set(self.conducts)
        self.random = np.random.default_rng(self.seed)
        torch.manual_seed(self.seed)
        self.keepers, self.auditors, self.files = {}, {}, {}
        self.removals = {}
        """The error with which each removed peer has ended."""
        self.audits = []
        """The fields of each ``audit`` event, with the member's name as ``name``."""
        self.prober = TimedProber(self.toy.prober(), self.probe_time)
        self.server_disk = MemoryDisk()
        self.server = self.network.host("server", peer_id=BOOTSTRAP.peer_id)
        self.server.run(self.serve)

    # --- peers

    def add(self, name, **options):
        return super().add(name, peer_id=peer_id(name), **options)

    async def serve(self, transport):
        async with self.joining("server", transport):
            await asyncio.Event().wait()

    def application_of(self, name):
        return Application()

    @contextlib.asynccontextmanager
    async def joining(self, name, transport):
        role, disk = ("bootstrap", self.server_disk) if name == "server" else ("member", self.disks[name])
        has_tickets = self.manifest.access.has_tickets
        # Tickets need real signatures, and a real signer rejects those of a fast one.
        signer = signer_of(name) if has_tickets else FastSigner(transport.peer_id)
        log, disks = PhaseLog(self.manifest, signer), Subfolders(disk, self.files.setdefault(name, MemoryFile()))
        arguments = log, role, [BOOTSTRAP.peer_id], disks, partial(self._note, name), self.application_of(name)
        async with contextlib.AsyncExitStack() as stack:
            try:
                run = await stack.enter_async_context(join_run(transport, signer, *arguments))
            except Removed as error:
                self.removals[name] = error
                await asyncio.Event().wait()
            except RunOver:
                assert self.has_ended, f"{name} was sent away from a run that goes on"
                await asyncio.Event().wait()
            self.keepers[name] = run.audits
            self.auditors[name] = Auditor(run.audits, self.prober, self._credited)
            yield

    def _note(self, name, event, /, **fields):
        self.events.append((self.network.loop.time(), name, event, fields))
        if event == "audit":
            self.audits.append(fields | {"name": self.name_of(fields["peer"])})

    async def _credited(self, manifest, body):
        return self.tokens(hash_of(body))

    def _life(self, name, transport, trains, theta0=None):
        life = super()._life(name, transport, trains, self.toy.initial.copy)
        run = life.peer.run

        async def attended_run():
            try:
                async with self.keepers[name].attending(life.peer), self.auditors[name].attending(life.peer):
                    await run()
            except Removed as error:
                self.removals[name] = error

        override(life.peer, "run", attended_run)
        return life

    def island_for(self, name):
        step_time, conduct = self.steps.get(name, STEP_TIME), self.conducts.get(name)
        if conduct is None:
            return LearningIsland(self.toy, step_time, self.precisions.get(name))
        if conduct == "shuffled gradients":
            return ShuffledIsland(self.toy, step_time)
        if conduct.startswith("lazy"):
            return LazyIsland(self.toy, step_time, one_in=int(conduct.split()[1]))
        params = partial(self._params, name)
        if conduct in PartialIsland.PARTS:
            return PartialIsland(self.toy, step_time, conduct, params, lambda: np.linalg.norm(self.forge(name)))
        speed = 8 if "8 times" in conduct else 1
        is_honest = partial(self._has_just_failed, name) if conduct == "trains after each failure" else lambda: False
        return ForgingIsland(self.toy, step_time / speed, params, partial(self.forge, name), is_honest)

    # --- cheating

    def _has_just_failed(self, name):
        """This cheat is told of each failure, which a real one cannot see. It then trains until a check finds that."""
        return self.verdicts(name)[-1:] == ["failed"]

    def _params(self, name):
        return self.life(name).peer.replica.params

    def forge(self, name):
        """Return a cheat's update. It is as long as an honest one, so that clipping does not catch it."""
        conduct = self.conducts[name]
        started = [other for other, lives in self.lives.items() if lives and lives[-1].island is not None]
        honest = [other for other in started if other not in self.conducts]
        victim = honest[list(self.conducts).index(name) % len(honest)] if conduct == "near-copy" else honest[0]
        island = self.life(victim).island
        island.progress()
        update = self._params(victim) - island.local
        noise = self.random.standard_normal(len(update), np.float32)
        for index in range(self.layout.count):
            span = self.layout.span(index)
            noise[span] *= np.sqrt(np.mean(update[span] ** 2))
        if conduct == "near-copy":
            return update + np.float32(0.05) * noise
        if conduct == "last average" and (average := self._last_average(name)) is not None:
            return average + np.float32(0.3 * np.linalg.norm(average) / np.linalg.norm(noise)) * noise
        return noise

    def _last_average(self, name):
        peer = self.life(name).peer
        entry = next((entry for entry in reversed(peer.store.commits(peer.head.id)) if entry.hashes), None)
        if entry is None:
            return None
        means = peer.replica.means(peer.store.commit(entry.id).body, peer.store.chunks(entry.id))
        return None if any(mean is None for mean in means) else np.concatenate(means)

    # --- results

    def tokens(self, head):
        """Return what the commits up to a head have counted for each peer id."""
        tokens = Counter()
        for commit in self.chain(head):
            tokens.update(dict(zip(commit.body.roster.peers, credited(commit.body, self.manifest), strict=False)))
        return tokens

    def records(self):
        """Return the server's records by name."""
        records = self.keepers["server"].records() if "server" in self.keepers else {}
        return {self.name_of(peer): record for peer, record in records.items()}

    def failing(self):
        return {name for name, record in self.records().items() if record.is_named}

    def verdicts(self, name):
        return [audit["outcome"] for audit in self.audits if audit["name"] == name]

    @property
    def has_ended(self):
        return self.best.outer_step >= self.manifest.outer_steps

    async def until(self, condition, within=float("inf")):
        """Wait until ``condition()`` holds or the run has ended, and return whether it holds."""
        ends = self.network.loop.time() + within
        while not condition() and not self.has_ended:
            assert self.network.loop.time() < ends, f"nothing came of it in {within:g} s"
            await asyncio.sleep(1.0)
        return bool(condition())

    def final_loss(self):
        peers = [lives[-1].peer for name, lives in self.lives.items() if lives and name not in self.ignored]
        return self.toy.evaluator.loss(max(peers, key=lambda peer: peer.head.outer_step).replica.params)
