"""Makes the manifest of a seed: that of a new run, or with ``--unplanned`` one that has only the named features."""

import math
from functools import lru_cache
from typing import Any

from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.codecs.sparse import STRETCH
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.diloco.lowrank import largest_rank
from atoll.protocol.rules.manifest import Manifest

from ..simulated.ideal import STEP_TOKENS
from ..simulated.swarm import manifest, start_params
from .homes import DOWNLINK, RELAY
from .settings import MAX_GROUP, chunk_of, makers, several_in_flight

BATCH = 4
"""The sample units in an inner step of a simulated island."""
ROUNDS = 10**5
"""The rounds in the budget of a new run, which no simulation reaches."""
CHUNKS, SMALL_CHUNK = 16, 256
"""A real fragment has 128 to 256 chunks. With fewer, a transfer takes one chunk's time longer, here 6 %."""
FIXED = ("quorum", "max_group", "silence", "overlap", "fragments", "merge", "stale", "allowance")
"""The options that fix a field of ``[round]`` in a new run, as ``--set`` would."""


def manifest_of(args, settings, seed) -> Manifest:
    """Return the unsigned manifest of a seed. Raises :class:`AtollError` if the options contradict each other."""
    if args.unplanned:
        return unplanned_run(settings, args.max_group or MAX_GROUP, seed, args.params)
    run = new_run(**host_options(args, settings))
    if run.stages.count > 1:
        raise ManifestError("a new run is simulated without stages; `python -m bench.stages churn` has them")
    if run.access.admit != ("ticket" if args.tickets else "open"):
        raise ManifestError("the peers are admitted freely, or with --tickets; leave out access.admit")
    settings |= {
        key: value for key, value in run.round.model_dump().items() if key in settings.keys() - {"every", "pace"}
    }
    settings["codec"] = run.codec.name
    return run


def host_options(args, settings) -> dict[str, Any]:
    """Return the options with which ``atoll host`` plans the simulated model on the simulated machines."""
    width = 1 << max(round(math.log2(args.params / 128) / 2), 3)
    # The preset has 256 tokens and four layers. The feed-forward width makes up the number of parameters.
    ffn = max(round((args.params - 521 * width - 16 * width**2) / (12 * width)), 1)
    model = {"width": width, "heads": 2, "kv_heads": 2, "ffn": ffn}
    words = [f"model.{key}={value}" for key, value in model.items()] + [f"state.chunk={chunk_of(args.params)}"]
    words += [f"round.{key}={getattr(args, key)}" for key in FIXED if getattr(args, key) is not None]
    bits = round(8 * settings["bandwidth"])
    return {
        "preset": "tiny",
        "data": ("private",),
        "context": STEP_TOKENS // BATCH,
        "batch": BATCH,
        "inner_steps": settings["inner_steps"],
        "step_time": f"{settings['step_time']}s",
        "tokens": ROUNDS * settings["planned"] * settings["inner_steps"] * STEP_TOKENS,
        "nodes": settings["planned"],
        "up": f"{bits}bit",
        "down": f"{DOWNLINK * bits}bit",
        "relay_rate": f"{RELAY * bits}bit",
        "admit": "ticket" if args.tickets else "open",
        "settings": (*words, *args.set),
    }


@lru_cache(maxsize=256)
def new_run(**options) -> Manifest:
    """Plan a run as ``atoll host`` does. Only the initial weights are replaced, by those of the simulated islands."""
    options = {name: list(value) if isinstance(value, tuple) else value for name, value in options.items()}
    run = make_draft(plan_for_host(PlanRequest.read(options)).draft(), options["preset"]).manifest
    return _with_simulated_weights(run)


def shrunk(run: Manifest) -> Manifest:
    """Return a run with the same rules for a model that is cheap to simulate, with :data:`CHUNKS` in a fragment."""
    chunk, fragments = STRETCH if run.codec.name == "sparse" else SMALL_CHUNK, run.round.fragments
    layers = [[CHUNKS * chunk]] * fragments if fragments > 1 else []
    state = {"parameters": fragments * CHUNKS * chunk, "chunk": chunk, "layers": layers, "buffers": 0}
    state["selective"] = [
        [bound * state["parameters"] // run.state.parameters for bound in bounds] for bounds in run.state.selective
    ]
    return _with_simulated_weights(run.replace(state=state))


def _with_simulated_weights(run: Manifest) -> Manifest:
    digest = GlobalState.fresh(run.layout, start_params(run.state.parameters)).digest()
    return run.replace(state={"theta0": digest.hex()})


def unplanned_run(settings: dict[str, Any], max_group: int, seed: int, parameters: int) -> Manifest:
    """Return a manifest with exactly these settings."""
    steps, peers = settings["inner_steps"], settings["peers"]
    rules = {
        "inner_steps": steps,
        "quorum": settings["quorum"],
        "max_group": max_group,
        "silence": settings["silence"],
        "first_lease": 8 * steps,
        "max_lease": 32 * steps,
        "weight_cap": 10**6,
        "grace": settings["grace"] if settings["by"] == "steps" else 0.0,
        "overlap": settings["overlap"],
        "merge": settings["merge"],
        "fragments": settings["fragments"],
        "by": settings["by"],
        "weights": settings["weights"],
        "average": settings["average"],
        "stale": settings["stale"],
    }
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
        # Each matrix is nearly square and fits in one chunk, so that there are ranks to estimate.
        widths = [min((n for n in range(1, m + 1) if m % n == 0), key=lambda n, m=m: n + m // n) for (m,) in tensors]
        state |= {"columns": widths, "chunk": 2 * chunk}
        codec["rank"] = largest_rank([(size // width, width) for (size,), width in zip(tensors, widths, strict=True)])
        if seed % 2 and not several_in_flight(settings):
            codec |= {"window": 3, "kept": 0.8}
    # With a whole Nesterov step for each of several groups, the weights would diverge.
    groups = math.ceil(peers / max_group)
    outer = {"optimizer": "delayed-nesterov", "period": groups} if groups > 1 else {}
    if settings.get("robust"):
        rules["robust"], outer = True, {"group_scaling": True}
        rules["allowance"] = settings.get("allowance", 1)
    return manifest(parameters=parameters, round=rules, outer=outer, state=state, codec=codec, budget={"rounds": 10**6})
