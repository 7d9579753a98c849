"""Runs the swarm of one seed under faults, and checks it."""

from __future__ import annotations

import asyncio
import math
import random
import time
import traceback
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

from atoll.protocol.base.rates import Caps
from atoll.protocol.sim.loop import current_process

from ..simulated import sizes, throughput
from ..simulated.accounts import RECOVERS, SAMPLE_EVERY, Accounts
from ..simulated.archive import Archived, with_owner
from ..simulated.faults import Chaos
from ..simulated.lanes import staged_manifest
from ..simulated.liars import Dishonest
from ..simulated.server import Server
from ..simulated.steered import SCENES, Organiser, SteeredRun, steerable
from ..simulated.swarm import Swarm
from ..simulated.tickets import OWNER, TicketSwarm, with_tickets
from . import homes
from .manifests import manifest_of
from .result import Result, conclude
from .settings import computing_seconds, draw, draw_sizes, makers, round_seconds

POISONED = -10.0
"""With ``--robust``, the value towards which the last peer trains its weights. The others train towards 1."""
CALM = 6
"""The rounds without faults at the end, within which all peers must be together again and have contributed."""
THIN = 1 / 3
"""The share of the planned peers with which a run must still train."""


@dataclass
class DishonestTicketSwarm(Dishonest, TicketSwarm):
    pass


