"""A simulated run whose owner changes it: peers follow the phases, and each phase is judged like a run of its own."""

import asyncio
import math
import random
from collections import Counter
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.chains.transports import StageNetwork, chain_transports
from atoll.protocol.codecs.sparse import KEPT
from atoll.protocol.engine.peer import Peer
from atoll.protocol.joining.joined_run import Application, join_run
from atoll.protocol.phases.disks import Disks, store_folder
from atoll.protocol.phases.follower import PhaseFollower
from atoll.protocol.phases.gossip import fetch_phases
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.phases.offers import PROMISE
from atoll.protocol.pipeline.member import LaneMember
from atoll.protocol.pipeline.peer import StagePeer
from atoll.protocol.pipeline.volunteer import Volunteer
from atoll.protocol.rules.allotments import cursor_after
from atoll.protocol.rules.phases import base_at
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.cursor import leased_at
from atoll.protocol.wire.messages import NO_DIGEST
from atoll.protocol.wire.transition import sign_transition
from tests.sim.loop import DEAD
from tests.support.patching import override

from ..sim.signer import FastSigner
from . import lanes
from .accounts import RECOVERS
from .swarm import Swarm, start_params
from .tickets import BOOTSTRAP, OWNER, TicketSwarm

SIGNER = FastSigner(OWNER.peer_id)
"""Signs as the owner, in the way that simulated peers verify."""


def steerable(manifest, **access):
    return manifest.replace(access=access).sign(OWNER)


class Subfolder:
    """The files of a disk whose names have a prefix. Faults that strike the disk thus strike every phase."""

    def __init__(self, disk, name):
        self._disk, self._prefix = disk, f"{name}/"

    @property
    def files(self):
        return {name.removeprefix(self._prefix): None for name in self._disk.names(self._prefix[:-1])}

    def names(self, folder):
        return [name.removeprefix(self._prefix) for name in self._disk.names(self._prefix + folder)]

    def rename(self, old, new):
        self._disk.rename(self._prefix + old, self._prefix + new)

    def hurry(self, seconds):
        pass

    def close(self):
        pass

    def __getattr__(self, method):
        return lambda name, *more: getattr(self._disk, method)(self._prefix + name, *more)


class Subfolders(Disks):
    def __init__(self, disk, tickets=None):
        self._disk, self._tickets = disk, tickets

    def ticket_file(self, run_id):
        return self._tickets

    def open(self, name):
        return Subfolder(self._disk, name)

    def has(self, name):
        return bool(self._disk.names(name))

    def remove(self, name):
        for file in self._disk.names(name):
            del self._disk.files[file]


