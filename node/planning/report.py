"""Presents a prediction as text, as JSON and as a plot."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from atoll.node.monitor.console import several
from atoll.node.organiser.drafts import scaling
from atoll.protocol.archive.quota import checkpoints_within, kept_steps, wanted_budget
from atoll.protocol.base.units import format_rate, human_bytes
from atoll.protocol.rules.counting.work import OPEN_SPEED
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.pace import acceptable
from atoll.protocol.wire.ticket import MAX_GRANT, MAX_SPEED

from .prediction import Job, Needs, Prediction, reachable_mfu
from .search import TARGET, bottleneck, curve, fits_in
from .units import count, duration

FEW_ROUNDS = 40
"""With fewer outer steps, the outer momentum and the averaging have too little time to pay off."""
LARGE_BATCH = 4
"""A batch of all nodes that exceeds the one for the token budget by more than this factor brings a warning."""
BAR = 40
"""The width of a full bar in characters."""


def _finite(seconds: float) -> float | None:
    return round(seconds, 1) if math.isfinite(seconds) else None


def _sent(found: Prediction) -> list[float]:
    """Return the bytes that a node of each kind sends while every fragment is averaged once."""
    return [
        found.settings.fragments * sent * kind.peers for kind, sent in zip(found.needs, found.round.sent, strict=True)
    ]


def _behind(found: Prediction) -> int:
    return sum(kind.machine.count for index, kind in enumerate(found.needs) if found.is_behind(index))


def _useful(found: Prediction) -> int:
    """Return the number of nodes beyond which more do not help."""
    return max(found.settings.max_group, found.replicas) * found.settings.stages


def to_json(found: Prediction) -> dict[str, Any]:
    """Return the report of ``atoll plan --json``. Sizes are in bytes, times in seconds and rates in bit/s."""
    job, one, fragments, limit = found.job, found.round, found.settings.fragments, bottleneck(found)
    settings = asdict(found.settings)
    if found.settings.codec != "sparse":
        del settings["density"]
    machines = [
        {
            "count": kind.machine.count, "gpu": kind.machine.gpu.name, "gpus": kind.machine.gpus,
            "up": 8 * kind.machine.up, "down": 8 * kind.machine.down, "fits": kind.fits,
            "device_memory": kind.device.memory.total, "device_capacity": kind.device.capacity,
            "device_settings": str(kind.device.settings), "host_memory": kind.ram, "offload": kind.offloads,
            "disk": kind.disk, "step_seconds": kind.step_seconds, "bytes_sent_per_round": round(sent),
            "repeated": round(kind.repeated, 4), "counted": round(kind.counted, 4),
            "batch": round(kind.size * found.settings.batch, 2),
            "mfu": None if job.step_time else round(reachable_mfu(job, kind.machine.gpu), 4),
            "nat": kind.machine.is_behind_nat, "slow": index in one.portions, "share": round(found.share(index), 4),
            "behind": found.is_behind(index), "sets_pace": index == found.pacer,
        }
        for index, (kind, sent) in enumerate(zip(found.needs, _sent(found), strict=True))
    ]  # fmt: skip
    return {
        "fits": found.fits, "utilisation": round(found.utilisation, 4), "goodput": round(found.goodput, 4),
        "bottleneck": limit and limit[0], "explanation": limit and limit[1],
        "parameters": job.shape.trained, "tokens": job.tokens, "nodes": job.nodes, "rounds": found.rounds,
        "groups": found.groups, "settings": settings, "machines": machines,
        "bytes_per_round": round(max(_sent(found))), "seconds_per_round": round(found.cycle, 3),
        "averaging_seconds": round(fragments * one.seconds, 3), "tokens_per_second": round(found.tokens_per_second, 1),
        "seconds_to_join": _finite(found.join), "seconds_to_finish": _finite(found.finish), "warnings": warnings(found),
        "sufficient_up": round(8 * acceptable(one.sufficient_up)), "sufficient_down": round(8 * found.advised_down),
        "open_ports": _open_ports(job),
        "relay_rate": 8 * job.relay if one.is_relayed and math.isfinite(job.relay) else None,
        "compute_share": round(found.compute_share, 4), "useful_nodes": _useful(found),
        "helper_share": round(one.helped, 4), "stretch": round(found.stretch, 2),
        "curve": [{"up": round(8 * up), "utilisation": round(value, 4)} for up, value in curve(found)],
    }  # fmt: skip


def _open_ports(job: Job) -> int:
    return sum(machine.count for machine in job.machines if not machine.is_behind_nat)


def _describe_ports(job: Job) -> str:
    if not (opened := _open_ports(job)):
        return "all nodes are assumed to be behind NAT"
    if opened < job.nodes:
        return f"{opened} of the {job.nodes} nodes are assumed to have an open port"
    return "every node is assumed to have an open port; for homes behind NAT, add --relay-rate 100Mbit"


def _describe_optimizer(job: Job, rates: Mapping[str, float]) -> str:
    if "lr" in rates:
        return f"Muon with a peak learning rate of {rates['lr']:g}, and {rates['adamw_lr']:g} for its AdamW part"
    name = "AdamW" if job.optimizer == "adamw" else job.optimizer
    return f"{name} with a peak learning rate of {rates['adamw_lr']:g}"


def _describe_speed(job: Job) -> str:
    """Say which speed of the cards the plan assumes."""
    if job.step_time:
        return "your --step-time"
    shares = {machine.gpu.name: reachable_mfu(job, machine.gpu) for machine in job.machines}
    bounded = ", ".join(f"{share:.0%} on {name}" for name, share in shares.items() if share < job.mfu)
    limits = f", or what the memory bandwidth allows: {bounded}" if bounded else ""
    return f"{job.mfu:.0%} of the peak speed{limits} (see --mfu and --step-time)"


def _large_batch(found: Prediction) -> list[str]:
    """Return a warning if the nodes together take far more tokens in a step than suits the budget."""
    job = found.job
    tokens = found.settings.batch * job.shape.context * found.replicas
    suited = scaling.suited_batch(job.tokens)
    # The rule was fitted to pre-training, and a few short sequences exceed it in any small run.
    if job.is_pretrained or job.shape.trained <= scaling.SMALL or tokens <= LARGE_BATCH * suited:
        return []
    nodes = max(math.floor(found.replicas * LARGE_BATCH * suited / tokens), 1)
    fewer = f"plan for at most {several(nodes * found.settings.stages, 'GPU')}, " if nodes < found.replicas else ""
    return [
        f"a step of all nodes has {count(tokens)} tokens, {tokens / suited:.0f} times as many as suit this budget, so "
        f"each token teaches less; {fewer}lower --batch, or raise --tokens"
    ]


def _four_bits(found: Prediction) -> list[str]:
    """Return a hint if frozen weights of four bits would spare a LoRA run its stages, or make it fit."""
    job = found.job
    if not job.shape.frozen or job.shape.frozen_dtype == "nf4" or fits_in(job, 1):
        return []
    if not fits_in(replace(job, shape=replace(job.shape, frozen_dtype="nf4")), 1):
        return []
    return ["with --base-dtype nf4, which holds the frozen weights in four bits, every node would hold the whole model"]


def _actual_rounds(found: Prediction) -> int:
    """Return the rounds that the run will take, which are fewer than planned if the links make them longer."""
    return math.ceil(found.rounds / found.stretch)


def warnings(found: Prediction) -> list[str]:
    """Return what an organiser should know before relying on the plan."""
    notes = [*_four_bits(found), *_large_batch(found)]
    if found.settings.codec == "sparse":
        notes.append(
            "the sparse codec raised the loss by about 6 % in small trials with density 64, and by 1 % with 256; "
            "faster links avoid it"
        )
    if (rounds := _actual_rounds(found)) < FEW_ROUNDS:
        remedy = "set a lower --inner-steps or --batch, which may cost utilisation"
        if rounds < found.rounds:
            remedy = "use faster links or a smaller model"
        notes.append(
            f"the run has only {several(rounds, 'round')}, which is too few for DiLoCo to do well; for "
            f"{FEW_ROUNDS} or more, {remedy}, or raise --tokens"
        )
    if behind := _behind(found):
        notes.append(f"{several(behind, 'node')} cannot download the averages as fast as they are made")
    if math.isinf(found.join):
        notes.append("a newcomer on the slowest link downloads more slowly than the run advances, so it cannot join")
    steps = [kind.step_seconds for kind in found.needs]
    allowance, most = found.job.allowance, MAX_GRANT if found.job.is_divided else MAX_SPEED
    if (counted := min(kind.counted for kind in found.needs)) < 2 / 3 and allowance < most:
        speed = min(math.ceil(max(allowance, OPEN_SPEED * bool(found.settings.nodes)) / counted), most)
        notes.append(
            f"only {counted:.0%} of the fastest nodes' work counts, because they are far above the median; grant them "
            f"more with `atoll ticket issue --speed {speed}`, or raise round.allowance if you trust all nodes"
        )
    elif not found.job.allowance and max(steps) > 2 * min(steps):
        notes.append(
            "robust merging clips the work of a few much faster nodes; if you trust all, set round.robust = false"
        )
    if any(kind.device.settings.precision != kind.machine.gpu.precision for kind in found.needs):
        notes.append("this run cannot use float16, so cards without bfloat16 train in float32, several times slower")
    if min(found.replicas, found.settings.max_group) > 64:
        notes.append("groups of more than 64 peers have not been tested")
    return notes


def to_text(found: Prediction, rates: Mapping[str, float] | None = None) -> list[str]:
    """Return the lines of the report. ``rates`` are the run's peak learning rates, by their keys in ``[inner]``."""
    job, settings, one, limit = found.job, found.settings, found.round, bottleneck(found)
    frozen = f" and {count(job.shape.frozen)} frozen" if job.shape.frozen else ""
    lines = [
        f"{count(job.shape.trained)} trained{frozen} parameters, context {job.shape.context}, {count(job.tokens)} "
        f"tokens, {several(job.nodes, 'node')}, round trip {duration(job.rtt)}",
        "",
    ]
    for index, kind in enumerate(found.needs):
        lines += [*_machine(kind), *_link(found, index)]
        if settings.nodes and len(found.needs) > 1:
            lines.append(
                f"  takes {kind.size * settings.batch:.3g} of the {settings.nodes * settings.batch} sequences of a step"
            )
    if not found.fits and limit is not None:
        cut = f" in {settings.stages} stages" if settings.stages > 1 else ""
        hints = [f"However, {hint}." for hint in _four_bits(found)]
        return [*lines, "", f"The model does not fit{cut}: {limit[1]}.", *hints]
    failures = "no failures are assumed; see --mtbf"
    if math.isfinite(job.mtbf):
        failures = f"each node fails every {duration(job.mtbf)} and is away for {duration(job.downtime)}"
    density = f" with density {settings.density}" if settings.codec == "sparse" else ""
    layout = f", {settings.stages} stages in {several(found.replicas, 'lane')}" if settings.stages > 1 else ""
    layout += f", {found.groups} groups" if found.groups > 1 else ""
    repeated = max(kind.repeated for kind in found.needs)
    repeats = f" ({repeated:.0%} of the computation repeats forward passes to save memory)" if repeated else ""
    join = duration(found.join) if math.isfinite(found.join) else "never"
    if behind := _behind(found):
        join += f" (without the {several(behind, 'node')} that cannot keep up)"
    rounds = _actual_rounds(found)
    rows = {
        "settings": f"batch {settings.batch}, {settings.inner_steps} inner steps, "
        f"{several(settings.fragments, 'fragment')}, overlap {settings.overlap}, {settings.codec}{density}{layout}",
        **({"optimizer": _describe_optimizer(job, rates)} if rates else {}),
        "round": f"{duration(found.cycle)}, with {duration(settings.fragments * one.seconds)} of averaging; a node "
        f"sends up to {human_bytes(max(_sent(found)))}",
        "ports": _describe_ports(job),
        **({"relay": f"the nodes behind NAT share its cap of {format_rate(job.relay)}"} if one.is_relayed else {}),
        **({"helper": f"averages {one.helped:.0%} within {format_rate(job.helper)}"} if one.helped else {}),
        "utilisation": f"{found.utilisation:.1%}{repeats}",
        "goodput": f"{found.goodput:.1%} ({failures})",
        "compute used": f"{found.compute_share:.1%} of all the nodes' compute reaches the model",
        "more nodes": f"help up to {_useful(found)}; further ones "
        + ("stand by" if settings.nodes and settings.stages == 1 else "take turns, which raises the loss"),
        **({"rewind": _rewind(found)} if math.isfinite(found.finish) else {}),
        "time to join": join,
        "time to finish": "never" if math.isinf(found.finish) else
        f"{duration(found.finish)} ({several(rounds, 'round')}, {found.tokens_per_second:,.0f} tokens/s)",
    }  # fmt: skip
    lines += ["", *(f"{name:<16}{text}" for name, text in rows.items()), ""]
    rate = "the slowest upload rate" + " that rounds wait for" * bool(one.portions)
    length = ", if rounds kept their planned length," * found.trains_through
    lines += [f"Utilisation of these settings{length} against {rate}:", *_bars(curve(found)[2:-2:2]), ""]
    if limit is not None:
        if found.utilisation < TARGET:
            lines.append(f"The run stays below {TARGET:.0%} utilisation. The bottleneck is {limit[0]}: {limit[1]}.")
        else:
            lines.append(f"The bottleneck is {limit[0]}: {limit[1]}.")
    if found.stretch * TARGET > 1:
        lines.append(f"Rounds hold {found.stretch:.1f} times their planned tokens, so each token teaches less.")
    lines += [f"Warning: {note}." for note in warnings(found)]
    return [*lines, f"These figures are calculated, and assume {_describe_speed(job)}."]


