"""Runs the swarm of one seed under faults, and checks it."""

import asyncio
import math
import random
import time
import traceback
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

from blake3 import blake3

from atoll.protocol.base.rates import Caps
from atoll.protocol.wire.messages import hash_of
from tests.sim.loop import current_process

from ..simulated import fairness, ideal, sizes
from ..simulated.accounts import RECOVERS, SAMPLE_EVERY, Accounts
from ..simulated.archive import Archived
from ..simulated.faults import Faults
from ..simulated.lanes import staged_manifest
from ..simulated.liars import RIDES, Dishonest
from ..simulated.schedules import draw_schedule
from ..simulated.server import Server
from ..simulated.steered import SCENES, Organiser, SteeredRun, steerable
from ..simulated.swarm import Swarm
from ..simulated.tickets import OWNER, TicketSwarm, with_tickets
from ..simulated.time_ledger import TimeLedger
from . import homes
from .manifests import manifest_of
from .result import Result, conclude
from .scenarios import DAY, SCENARIOS, world_named
from .scores import reached_at, score
from .settings import computing_seconds, conduct_of, draw, draw_sizes, makers, round_seconds

POISONED = -10.0
"""With ``--robust``, the value towards which the last peer trains its weights. The others train towards 1."""
CALM = 6
"""The rounds without faults at the end, within which all peers must be together again and have contributed."""
ERASING = "lost-disk", "old-disk", "corrupt-disk"
PATIENCE = 6
"""A run that needs this many times the planned time for its budget counts as one that never finishes."""
NEVER_FINISHES = f"the run has not finished in {PATIENCE} times its planned time"
LOOKS = 23.3
"""How often the ledger looks at each peer in a round. An odd number keeps it from always meeting the same phase."""
CHECKED_MEANS = 4
THIN = 1 / 3
"""The share of the planned peers with which a run must still train."""


@dataclass
class DishonestTicketSwarm(Dishonest, TicketSwarm):
    pass


