"""A simulated swarm in which some members lie as reducers, accuse falsely or ride free.

``python -m tests.simulated.liars --seeds 200`` measures what the checks achieve under ordinary faults, and
``--cost`` what they add to an honest round.
"""

import argparse
import asyncio
import json
import random
import shutil
import statistics
import tempfile
import weakref
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import numpy as np
from blake3 import blake3

from atoll.protocol.averaging.proofs import open_proof
from atoll.protocol.codecs import kernels
from atoll.protocol.joining.joined_run import JoinedRun
from atoll.protocol.phases.disks import FolderDisks
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.attestation import inputs_digest
from atoll.protocol.rules.averaged_chunk import pack
from atoll.protocol.rules.counting.contributions import averaged_of, bitmap
from atoll.protocol.rules.offenders import free_riders, free_riders_in, judged_of, standings
from atoll.protocol.wire.control_messages import Doubt
from atoll.protocol.wire.messages import hash_of
from tests.support.patching import override

from ..sim.signer import FastSigner
from .faults import Chaos
from .swarm import Swarm, manifest

LIES = ("huge", "subtle", "drop", "forge")
"""What leaves a proof. huge: its first average is a thousand times too large. subtle: all point backwards. drop: it
averages only its own, huge contribution. forge: it replaces every contribution with that one."""
EVASIONS = ("withhold", "empty", "accuse")
"""withhold: as huge, but it serves no evidence. empty: it averages nobody. accuse: it doubts a correct average."""
RIDES = ("zero", "average", "copy")
"""What it contributes in place of its own work. It copies the first honest member with the fastest uplink."""
PULL = 0.0003
"""So weak a pull that the members' updates differ by as much as they agree, as in real training."""
PUSH = 1.1
"""The conduct "push" lengthens all its averages by this factor, which is within the error of ``int2``."""
GROSS = 10
"""An average is grossly false if it is this many times as large as any chunk that an honest member brought."""


def checked(*, chunks=16, **sections):
    """Return the manifest of a run whose members check the reducers."""
    sections["round"] = {"robust": True, **sections.get("round", {})}
    sections["state"] = {"chunk": 64, **sections.get("state", {})}
    return manifest(parameters=1000 if chunks == 16 else 64 * chunks, **sections)