def _rewind(found: Prediction) -> str:
    """Return how far back the default archive lets the organiser go at the end of the run."""
    size, every = wanted_budget(found.job.shape.trained), Manifest.SUGGESTED["state"]["checkpoint_every"]
    outer_steps = found.rounds * found.groups * found.settings.fragments
    steps = kept_steps(checkpoints_within(size, 8 * found.job.shape.trained), outer_steps, every)
    if len(steps) < 2:
        return "to any outer step"
    back = duration(found.finish * (1 - steps[0] / outer_steps))
    return f"to the start, or to {len(steps)} states up to {back} back, within {human_bytes(size)} on the server"


def _machine(kind: Needs) -> list[str]:
    machine, device = kind.machine, kind.device
    gpus = f"{machine.gpus} × {machine.gpu.name}" if machine.gpus > 1 else machine.gpu.name
    return [
        f"{several(machine.count, 'node')} with {gpus}, {format_rate(machine.up)} up, {format_rate(machine.down)} "
        f"down: {'fits' if kind.fits else 'does not fit'}",
        f"  device memory {human_bytes(device.memory.total)} of {human_bytes(device.capacity)} ({device.settings})",
        f"  RAM {human_bytes(kind.ram)}{' with --offload disk' * kind.offloads}, disk {human_bytes(kind.disk)}, "
        f"inner step {duration(kind.step_seconds)}",
    ]