class Trial:
    """The run of one seed. A test may alter ``swarm`` before it calls :meth:`run`, and inspect it afterwards."""

    batch = 4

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
        scaled = sizes.scaled(self.links.factor) if self.links is not None else nullcontext()
        with self.machines.scale.applied() if self.machines.scale is not None else scaled:
            self.play()
        relay = self.swarm.network.relay
        if relay is not None and relay.refusals:
            self.result.remarks.append(f"the relay was full, and refused {relay.refusals} circuits")
        self.result.relay_streams = relay.most_streams if relay is not None else 0
        self.result.faults = dict(Counter(strike.kind for strike in self.chaos.log)) if self.chaos else {}
        self.result.trace = self.swarm.network.trace.hexdigest()
        return self.result

    def draw_machines(self, rng):
        if self.is_home:
            return homes.home_machines(self.settings, self.manifest, self.seed)
        return homes.plain_machines(self.settings, self.links, self.seed, rng)

    def conditions(self, rng):
        """Draw the machines, and return the arguments of a :class:`Swarm` of them."""
        settings, self.machines = self.settings, self.draw_machines(rng)
        links = self.links = self.machines.links
        self.last = f"p{settings['peers'] - 1}"
        found = {
            "seed": self.seed + (self.args.luck << 32),
            "latency": settings["latency"],
            "jitter": settings["jitter"],
            "bandwidth": math.inf if self.is_home else settings["bandwidth"],
            "keep_every": settings["keep"],
            "donors": links and links.donors,
            "window": links and links.window,
            "targets": {self.last: POISONED} if settings.get("robust") else {},
            "steps": self.machines.steps,
            "caps": self.machines.caps,
            "batch": self.batch,
        }
        if (scale := self.machines.scale) is not None:
            found |= {
                "scale": scale.network,
                "donors": sizes.donor_limits(scale.factor),
                "checked_means": CHECKED_MEANS,
            }
        return found

    def storm(self, every):
        """Return the endless schedule of the faults that the options name, one in ``every`` seconds."""
        back, length = self.settings["back"], self.length
        return draw_schedule(
            list(self.machines.hosts),
            self.seed,
            kinds=self.args.faults,
            every=every,
            back=(back / 2, back * 1.5),
            split=(3 * length, 15 * length),
            down=max(self.settings["peers"] // 2, 1),
        )

    def strike(self, schedule, until):
        """Start the faults that are due before the virtual second ``until``, and note what the seed has to face."""
        faults = list(takewhile(lambda fault: fault.at < until, schedule))
        conditions = self.machines.hosts, self.conduct, until, faults
        self.result.conditions = blake3(repr(conditions).encode()).hexdigest()[:12]
        if faults or self.args.faults:
            self.chaos = Faults(self.swarm, faults)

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

    def ideal_of(self, manifest):
        return ideal.Ideal(manifest, self.machines.volunteers(), self.batch)

    def open_ledger(self):
        """Start the ledger of the peers that train honestly."""
        every = self.ideal_of(self.manifest).period(self.machines.steps) / LOOKS
        self.ledger = TimeLedger(self.swarm, self.honest, every)

    def calm_period(self, manifest):
        """Return the seconds after the last fault that are needed to judge the swarm without faults."""
        period = self.ideal_of(manifest).period(self.machines.steps)
        return RECOVERS * manifest.round.silence + (ideal.PERIOD + ideal.PENDING + 1) * period

    def check_progress(self, manifest_at, calm_since, absences=(), end=None):
        """Close the ledger, and compare it with the ideal until ``end``, by default until now."""
        swarm, ideals = self.swarm, {}

        def ideal_at(now):
            if (manifest := manifest_at(now)) is not None and manifest.run_id not in ideals:
                ideals[manifest.run_id] = self.ideal_of(manifest)
            return None if manifest is None else ideals[manifest.run_id]

        self.ledger.close()
        strikes = self.chaos.log if self.chaos is not None else []
        erased = [(strike.victims[0], strike.at) for strike in strikes if strike.kind in ERASING]
        faults, end = ideal.faults_of(swarm.network, self.chaos), end or swarm.network.loop.time()
        is_working = self.conduct not in RIDES and not self.settings.get("robust")
        dishonest = dict.fromkeys(self.dishonest, is_working)
        judge = ideal.Judge(self.ledger, self.machines.volunteers(), faults, ideal_at, absences, erased, dishonest)
        self.result.progress = judge.progress(calm_since, settled_until(swarm.swarms()[-1]), end)
        swarm.violations += self.result.progress.failures()
        self.result.remarks += self.result.progress.shortfalls(self.limits)

    @property
    def limits(self):
        return ideal.UNPLANNED_RUN if self.args.unplanned else ideal.NEW_RUN

    @property
    def conduct(self):
        return conduct_of(self.args, self.seed)

    @property
    def dishonest(self):
        """The peers that lie or send bad updates."""
        return {self.last} if self.conduct or self.settings.get("robust") else set()

    @property
    def honest(self):
        return [name for name in self.machines.steps if name not in self.dishonest]

    @property
    def token_rate(self):
        """The tokens per second that the honest peers can train."""
        return sum(self.batch * ideal.UNIT_TOKENS / self.machines.steps[name] for name in self.honest)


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
        else:
            run = run.sign(OWNER)
        self.assemble(run, args.tickets)

    def assemble(self, run, has_tickets):
        """Start the peers and the server of a signed run."""
        settings = self.settings
        conditions = self.conditions(random.Random(f"speeds {self.seed}"))
        kind = TicketSwarm if has_tickets else Swarm
        if self.conduct:
            kind = DishonestTicketSwarm if has_tickets else Dishonest
            conditions |= {"conduct": {self.last: self.conduct}, "hides_rate": self.conduct == "empty"}
        swarm = self.swarm = kind(run, log=False, rests=self.is_home and run.has_seats, **conditions)
        if self.is_home:
            homes.add_relay(swarm.network, settings)
            caps, host = self.server_caps(), swarm.network.relay.host
            host.bandwidth(upload=caps.upload, download=caps.download)
            self.server = Server(swarm, host, self.machines.scale.caps(caps))
        for name, host in self.machines.hosts.items():
            if has_tickets:
                swarm.give_badge(name, swarm.issue(until=settings.get("expiry") if name == "p0" else None))
            swarm.add(name, **host)

    def server_caps(self):
        return homes.server_caps(self.settings)

    def play(self):
        settings, swarm, result, rules = self.settings, self.swarm, self.result, self.manifest.round
        seconds, lacks_quorum = result.seconds, self.lacks_quorum()
        self.strike(self.storm(settings["every"]), seconds)
        look = inner = self.length * max(settings["uneven"], 1.0) * (1 + settings["grace"])
        needed = makers(settings["peers"]) if rules.by == "tokens" else 1
        if self.is_home:  # The bound on the time to a commit must hold for the slowest quorum.
            steps = sorted(self.machines.steps.values())
            look, needed = ideal.round_length(rules, steps), 1
            inner = ideal.round_length(rules, steps[-rules.quorum :])
        is_slow_to_fetch = self.is_home or self.links is not None
        accounts = Accounts(swarm, self.chaos, inner, is_slow_to_fetch, computing_seconds(settings), needed)
        self.open_ledger()
        self.take_time(accounts.works)
        quiet = CALM * inner + 5 * RECOVERS * rules.silence
        if is_slow_to_fetch:  # All peers that were away may fetch the state at once, from the same peers.
            quiet += 8 * self.manifest.state.parameters / settings["bandwidth"] * max(settings["peers"] // 2, 1)
        caps = Caps(is_helper=self.is_home and self.seed % 2 == 1)  # It is a stranger that helps, and crashes.
        archived = Archived.under_churn(swarm, self.seed, seconds, self.length, caps) if self.args.archive else None
        used, pending, dead, trained = 0, 0, 0.0, {}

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
                await self.judge_calm(accounts, look, quiet)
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
        excused = round(dead + accounts.forked_units() + accounts.unsent_units()) + accounts.rounded() + 1
        if result.lost_units > excused:
            swarm.violations.append(
                f"{result.lost_units} units that were trained on are lost; deaths, changes of head and what peers said "
                f"that they dropped account for {excused} at most"
            )
        result.averaging = round(accounts.averaging() / self.length, 3)
        result.joined = [round(rounds, 1) for rounds in accounts.joined(self.length)]

    async def judge_calm(self, accounts, look, limit):
        """Let the run settle after the faults, and judge its progress, its fairness and its budget."""
        swarm, loop, rules = self.swarm, self.swarm.network.loop, self.manifest.round
        ended = self.result.seconds
        swarm.violations += await calm(accounts, ended, look, limit, self.unable())
        has_faults = bool(self.args.faults or self.args.tickets)
        if not self.args.unplanned:
            await asyncio.sleep(max(ended + RECOVERS * rules.silence - loop.time(), 0) if has_faults else 0)
            blame = fairness.Blame(swarm, self.dishonest)
            until = self.calm_period(self.manifest) + (ended if has_faults else 0)
            await asyncio.sleep(max(until - loop.time(), 2 * look))
            self.result.remarks += blame.stop()
            self.check_budget()
        if self.args.score:
            await self.finish_budget(look)
        end = loop.time()
        await self.land_round()
        calm_since = ended + RECOVERS * rules.silence if has_faults else 0
        self.check_progress(lambda _: self.manifest, calm_since, swarm.rests_taken, end)
        if self.args.score:
            seconds = reached_at(swarm, self.honest, ended * self.token_rate) or end
            self.result.scores = score(self.ledger, self.machines.steps, seconds, ended)

    async def finish_budget(self, look):
        """Wait until the chain holds what the peers can train while faults strike, and the work until then has landed.

        The run's own budget is out of reach, because the checks after the faults need it to go on.
        """
        swarm, loop, planned = self.swarm, self.swarm.network.loop, self.result.seconds
        while (finished := reached_at(swarm, self.honest, planned * self.token_rate)) is None:
            if loop.time() >= PATIENCE * planned:
                swarm.violations.append(NEVER_FINISHES)
                return
            await asyncio.sleep(look)
        await asyncio.sleep(max(finished + ideal.PENDING * look - loop.time(), 0))

    async def land_round(self):
        """Wait briefly for the round in flight. Its work would seem lost only because the trial ends."""
        swarm, height = self.swarm, self.swarm.best.height
        limit = swarm.network.loop.time() + self.manifest.round.silence
        while swarm.best.height == height and swarm.network.loop.time() < limit:  # noqa: ASYNC110
            await asyncio.sleep(self.ledger.every)

    def unable(self):
        """Return the peers of a new run whose downlinks cannot carry the averages as fast as they are made."""
        if self.args.unplanned:
            return []
        best = self.ideal_of(self.manifest)
        return [name for name in self.machines.steps if not best.share(name, best.period(self.machines.steps))]

    def check_budget(self):
        self.result.budget, violations, remarks = fairness.check_budget(self.swarm, self.dishonest)
        self.swarm.violations += violations
        self.result.remarks += remarks


class ScenarioTrial(FixedTrial):
    """A :class:`.scenarios.World`, from its start to the end of its budget.

    If the options name faults, those strike in its first half, in place of the world's own.
    """

    def __init__(self, args, seed, world, *, has_tickets=False):
        self.args, self.seed, self.world, self.has_tickets = args, seed, world, has_tickets
        self.manifest, self.batch, self.length = world.manifest, world.batch, world.round_seconds
        hosts, rules = world.machines.hosts.values(), world.manifest.round
        self.settings = {
            "peers": len(hosts),
            "planned": rules.nodes,
            "hidden": sum(not host["reachable"] for host in hosts),
            "latency": world.latency,
            "jitter": 0.5,
            "keep": self.length / 4,
            "relay": world.server.relay,
            "punches": world.punches,
            "every": args.every or 20 * self.length / len(hosts),
            "back": 2 * self.length if args.back is None else args.back,
            "codec": world.manifest.codec.name,
            **rules.model_dump(include={"inner_steps", "fragments", "overlap", "quorum", "max_group", "silence"}),
        }
        self.result = Result(seed, len(hosts), 0.0, self.settings)
        self.is_home, self.chaos, self.links = True, None, None
        self.assemble(with_tickets(self.manifest) if has_tickets else self.manifest.sign(OWNER), has_tickets)
        self.result.violations = self.swarm.violations

    def draw_machines(self, rng):
        return self.world.machines

    def server_caps(self):
        return self.world.server

    def keep_hours(self, name, start, seconds):
        """Pause and resume a peer at its hours, from now on."""
        loop, day = self.swarm.network.loop, DAY * self.length
        since = (loop.time() - start) % day
        self.swarm.pause(name, "" if since < seconds else "it trains only during its hours")
        until = (seconds if since < seconds else day) - since
        loop.kernel_at(loop.time() + until + 1e-3, self.keep_hours, name, start, seconds)

    def play(self):
        swarm, loop, rules = self.swarm, self.swarm.network.loop, self.manifest.round
        planned = self.manifest.budget.rounds * self.length
        for name, hours in self.world.hours.items():
            self.keep_hours(name, *hours)
        self.open_ledger()

        if self.args.faults:
            ended = planned / 2
            self.strike(self.storm(self.settings["every"]), ended)
        else:
            ended = max((fault.until for fault in self.world.faults), default=0.0)
            self.strike(self.world.faults, ended)

        def is_finished():
            return swarm.best.outer_step >= self.manifest.outer_steps

        async def run_until(moment):
            while not is_finished() and loop.time() < moment:  # noqa: ASYNC110
                await asyncio.sleep(min(rules.silence, moment - loop.time() + 1e-6))

        async def main():
            calm_since = 0.0
            if self.chaos is not None:
                await run_until(ended)
                self.chaos.stop()
                calm_since = ended + RECOVERS * rules.silence
                await run_until(calm_since)
            blame = fairness.Blame(swarm, self.dishonest)
            await run_until(PATIENCE * planned)
            if not is_finished():
                swarm.violations.append(NEVER_FINISHES)
            self.result.remarks += blame.stop()
            self.check_budget()
            self.check_progress(lambda _: self.manifest, calm_since, swarm.rests_taken)
            seconds = swarm.committed_at[swarm.best.id] if is_finished() else loop.time()
            fewest = self.manifest.budget.rounds * rules.every / self.token_rate if rules.by == "tokens" else planned
            self.result.scores = score(self.ledger, self.machines.steps, seconds, fewest, self.result.budget or 1.0)
            self.result.seconds, self.result.outer_steps = loop.time(), swarm.best.outer_step
            self.result.commits, self.result.rosters = len(swarm.commits), len(swarm.seals)

        swarm.network.run(main())
        swarm.check_samples()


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
            caps = homes.server_caps(settings)
            conditions["caps"]["archive"] = self.machines.scale.caps(caps)
            link = {"upload": caps.upload, "download": caps.download}
        self.swarm = SteeredRun(run, **conditions)
        if self.is_home:
            homes.add_relay(self.swarm.network, settings)
        self.swarm.add("archive", **link)
        for name, host in self.machines.hosts.items():
            self.swarm.add(name, **host)

    def play(self):
        steered, loop = self.swarm, self.swarm.network.loop
        self.chaos = Faults(steered, self.storm(self.settings["every"] / 2))
        self.take_time(lambda *_: None)
        if "stages" not in self.settings:
            self.open_ledger()
        # On slow links, float32 would be a mistake of the owner's.
        codecs = ("float32", "int8") if self.links is None and not self.is_home else ("int4", "int8")
        organiser, lacks_quorum = Organiser(steered, self.seed, self.length, codecs), self.lacks_quorum()

        async def main():
            if lacks_quorum:  # The owner does what the nodes advise.
                await steered.change("set", round={"quorum": self.settings["peers"] // 2 + 1})
            for scene in self.settings["scenes"]:
                await organiser.play(scene)
            await asyncio.sleep(2 * self.length)
            self.chaos.stop()
            newest, calm_since = steered.log.newest.manifest, loop.time()
            ends = calm_since + self.calm_period(newest)
            await organiser.settle()
            if self.is_home:
                await asyncio.sleep(max(ends - loop.time(), 0))
            steered.check()
            if "stages" not in self.settings:
                self.check_progress(steered.manifest_at, calm_since + RECOVERS * newest.round.silence)
            self.result.outer_steps, self.result.seconds = steered.outer_step(), loop.time()

        steered.network.run(main())


def prepare(args, seed):
    """Return the trial of a seed, ready to run."""
    if args.scenario is not None:
        world = world_named(args.scenario, seed, args.rounds, tuple(args.set))
        return ScenarioTrial(args, seed, world, has_tickets=SCENARIOS[args.scenario].has_tickets)
    return (SteeredTrial if args.changes else FixedTrial)(args, seed)


def settled_until(swarm):
    """Return the virtual second until which all work has had a round of each fragment on the final chain."""
    last = {}
    for commit in swarm.chain(swarm.best_head().id):
        if commit.body.chunks:
            last[commit.body.fragment] = swarm.sealed_at[hash_of(commit.body.roster)]
    slowest = max(swarm.steps.values(), default=0.1)
    return min(last.values()) - slowest if len(last) == swarm.layout.fragments else 0.0


def simulate(args, seed):
    """Run one seed. An exception, even in a check, becomes a violation, so that the other seeds still run."""
    began, result = time.process_time(), Result(seed, 0, 0.0)
    try:
        result = (trial := prepare(args, seed)).result
        trial.run()
    except Exception as error:
        result.violations.append(f"the seed ended with {last_line(error)}")
    if args.strict:
        result.violations += result.remarks
        result.remarks = []
    result.cpu_seconds = round(time.process_time() - began, 2)
    return result


def last_line(error):
    """Return the last line of an exception's traceback, and where it was raised."""
    at = traceback.extract_tb(error.__traceback__)[-1]
    return f"{traceback.format_exception_only(error)[-1].strip()} ({Path(at.filename).name}:{at.lineno})"


def check_refusals(swarm):
    if sorted(swarm.refusals) != [("p0", "expired"), ("p1", "revoked")]:
        swarm.violations.append(f"the ticket of p0 expired and that of p1 was revoked; refused were {swarm.refusals}")


async def calm(accounts, since, look, limit, excused=()):
    """Wait until all peers are together and have contributed after ``since``, at two checks ``look`` seconds apart.

    Returns what is still missing after ``limit`` seconds, as sentences.
    """
    loop = asyncio.get_running_loop()
    ends, good = loop.time() + limit, 0
    while True:
        await asyncio.sleep(min(look, max(ends - loop.time(), 0)))
        missing = accounts.check_together(since + 1, excused) + accounts.check_everyone_contributes(since, excused)
        good = 0 if missing else good + 1
        if good == 2 or loop.time() >= ends:
            return missing