class SteeredRun:
    """Peers that follow a run. It offers what :class:`.faults.Faults` needs of a swarm.

    A peer named ``archive`` follows all chains without training. ``conditions`` are the arguments of :class:`Swarm`.
    """

    ignores_audits = False
    """Whether the nodes ignore the auditor's records, so that removed ones train on, as dishonest ones would."""

    is_old_release = False
    """Whether the peers that start now train in a phase of an earlier protocol, as the releases of its time did."""

    def __init__(self, manifest, **conditions):
        self.manifest, self.conditions = manifest, conditions | {"log": False}
        self.has_tickets = manifest.access.admit == "ticket"
        self.root = (TicketSwarm if self.has_tickets else Swarm)(manifest, **self.conditions)
        """Owns the network, the hosts and their disks, and admits peers. It runs no chain."""
        self.network, self.hosts, self.disks = self.root.network, self.root.hosts, self.root.disks
        self.violations, self.pauses = self.root.violations, self.root.pauses
        self.judges = {}
        """By phase id, the swarm that checks the invariants of that phase."""
        self.followers, self.peers, self.exits, self.events = {}, {}, {}, []
        self._islands, self._stages = {}, {}
        self.log = PhaseLog(manifest, SIGNER)
        """Everything that the owner has signed."""
        self.changes = [(-math.inf, self.log.newest)]
        """When the owner published each transition, and the newest phase then."""
        self._owner = self.network.host("owner")

    # --- peers

    def add(self, name, **host):
        if self.has_tickets:
            self.root.give_badge(name, self.root.issue())
        self.hosts[name], self.disks[name] = self.network.host(name, **host), MemoryDisk()
        self._start(name)

    def crash(self, name, *, power_cut=False):
        if not self.hosts[name].dead:
            self.hosts[name].crash(power_cut=power_cut)

    def restart(self, name):
        self.crash(name)
        self.hosts[name].restart()
        self._start(name)

    def life(self, name):
        peer = next(iter(self.peers[name]), SimpleNamespace(replica=None))
        return SimpleNamespace(running=self.hosts[name].running, ended=None, island=self._islands[name], peer=peer)

    def current(self, name):
        """Return the swarm of the phase in which a peer trains, and its life there."""
        for judge in self.swarms():
            life = next(reversed(judge.lives.get(name, [])), None)
            if life is not None and life.peer in self.peers[name]:
                return judge, life
        return None, None

    def swarms(self):
        return [judge for judge in self.judges.values() if isinstance(judge, Swarm)]

    def is_resting(self, name):
        return False

    def is_standing_by(self, name):
        return bool((life := self.current(name)[1]) and life.peer.standby)

    def _start(self, name):
        async def program(transport):
            try:
                self.exits[name] = await self._follow(name, transport)
                await transport.close()
            except Exception as error:
                if transport.process.state != DEAD:
                    self.violations.append(f"{name} failed: {error!r}")

        self.peers[name], self._islands[name] = [], None
        self.followers.pop(name, None)
        self.exits.pop(name, None)
        self.hosts[name].run(program)

    def _note(self, name, event, /, **fields):
        self.events.append((self.network.loop.time(), name, event, fields))

    def join(self, name, transport, disks, role="member", events=None):
        """Return the context in which a peer has joined the run."""
        signer, application = FastSigner(transport.peer_id), Application()
        servers = [self.hosts["archive"].peer_id] if "archive" in self.hosts else []
        if self.has_tickets:
            servers.append(BOOTSTRAP.peer_id)
            application = Application(self.root.invitations.get(name))
        log, events = PhaseLog(self.manifest, signer), events or partial(self._note, name)
        return join_run(transport, signer, log, role, servers, disks, events, application)

    async def _follow(self, name, transport):
        disks = Subfolders(self.disks[name], self.root.files.get(name) if self.has_tickets else None)
        async with self.join(name, transport, disks) as joined:
            if self.ignores_audits:
                override(joined.audits.book, "add", lambda *_: False)
            follower = self.followers[name] = PhaseFollower(
                joined.gossip,
                joined.signer,
                disks,
                is_archive=name == "archive",
                initial=lambda chain: start_params(chain.layout.parameters),
            )
            run = self._run_whole if self.manifest.stages.count == 1 else self._run_stages
            run_phase = partial(run, name, follower, disks)

            async def train_outdated(options):
                async with follower.phase_transport() as scoped:
                    await run_phase(follower.phase, scoped)

            if self.is_old_release:
                override(follower, "await_upgrade", train_outdated)
            return await follower.run(run_phase)

    async def _prepare(self, follower, disks, chain):
        return await follower.prepare(chain, Store(disks.open(store_folder(chain)), chain.run_id, chain.layout))

    async def _attend(self, name, follower, peer):
        peers = self.peers[name]
        peers.append(peer)
        try:
            async with follower.attending(peer):
                await peer.run()
        finally:
            peers.remove(peer)

    def _judge(self, phase):
        if phase.id not in self.judges:
            if phase.manifest.stage_manifests:
                judge = lanes.StagedRun(phase.manifest, pass_seconds=0.4, on=self.network)
            else:
                judge = _Judge(phase.manifest, **self.conditions)
                judge.hosts = self.hosts
                judge.hooks.append(lambda name, event, fields: self._note(name, event, **fields, phase=phase.number))
            judge.network, judge.violations = self.network, self.violations
            self.judges[phase.id] = judge
        return self.judges[phase.id]

    async def _run_whole(self, name, follower, disks, phase, transport):
        judge, theta0 = self._judge(phase), await self._prepare(follower, disks, phase.manifest)
        judge.disks[name] = disks.open(store_folder(phase.manifest))
        judge.lives.setdefault(name, [])
        life = judge._life(name, transport, name != "archive", theta0)
        life.peer._loop.linger, self._islands[name] = math.inf, life.island
        await self._attend(name, follower, life.peer)

    async def _run_stages(self, name, follower, disks, phase, transport):
        judge, manifest = self._judge(phase), phase.manifest

        async def arguments(chain, own):
            judge.disks[name, chain.index] = disks.open(store_folder(chain))
            theta0 = await self._prepare(follower, disks, chain)
            usual = judge._arguments(name, own, chain)
            config = replace(usual["config"], linger=math.inf, keep_every=self.root.keep_every)
            return usual | {"theta0": theta0, "config": config}

        async def observe(chain, own):
            await self._attend(name, follower, Peer(**await arguments(chain, own)))

        if name == "archive":
            async with asyncio.TaskGroup() as group:
                for chain, own in zip(manifest.chains, chain_transports(transport, manifest), strict=True):
                    group.create_task(observe(chain, own))
            return
        signer, network = FastSigner(transport.peer_id), StageNetwork(transport)
        volunteer = Volunteer(transport, signer, manifest, partial(self._note, name))
        stage = await volunteer.choose(self._stages.get(name))
        while stage is not None:
            self._stages[name], chain, own = stage, manifest.chains[stage], network.stage(stage)
            async with volunteer.loading(stage):
                given = await arguments(chain, own)
            member = LaneMember(own, chain, lanes.FakeStage(judge, name, stage))
            await self._attend(name, follower, StagePeer(volunteer=volunteer, island=member, **given))
            await own.close()
            stage = volunteer.next_stage

    # --- the owner

    def running(self, phase, index=0):
        """Return the names and peers that are up in a chain of ``phase``."""
        chain = phase.manifest.chains[index].run_id
        return [
            (name, peer)
            for name, peers in self.peers.items()
            for peer in peers or self._waiting(name)
            if self.hosts[name].running and peer.manifest.run_id == chain and peer.replica is not None
        ]

    def _waiting(self, name):
        """Return the peers that a follower runs by itself, while it awaits the upgrade."""
        return list(self.followers[name]._peers) if name in self.followers else []

    def bases(self, phase, *, rewinds=False, among=None):
        """Return the newest head of each chain that two peers report, or their oldest, and the names of those peers."""
        if phase.state != "running":
            return phase.bases, [name for name in self.hosts if self.hosts[name].running]
        bases, holders = [], []
        for chain in phase.manifest.chains:
            peers = [(name, peer) for name, peer in self.running(phase, chain.index) if among is None or name in among]
            offered = {name: self._offered(peer) for name, peer in peers}
            held = {name: offered[name] if rewinds else [peer.head] for name, peer in peers}
            counts = Counter(head for heads in held.values() for head in heads)
            heads = [head for head, count in counts.items() if count >= 2 and (head.height or not rewinds)]
            if not heads:
                return None, []
            head = (min if rewinds else max)(heads, key=lambda head: (head.outer_step, head.height, head.id))
            holders += [name for name in held if head in held[name]]
            peer = dict(peers)[holders[-1]]
            commit, digest = peer.store.commit(head.id), self._digest(phase, chain, head)
            if digest is None or (commit is None and head.height):
                return None, []
            tokens, cursor = (commit.body.tokens, cursor_after(commit.body)) if commit else (0, 0)
            if rewinds:
                cursor = max(cursor, *(peer.replica.position.cursor for _, peer in peers), key=leased_at)
            bases.append(base_at(chain, head, bytes.fromhex(digest), tokens, cursor))
        return bases, holders

    def _offered(self, peer):
        """Return the heads that a peer would offer, and make it keep them as a request for its offers does."""
        until = self.network.loop.time() + PROMISE
        promised = peer.store.promise(peer.head, lambda: self.network.loop.time() < until)
        return [head for key, head in peer.store.restorable().items() if key in promised]

    def _digest(self, phase, chain, head):
        judge = self.judges[phase.id]
        if isinstance(judge, Swarm):
            return next(iter(judge.digests.get(head.id.hex(), ())), None)
        return judge._digests.get((chain.index, head.id.hex()))

    async def sign(self, kind, *, phase=None, among=None, within=600.0, **changes):
        """Sign a transition from ``phase`` as soon as it has a base. Return the record, and who holds the base."""
        phase = phase or self.log.newest
        if not await self.until(lambda: self.bases(phase, rewinds=kind == "rewind", among=among)[0], within):
            raise AssertionError(f"no two peers agreed on a base in phase {phase.number} within {within:g} s")
        bases, holders = self.bases(phase, rewinds=kind == "rewind", among=among)
        settings = phase.manifest.replace(**changes) if changes else None
        transition = phase.next_transition(kind, bases, now=self.network.loop.time(), settings=settings)
        return sign_transition(transition, SIGNER), holders

    async def publish(self, sealed, names, log=None):
        """Give a record to some peers, and return when one of them has it. ``log`` is that of another terminal."""
        log = log or self.log

        async def send(transport):
            if self.has_tickets:  # A private run tells strangers nothing of its phases.
                admission = self.root.admission_of("owner", transport, FastSigner(transport.peer_id), [BOOTSTRAP])
                await admission.join("guest", self.root.issue(uses=0), 60.0)
            peers = [self.hosts[name].peer_id for name in names]
            while not await fetch_phases(transport, log, peers, 2.0):
                await asyncio.sleep(1.0)

        began = self.network.loop.time()
        log.add(sealed)
        await self._owner.run(send)
        self.log.add(sealed)
        self.changes.append((began, self.log.newest))

    async def change(self, kind, **arguments):
        await self.publish(*await self.sign(kind, **arguments))
        return self.log.newest

    async def until(self, condition, within):
        """Wait until ``condition()`` holds, and return whether it did within so many seconds."""
        ends = self.network.loop.time() + within
        while not condition():
            if self.network.loop.time() >= ends:
                return False
            await asyncio.sleep(0.25)
        return True

    # --- checks

    def outer_step(self, phase=None):
        """Return the outer step that all chains of a phase have reached."""
        phase = phase or self.log.newest
        peers = [self.running(phase, chain.index) for chain in phase.manifest.chains]
        return min(max((peer.head.outer_step for _, peer in found), default=0) for found in peers)

    def manifest_at(self, now):
        """Return the manifest at a virtual second, or None if the run is changing, paused or at its end."""
        since, phase = next(change for change in reversed(self.changes) if change[0] <= now)
        rules, judge = phase.manifest.round, self.judges.get(phase.id)
        commits = judge.commits.items() if judge is not None else ()
        last = phase.manifest.outer_steps
        has_ended = any(commit.body.outer_step >= last and judge.committed_at[key] <= now for key, commit in commits)
        is_changing = now < since + RECOVERS * rules.silence
        return None if phase.state != "running" or has_ended or is_changing else phase.manifest

    def stragglers(self, outer_step):
        """Return the peers that have not reached ``outer_step`` in the newest phase."""
        newest = self.log.newest

        def has_reached(name):
            steps = [peer.head.outer_step * (peer.manifest.whole.run_id == newest.id) for peer in self.peers[name]]
            return min(steps, default=-1) >= outer_step

        return [name for name in self.hosts if not has_reached(name)]

    def check(self):
        """Check the states of each phase, and the counters and samples along the commits that lead to the result."""
        swarms = {key: judge for key, judge in self.judges.items() if isinstance(judge, Swarm)}
        for judge in swarms.values():
            judge.check_states()
        phase, path = self.log.newest, []
        if phase.id not in swarms:
            return
        head = swarms[phase.id].best_head()
        while True:
            judge, start = swarms[phase.id], phase.manifest.start
            commits = judge.chain(head.id)
            path = [(judge, commit) for commit in commits] + path
            first = commits[0].body if commits else None
            if first and (first.parent, first.state.hex()) != (NO_DIGEST, phase.manifest.state.theta0):
                self.violations.append(f"phase {phase.number} does not start from its base")
            is_behind = first and leased_at(cursor_after(first)) < leased_at(start.cursor)
            if first and (first.roster.base != start.head or first.tokens < start.tokens or is_behind):
                self.violations.append(f"the counters of phase {phase.number} do not continue from its base")
            if not phase.number:
                break
            head, phase = phase.bases[0].head, phase.holding(phase.bases[0])
        judge.check_samples(path)