@dataclass
class Dishonest(Swarm):
    """The peers named in ``conduct`` misbehave in that way, check nothing, and vote for whatever is proposed.

    If the network has a host named ``bootstrap``, the honest peers bring their proofs there and ask it for the liars.
    """

    conduct: dict[str, str] = field(default_factory=dict)
    frozen: int = 0
    """The number of leading weights that nobody trains."""
    hides_rate: bool = False
    """Whether they state no rate. One that sends empty averages would otherwise measure its own link as slow."""

    def __post_init__(self):
        super().__post_init__()
        self.ignored |= set(self.conduct)
        self.proofs = []
        """Every proof that an honest peer has made."""
        self.false = set()
        """The hashes of the false averages."""
        self.lied = {name: [] for name in self.conduct}
        """By peer, the rosters in which it has sent a false average."""
        self.named_after = {}
        """By peer, in how many rosters it had lied when the first proof was made."""
        self.largest = 0.0
        """The largest committed average, as a multiple of the largest chunk that an honest member brought."""
        self.rounds = {}
        self._folder = None

    def island_for(self, name):
        island = super().island_for(name)
        train, island.pull = island._train, PULL

        def partly(first):
            before = island.local[: self.frozen].copy()
            train(first)
            island.local[: self.frozen] = before

        override(island, "_train", partly)
        return island

    def _life(self, name, *args, **more):
        life = super()._life(name, *args, **more)
        launch = life.peer._runner.start_round
        if self.hides_rate and name in self.conduct:
            override(life.peer._context.rates, "round", lambda *_: None)

        def launched(sealed):
            flight = launch(sealed)
            self.rounds[name] = flight.round
            if name in self.conduct and flight.round.checker is not None:
                self._corrupt(name, flight.round)
            return flight

        override(life.peer._runner, "start_round", launched)
        override(life.peer, "on_proof", self._proven)
        if "bootstrap" in self.network.hosts and life.island is not None and name not in self.conduct:
            self._share_proofs(name, life.peer)
        return life

    def start(self, name, **more):
        async def serve(transport):
            async with self._keeper("bootstrap", transport):
                await asyncio.Event().wait()

        if self._folder is None and "bootstrap" in self.network.hosts:
            self._folder = tempfile.mkdtemp(prefix="atoll-proofs-")
            weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
            self.network.hosts["bootstrap"].run(serve)
        super().start(name, **more)

    def _keeper(self, name, transport):
        signer, folder = FastSigner(transport.peer_id), Path(self._folder, name)
        folder.mkdir(exist_ok=True)
        bootstrap = [self.network.hosts["bootstrap"].peer_id]
        role = "bootstrap" if name == "bootstrap" else "member"
        return JoinedRun(
            transport, signer, PhaseLog(self.manifest, signer), role, bootstrap, FolderDisks(folder)
        ).proofs

    def _share_proofs(self, name, peer):
        """Make ``peer.run`` do what a node's session does."""
        run = peer.run

        async def attended():
            async with self._keeper(name, peer.transport) as keeper, keeper.attending(peer):
                keep = peer.on_proof
                override(peer, "on_proof", lambda proof: (self._proven(proof), keep(proof)))
                await run()

        override(peer, "run", attended)

    def _proven(self, proof):
        self.proofs.append(proof)
        name = self.name_of(open_proof(proof, self.manifest, FastSigner("anybody")).peer)
        self.named_after.setdefault(name, len(self.lied.get(name, ())))

    def _corrupt(self, name, current):
        conduct = self.conduct[name]
        checker = current.checker
        make_attester, admit = checker.attester, checker.admit

        async def nothing(*_):
            return True

        def attester(course):
            honest = make_attester(course)
            if conduct not in (*RIDES, "accuse"):
                override(honest, "attest", lambda *args: self._falsify(name, current, honest, course, *args))
            return honest

        def accuse(index, digest, data):
            count = len(current.state.averages.chunks)
            if conduct == "accuse" and index == (current.me + 1) % count * 7 % count:
                current.services.messenger.post_all(current.peers, Doubt(current.roster_id, digest))
            return admit(index, digest, data)

        def replace(part, method, stand_in):
            assert hasattr(part, method), f"{method} has been renamed, so this liar would be honest"
            setattr(part, method, stand_in)

        replace(checker, "admit", accuse)
        replace(checker, "attester", attester)
        replace(checker, "passes", nothing)
        replace(checker, "screen_when_whole", nothing)
        replace(checker, "is_screened", lambda: True)
        replace(checker, "_start_check", lambda *args, **more: None)
        replace(checker.notary, "is_enough", lambda *_: True)
        if conduct in RIDES and current.state.theta is not None:
            replace(current.state, "_contribution", lambda index, out=None: self._ride(conduct, current, index))
        if conduct == "copy":
            replace(current.work, "_exchange", partial(self._exchange_after_victim, current, current.work._exchange))

    def _victim_in(self, current):
        """Return the round of the honest member with the fastest uplink, if it contributes to this roster."""
        honest = sorted(self.hosts.keys() - self.conduct.keys() - {"archive"})
        victim = self.rounds.get(max(honest, key=lambda name: self.hosts[name].upload))
        is_there = victim is not None and victim.roster_id == current.roster_id and victim.state.theta is not None
        return victim if is_there else None

    async def _exchange_after_victim(self, current, exchange, part, progress):
        """Keep a copy from overtaking its original, because a real copier could not have seen that yet."""
        await asyncio.sleep(10 * self.latency)
        victim = self._victim_in(current)
        gets_receipt = current.state.is_paced and part in current.roster.parts
        if victim is not None and gets_receipt and victim.me != part.reducer and victim.work._is_sent_to(part):
            # A reducer would leave the copier out after a failure timeout.
            while part.reducer not in victim.state.meter._receipts:
                if current.services.transport.now() > current.state.started + 0.8 * current.state.silence:
                    break
                await asyncio.sleep(current.state.silence / 100)
        await exchange(part, progress)

    def _ride(self, conduct, current, index):
        gauge = current.checker.notary.gauge
        if conduct == "copy" and (victim := self._victim_in(current)) is not None:
            return bytes(victim.state.contribution()(index))
        values = np.zeros(gauge.layout.size(index), np.float32)
        if conduct == "average" and (last := current.services.previous(index)) and gauge.unpack(index, last).weight:
            values = gauge.decode_average(index, gauge.unpack(index, last).payload)
        return bytes(4 * (gauge.merging.pieces(index) or 0)) + gauge.layout.codec_of(index, gauge.codec).encode(values)

    def _falsify(self, name, current, attester, course, index, inside, average, coefficients):
        """Stand in for ``Attester.attest``."""
        conduct, notary = self.conduct[name], current.checker.notary
        gauge, held = notary.gauge, attester._held.pop(index, {})
        true, is_false = gauge.unpack(index, average), bool(inside)
        factor = {"subtle": -1, "push": PUSH, "empty": 0}.get(conduct, 1000)
        if conduct in ("huge", "withhold") and index != course.chunk(course.part.first):
            is_false = False
        if is_false:
            values = factor * gauge.decode_average(index, true.payload)
            payload = gauge.layout.codec_of(index, gauge.averages).encode(values)
            norms, clipped = true.norms, true.clipped
            if conduct in ("drop", "empty"):
                inside = [current.me] if conduct == "drop" and current.me in inside else []
                payload, norms, clipped = payload if inside else b"", norms[:, : len(inside)], bytes(len(inside))
            if conduct == "forge":
                made = bytes(gauge.layout.codec_of(index, gauge.codec).encode(values))
                held = {m: (made, blake3(made).digest(), notary.sign(index, blake3(made).digest())) for m in inside}
                payload, clipped = made, bytes(len(inside))
            stated = None if gauge.merging.part is None else norms.astype("<f4").tobytes()
            weight = gauge.merging.total(gauge.members, inside)
            average = pack(index, bitmap(inside, len(gauge.members)), weight, payload, stated, clipped)
        coefficients = coefficients[: notary.coefficient_size * len(inside)]
        inputs = inputs_digest([held[m][1:] for m in inside], coefficients)
        average, digest = notary.attest(average, current.me, inputs)
        if conduct != "withhold":
            attester._shelf.put(digest, [held[m][::2] for m in inside], coefficients)
        if is_false:
            self.false.add(digest)
            if current.roster_id not in self.lied[name]:
                self.lied[name].append(current.roster_id)
        return average, digest

    def _check_mean(self, name, commit, roster):
        body, peer = commit.body, self.life(name).peer
        if self.log and not (self.spoiled(commit) or set(self.conduct.values()) & set(RIDES)):
            super()._check_mean(name, commit, roster)
        wire = self.layout.wire(body.fragment, body.roster.rank)
        honest = [self.contributions.get((each, roster.hex())) for each in self.hosts.keys() - self.conduct.keys()]
        sizes = [_rms(what.x[wire.span(i)]) for what in honest if what is not None for i in range(wire.count)]
        means = [mean for mean in peer.replica.means(body, peer.store.chunks(hash_of(body))) if mean is not None]
        if any(sizes):
            self.largest = max([self.largest, *(_rms(mean) / max(sizes) for mean in means)])

    def spoiled(self, commit):
        """Return whether a commit has a false average."""
        return any(entry.hash in self.false for entry in commit.body.chunks)

    def bodies(self):
        return [commit.body for commit in self.chain(self.best.id) if commit.body.chunks]

    def riders(self):
        """Return the kind of each free rider that the chain has named at any time."""
        rows = []
        for body in self.bodies():
            tokens = zip(body.roster.members, averaged_of(body.roster, body.chunks, self.layout), strict=True)
            rows.append(([member.peer for member, count in tokens if count], free_riders_in(body)))
        found = (free_riders(rows[: end + 1]) for end in range(len(rows)))
        return {self.name_of(peer): riding.kind for each in found for peer, riding in each.items()}

    def blamed(self):
        """Return everybody who has been named as a liar, a free rider or an offender."""
        rows = [judged_of(body, self.manifest.round.inner_steps) for body in self.bodies()]
        found = (standings(rows[: end + 1]) for end in range(len(rows)))
        clipped = {self.name_of(peer) for each in found for peer, standing in each.items() if standing.is_offender}
        return {*self.named_after, *self.riders(), *clipped}

    def play(self, steps, limit=300.0):
        """Run until so many outer steps are committed, and a little longer for the checks that are under way."""

        async def main():
            while self.best.outer_step < steps and self.network.loop.time() < limit:
                await asyncio.sleep(0.1)
            await asyncio.sleep(0.5)

        self.network.run(main())
        return self