class Trial:
    """The run of one seed. A test may alter ``swarm`` before it calls :meth:`run`, and inspect it afterwards."""

    def __init__(self, args, seed):
        self.args, self.seed, self.settings = args, seed, draw(args, seed)
        self.result = Result(seed, 0, 0.0, self.settings)
        self.is_home, self.chaos = "planned" in self.settings, None
        self.links = draw_sizes(args, self.settings, seed)
        self.manifest = manifest_of(args, self.settings, seed)
        self.length = self.settings["inner_steps"] * self.settings["step_time"]
        self.build()
        self.result.peers, self.result.violations = self.settings["peers"], self.swarm.violations

    def run(self):
        """Run the swarm to its end, and return the result."""
        with sizes.scaled(self.links.factor) if self.links is not None else nullcontext():
            self.play()
        relay = self.swarm.network.relay
        if relay is not None and relay.refusals:
            self.swarm.violations.append(f"the relay was full, and refused {relay.refusals} circuits")
        self.result.relay_streams = relay.most_streams if relay is not None else 0
        self.result.faults = dict(Counter(strike.kind for strike in self.chaos.log)) if self.chaos else {}
        self.result.trace = self.swarm.network.trace.hexdigest()
        return self.result

    def conditions(self, rng):
        """Draw the machines, and return the arguments of a :class:`Swarm` of them."""
        settings = self.settings
        if self.is_home:
            self.machines = homes.home_machines(settings, self.manifest, self.seed)
        else:
            self.machines = homes.plain_machines(settings, self.links, self.seed, rng)
        links = self.links = self.machines.links
        self.last = f"p{settings['peers'] - 1}"
        return {
            "seed": self.seed,
            "latency": settings["latency"],
            "jitter": settings["jitter"],
            "bandwidth": math.inf if self.is_home else settings["bandwidth"],
            "keep_every": settings["keep"],
            "donors": links and links.donors,
            "window": links and links.window,
            "targets": {self.last: POISONED} if settings.get("robust") else {},
            "steps": self.machines.steps,
            "caps": self.machines.caps,
        }

    def strike(self, every, length):
        """Start the faults. A round takes ``length`` seconds."""
        back, kinds, down = self.settings["back"], tuple(self.args.faults), max(self.settings["peers"] // 2, 1)
        self.chaos = Chaos(self.swarm, self.seed, every, (back / 2, back * 1.5), down, kinds, (3 * length, 15 * length))

    def take_time(self, on_work):
        """Give each offloaded call a duration, and report it with ``on_work(name, seconds)``."""
        pace, longest = random.Random(f"pace {self.seed}"), computing_seconds(self.settings)

        def seconds(*_):
            drawn = pace.uniform(0.0, longest)
            on_work(current_process().name.partition("#")[0], drawn)  # A process is named HOST#INCARNATION.
            return drawn

        if longest:
            self.swarm.network.offload_seconds = seconds

    def lacks_quorum(self):
        """Return whether too few peers have come for any round. That is a violation unless they are very few."""
        peers, quorum = self.settings["peers"], self.manifest.round.quorum
        if peers < quorum and peers >= THIN * self.settings.get("planned", peers):
            self.swarm.violations.append(
                f"{peers} peers, a third of those planned or more, miss the quorum of {quorum}"
            )
        return peers < quorum

    def calm_period(self, rules):
        """Return the seconds after the last fault that contain a whole period of the check that the run trains."""
        steps = self.machines.steps.values()
        return RECOVERS * rules.silence + throughput.PERIOD * throughput.round_length(rules, steps) + 2

    def worst_period(self, commits, rules_at):
        """Return the period so far with the lowest share of tokens. See :func:`.throughput.worst_period`."""
        steps = {name: step for name, step in self.machines.steps.items() if name != self.liar}
        faults = throughput.faults_of(self.swarm.network, self.chaos)
        return throughput.worst_period(commits, steps, faults, rules_at, self.swarm.network.loop.time())

    def check_training(self, worst):
        if worst is not None:
            self.result.delivered = round(worst.share, 3)
            if worst.share < self.args.share:
                self.swarm.violations.append(f"the run does not train: {worst}; the least is {self.args.share:.0%}")

    @property
    def liar(self):
        return self.last if self.args.dishonest else None


class FixedTrial(Trial):
    """A run whose settings never change."""

    def build(self):
        args, settings, run = self.args, self.settings, self.manifest
        seconds = args.rounds * round_seconds(settings) if args.rounds else args.hours * 3600
        self.result.seconds = seconds = SAMPLE_EVERY * math.ceil(seconds / SAMPLE_EVERY)
        if args.tickets:
            moments = random.Random(f"tickets {self.seed}")
            settings |= {key: round(seconds * moments.uniform(0.2, 0.6)) for key in ("expiry", "revocation")}
            run = with_tickets(run)
        elif run.access.steerable:
            run = run.sign(OWNER)
        elif args.archive:
            run = with_owner(run)
        conditions = self.conditions(random.Random(f"speeds {self.seed}"))
        kind = TicketSwarm if args.tickets else Swarm
        if args.dishonest:
            kind = DishonestTicketSwarm if args.tickets else Dishonest
            conditions |= {"conduct": {self.liar: args.dishonest}, "hides_rate": args.dishonest == "empty"}
        swarm = self.swarm = kind(run, log=False, **conditions)
        if self.is_home:
            homes.add_relay(swarm.network, settings)
            caps, host = homes.server_caps(settings, self.machines), swarm.network.relay.host
            host.bandwidth(upload=caps.upload, download=caps.download)
            self.server = Server(swarm, host, caps)
        for name, host in self.machines.hosts.items():
            if args.tickets:
                swarm.seat(name, swarm.issue(until=settings["expiry"] if name == "p0" else None))
            swarm.add(name, **host)

    def play(self):
        settings, swarm, result, rules = self.settings, self.swarm, self.result, self.manifest.round
        seconds, lacks_quorum = result.seconds, self.lacks_quorum()
        if self.args.faults:
            self.strike(settings["every"], self.length)
        look = inner = self.length * max(settings["uneven"], 1.0) * (1 + settings["grace"])
        needed = makers(settings["peers"]) if rules.by == "tokens" else 1
        if self.is_home:  # The bound on the time to a commit must hold for the slowest quorum.
            steps = sorted(self.machines.steps.values())
            look, needed = throughput.round_length(rules, steps), 1
            inner = throughput.round_length(rules, steps[-rules.quorum :])
        accounts = Accounts(swarm, self.chaos, inner, self.links is not None, computing_seconds(settings), needed)
        self.take_time(accounts.works)
        quiet = CALM * inner + 5 * RECOVERS * rules.silence
        if self.links is not None:  # All peers that were away may fetch the state at once, from the same peers.
            quiet += self.links.rounds * inner * (1 + self.links.share) * max(settings["peers"] // 2, 1)
        caps = Caps(is_helper=self.is_home and self.seed % 2 == 1)  # It is a stranger that helps, and crashes.
        archived = Archived.under_churn(swarm, self.seed, seconds, self.length, caps) if self.args.archive else None
        used, pending, dead, trained = 0, 0, 0.0, {}

        def worst():
            return self.worst_period(throughput.averaged(swarm), lambda _: rules)

        def trains():
            return (period := worst()) is None or period.share >= self.args.share

        async def main():
            nonlocal used, pending, dead, trained
            if self.args.tickets:
                swarm.returns_after = settings["back"]
                ending = swarm.end_two_tickets(settings["expiry"], settings["revocation"])
                await asyncio.gather(accounts.watch(seconds), ending)
            else:
                await accounts.watch(seconds)
            lives = [life for lives in swarm.lives.values() for life in lives]
            alive = {name: lives[-1] for name, lives in swarm.lives.items() if lives[-1].ended is None}
            used = sum(life.island.count for life in lives)
            pending = round(sum(map(swarm.pending, alive.values())))
            dead = sum(swarm.pending(life) for life in lives if life.ended is not None) + accounts.excused
            if rules.fragments == 1:
                trained = {name: list(life.island.pending) for name, life in alive.items()}
            if self.chaos is not None:
                self.chaos.stop()
            if not lacks_quorum:
                swarm.violations += await calm(accounts, seconds, look, quiet, lambda: self.is_home and not trains())
                if self.is_home and trains():
                    ends = self.calm_period(rules) + (seconds if self.args.faults or self.args.tickets else 0)
                    await asyncio.sleep(max(ends - swarm.network.loop.time(), 0))
                self.check_training(worst())
                if archived is not None:
                    swarm.violations += await archived.judge()
                    if self.is_home:
                        self.server.peer.stop()  # Only the archive may have the state.
                        await asyncio.sleep(rules.silence)
                        self.server.disk.files = {}
                    swarm.violations += await archived.exodus(quiet)
            swarm.violations += await swarm.shut_down(20 * rules.silence)

        try:
            swarm.network.run(main())
        except Exception as error:
            swarm.violations.append(f"the run ended with {last_line(error)}")
        swarm.check_samples()
        if self.args.tickets:
            check_refusals(swarm)
        swarm.violations += accounts.check_progress(seconds)
        after = accounts.averaged_after(seconds, trained)
        conclude(result, accounts, seconds, used, pending - after, after)
        excused = round(dead + accounts.forked_units() + accounts.waited_units()) + accounts.rounded() + 1
        if result.lost_units > excused:
            swarm.violations.append(
                f"{result.lost_units} units that were trained on are lost; deaths, changes of head and what peers said "
                f"that they dropped account for {excused} at most"
            )
        result.averaging = round(accounts.averaging() / self.length, 3)
        result.joined = [round(rounds, 1) for rounds in accounts.joined(self.length)]


class SteeredTrial(Trial):
    """A run that its owner changes. It is short, so faults strike twice as often.

    Every third seed admits its peers by ticket. Every fifth one of a plain swarm has two stages.
    """

    def build(self):
        settings, rng = self.settings, random.Random(f"changes {self.seed}")
        self.length = round_seconds(settings)
        if self.seed % 5 == 4 and not self.is_home:
            self.manifest, self.length = staged_manifest(2, rounds=10**6, quorum=1), 8.0
            settings |= {"stages": 2, "peers": max(settings["peers"], 5), "hidden": 0, "keep": 2.0, "every": 24.0}
            self.links = None
        has_tickets = self.args.tickets or self.seed % 3 == 2
        settings |= {"tickets": has_tickets, "scenes": rng.choices(SCENES, k=self.args.changes)}
        run = steerable(self.manifest, admit="ticket" if has_tickets else "open")
        conditions, link = self.conditions(rng), {}
        if self.is_home and settings["helper"]:
            caps = conditions["caps"]["archive"] = homes.server_caps(settings, self.machines)
            link = {"upload": caps.upload, "download": caps.download}
        self.swarm = SteeredRun(run, **conditions)
        if self.is_home:
            homes.add_relay(self.swarm.network, settings)
        self.swarm.add("archive", **link)
        for name, host in self.machines.hosts.items():
            self.swarm.add(name, **host)

    def play(self):
        steered, loop = self.swarm, self.swarm.network.loop
        self.strike(self.settings["every"] / 2 if self.args.faults else 1e12, self.length)
        self.take_time(lambda *_: None)
        # On slow links, float32 would be a mistake of the owner's.
        codecs = ("float32", "int8") if self.links is None else ("int4", "int8")
        organiser, lacks_quorum = Organiser(steered, self.seed, self.length, codecs), self.lacks_quorum()

        async def main():
            if lacks_quorum:  # The owner does what the nodes advise.
                await steered.change("set", round={"quorum": self.settings["peers"] // 2 + 1})
            for scene in self.settings["scenes"]:
                await organiser.play(scene)
            await asyncio.sleep(2 * self.length)
            self.chaos.stop()
            ends = loop.time() + self.calm_period(steered.log.newest.manifest.round)
            await organiser.settle()
            if self.is_home:
                await asyncio.sleep(max(ends - loop.time(), 0))
            steered.check()
            if "stages" not in self.settings:
                commits = [commit for judge in steered.judges.values() for commit in throughput.averaged(judge)]
                self.check_training(self.worst_period(commits, steered.rules_at))
            self.result.outer_steps, self.result.seconds = steered.outer_step(), loop.time()

        steered.network.run(main())


def prepare(args, seed):
    """Return the trial of a seed, ready to run."""
    return (SteeredTrial if args.changes else FixedTrial)(args, seed)


def simulate(args, seed):
    """Run one seed. An exception, even in a check, becomes a violation, so that the other seeds still run."""
    began, result = time.process_time(), Result(seed, 0, 0.0)
    try:
        result = (trial := prepare(args, seed)).result
        trial.run()
    except Exception as error:
        result.violations.append(f"the seed ended with {last_line(error)}")
    result.cpu_seconds = round(time.process_time() - began, 2)
    return result


def last_line(error):
    """Return the last line of an exception's traceback, and where it was raised."""
    at = traceback.extract_tb(error.__traceback__)[-1]
    return f"{traceback.format_exception_only(error)[-1].strip()} ({Path(at.filename).name}:{at.lineno})"


def check_refusals(swarm):
    if sorted(swarm.refusals) != [("p0", "expired"), ("p1", "revoked")]:
        swarm.violations.append(f"the ticket of p0 expired and that of p1 was revoked; refused were {swarm.refusals}")


async def calm(accounts, since, look, limit, has_failed):
    """Wait until all peers are together and have contributed after ``since``, at two checks ``look`` seconds apart.

    Returns what is still missing after ``limit`` seconds, as sentences. It stops early once ``has_failed()``.
    """
    loop = asyncio.get_running_loop()
    ends, good = loop.time() + limit, 0
    while True:
        await asyncio.sleep(min(look, max(ends - loop.time(), 0)))
        missing = accounts.check_together(since + 1) + accounts.check_everyone_contributes(since)
        good = 0 if missing else good + 1
        if has_failed():
            return []
        if good == 2 or loop.time() >= ends:
            return missing
