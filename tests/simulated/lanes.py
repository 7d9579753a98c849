"""A run with pipeline stages on the simulated network, with a fake model that audits every step."""

import asyncio
import itertools
import math
import random
from collections import Counter
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.errors import NonFinite
from atoll.protocol.chains.census import take_census
from atoll.protocol.chains.transports import StageNetwork
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.pipeline.box import Box, box_stages
from atoll.protocol.pipeline.compute import Compute
from atoll.protocol.pipeline.frames import payload_size
from atoll.protocol.pipeline.member import LaneMember
from atoll.protocol.pipeline.peer import StagePeer
from atoll.protocol.pipeline.volunteer import Volunteer
from atoll.protocol.rules.stages import StepShape
from atoll.protocol.storage.store import Store
from atoll.protocol.watch.feed import Feed
from atoll.protocol.wire.box import make_pass, remember_box
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.peer_records import RecordGate
from tests.sim.loop import DEAD
from tests.sim.network import SimNetwork
from tests.support.patching import override

from ..sim.signer import FastSigner
from ..support.unsigned_manifest import unsigned_manifest

PARAMETERS = 64
"""Of each stage."""
SILENCE = 4.0
SHAPE = StepShape(batch=2, micro_batch=1, context=4, width=2, vocabulary=16)


def initial(parameters=PARAMETERS):
    return np.linspace(-1, 1, parameters, dtype=np.float32)


