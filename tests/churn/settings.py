"""Draws the settings of a seed from the command's options."""

import argparse
import random
from dataclasses import asdict
from typing import Any

from atoll.organiser.drafts.scaling import default_quorum
from atoll.protocol.rules.tables.round_section import rounds_in_flight

from ..simulated import sizes
from ..simulated.liars import EVASIONS, LIES, RIDES
from ..simulated.sizes import Sizes
from .homes import draw_home

MAX_GROUP = 64
"""The default ``round.max_group`` with ``--unplanned``."""
CHUNK = 64
"""The fewest elements in a chunk."""
CONDUCTS = (*LIES, *EVASIONS, *RIDES)
SOME = "some"


def conduct_of(args: argparse.Namespace, seed: int) -> str | None:
    """Return how the last peer of a seed cheats, or None if it is honest."""
    if args.dishonest != SOME:
        return args.dishonest
    return None if seed % 4 else CONDUCTS[seed // 4 % len(CONDUCTS)]


def draw(args: argparse.Namespace, seed: int) -> dict[str, Any]:
    """Return the settings of a seed. A new run takes its rules from the planner, and ignores those drawn here."""
    settings = {
        "peers": args.peers[0] + seed % (args.peers[1] - args.peers[0] + 1),
        "quorum": args.quorum or 2,
        "silence": args.silence or 5.0,
        "latency": args.latency,
        "inner_steps": args.inner_steps,
        "step_time": args.step_time,
        "uneven": 1.0,
        "grace": 0.25,
        "jitter": 0.0,
        "hidden": 0,
        "bandwidth": args.bandwidth,
        "every": args.every,
        "back": args.back,
        "codec": "int8",
        "overlap": args.overlap or 0,
        "merge": args.merge or "carry",
        "fragments": args.fragments or 1,
        "keep": args.keep,
        "by": "steps",
        "weights": "tokens",
        "average": "mean",
        "stale": "keep",
        "computing": args.computing,
    }
    length = args.inner_steps * args.step_time
    if args.vary:
        rng = random.Random(f"settings {seed}")
        settings |= {
            "quorum": rng.randint(1, max(settings["peers"] // 2, 1)),
            "silence": rng.choice([2.0, 5.0, 5.0, 5.0, 8.0]),
            "codec": rng.choice(["float32", "float32", "int8", "sparse"]),
            "latency": rng.choice([0.005, 0.03, 0.1]),
            "uneven": rng.choice([1.0, 1.5, 4.0]),
            "grace": rng.choice([0.0, 0.25, 0.5]),
            "jitter": rng.choice([0.0, 0.5, 1.0]),
            "hidden": rng.choice([0, 0, settings["peers"] // 3]),
            "every": rng.choice([1.0, 3.0, 10.0]) * length,
            "back": rng.choice([0.2, 1.0, 3.0]) * length,
        }
        if random.Random(f"codec {seed}").random() < 0.15:
            settings["codec"] = "lowrank"  # A generator of its own keeps the seed's other settings.
        if args.keep is None:
            settings["keep"] = rng.choice([0.0, 0.1, 0.3]) * length
        if args.overlap:
            settings["overlap"] = rng.randint(0, args.overlap)
            settings["merge"] = settings["merge"] if settings["overlap"] else "carry"
        rules = random.Random(f"rules {seed}")
        settings |= {
            "by": rules.choice(["steps", "steps", "tokens", "time"]),
            "weights": rules.choice(["tokens", "tokens", "tokens2/steps", "equal"]),
            "average": rules.choice(["mean", "mean", "radial"]),
            "stale": rules.choice(["keep", "keep", "drop"]),
        }
        if settings["codec"] in ("sparse", "lowrank"):
            settings["average"] = "mean"  # The checks know only the norms before compression.
        if several_in_flight(settings) or not args.unplanned:
            settings["by"] = "steps"  # A manifest refuses the others with these, and a plan chooses for itself.
        settings["every"] *= round_seconds(settings) / length  # This keeps the number of faults in a round.
        settings["computing"] *= random.Random(f"computing {seed}").choice([0.0, 0.1, 1.0])
    settings["quorum"] = min(settings["quorum"], settings["peers"], args.max_group or MAX_GROUP)
    if args.robust:
        settings["robust"] = True
    if args.allowance:
        quorum = default_quorum(settings["peers"], args.max_group or MAX_GROUP)
        settings |= {"robust": True, "allowance": args.allowance, "quorum": quorum}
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
    return settings | (draw_home(args, settings, seed) if args.swarm == "home" else {})


def draw_sizes(args: argparse.Namespace, settings: dict[str, Any], seed: int) -> Sizes | None:
    """Return the links of a plain swarm with ``--averaging``, and add them to the settings."""
    if args.averaging is None or args.swarm == "home":
        return None
    codec = settings["codec"]
    if args.vary and settings["average"] == "mean":
        codec = sizes.PACKED.get(codec, codec)
    # Nobody waits for a slow download, so it must keep up with rounds by tokens, which are shorter.
    length = round_seconds(settings) if args.unequal else settings["inner_steps"] * settings["step_time"]
    drawn = sizes.draw(
        seed,
        codec,
        parameters=args.params,
        chunk=chunk_of(args.params),
        peers=settings["peers"],
        length=length,
        percent=args.averaging,
    )
    settings |= {"codec": codec, "bandwidth": min(drawn.bandwidths), "sizes": asdict(drawn)}
    return drawn


def chunk_of(parameters: int) -> int:
    """Return the elements in a chunk. The smallest model has two chunks, and large ones about 16."""
    return max(CHUNK, 1 << max(parameters // 16 - 1, 1).bit_length())


def makers(peers: int) -> int:
    """Return how many peers train the tokens of a round in H steps. Half of all may be away, and some lack samples."""
    return max(peers // 4, 1)


def round_seconds(settings: dict[str, Any]) -> float:
    """Return the seconds of training in a round without faults."""
    seconds = settings["inner_steps"] * settings["step_time"]
    if settings["by"] == "tokens" and "planned" not in settings:
        seconds *= makers(settings["peers"]) / settings["peers"] * (1 + settings["uneven"]) / 2
    return float(seconds)


def several_in_flight(settings: dict[str, Any]) -> bool:
    """Return whether rounds of several fragments may be in flight at once."""
    return rounds_in_flight(settings["overlap"], settings["fragments"], settings["inner_steps"]) > 1


def computing_seconds(settings: dict[str, Any]) -> float:
    """Return the most seconds that an offloaded call takes."""
    return float(settings["computing"] / 100 * settings["silence"])