def _link(found: Prediction, kind: int) -> list[str]:
    """Return a line about the part that a kind of machine plays among unequal ones, if it has a special one."""
    peers = found.needs[kind].peers
    if found.is_behind(kind):
        enough = format_rate(peers * found.advised_down)
        return [f"  slow link: none of its work arrives; it needs {enough} down to keep up"]
    if found.share(kind) < 1:
        enough = format_rate(peers * acceptable(found.round.sufficient_up))
        return [f"  slow link: {100 * found.share(kind):.2g}% of its work arrives; {enough} up would carry all of it"]
    if kind in found.round.portions:
        return ["  slow link: rounds do not wait for its download, and all of its work arrives"]
    return ["  its link sets the pace of the rounds"] if kind == found.pacer and len(found.needs) > 1 else []


def _bars(points: Sequence[tuple[float, float]]) -> list[str]:
    """Draw a bar for each point. The middle one is the planned link."""
    return [
        f"{format_rate(up):>14} {'#' * round(BAR * value):<{BAR}} {value:4.0%}" + "  <- yours" * (i == len(points) // 2)
        for i, (up, value) in enumerate(points)
    ]


def plot(found: Prediction, path: Path) -> None:
    """Write the utilisation against the upload rate as a PNG file. Raises :class:`OSError`."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    points = [(8e-6 * up, 100 * value) for up, value in curve(found)]
    figure = Figure(figsize=(7, 4.2), dpi=130)
    FigureCanvasAgg(figure)
    axes = figure.subplots()
    axes.plot(*zip(*points, strict=True), color="#0b7a75", label="the planned settings")
    axes.plot(*points[len(points) // 2], "o", color="#c2410c", label="your links")
    axes.axhline(100 * TARGET, color="#949494", linestyle="--", linewidth=1, label=f"target, {TARGET:.0%}")
    axes.set(xscale="log", ylim=(0, 102), xlabel="slowest upload rate, Mbit/s", ylabel="calculated utilisation, %")
    axes.set_title(f"{count(found.job.shape.trained)} parameters on {several(found.job.nodes, 'node')}")
    axes.legend(loc="lower right")
    figure.savefig(path, format="png")
