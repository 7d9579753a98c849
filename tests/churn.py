"""A simulated swarm under churn: ``python -m tests.churn --peers 64 --hours 6 --seed 1``.

Runs the very protocol code on the virtual clock while peers crash, freeze, lose their links or their disks and come
back, checks the design's invariants, and says what the churn cost. Exit code 1, and the command that replays it, when
one is violated; 2 for a mistake in the command, 130 after Ctrl-C.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import math
import multiprocessing
import random
import shlex
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Generator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import closing, nullcontext
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from bench.support.options import above_zero, at_least, output
from blake3 import blake3

from atoll import protocol
from atoll.early import INTERRUPTED
from atoll.node.islands.trainer.child import die_with_parent
from atoll.node.organiser.drafts.scaling import default_quorum
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import ManifestError, ResourceError
from atoll.protocol.base.rates import Caps
from atoll.protocol.codecs import kernels
from atoll.protocol.diloco.lowrank import largest_rank
from atoll.protocol.diloco.overlap import Merge
from atoll.protocol.rules.commits import contributed
from atoll.protocol.rules.manifest import Manifest, rounds_in_flight
from atoll.protocol.sim.loop import current_process

from .commands import add_faults, run_command
from .simulated import sizes
from .simulated.accounts import SAMPLE_EVERY, Accounts
from .simulated.archive import Archived, with_owner
from .simulated.faults import KINDS, NAMED, Chaos
from .simulated.lanes import staged_manifest
from .simulated.sizes import Sizes
from .simulated.steered import SCENES, Organiser, SteeredRun, steerable
from .simulated.swarm import Swarm, manifest
from .simulated.tickets import TicketSwarm, with_tickets

PARAMETERS, CHUNK = 128, 64
LEAST_PARAMS = 1 << 14
"""Of a model whose averaging is to take its time."""
STEP_TOKENS = 40
"""Of the simulated islands."""
POISONED = -10.0
"""With ``--robust``, the value towards which the last peer trains its weights. The others train towards 1."""
CALM = 6
"""Rounds without faults at the end, within which all must be together again and have contributed."""
MANY = 20
"""Seeds from which compiling the kernels pays, as a node does: they save a sixth, and give the same bits."""
DRAWN = {"quorum": 2, "silence": 5.0, "latency": 0.03, "every": None, "back": None}
"""Options that ``--vary`` draws from the seed, and their defaults without it."""


@dataclass
class Result:
    """What one seed came to. Shares are of peer-seconds: the time of all peers together, from start to end."""

    seed: int
    peers: int
    seconds: float
    settings: dict[str, Any] = field(default_factory=dict)
    """What ``--vary`` drew, and all else that shapes the run."""
    faults: dict[str, int] = field(default_factory=dict)
    goodput: float = 0.0
    """Time whose inner steps were averaged in a commit of the final chain, be it the first one after the time."""
    loss: dict[str, float] = field(default_factory=dict)
    """Where the rest went. down: crashed, without power, frozen. hung: its trainer hung, or was started again for
    that; only where it did. joining, leaseless: up, without samples. entering:
    paused for a call, averaging: for a round. forked: averaged on a fork that was left. dropped: trained, and dropped
    in going over to another head. crashed: trained, and gone with a process. pending: trained, and in no average, the
    first of the calm at the end included."""
    uptime: float = 0.0
    """Share of the time in which at least one peer trained."""
    in_round: float = 0.0
    """The same in which nobody did, and somebody was paused for a call or a round."""
    longest_pause: float = 0.0
    """The longest time for which nobody trained, seconds."""
    commits: int = 0
    paced: int = 0
    """Commits to which a slow member contributed."""
    lone: int = 0
    """Commits of a roster of one."""
    outer_steps: int = 0
    rosters: int = 0
    void: int = 0
    unsealed: int = 0
    """Times that a member gave up waiting for a seal."""
    resyncs: int = 0
    forks: list[int] = field(default_factory=list)
    """Commits of each fork that was left."""
    commit_seconds: dict[str, float] = field(default_factory=dict)
    """Time from one commit to the next: p50, p90, p99, max."""
    of_bound: float = 0.0
    """The largest share of what (v+1)(D+3T) and the inner steps allow that such a time took."""
    lost_units: int = 0
    """Sample units trained on and not averaged."""
    lost_leases: int = 0
    """Sample units leased and never trained on."""
    averaging: float = 0.0
    """Median time from a seal to its commit, as a share of the inner steps of a round."""
    joined: list[float] = field(default_factory=list)
    """Rounds from the start of each peer that came back with an empty disk to the first commit that it was in."""
    cpu_seconds: float = 0.0
    trace: str = ""
    violations: list[str] = field(default_factory=list)
    replay: str = ""
    code: str = ""
    """Which code it ran (:func:`code`)."""


def draw(args: argparse.Namespace, seed: int) -> dict[str, Any]:
    """The settings of a seed: as given, or with ``--vary`` drawn from it."""
    settings = {
        "peers": args.peers[0] + seed % (args.peers[1] - args.peers[0] + 1), "quorum": args.quorum,
        "silence": args.silence, "latency": args.latency, "inner_steps": args.inner_steps, "step_time": args.step_time,
        "uneven": 1.0, "grace": 0.25, "jitter": 0.0, "hidden": 0, "bandwidth": args.bandwidth, "every": args.every,
        "back": args.back, "codec": "int8", "overlap": args.overlap, "merge": args.merge,
        "fragments": args.fragments, "keep": args.keep, "by": "steps", "weights": "tokens", "average": "mean",
        "stale": "keep", "computing": args.computing,
    }  # fmt: skip
    length = args.inner_steps * args.step_time
    if args.vary:
        rng = random.Random(f"settings {seed}")
        settings |= {
            "quorum": rng.randint(1, max(settings["peers"] // 2, 1)), "silence": rng.choice([2.0, 5.0, 5.0, 5.0, 8.0]),
            "codec": rng.choice(["float32", "float32", "int8", "sparse"]),
            "latency": rng.choice([0.005, 0.03, 0.1]), "uneven": rng.choice([1.0, 1.5, 4.0]),
            "grace": rng.choice([0.0, 0.25, 0.5]), "jitter": rng.choice([0.0, 0.5, 1.0]),
            "hidden": rng.choice([0, 0, settings["peers"] // 3]),
            "every": rng.choice([1.0, 3.0, 10.0]) * length, "back": rng.choice([0.2, 1.0, 3.0]) * length,
        }  # fmt: skip
        if random.Random(f"codec {seed}").random() < 0.15:
            settings["codec"] = "lowrank"  # drawn by itself, so that the other settings of a seed are what they were
        if args.keep is None:
            settings["keep"] = rng.choice([0.0, 0.1, 0.3]) * length
        if args.overlap:
            settings["overlap"] = rng.randint(0, args.overlap)
            settings["merge"] = args.merge if settings["overlap"] else "carry"
        rules = random.Random(f"rules {seed}")
        settings |= {
            "by": rules.choice(["steps", "steps", "tokens", "time"]),
            "weights": rules.choice(["tokens", "tokens", "tokens2/steps", "equal"]),
            "average": rules.choice(["mean", "mean", "radial"]), "stale": rules.choice(["keep", "keep", "drop"]),
        }  # fmt: skip
        if settings["codec"] in ("sparse", "lowrank"):
            settings["average"] = "mean"  # what the judge knows of is what was to be sent, and the norm is another
        if several_in_flight(settings) or settings["merge"] == "overwrite":
            settings["by"] = "steps"  # the others are refused
        settings["every"] *= round_seconds(settings) / length  # as many faults in a round
        settings["computing"] *= random.Random(f"computing {seed}").choice([0.0, 0.1, 1.0])
    settings["quorum"] = min(settings["quorum"], settings["peers"], args.max_group)
    if args.robust:
        settings["robust"] = True
    if args.allowance:
        quorum = default_quorum(settings["peers"], args.max_group)
        settings |= {"robust": True, "allowance": args.allowance, "quorum": quorum}
    if args.check:
        settings |= {"robust": True, "check": True}
    if args.unequal:
        settings["pace"] = "majority"
    if args.stale and not (args.stale == "shorten" and several_in_flight(settings)):
        settings["stale"] = args.stale
    if settings["every"] is None:
        settings["every"] = 20 * length / settings["peers"]
    if args.archive:
        settings["archive"] = True
    if settings["keep"] is None:
        settings["keep"] = length / 4
    if settings["back"] is None:
        settings["back"] = 2 * length
    return settings


def draw_sizes(args: argparse.Namespace, settings: dict[str, Any], seed: int) -> Sizes | None:
    """What the links carry, where that is to take its time; written into the settings."""
    if args.averaging is None:
        return None
    codec = settings["codec"]
    if args.vary and settings["average"] == "mean":
        codec = sizes.PACKED.get(codec, codec)
    # Nobody waits for a slow download, so it must keep up with rounds by tokens, which are shorter.
    length = round_seconds(settings) if args.unequal else settings["inner_steps"] * settings["step_time"]
    drawn = sizes.draw(
        seed, codec, parameters=args.params, chunk=chunk_of(args.params), peers=settings["peers"],
        length=length, percent=args.averaging,
    )  # fmt: skip
    settings |= {"codec": codec, "bandwidth": min(drawn.bandwidths), "sizes": asdict(drawn)}
    return drawn


def chunk_of(parameters: int) -> int:
    """Elements of a chunk: two make the smallest model, larger ones have some 32."""
    return max(CHUNK, 1 << max(parameters // 32 - 1, 1).bit_length())


def makers(peers: int) -> int:
    """Where rounds are by tokens, so many peers make those of a round in a round's inner steps: half of all may be
    gone, and some without samples."""
    return max(peers // 4, 1)


def round_seconds(settings: dict[str, Any]) -> float:
    """What a round takes with nobody gone, without averaging."""
    seconds = settings["inner_steps"] * settings["step_time"]
    if settings["by"] == "tokens":
        seconds *= makers(settings["peers"]) / settings["peers"] * (1 + settings["uneven"]) / 2
    return float(seconds)


def several_in_flight(settings: dict[str, Any]) -> bool:
    """Whether rounds of several fragments may be in flight at once."""
    return rounds_in_flight(settings["overlap"], settings["fragments"], settings["inner_steps"]) > 1


def computing_seconds(settings: dict[str, Any]) -> float:
    """What a piece of work beside the event loop takes at most."""
    return float(settings["computing"] / 100 * settings["silence"])


def manifest_of(settings: dict[str, Any], max_group: int, seed: int, parameters: int) -> Manifest:
    """Of the run of a seed. Raises ManifestError where the settings contradict one another."""
    steps, peers = settings["inner_steps"], settings["peers"]
    rules = {
        "inner_steps": steps, "quorum": settings["quorum"], "max_group": max_group,
        "silence": settings["silence"], "first_lease": 8 * steps, "max_lease": 32 * steps, "weight_cap": 10**6,
        "grace": settings["grace"] if settings["by"] == "steps" else 0.0, "overlap": settings["overlap"],
        "merge": settings["merge"], "fragments": settings["fragments"], "by": settings["by"],
        "weights": settings["weights"], "average": settings["average"], "stale": settings["stale"],
    }  # fmt: skip
    if settings["by"] == "time":
        rules["every"] = max(steps * settings["step_time"], 1.0)
    elif settings["by"] == "tokens":
        rules["every"] = makers(peers) * steps * STEP_TOKENS
        rules["every"] = max(rules["every"], rules["quorum"] * settings["fragments"])
    rules["pace"] = settings.get("pace", "slowest")
    count = settings["fragments"]
    several = max(count, 3 if settings["average"] == "radial" else 1)
    codec: dict[str, Any] = {"name": settings["codec"]}
    factors = settings["codec"] == "lowrank"
    tensors = [[parameters * (i + 1) // several - parameters * i // several] for i in range(several)]
    chunk = chunk_of(parameters)
    state: dict[str, Any] = {"chunk": chunk, **({"layers": tensors} if several > 1 or factors else {})}
    if factors:
        # as square as can be, in one chunk, so that there are ranks to estimate
        widths = [min((n for n in range(1, m + 1) if m % n == 0), key=lambda n, m=m: n + m // n) for (m,) in tensors]
        state |= {"columns": widths, "chunk": 2 * chunk}
        codec["rank"] = largest_rank([(size // width, width) for (size,), width in zip(tensors, widths, strict=True)])
        if seed % 2 and not several_in_flight(settings):
            codec |= {"window": 3, "kept": 0.8}
    # As organisers are told to: with a whole Nesterov step for each of several groups the parameters diverge.
    groups = math.ceil(peers / max_group)
    outer = {"optimizer": "delayed-nesterov", "period": groups} if groups > 1 else {}
    if settings.get("robust"):
        rules["robust"], outer = True, {"group_scaling": True}
        rules["allowance"], rules["check"] = settings.get("allowance", 0), settings.get("check", False)
    return manifest(parameters=parameters, round=rules, outer=outer, state=state, codec=codec, budget={"rounds": 10**6})


def build(run: Manifest, settings: dict[str, Any], seed: int, links: Sizes | None) -> Swarm:
    """The swarm of a seed, with all its peers."""
    kind, run = (TicketSwarm, with_tickets(run)) if "expiry" in settings else (Swarm, run)
    swarm = kind(
        run, seed=seed, latency=settings["latency"], jitter=settings["jitter"], bandwidth=settings["bandwidth"],
        log=False, keep_every=settings["keep"], donors=links.donors if links is not None else None,
        window=links.window if links is not None else None,
        targets={f"p{settings['peers'] - 1}": POISONED} if settings.get("robust") else {},
    )  # fmt: skip
    if settings.get("archive") and not run.owner:
        swarm.manifest = with_owner(run)
    rng = random.Random(f"speeds {seed}")
    for index in range(settings["peers"]):
        name = f"p{index}"
        swarm.steps = {**swarm.steps, name: settings["step_time"] * rng.uniform(1, settings["uneven"])}
        link = {"upload": links.bandwidths[index], "download": links.bandwidths[index]} if links is not None else {}
        if links is not None and "pace" in settings:
            link["upload"], is_declared = sizes.uplinks(seed, links)[index]
            swarm.caps = {**swarm.caps, **({name: Caps(link["upload"])} if is_declared else {})}
        if isinstance(swarm, TicketSwarm):
            swarm.seat(name, swarm.issue(until=settings["expiry"] if index == 0 else None))
        swarm.add(name, reachable=index >= settings["hidden"], **link)
    return swarm


def take_time(accounts: Accounts, seed: int) -> None:
    """Let each piece of work beside the event loop take its time, of which the judge is told."""
    pace = random.Random(f"pace {seed}")

    def seconds(*_: object) -> float:
        drawn, process = pace.uniform(0.0, accounts.computing), current_process()
        assert process is not None
        name = process.name.partition("#")[0]  # it is named by host and incarnation
        if name in accounts.swarm.lives:  # the bootstrap peer of a run with tickets is not judged
            accounts.works(name, drawn)
        return drawn

    accounts.swarm.network.offload_seconds = seconds


def simulate(args: argparse.Namespace, seed: int) -> Result:
    """One seed, from start to end. What fails in it, be it a judge, is a violation, so that the seeds after it run."""
    began = time.process_time()
    result = Result(seed, 0, 0.0)
    try:
        result.settings = draw(args, seed)
        links = draw_sizes(args, result.settings, seed)
        with sizes.scaled(links.factor) if links is not None else nullcontext():
            (steer if args.changes else run)(args, result, links)
    except Exception as error:
        result.violations.append(f"the seed ended with {last_line(error)}")
    result.cpu_seconds = round(time.process_time() - began, 2)
    return result


def last_line(error: BaseException) -> str:
    """Of its traceback, and where that was."""
    at = traceback.extract_tb(error.__traceback__)[-1]
    return f"{traceback.format_exception_only(error)[-1].strip()} ({Path(at.filename).name}:{at.lineno})"


def run(args: argparse.Namespace, result: Result, links: Sizes | None) -> None:
    """Let the swarm of a seed live, and judge it."""
    seed, settings = result.seed, result.settings
    peers, length = settings["peers"], settings["inner_steps"] * settings["step_time"]
    seconds = args.rounds * round_seconds(settings) if args.rounds else args.hours * 3600
    seconds = SAMPLE_EVERY * math.ceil(seconds / SAMPLE_EVERY)  # else the accounts end before the last look
    if args.tickets:
        moments = random.Random(f"tickets {seed}")
        settings |= {key: round(seconds * moments.uniform(0.2, 0.6)) for key in ("expiry", "revocation")}
    swarm = build(manifest_of(settings, args.max_group, seed, args.params), settings, seed, links)
    result.peers, result.seconds, result.violations = peers, seconds, swarm.violations
    chaos = None
    if args.faults:
        chaos = Chaos(
            swarm, seed, every=settings["every"], back=(settings["back"] * 0.5, settings["back"] * 1.5),
            down=max(peers // 2, 1), kinds=tuple(args.faults), split=(3 * length, 15 * length),
        )  # fmt: skip
    inner = length * max(settings["uneven"], 1.0) * (1 + settings["grace"])
    accounts = Accounts(
        swarm, chaos, inner, fetching=links is not None, computing=computing_seconds(settings),
        makers=makers(peers) if settings["by"] == "tokens" else 1,
    )  # fmt: skip
    if accounts.computing:
        take_time(accounts, seed)
    quiet = CALM * inner + 5 * (7 * settings["silence"])
    if links is not None:
        # As many as may be gone at once fetch the state at once, of the same donors.
        quiet += links.rounds * inner * (1 + links.share) * max(peers // 2, 1)
    archived = Archived.under_churn(swarm, seed, seconds, length) if args.archive else None
    used = 0
    pending = 0
    dead = 0.0
    trained: dict[str, list[range]] = {}

    async def main() -> None:
        nonlocal used, pending, dead, trained
        if isinstance(swarm, TicketSwarm):
            swarm.returns_after = settings["back"]
            await asyncio.gather(
                accounts.watch(seconds), swarm.end_two_tickets(settings["expiry"], settings["revocation"])
            )
        else:
            await accounts.watch(seconds)
        islands = [life.island for lives in swarm.lives.values() for life in lives if life.island is not None]
        used = sum(len(span) for island in islands for span in island.used)
        pending = round(sum(swarm.pending(lives[-1]) for lives in swarm.lives.values() if lives[-1].ended is None))
        dead = sum(swarm.pending(life) for lives in swarm.lives.values() for life in lives if life.ended is not None)
        dead += accounts.excused
        if settings["fragments"] == 1:
            trained = {
                name: list(lives[-1].island.pending) for name, lives in swarm.lives.items()
                if lives[-1].ended is None and lives[-1].island is not None
            }  # fmt: skip
        if chaos is not None:
            chaos.stop()
        swarm.violations += await calm(accounts, seconds, inner, quiet)
        if archived is not None:
            swarm.violations += await archived.judge()
            swarm.violations += await archived.exodus(quiet)
        swarm.violations += await swarm.shut_down(20 * settings["silence"])

    try:
        swarm.network.run(main())
    except Exception as error:
        swarm.violations.append(f"the run ended with {last_line(error)}")
    result.trace = swarm.network.trace.hexdigest()
    swarm.check_samples()
    if isinstance(swarm, TicketSwarm) and sorted(swarm.refusals) != [("p0", "expired"), ("p1", "revoked")]:
        swarm.violations.append(f"the ticket of p0 expired and that of p1 was revoked; refused were {swarm.refusals}")
    swarm.violations += accounts.check_progress(seconds)
    after = accounts.averaged_after(seconds, trained)
    conclude(result, accounts, seconds, used, pending - after, after)
    excused = round(dead + accounts.forked_units() + accounts.waited_units()) + accounts.rounded() + 1
    if result.lost_units > excused:
        swarm.violations.append(
            f"{result.lost_units} units that were trained on are lost; deaths, changes of head and what peers said "
            f"that they dropped account for {excused} at most"
        )
    result.averaging = round(accounts.averaging() / length, 3)
    result.joined = [round(rounds, 1) for rounds in accounts.joined(length)]


def steer(args: argparse.Namespace, result: Result, links: Sizes | None) -> None:
    """Let the owner change the run of a seed while faults strike, and judge every phase.

    Such a run is short, so faults strike twice as often. Every fifth seed has two stages,
    and every third admits its peers by ticket.
    """
    seed, settings = result.seed, result.settings
    length, rng = round_seconds(settings), random.Random(f"changes {seed}")
    first = manifest_of(settings, args.max_group, seed, args.params)
    if seed % 5 == 4:
        first, length = staged_manifest(2, rounds=10**6, quorum=1), 8.0
        settings |= {
            "stages": 2,
            "peers": max(settings["peers"], 5),
            "hidden": 0,
            "keep": length / 4,
            "every": 3 * length,
        }
    settings |= {"tickets": args.tickets or seed % 3 == 2, "scenes": rng.choices(SCENES, k=args.changes)}
    steered = SteeredRun(
        steerable(first, admit="ticket" if settings["tickets"] else "open"), seed=seed, latency=settings["latency"],
        jitter=settings["jitter"], bandwidth=settings["bandwidth"], keep_every=settings["keep"],
        steps={f"p{n}": settings["step_time"] * rng.uniform(1, settings["uneven"]) for n in range(settings["peers"])},
    )  # fmt: skip
    result.peers, result.violations = settings["peers"], steered.violations
    steered.add("archive")
    for index in range(result.peers):
        steered.add(f"p{index}", reachable=index >= settings["hidden"])
    chaos = Chaos(
        steered, seed, every=settings["every"] / 2 if args.faults else 1e12, kinds=tuple(args.faults),
        back=(settings["back"] * 0.5, settings["back"] * 1.5), down=max(result.peers // 2, 1),
        split=(3 * length, 15 * length),
    )  # fmt: skip

    async def main() -> None:
        organiser = Organiser(steered, seed, length)
        for scene in settings["scenes"]:
            await organiser.play(scene)
        await asyncio.sleep(2 * length)
        chaos.stop()
        await organiser.settle()
        steered.check()
        result.outer_steps, result.seconds = steered.outer_step(), steered.network.loop.time()

    steered.network.run(main())
    result.faults = dict(Counter(strike.kind for strike in chaos.log))
    result.trace = steered.network.trace.hexdigest()


async def calm(accounts: Accounts, since: float, look: float, limit: float) -> list[str]:
    """Wait until all are together and have contributed since then, twice in a row, ``look`` virtual seconds apart; at
    most ``limit`` seconds. Returns what is missing then, as sentences."""
    loop = asyncio.get_running_loop()
    ends, good = loop.time() + limit, 0
    while True:
        await asyncio.sleep(min(look, max(ends - loop.time(), 0)))
        missing = accounts.check_together(since + 1) + accounts.check_everyone_contributes(since)
        good = 0 if missing else good + 1
        if good == 2 or loop.time() >= ends:
            return missing


def conclude(result: Result, accounts: Accounts, seconds: float, used: int, pending: int, after: int) -> None:
    """Fill in the figures. Units trained on in the time: all; those that nobody ever averaged; those that the first
    commit after it averages, since a time that ends in the middle of a round has lost nothing by that."""
    swarm, states = accounts.swarm, accounts.states
    looks = max(states.total(), 1)
    units = accounts.committed_units(seconds) + after
    for strike in accounts.chaos.log if accounts.chaos is not None else []:
        result.faults[strike.kind] = result.faults.get(strike.kind, 0) + 1
    result.lost_units = used - units - pending
    training = states["training"] / looks
    share = training / max(used, 1)  # of the time, for each unit trained on
    result.goodput = round(units * share, 4)
    forks = accounts.forks()
    left = sum(
        len(piece) * swarm.share(commit.body)
        for fork in forks for commit in fork for _, units in swarm.brought(commit) for piece in units
    )  # fmt: skip
    forked = min(result.lost_units, round(left))
    dropped = min(accounts.dropped, result.lost_units - forked)
    result.loss = {kind: states[kind] / looks for kind in ("down", "joining", "leaseless", "entering", "averaging")}
    if states["hung"]:
        result.loss["hung"] = states["hung"] / looks
    result.loss |= {
        "forked": forked * share, "dropped": dropped * share,
        "crashed": (result.lost_units - forked - dropped) * share, "pending": pending * share,
    }  # fmt: skip
    result.loss = {kind: round(value, 4) for kind, value in result.loss.items()}
    result.uptime = round(accounts.trained / max(accounts.samples, 1), 4)
    result.in_round = round(accounts.in_round / max(accounts.samples, 1), 4)
    result.longest_pause = accounts.longest * SAMPLE_EVERY
    result.commits = len(swarm.commits)
    result.paced = sum(
        any(shares[member] for member in body.seal.slow)
        for body in (commit.body for commit in swarm.commits.values())
        for shares in [contributed(body.seal, body.chunks, swarm.layout)]
    )
    result.lone = sum(len(commit.body.seal.members) == 1 for commit in swarm.commits.values())
    result.outer_steps = max((commit.body.outer_step for commit in swarm.commits.values()), default=0)
    result.rosters = len(accounts.seals)
    voids = [roster for at, roster in accounts.voids if at < swarm.leaving_since]
    result.void = sum(map(bool, voids))
    result.unsealed = len(voids) - result.void
    result.resyncs = accounts.resyncs.total()
    result.forks = [len(fork) for fork in forks]
    gaps = accounts.gaps(seconds)
    times = sorted(gap for _, gap, _ in gaps)
    if times:
        for name, part in (("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0)):
            result.commit_seconds[name] = round(times[min(int(part * len(times)), len(times) - 1)], 3)
        result.of_bound = round(max(*(gap / allowed for _, gap, allowed in gaps), accounts.stalls(seconds)[1]), 3)
    result.lost_leases, complaints = accounts.lost_leases()
    swarm.violations += complaints


def describe(result: Result) -> str:
    if scenes := result.settings.get("scenes"):
        return (
            f"seed {result.seed}, {result.peers} peers: changes {', '.join(scenes)}; {sum(result.faults.values())} "
            f"faults, {result.outer_steps} outer steps; {result.cpu_seconds:g} s of CPU"
        )
    waits = ", ".join(f"{name} {value:g} s" for name, value in result.commit_seconds.items())
    loss = ", ".join(f"{kind} {value:.1%}" for kind, value in result.loss.items())
    took = f"averaging takes {result.averaging:.0%} of the inner steps; " if "sizes" in result.settings else ""
    if result.paced:
        took += f"{result.paced} commits with slow members; "
    if result.joined:
        took += f"in a commit {', '.join(f'{rounds:g}' for rounds in result.joined)} rounds after an empty disk; "
    return (
        f"seed {result.seed}, {result.peers} peers: goodput {result.goodput:.1%} ({loss}), uptime {result.uptime:.1%}, "
        f"all paused for a round {result.in_round:.1%}, for {result.longest_pause:g} s at most; "
        f"{sum(result.faults.values())} faults, {result.outer_steps} outer steps, {result.commits} commits "
        f"({result.lone} lone) of {result.rosters} rosters, {result.void} void, {result.unsealed} without a seal; "
        f"{len(result.forks)} forks of {sum(result.forks)} commits, {result.resyncs} re-synchronised; "
        f"{result.lost_units} units and {result.lost_leases} leased ones lost; "
        f"between commits {waits}, {result.of_bound:.0%} of the bound; {took}{result.cpu_seconds:g} s of CPU"
    )


def span(text: str) -> tuple[int, int]:
    """``A..B`` or ``A``, as numbers."""
    first, dots, last = text.partition("..")
    low, high = int(first), int(last if dots else first)
    if low > high:
        raise ValueError(text)
    return low, high


def numbers(text: str) -> list[int]:
    """``A..B,C,…`` as numbers, each once."""
    return list(dict.fromkeys(seed for low, high in map(span, text.split(",")) for seed in range(low, high + 1)))


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.churn", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,  # replay knows options by their whole names
    )  # fmt: skip
    parser.add_argument("--peers", type=span, default=(8, 8), metavar="N|A..B", help="by seed in turn, when a range")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--hours", type=above_zero, default=0.5, help="virtual hours")
    length.add_argument("--rounds", type=at_least(1), help="instead of hours: about as long as so many rounds take")
    seeds = parser.add_mutually_exclusive_group()
    seeds.add_argument("--seed", type=int, default=0)
    seeds.add_argument("--seeds", type=numbers, metavar="A..B,C", help="many seeds, instead of --seed")
    add_faults(parser, KINDS, NAMED)
    parser.add_argument(
        "--every", type=above_zero, help="mean seconds between two faults [default: one in 20 rounds for each peer]"
    )
    parser.add_argument(
        "--back", type=at_least(0, float), help="mean seconds until a fault is undone [default: two rounds]"
    )
    parser.add_argument("--inner-steps", type=at_least(1), default=20)
    parser.add_argument(
        "--overlap",
        type=at_least(0),
        default=0,
        help="inner steps made while a round is in flight; with --vary up to so many",
    )
    parser.add_argument("--merge", choices=[str(rule) for rule in Merge], default="carry", help="what becomes of them")
    parser.add_argument("--fragments", type=at_least(1), default=1, help="that the model is cut into")
    parser.add_argument("--step-time", type=above_zero, default=1.0, help="virtual seconds of an inner step")
    parser.add_argument(
        "--keep", type=at_least(0, float),
        help="seconds between two savings of uncommitted inner steps, 0 for never [default: a quarter of a round's]",
    )  # fmt: skip
    parser.add_argument("--quorum", type=at_least(1))
    parser.add_argument(
        "--archive", action="store_true",
        help="add an archive that anchors and crashes; at the end every node loses its disk, and continues from it",
    )  # fmt: skip
    parser.add_argument("--max-group", type=at_least(1), default=64)
    parser.add_argument("--silence", type=above_zero, help="T, seconds")
    parser.add_argument("--latency", type=at_least(0, float), help="seconds one way")
    parser.add_argument(
        "--bandwidth",
        type=above_zero,
        default=float("inf"),
        help="bytes per second, up and down, of each peer [no limit]",
    )
    parser.add_argument(
        "--computing", type=at_least(0, float), default=0.0, metavar="N",
        help="percent of T that each piece of work beside the event loop takes at most; with --vary less, by the seed",
    )  # fmt: skip
    parser.add_argument("--stale", choices=["keep", "shorten", "drop"],
                        help="what becomes of what has missed rounds, whatever --vary draws")  # fmt: skip
    parser.add_argument(
        "--robust", action="store_true", help="use robust merging and group scaling, and let one peer send bad updates"
    )
    parser.add_argument("--allowance", type=at_least(1), help="--robust with this allowance and a majority quorum")
    parser.add_argument("--check", action="store_true", help="--robust, and members check the reducers")
    parser.add_argument("--params", type=at_least(1), default=PARAMETERS, help="parameters of the model")
    parser.add_argument(
        "--averaging", type=span, metavar="N|A..B",
        help="percent of the inner steps that averaging takes over the slowest links, by the seed; sets the bandwidth",
    )  # fmt: skip
    parser.add_argument(
        "--unequal", action="store_true",
        help="let rounds follow the faster majority; with --averaging, a third of the peers get uplinks 4.5 to 15 "
        "times slower than the others', which half of them declare",
    )  # fmt: skip
    parser.add_argument(
        "--vary", action="store_true", help="draw quorum, T, latency, speeds, NAT and the faults' pace from the seed"
    )
    parser.add_argument(
        "--json", type=output, metavar="FILE",
        help="write the results here, a line a seed; with --seeds, those that are there already are not run again, if "
        "the code was the same",
    )  # fmt: skip
    parser.add_argument(
        "--tickets", action="store_true",
        help="admit peers by ticket; one ticket expires, one is revoked, and their peers return with new ones",
    )  # fmt: skip
    parser.add_argument(
        "--changes",
        type=at_least(0),
        default=0,
        metavar="N",
        help="instead of hours: until the owner has changed the run so many times; adds an archive",
    )
    parser.add_argument("--jobs", type=at_least(1), default=1, metavar="N", help="processes that share the seeds [1]")
    args = parser.parse_args(arguments)
    if args.averaging is not None and (args.averaging[0] < 1 or args.params < LEAST_PARAMS):
        parser.error(
            f"--averaging is 1 % or more, of a model of {LEAST_PARAMS} --params or more: of a smaller one, links carry "
            "words about rounds more than parameters"
        )
    if args.tickets and args.peers[0] < 2:
        parser.error("--tickets needs 2 or more --peers")
    if args.peers[0] < 1:
        parser.error("--peers is 1 or more")
    if args.quorum is not None and args.quorum > min(args.peers[0], args.max_group):
        parser.error(f"--quorum {args.quorum} is more than --peers or --max-group: no round could be made")
    for name, default in DRAWN.items():
        if getattr(args, name) is None:
            setattr(args, name, default)
        elif args.vary:
            parser.error(f"--vary draws --{name} from the seed; leave one of them out")
    for seed in args.seeds or [args.seed]:
        try:
            settings = draw(args, seed)
            draw_sizes(args, settings, seed)  # It may choose another codec.
            manifest_of(settings, args.max_group, seed, args.params)
        except (ManifestError, ValueError) as error:
            parser.error(f"with seed {seed} these options make no run: {error}")
    return args


def code() -> str:
    """A short hash of what a result follows from beside its command: the protocol, the simulation and this file."""
    here = Path(__file__).parent
    roots = Path(protocol.__file__).parent, here / "simulated"
    files = [(root, path) for root in roots for path in root.rglob("*.py") if not path.name.startswith("test_")]
    found = [(root.name, path.relative_to(root), path) for root, path in files]
    hasher = blake3()
    for root, name, path in [*sorted(found), ("", Path("churn.py"), here / "churn.py")]:
        data = path.read_bytes()
        hasher.update(f"{root}/{name.as_posix()} {len(data)}\n".encode() + data)
    return hasher.hexdigest()[:12]


def results(args: argparse.Namespace, seeds: Sequence[int]) -> Generator[Result]:
    """Of each seed, as they come; of fewer, where a process that runs them is killed."""
    compiled = len(seeds) >= MANY
    if args.jobs == 1 or len(seeds) < 2:
        if compiled:
            kernels.warm_up()
        yield from (simulate(args, seed) for seed in seeds)
        return
    # Begun anew, not forked: numerical libraries may have threads here.
    context = multiprocessing.get_context("spawn")
    others = set(multiprocessing.active_children())
    pool = ProcessPoolExecutor(min(args.jobs, len(seeds)), context, begin_worker, (compiled,))
    try:
        for future in as_completed([pool.submit(simulate, args, seed) for seed in seeds]):
            yield future.result()
    except BrokenProcessPool:
        pass  # main says which seeds are missing
    finally:
        for worker in set(multiprocessing.active_children()) - others:
            worker.kill()  # the pool would wait for the seeds that it has handed out, minutes each with 64 peers
        pool.shutdown(cancel_futures=True)


def read_rows(path: Path) -> list[dict[str, Any]]:
    """The results in a file, without a last one that was cut off while it was written.

    Raises ValueError when it holds anything else."""
    *lines, last = path.read_text().split("\n")
    rows = [json.loads(line) for line in lines]
    try:
        rows.append(json.loads(last))
    except ValueError:
        if not last.startswith('{"seed": '[: len(last)]):
            raise
    if not all(isinstance(row, dict) and isinstance(row.get("replay"), str) for row in rows):
        raise ValueError("a line is of no seed")
    return rows


def take_up(path: Path, wanted: set[str] | None, version: str) -> list[dict[str, Any]]:
    """Make a file ready to be added to; the rows in it that the ``wanted`` commands gave with this version of the code.

    wanted: None where the file is to hold one run alone. Raises ValueError, with what to do, rather than lose anything.
    """
    try:
        lines = read_rows(path) if path.is_file() else []
    except ValueError as error:
        raise ValueError(f"{path} holds something else than results ({error}); name another file") from None
    if wanted is None or not lines:
        if len(lines) > 1:
            raise ValueError(f"{path} holds several runs, and --seed writes one alone; add to them with --seeds")
        path.write_text("")
        return []
    kept = [row for row in lines if row["replay"] not in wanted or row.get("code") == version]
    rows = [row for row in kept if row["replay"] in wanted]
    print(f"{len(rows)} of {len(wanted)} seeds are in {path} already", flush=True)
    if len(kept) < len(lines):
        print(f"{len(lines) - len(kept)} rows there are of other code, and replaced", flush=True)
    replace_file(path, "".join(json.dumps(row) + "\n" for row in kept).encode())
    return rows


def tell(result: Result, path: Path | None) -> None:
    """Add what a seed came to to the file, and print it. Raises ResourceError when the file does not take it."""
    try:
        if path is not None:
            with path.open("a") as file:
                file.write(json.dumps(plain(asdict(result)), allow_nan=False) + "\n")
    except OSError as error:
        raise ResourceError(f"cannot write to {path}: {error.strerror}; make room, or name another file") from None
    finally:
        print(describe(result), flush=True)
        for violation in result.violations[:10]:
            print(f"  VIOLATED: {violation}")
        if result.violations:
            print(f"  replay: {result.replay}", flush=True)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds; returns the exit code."""
    args = parse(arguments)
    given = list(sys.argv[1:] if arguments is None else arguments)
    seeds, version = args.seeds or [args.seed], code()
    rows: list[dict[str, Any]] = []
    if args.json is not None:
        try:
            rows = take_up(args.json, {replay(given, seed) for seed in seeds} if args.seeds else None, version)
        except (ValueError, OSError, ResourceError) as error:
            print(error, file=sys.stderr)
            return 2
    done = {row["seed"] for row in rows}
    try:
        with closing(results(args, [seed for seed in seeds if seed not in done])) as coming:
            for result in coming:
                result.replay, result.code = replay(given, result.seed), version
                rows.append(asdict(result))
                tell(result, args.json)
    except KeyboardInterrupt:
        again = "; the same command goes on with the others" if args.json is not None and args.seeds else ""
        print(f"interrupted after {len(rows)} of {len(seeds)} seeds{again}")
        return INTERRUPTED
    except ResourceError as error:
        print(error, file=sys.stderr)
        return 2
    bad = sorted(row["seed"] for row in rows if row["violations"])
    if len(rows) > 1:
        mean = sum(row["goodput"] for row in rows) / len(rows)
        cpu = sum(row["cpu_seconds"] for row in rows) / len(rows)
        goodput = "" if args.changes else f"mean goodput {mean:.1%}, "
        print(f"{len(rows)} seeds, {goodput}{cpu:.2f} s of CPU each, {len(bad)} with violations {bad}")
    missing = sorted({*seeds} - {row["seed"] for row in rows})
    if missing:
        print(f"a process was killed, maybe for its memory; missing: --seeds {','.join(map(str, missing))}")
    return 1 if bad or missing else 0


def plain(row: dict[str, Any]) -> dict[str, Any]:
    """As JSON has it: there is no infinity, so what has no limit is null."""
    limits = {key: None if value == float("inf") else value for key, value in row["settings"].items()}
    return {**row, "settings": limits}


def replay(given: list[str], seed: int) -> str:
    """The command that runs one seed again, to be pasted into a shell; ``--json`` goes on by it."""
    own, kept, skip = ("--seed", "--seeds", "--json", "--jobs"), [], False
    for word in given:
        if skip or word in own:
            skip = not skip
        elif not word.startswith(tuple(f"{name}=" for name in own)):
            kept.append(word)
    return shlex.join(["python", "-m", "tests.churn", *kept, "--seed", str(seed)])


def begin_worker(compiled: bool) -> None:
    """In each process that shares the seeds: it ends with this one, however that ends."""
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if compiled:
        kernels.warm_up()
    collect_rarely()


def collect_rarely() -> None:
    """A seed makes few cycles and many objects that live to its end: looking through them again and again costs 5 %."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)


if __name__ == "__main__":
    collect_rarely()
    run_command(main)