class _Judge(Swarm):
    def make_network(self):
        return None


# --- the scenario of ``python -m tests.churn --changes``

SCENES = ("round", "split", "archive-down", "rivals", "pause", "rewind", "extend")
"""How a change is made. round: while a round is in flight. split: on one side of a network split. archive-down: while
the archive is down. rivals: two are signed from the same phase. pause: a pause, and a resume with other settings.
rewind: from an older commit. extend: the run is shortened, ends, and is extended."""


class Organiser:
    """Makes seeded changes to a run. ``length`` is the seconds of a round, and ``codecs`` are those that it may set."""

    def __init__(self, run, seed, length, codecs=("float32", "int8")):
        self.codecs = codecs
        self.run, self.length, self.random = run, length, random.Random(f"organiser {seed}")
        self.patience = 60 * length + 60 * run.manifest.round.silence

    def _settings(self):
        manifest, choose = self.run.log.newest.manifest, self.random.choice
        choices = [
            {"outer": {"lr": choose([0.4, 0.7]), "momentum": choose([0.3, 0.6])}},
            {"inner": {"lr": self.random.random()}},
            {"round": {"quorum": choose([1, 2]), "silence": choose([3.0, 5.0])}},
            {"data": {"files": str(self.random.random())}},
        ]
        if manifest.codec.name != "lowrank" and manifest.round.average == "mean":
            choices.append({"codec": {"name": choose(self.codecs), "density": KEPT}})
        if not manifest.round.overlap:
            choices.append({"round": {"inner_steps": max(manifest.round.inner_steps - 1, manifest.round.fragments)}})
        return choose(choices)

    async def _wait(self, rounds):
        await asyncio.sleep(self.random.uniform(0, rounds * self.length))

    async def _change(self, kind, **changes):
        return await self.run.change(kind, within=self.patience, **changes)

    async def play(self, scene):
        run, names = self.run, [name for name in self.run.hosts if name != "archive"]
        await self._wait(4)
        if scene == "round":
            await run.until(lambda: any(peer._flights for name in names for peer in run.peers[name]), 2 * self.length)
        if scene == "split":
            sealed, holders = await run.sign("set", within=self.patience, **self._settings())
            near = {*holders[:2], *holders[-2:]}
            cut = run.network.cut(sorted(near), [name for name in run.hosts if name not in near])
            await run.publish(sealed, sorted(near))
            await self._wait(6)
            cut.heal()
        elif scene == "archive-down":
            run.crash("archive")
            await self._change("set", **self._settings())
            await self._wait(6)
            run.restart("archive")
        elif scene == "rivals":
            phase, other = run.log.newest, PhaseLog(run.manifest, SIGNER)
            other.load(run.log.dump())
            first = await run.sign("set", within=self.patience, **self._settings())
            await asyncio.sleep(self.random.choice([0.0, 1.0, self.length]))
            second = await run.sign("set", phase=phase, within=self.patience, **self._settings())
            await run.publish(first[0], first[1][:2] + first[1][-2:])
            await self._wait(self.random.choice([0, 2]))
            await run.publish(*second, other)
        elif scene == "pause":
            await self._change("pause")
            await self._wait(5)
            await self._change("resume", **self.random.choice([{}, self._settings()]))
        elif scene == "rewind":
            await self._change("rewind", **self.random.choice([{}, self._settings()]))
        elif scene == "extend":
            if not await run.until(lambda: run.bases(run.log.newest)[0], self.patience):
                raise AssertionError(f"no two peers agreed on a base in phase {run.log.newest.number}")
            rules, steps = run.manifest.round, max(base.head.outer_step for base in run.bases(run.log.newest)[0])
            last = await self._change("set", budget={"rounds": steps // rules.fragments + 2})

            def has_ended():
                bases = run.bases(last)[0]
                return bases and all(base.head.outer_step >= last.manifest.outer_steps for base in bases)

            if not await run.until(has_ended, self.patience):
                run.violations.append(f"phase {last.number} did not reach its end")
            await self._change("extend", budget={"rounds": run.manifest.budget.rounds})
        else:
            await self._change("set", **self._settings())

    async def settle(self):
        """After the last fault, all peers must reach the newest phase and train on together."""
        run = self.run
        goal = max(run.outer_step(), *(base.head.outer_step for base in run.log.newest.bases)) + 2
        if not await run.until(lambda: not run.stragglers(goal), self.patience):
            newest = run.log.newest.number
            run.violations.append(f"{run.stragglers(goal)} did not reach outer step {goal} of phase {newest}")