def _rms(values):
    return float(np.sqrt(np.mean(np.square(values, dtype=np.float64))))


def dishonest(peers, conduct, run=None, **more):
    """Return a swarm of the peers ``p0``, ``p1`` and so on."""
    swarm = Dishonest(run or checked(budget={"rounds": 1000}), conduct=conduct, **more)
    for number in range(peers):
        swarm.add(f"p{number}")
    return swarm


def trial(seed):
    """Run five rounds of 64 chunks with as many dishonest members as the checks allow for, and with faults."""
    rng = random.Random(seed)
    peers = rng.randint(4, 10)
    names = rng.sample([f"p{number}" for number in range(peers)], (peers - 1) // 3)
    conduct = {name: rng.choice(LIES + EVASIONS + RIDES if place else LIES) for place, name in enumerate(names)}
    codec = rng.choice(["int8", "int8", "int4", "float32"])
    rules = {"pace": "majority", "allowance": 1, "quorum": peers // 2 + 1}
    run = checked(chunks=64, codec={"name": codec}, round=rules, budget={"rounds": 1000})
    steps = {f"p{number}": rng.uniform(0.1, 0.2) for number in range(peers)}
    swarm = dishonest(peers, conduct, run, seed=seed, steps=steps, jitter=0.5, log=False)
    chaos = Chaos(swarm, seed, every=5.0, back=(1.0, 6.0))
    swarm.play(5)
    liars = {name: swarm.named_after.get(name) for name in conduct if conduct[name] in LIES and swarm.lied[name]}
    return {
        "seed": seed,
        "peers": peers,
        "conduct": conduct,
        "faults": len(chaos.log),
        "steps": swarm.best.outer_step,
        "largest": swarm.largest,
        "named_after": liars,
        "lied": {name: len(swarm.lied[name]) for name in liars},
        "spoiled": sum(map(swarm.spoiled, swarm.commits.values())),
        "violations": swarm.violations,
        "honest_named": sorted(swarm.blamed() - conduct.keys()),
        "riders": swarm.riders(),
    }


def cost(case):
    """Return the mean seconds and bytes of an honest round of 128 chunks of 4096 values."""
    peers, bandwidth, is_robust = case
    rules = {"robust": is_robust, "pace": "majority", "silence": 5.0, "inner_steps": 4}
    run = manifest(parameters=1 << 19, state={"chunk": 4096}, round=rules, budget={"rounds": 1000})
    swarm = dishonest(peers, {}, run, bandwidth=bandwidth, steps={f"p{number}": 5.0 for number in range(peers)})
    override(swarm, "_check_mean", lambda *args: None)
    sent = {}

    def count(name, event, fields):
        if event == "seal":
            sent.setdefault(swarm.best.outer_step, sum(host.bytes_sent for host in swarm.hosts.values()))

    swarm.hooks.append(count)
    swarm.play(6, limit=1000.0)
    times = [fields["seconds"] for _, _, fields in swarm.named("commit") if fields["outer_step"] > 1]
    return statistics.fmean(times), (sent[5] - sent[1]) / 4


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--cost", action="store_true")
    parser.add_argument("--jobs", type=int)
    args = parser.parse_args()
    with ProcessPoolExecutor(args.jobs, initializer=kernels.warm_up) as pool:
        if args.cost:
            for case in [(4, 2.5e5), (8, 2.5e5), (16, 2.5e5), (8, 1e8)]:
                without, checking = pool.map(cost, [(*case, False), (*case, True)])
                more = [f"{b / a - 1:+.1%} of {a:.3g}" for a, b in zip(without, checking, strict=True)]
                print(f"{case[0]} peers at {case[1]:.3g} B/s: {more[0]} s, {more[1]} bytes", flush=True)
            return
        total = Counter()
        for row in pool.map(trial, range(args.first, args.first + args.seeds)):
            print(json.dumps(row), flush=True)
            total.update(
                seeds=1,
                gross=row["largest"] > GROSS,
                honest_named=bool(row["honest_named"]),
                all_named_in_five=all(after is not None and after <= 5 for after in row["named_after"].values()),
                stalled=row["steps"] < 5,
                violated=bool(row["violations"]),
                faults=row["faults"],
            )
        print(json.dumps(total))


if __name__ == "__main__":
    main()