def staged_manifest(count=3, *, rounds=6, stages=None, batch=SHAPE.batch, parameters=PARAMETERS, codec=None, **rules):
    rules = {"inner_steps": 4, "quorum": 2, "silence": SILENCE, "weight_cap": 2**30} | rules
    rules.setdefault("first_lease", 2 * rules["inner_steps"] * batch)
    layers = [[parameters // 2]] * (2 * count) if rules.get("fragments", 1) > 1 else []

    def make(digest):
        table = {"count": count, "activations": "float32", "in_flight": 3 * count}
        table |= {"parameters": [parameters] * count, "theta0": [digest] * count}
        return unsigned_manifest(
            "staged",
            parameters=count * parameters,
            theta0=digest,
            round=rules,
            budget={"rounds": rounds},
            state={"chunk": max(64, 2 ** parameters.bit_length() // 32), "layers": layers, "checkpoint_every": 3},
            stages=table | (stages or {}),
            **{"codec": codec} if codec else {},
        )

    return make(GlobalState.fresh(make("0" * 64).stage_manifests[0].layout, initial(parameters)).digest().hex())


class FakeStage(Compute):
    """Takes virtual time, and checks that an update uses every micro-batch of one attempt at one set of weights.

    Only a stage that has missed a whole round may use several sets of weights in a step.

    With float32 activations, the first two values of a payload are the number of the attempt and of the micro-batch.
    """

    def __init__(self, run, name, stage):
        self.run, self.name, self.stage, self.shape = run, name, stage, run.shape
        self.local = np.zeros(run.manifest.stages.parameters[stage], np.float32)
        self.frozen = np.zeros_like(self.local) if run.manifest.round.overlap else None
        self.attempt, self.version, self.passes = 0, 0, []
        self.updated_at = 0
        """The version of the weights at the last update."""

    def _payload(self, index):
        payload = bytearray(
            payload_size(self.run.manifest.stages.activations, self.shape.tokens(index) * self.shape.width)
        )
        if self.run.is_audited:
            payload[:8] = np.float32([self.attempt, index]).tobytes()
        return bytes(payload)

    async def _pass(self, kind, index, payload, share):
        if payload and self.run.is_audited:
            attempt, number = map(int, np.frombuffer(payload, np.float32, 2))
            if kind == "forward" and index == 0:
                self.attempt = attempt
            self.run.check((attempt, number) == (self.attempt, index), f"{self.name} mixed two steps")
        if kind == "forward" and index == 0:
            self.passes = []
        self.run.on_pass(self, kind, index)
        await asyncio.sleep(share * self.run.pass_seconds * self.run.slowness.get(self.name, 1))
        self.passes.append((kind, index, self.version))

    async def read(self, units):
        self.attempt = next(self.run.attempts)
        self.run.units[self.attempt] = tuple(units)
        return [bytes(4 * self.shape.tokens(index)) for index in range(self._count())]

    def _count(self):
        """Return the micro-batches of the current attempt."""
        is_known = self.shape.is_divided and self.attempt
        return len(self.run.units[self.attempt]) // self.shape.micro_batch if is_known else self.shape.count

    async def forward(self, index, activations):
        await self._pass("forward", index, activations, 1 / 3)
        if self.run.diverges(self):
            raise NonFinite("the fake model has diverged")
        return self._payload(index)

    async def score(self, index, activations, targets, counted):
        await self.forward(index, activations)
        return await self.backward(index, b"")

    async def backward(self, index, gradient):
        await self._pass("backward", index, gradient, 2 / 3)
        return self._payload(index) if self.stage else b""

    async def summarise(self):
        is_last = self.stage == self.run.manifest.stages.count - 1
        return np.float32([self.stage + 1]).tobytes(), 2.5 if is_last else None

    async def total_norm(self, norms):
        expected = list(range(1, self.run.manifest.stages.count + 1))
        self.run.check(np.frombuffer(norms, np.float32).tolist() == expected, "the norm misses a stage")
        return float(self.attempt)

    async def update(self, norm, outer_step, steps):
        run, versions = self.run, {version for _, _, version in self.passes}
        whole = [(kind, index) for kind in ("backward", "forward") for index in range(self._count())]
        run.check(sorted(one[:2] for one in self.passes) == whole, f"{self.name} applied a part of a step")
        run.check(len(versions) == 1 or min(versions) > self.updated_at, f"{self.name} mixed weights: {self.passes}")
        self.updated_at = self.version
        if run.is_audited:
            run.check(norm == self.attempt, f"{self.name} applied another step than the decided one")
            run.check(self.attempt not in run.applied[self.stage], f"stage {self.stage} applied a step twice")
        run.applied[self.stage][self.attempt or len(run.applied[self.stage])] = self.name
        run.updates.append((run.now, self.stage, self.name))
        self.passes = []
        self.local += np.float32(0.01 * (1 + self.attempt % 7))

    async def load(self):
        self.version += 1

    async def store(self):
        pass

    async def snapshot(self, parts):
        for part in parts:
            self.frozen[part] = self.local[part]

    async def move(self, runs):
        self.version += 1
        for run in runs:
            self.local[run] += self.frozen[run]


@dataclass
class Event:
    at: float
    name: str
    stage: int | None
    kind: str
    fields: dict


class StagedRun:
    """Volunteers and archives on one network. ``violations`` collects every broken invariant as a sentence."""

    def __init__(self, manifest=None, *, seed=0, shape=SHAPE, pass_seconds=0.2, on=None, **network):
        self.manifest, self.shape, self.pass_seconds = manifest or staged_manifest(), shape, pass_seconds
        self.network = on or SimNetwork(seed, **network)
        self.is_audited = self.manifest.stages.activations == "float32"
        self.attempts = itertools.count(1)
        self.units = {}
        """The sample units of each attempt at a step."""
        self.applied = [{} for _ in self.manifest.stage_manifests]
        """For each stage, the peer that applied each attempt."""
        self.updates, self.events, self.violations = [], [], []
        self.peers, self.disks, self.stage_of, self.done = {}, {}, {}, set()
        self._digests = {}
        self.on_pass = lambda compute, kind, index: None
        self.diverges = lambda compute: False
        self.boxes, self.passes = {}, {}
        """What each node of a box knows about it, and its pass."""
        self.is_unread = lambda reader, peer: False
        """Whether the host named ``reader`` has not yet found a peer's record in the DHT."""
        self.relayed = set()
        """The peers that others can dial although their records deny it, as they can through a relay."""
        self.slowness = {}
        """The factor by which a peer's passes take longer."""

    @property
    def now(self):
        return self.network.loop.time()

    def check(self, holds, violation):
        if not holds:
            self.violations.append(f"{self.now:.2f} s: {violation}")

    def add(self, name, stage=None, *, is_archive=False, **host):
        """Start a volunteer, pinned to ``stage`` if one is given, or a peer that follows all stages."""

        async def program(transport):
            try:
                self._note_passes(name, transport)
                await (self._follow(name, transport) if is_archive else self._volunteer(name, transport, stage))
                self.done.add(name)
                await transport.close()
            except Exception as error:
                if transport.process.state != DEAD:
                    self.violations.append(f"{name} failed: {error!r}")
                    raise

        self.network.host(name, program=program, **host).run(program)

    def _note_passes(self, name, transport):
        """Let a peer learn its own pass, and those in the records that it reads, as it does from the real DHT."""
        run_id, read = self.manifest.first.run_id, transport.dht.read
        gate = RecordGate(run_id, FastSigner(transport.peer_id))
        gate.passes = transport.passes
        remember_box(gate.passes, run_id, transport.peer_id, self.passes.get(name, b""), lambda box: True)

        async def reading(key):
            found = {peer: value for peer, value in (await read(key)).items() if not self.is_unread(name, peer)}
            for peer, value in found.items():
                gate.note_pass(peer, value, partial(self.manifest.admits, passes=gate.passes))
            return found

        override(transport.dht, "read", reading)

    def add_box(self, name, size, first=None, **host):
        """Start a box whose nodes are named like ``a/2``. The first one starts the others once it has a stage."""
        key = Ed25519Signer.from_seed(name.encode().ljust(32))
        names = [f"{name}/{index}" for index in range(size)]
        peers = [key.peer_id, *(f"sim-{one}" for one in names[1:])]
        for index, (one, peer) in enumerate(zip(names, peers, strict=True)):
            self.boxes[one] = Box(peers, index)
            self.passes[one] = make_pass(self.manifest.first.run_id, key, peer, index, size)
        self.add(names[0], first, peer_id=peers[0], box=name, **host)

    def _place_box(self, name, first):
        box, reachable = name.partition("/")[0], self.network.hosts[name].reachable
        stages = box_stages(len(self.boxes[name].peers), self.manifest.stages.count, first)
        for index, stage in list(enumerate(stages))[1:]:
            one = f"{box}/{index}"
            if self.stage_of.get(one) != stage:
                self.stage_of[one], host = stage, self.network.hosts.get(one)
                start = host.restart if host else partial(self.add, one, box=box, reachable=reachable)
                self.network.at(self.now + 3.0, start)

    def _signer(self, name, transport):
        signer = FastSigner(transport.peer_id)
        signer.box_pass = self.passes.get(name, b"")
        return signer

    def add_lanes(self, lanes):
        """Start pinned volunteers that are named after their lane and stage, such as ``b2``."""
        for lane, stage in itertools.product("abcdefgh"[:lanes], range(self.manifest.stages.count)):
            self.add(f"{lane}{stage}", stage)

    def _arguments(self, name, transport, manifest):
        def events(kind, /, **fields):
            self._on_event(Event(self.now, name, manifest.index, kind, fields))

        disk = self.disks.setdefault((name, manifest.index), MemoryDisk())
        return {
            "transport": transport,
            "signer": self._signer(name, transport),
            "manifest": manifest,
            "theta0": partial(initial, manifest.state.parameters),
            "store": Store(disk, manifest.run_id, manifest.layout, warn=lambda text: None),
            "events": events,
            "config": PeerConfig(name=name, reachable=self.network.hosts[name].reachable and name not in self.relayed),
        }

    async def _volunteer(self, name, transport, pinned):
        def events(kind, /, **fields):
            self._on_event(Event(self.now, name, None, kind, fields))

        network, is_reachable = StageNetwork(transport), self.network.hosts[name].reachable
        box = self.boxes.get(name)
        size = len(box.peers) if box and not box.index else 1
        volunteer = Volunteer(
            transport,
            self._signer(name, transport),
            self.manifest,
            events,
            is_reachable=is_reachable,
            size=size,
            pinned=self.stage_of[name] if box and box.index else pinned,
        )
        stage = await volunteer.choose(self.stage_of.get(name))
        while stage is not None:
            self.stage_of[name], manifest, own = stage, self.manifest.stage_manifests[stage], network.stage(stage)
            if size > 1:
                self._place_box(name, stage)
            async with volunteer.loading(stage):
                await asyncio.sleep(1.0)
            member = LaneMember(own, manifest, FakeStage(self, name, stage))
            arguments = self._arguments(name, own, manifest)
            self.peers[name] = StagePeer(volunteer=volunteer, island=member, box=box, **arguments)
            await self.peers[name].run()
            await own.close()
            stage = volunteer.next_stage

    async def _follow(self, name, transport):
        network = StageNetwork(transport)
        arguments = [self._arguments(name, network.stage(one.index), one) for one in self.manifest.stage_manifests]
        feed, log = Feed(transport, arguments[0]["store"], lambda peer: True), arguments[0]["events"]

        def events(kind, /, **fields):
            log(kind, **fields)
            if kind in ("commit", "state"):
                feed.on_event({"event": kind, **fields})

        arguments[0]["events"] = events
        await feed.start()
        await asyncio.gather(
            *(Peer(**one | {"config": replace(one["config"], linger=math.inf)}).run() for one in arguments)
        )

    def _on_event(self, event):
        self.events.append(event)
        if event.kind == "digest":
            first = self._digests.setdefault((event.stage, event.fields["commit"]), event.fields["digest"])
            self.check(first == event.fields["digest"], f"{event.name} has another digest in stage {event.stage}")
        elif event.kind == "refused" and event.fields["reason"].startswith("in a lane"):
            self.violations.append(f"{event.name} refused {event.fields['peer']}: {event.fields['reason']}")

    def named(self, kind, name=None):
        return [event for event in self.events if event.kind == kind and name in (None, event.name)]

    def outer_steps(self):
        """Return the highest outer step that each stage has reached."""
        steps = [0] * self.manifest.stages.count
        for event in self.named("digest"):
            steps[event.stage] = max(steps[event.stage], event.fields["outer_step"])
        return steps

    def lane_of(self, name):
        lane = self.peers[name].member.lane
        names = {host.peer_id: host.name for host in self.network.hosts.values()}
        return [names[mate.peer] for mate in lane.members] if lane.is_complete else []

    async def census(self):
        """Return what ``atoll status`` would read."""
        host = self.network.hosts.get("status") or self.network.host("status", reachable=False)
        self._note_passes("status", host.transport)
        return await host.run(lambda transport: take_census(transport, FastSigner(transport.peer_id), self.manifest))

    async def until(self, condition, within):
        """Wait until ``condition()`` holds, and return the seconds that this took, or infinity."""
        began = self.now
        while not condition():
            if self.now - began > within:
                return math.inf
            await asyncio.sleep(0.25)
        return self.now - began

    def repeated_units(self):
        """Return the sample units that one node of the first stage applied more than once."""
        counts = Counter((name, unit) for attempt, name in self.applied[0].items() for unit in self.units[attempt])
        return [unit for unit, count in counts.items() if count > 1]

    def overstated(self):
        """Return the nodes whose contributions to a stage weigh more than the tokens that they applied there."""
        applied = Counter((stage, name) for _, stage, name in self.updates)
        tokens = self.shape.batch * self.shape.context
        return [
            name for name, peer in self.peers.items() if peer.contributed > tokens * applied[peer.manifest.index, name]
        ]


RESUMES_WITHIN = 20 * SILENCE
"""The bound in seconds, from the end of the last fault until every stage has taken a further outer step."""


def churn(seed, faults=6, **rules):
    """Run 3 stages and 9 peers under random faults. Return the violations, and the seconds until training resumed."""
    chance = random.Random(seed)
    run = StagedRun(staged_manifest(rounds=1000, **rules), seed=seed, pass_seconds=0.4, jitter=0.3)
    hosts, names, undo = run.network.hosts, [f"n{number}" for number in range(9)], []

    def strike():
        host, kind = hosts[chance.choice(names)], chance.choice(["kill", "power", "hang", "cut", "stage", "replace"])
        victims = [host]
        if kind == "stage":
            victims = [hosts[name] for name in names if run.stage_of.get(name) == run.stage_of.get(host.name)]
        for victim in [victim for victim in victims if victim.running]:
            if kind == "hang":
                victim.freeze()
                undo.append(victim.thaw)
            elif kind == "cut":
                undo.append(run.network.isolate(victim).heal)
            else:
                victim.crash(power_cut=kind == "power")
                if kind == "replace" and not any(event.kind == "replaced" for event in run.events):
                    run.events.append(Event(run.now, victim.name, None, "replaced", {}))
                    names[names.index(victim.name)] = "new"
                    run.add("new")
                else:
                    undo.append(victim.restart)

    async def main():
        for name in names:
            run.add(name)
        run.check(await run.until(lambda: min(run.outer_steps()) >= 1, 120) < math.inf, "training did not start")
        for _ in range(faults):
            await asyncio.sleep(chance.uniform(0, 1.5 * SILENCE))
            strike()
            if undo and chance.random() < 0.5:
                undo.pop(chance.randrange(len(undo)))()
        await asyncio.sleep(chance.uniform(0, 2 * SILENCE))
        while undo:
            undo.pop()()
        goal, calm = max(run.outer_steps()) + 1, run.now

        def has_resumed():
            return min(run.outer_steps()) >= goal and run.updates[-1][0] > calm

        return await run.until(has_resumed, 3 * RESUMES_WITHIN)

    seconds = run.network.run(main())
    run.check(seconds <= RESUMES_WITHIN, f"training resumed after {seconds:.0f} s, at {run.outer_steps()}")
    run.check(not run.overstated(), f"{run.overstated()} contributed tokens that they did not apply")
    return run, seconds
