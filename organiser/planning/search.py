"""Chooses the settings that reach the target utilisation at the least cost in learning, and names the bottleneck."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from atoll.organiser.drafts import scaling
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import format_duration, format_rate
from atoll.protocol.codecs import DENSITIES, get_codec, has_density
from atoll.protocol.codecs.sparse import KEPT
from atoll.protocol.rules.manifest_checks import MAX_FRAGMENTS
from atoll.protocol.rules.stages import MAX_STAGES
from atoll.protocol.wire.messages import MAX_MEMBERS

from . import relay_streams
from .flaws import largest_step
from .formats import DENSE, FINE, Format
from .job import Job, Settings, may_train_through
from .lanes import as_nodes
from .learning import learning_speed
from .needs import Needs, busy_batch, needs_of
from .prediction import Prediction, predict

TARGET = 0.95
MAX_INNER_STEPS = 500
"""The longest round that is chosen, which is that of the DiLoCo paper (arXiv:2311.08105)."""
MIN_ROUNDS = 20
"""The rounds of a live run are not lengthened so much that fewer are left."""
SPARSE_ROUNDS = 130
"""The fewest rounds with which ``sparse`` is chosen.

Its error feedback needs many rounds. At density 64, it cost 14 % of loss in 32 rounds and 6 % in 130 (docs/learning).
"""
FRAGMENTS = 4
"""With this many fragments, the link can be busy all the time while the overlap is only a quarter of a round."""
GROWTH = 1.25
"""The factor from one length of a round that is tried to the next."""
MARGIN = 1.25
"""The overlap relative to the predicted time of a round. Overlap that is not needed is not used."""
MICRO_BATCHES_PER_STAGE = 20
"""With this many, a pipeline is idle for less than 5 % of a step."""
STAGE_GAIN = 1.05
"""More stages must train this many times as fast as fewer, because every further one can stop its lane."""
USEFUL = 0.25
"""The least share of a node's speed that each further node must add for a run to get a large group."""
CURVE = tuple(2 ** (exponent / 2) for exponent in range(-10, 11))
"""The factors on the links for which the utilisation is plotted."""

_predicted = lru_cache(maxsize=1024)(predict)
"""The searches of one choice, with more and fewer formats, try mostly the same settings."""


def choose(job: Job, fixed: Mapping[str, Any], *, may_cut: bool = True) -> Prediction:
    """Return the prediction for the first settings that reach :data:`TARGET`, or else for the best ones.

    Args:
        job: What is to be trained.
        fixed: The fields of :class:`Settings` that the user has set.
        may_cut: Whether the model can be cut into stages.

    Raises:
        UsageError: The fixed settings contradict each other or the job.
    """
    _check(job, fixed)
    _predicted.cache_clear()
    formats = _formats(fixed)
    fastest = _choose_among(job, fixed, may_cut, formats)
    if fastest.settings.codec in FINE or "codec" in fixed:
        return fastest
    # A coarse format raises the loss, so its gain in speed must be worth more than that. A choice of density 256
    # competes with the best settings of the fine codecs, and with the best that may use int2.
    position = formats.index((fastest.settings.codec, fastest.settings.density))
    milder = [_choose_among(job, fixed, may_cut, formats[:count]) for count in range(len(FINE), position + 1)]
    return max([*milder, fastest], key=learning_speed)


def _formats(fixed: Mapping[str, Any]) -> list[Format]:
    """Return the formats that may be chosen, in the order of their cost in learning."""
    densities = [fixed["density"]] if "density" in fixed else DENSITIES[::-1]
    if "codec" in fixed:
        name = fixed["codec"]
        return [(name, density) for density in densities] if has_density(name) else [(name, KEPT)]
    sparse = [("sparse", density) for density in densities]
    return [(codec, KEPT) for codec in DENSE] + sparse


def _choose_among(job: Job, fixed: Mapping[str, Any], may_cut: bool, formats: Sequence[Format]) -> Prediction:
    """Like :func:`choose`, by utilisation alone and with only these formats."""
    # Longer rounds are a cost in learning, so the search asks what the links allow at the planned length.
    best = _search(_at_planned_length(job), fixed, may_cut, formats)
    settings = best.settings
    if "overlap" not in fixed and may_train_through(job, settings):
        training_through = predict(job, replace(settings, overlap=settings.inner_steps // settings.fragments))
        if training_through.fits and not any(map(_is_harder, training_through.needs, best.needs, strict=False)):
            return training_through
    return predict(job, settings)


def _at_planned_length(job: Job) -> Job:
    return replace(job, counts_tokens=False)


def _is_harder(needs: Needs, before: Needs) -> bool:
    """Return whether the snapshot for the overlap takes so much memory that a step becomes slower."""
    return needs.compute_seconds / needs.size > before.compute_seconds / before.size / TARGET


def _search(job: Job, fixed: Mapping[str, Any], may_cut: bool, formats: Sequence[Format]) -> Prediction:
    stages = fixed.get("stages") or (_best_stages(job, fixed) if may_cut else 1)
    best: Prediction | None = None
    for settings in _candidates(job, fixed, stages, formats):
        prediction = _predicted(job, settings)
        if prediction.utilisation >= TARGET:
            best = prediction
            break
        if best is None or prediction.utilisation > best.utilisation * 1.01:  # A cost in learning must buy something.
            best = prediction
    assert best is not None
    if best.settings.nodes and stages == 1 and "max_group" not in fixed:
        return replace(best, settings=replace(best.settings, max_group=_useful_nodes(best)))
    return best


def _useful_nodes(prediction: Prediction) -> int:
    """Return the seats of the run. It has few spare ones if a further node adds under :data:`USEFUL` of its speed."""
    planned = prediction.replicas
    connected = max(relay_streams.seats_for(prediction.job), planned)
    max_seats = int(min(scaling.seats(planned, prediction.settings.batch), connected))
    # With twice the nodes, the relative gain of the run is also that of each further node.
    machines = tuple(replace(machine, count=2 * machine.count) for machine in prediction.job.machines)
    doubled = predict(replace(prediction.job, machines=machines), replace(prediction.settings, max_group=2 * planned))
    gain = doubled.tokens_per_second / prediction.tokens_per_second - 1
    if gain >= USEFUL:
        return max_seats
    spare_seats = max(planned // 4, 1)
    return min(planned + spare_seats, max_seats)


def least_tokens(job: Job, fixed: Mapping[str, Any]) -> int:
    """Return the tokens of one step of every node."""
    return int(fixed.get("batch", 1)) * job.shape.context * job.nodes


def _check(job: Job, fixed: Mapping[str, Any]) -> None:
    if fixed.get("stages", 1) > (most := _most_stages(job)):
        raise UsageError(
            f"--stages: each stage needs a GPU and a layer, of which there are {job.gpus} and {job.shape.layers}, and "
            f"at most {MAX_STAGES} are allowed; the nearest is {most}"
        )
    for name in ("fragments", "overlap"):
        if fixed.get(name, 0) > fixed.get("inner_steps", math.inf):
            raise UsageError(f"--{name}: it cannot exceed --inner-steps; the nearest is {fixed['inner_steps']}")
    least = least_tokens(job, fixed)
    if job.tokens < least:
        raise UsageError(f"--tokens: {job.tokens:,} is less than one step of every node; the nearest is {least:,}")


def _most_stages(job: Job) -> int:
    return min(job.gpus, job.shape.layers, MAX_STAGES)


def fits_in(job: Job, stages: int) -> bool:
    """Return whether every machine can hold the model if it is cut into so many stages."""
    settings = Settings(batch=MICRO_BATCHES_PER_STAGE * (stages - 1) or 1, inner_steps=1, stages=stages)
    return all(needs_of(job, settings, machine).fits for machine in job.machines)


def needs_four_bits(job: Job) -> bool:
    """Return whether every machine holds the whole model only if its frozen weights are in ``nf4``."""
    if not job.shape.frozen or fits_in(job, 1):
        return False
    return fits_in(replace(job, shape=replace(job.shape, frozen_dtype="nf4")), 1)


def _best_stages(job: Job, fixed: Mapping[str, Any]) -> int:
    """Return the fastest number of stages that fits every machine, or 1 if the whole model does.

    If no number fits, return the largest, so that the report shows which machines are still too small.
    """
    if fits_in(job, 1):
        return 1
    counts = [stages for stages in range(2, _most_stages(job) + 1) if fits_in(job, stages)]
    if not counts:
        return _most_stages(job)
    # With a second lane, each stage's state has a second copy, and training survives the loss of a machine.
    counts = [stages for stages in counts if 2 * stages <= job.gpus] or counts
    box = max(machine.gpus for machine in job.machines)
    suited_to_box = [stages for stages in counts if stages % box == 0 or box % stages == 0]
    formats = _formats(fixed)
    best = counts[0]
    best_speed = 0.0
    for stages in suited_to_box or counts:
        cheapest = next(_candidates(job, fixed, stages, formats))
        speed = predict(job, cheapest).tokens_per_second
        if speed > best_speed * STAGE_GAIN:
            best = stages
            best_speed = speed
    return best


def _suited_batch(job: Job, replicas: int) -> int:
    if job.examples_per_sequence is None:
        return scaling.batch_size(job.shape, job.tokens, replicas, job.optimizer)
    trained = job.tokens / job.shape.context * job.examples_per_sequence
    return scaling.example_batch(trained, job.examples_per_sequence, replicas)


def _candidates(job: Job, fixed: Mapping[str, Any], stages: int, formats: Sequence[Format]) -> Iterator[Settings]:
    """Yield settings in the order of their cost in learning, as the studies in docs/learning have measured it.

    ``int4`` and fragments cost under 1 % of loss, an overlap of a quarter round 1 %, and rounds of 100 steps instead
    of 30 cost 3 %. ``sparse`` costs 1 to 14 %, and ``lowrank``, which is never chosen, 8 to 23 %.
    """
    replicas = sum(as_nodes(machine, stages).count for machine in job.machines) // stages
    batch = fixed.get("batch") or _suited_batch(job, replicas)
    if "batch" not in fixed:
        room = job.tokens // (scaling.MIN_STEPS * replicas * job.shape.context)
        if stages == 1 and job.shape.trained > scaling.SMALL and not job.is_tuned:
            batch = busy_batch(job, batch, min(2 * batch, room))
        batch = max(int(min(batch, largest_step(job) / (replicas * job.shape.context))), 1)
        least = MICRO_BATCHES_PER_STAGE * (stages - 1) or max(machine.gpus for machine in job.machines)
        batch = min(max(batch, min(least, room)), scaling.MAX_BATCH)
    steps = job.tokens / (batch * job.shape.context * replicas)
    longest = max(int(min(MAX_INNER_STEPS, steps / scaling.FEW_ROUNDS)), 1)
    usual = scaling.inner_steps(steps, scaling.usual_rounds(is_tuned=job.is_tuned))
    shortest = max(min(usual, longest), fixed.get("overlap", 0) * fixed.get("fragments", 1))
    shortest = max(shortest, fixed.get("fragments", 0))
    lengths = [fixed.get("inner_steps", shortest)]
    while "inner_steps" not in fixed and lengths[-1] < longest:
        lengths.append(min(math.ceil(lengths[-1] * GROWTH), longest))
    room = min(max(16, replicas + replicas // 4), MAX_MEMBERS)  # More volunteers than expected may come.
    sizes = [fixed["max_group"]] if "max_group" in fixed else [room, *(size for size in (128, 64) if size < replicas)]
    sparse = {codec for codec, _ in formats if get_codec(codec).is_sparse}
    plan = [(length, codec, KEPT) for length in lengths for codec, _ in formats if codec not in sparse]
    lengths = [length for length in lengths if "codec" in fixed or steps / length >= SPARSE_ROUNDS]
    plan += [(length, codec, density) for codec, density in formats if codec in sparse for length in lengths]
    for length, codec, density in plan:
        for size in sizes:
            nodes = replicas if job.is_divided and replicas <= size else 0
            settings = Settings(batch, length, codec, max_group=size, stages=stages, density=density, nodes=nodes)
            yield from _overlapped(job, settings, fixed)


def _overlapped(job: Job, plain: Settings, fixed: Mapping[str, Any]) -> Iterator[Settings]:
    """Yield ``plain`` without overlap, with up to a quarter of a round of overlap, and with fragments as well."""
    length = plain.inner_steps
    max_fragments = min(
        FRAGMENTS, length // max(fixed.get("overlap", 1), 1), math.ceil(job.shape.layers / plain.stages) + 2
    )
    for fragments in (
        [fixed["fragments"]] if "fragments" in fixed else dict.fromkeys((1, min(max_fragments, MAX_FRAGMENTS)))
    ):
        settings = replace(plain, fragments=fragments, overlap=fixed.get("overlap", 0))
        yield settings
        if "overlap" not in fixed:
            prediction = _predicted(job, settings)
            needed = math.ceil(MARGIN * prediction.round.seconds / min(kind.step_seconds for kind in prediction.needs))
            yield replace(settings, overlap=min(needed, length // max(fragments, min(FRAGMENTS, length))))


def curve(found: Prediction) -> list[tuple[float, float]]:
    """Return the utilisation with rounds of the planned length against the slowest awaited upload in B/s."""
    slowest = found.slowest_up
    job = _at_planned_length(found.job)
    return [(slowest * factor, predict(job.with_links(factor), found.settings).utilisation) for factor in CURVE]


def utilisation_as_planned(found: Prediction) -> float:
    """Return the utilisation if rounds kept their planned length, which is the middle of :func:`curve`."""
    return predict(_at_planned_length(found.job), found.settings).utilisation


def _sufficient_factor(job: Job, settings: Settings) -> float | None:
    """Return the smallest factor on the nodes' links that reaches :data:`TARGET`, or None if none up to 2¹⁴ does."""
    for exponent in range(1, 57):
        factor = 2 ** (exponent / 4)
        if predict(job.with_links(factor), settings).utilisation >= TARGET:
            return factor
    return None


def _beyond_links(prediction: Prediction) -> str:
    """Return the remedy for a run that slow links hold back, although faster ones alone would not reach the target."""
    job = prediction.job
    if any(machine.is_behind_nat for machine in job.machines):
        reachable = tuple(replace(machine, is_behind_nat=False) for machine in job.machines)
        factor = _sufficient_factor(replace(job, machines=reachable, helper=0.0), prediction.settings)
        if factor:
            return (
                f"; links with {format_rate(prediction.slowest_up * factor)} of upload reach {TARGET:.0%}, but only "
                "with open ports or a higher --relay-rate too"
            )
    return (
        f"; faster links help, but {TARGET:.0%} also needs more training between two rounds: make the run longer, "
        "raise --inner-steps, or plan for fewer --nodes"
    )


def bottleneck(found: Prediction) -> tuple[str, str] | None:
    """Return the name of what keeps the run from its target and a sentence about it, or None if nothing does."""
    if shortage := _memory_bottleneck(found):
        return shortage
    # Rounds that grow longer keep the devices busy, but cost learning. The run is judged at the planned length.
    if found.utilisation / found.stretch >= TARGET:
        return None
    return _speed_bottleneck(predict(_at_planned_length(found.job), found.settings))


def _memory_bottleneck(prediction: Prediction) -> tuple[str, str] | None:
    stages = prediction.settings.stages
    for kind in prediction.needs:
        if kind.device.fits:
            continue
        if stages == 1:
            what = f"a node with {kind.machine.gpus} × {kind.machine.gpu.name}"
            fix = "more GPUs in a node, more nodes for stages"
        else:
            what = f"the hardest stage on one {kind.machine.gpu.name}"
            fix = "GPUs with more memory"
            if stages < min(prediction.job.shape.layers, MAX_STAGES):
                fix += ", more stages with a GPU for each"
        return "device memory", f"{what} needs {kind.device}; use {fix}, a shorter context or LoRA"
    for kind in prediction.needs:
        if not kind.fits:
            return "host memory", f"a node needs {kind.ram / 1e9:,.1f} GB of RAM even with `atoll node --offload disk`"
    return None


def _speed_bottleneck(prediction: Prediction) -> tuple[str, str]:
    job = prediction.job
    stages = prediction.settings.stages
    factor = _sufficient_factor(job, prediction.settings)
    remedy = ""
    if factor:
        remedy = f"; links with {format_rate(prediction.slowest_up * factor)} of upload reach {TARGET:.0%}"

    # The utilisation is ``busy`` times what rounds leave, so with busy² below it the pipeline loses more than they do.
    busy = min(kind.compute_seconds / kind.step_seconds for kind in prediction.needs)
    if stages > 1 and busy**2 < prediction.utilisation * 1.01:
        if job.is_behind_nat and any(kind.link_seconds for kind in prediction.needs):
            remedy += f"; all lanes share the relay's cap of {format_rate(job.relay)}"
        if not factor:
            remedy += "; a larger --batch shortens the waits, and GPUs with more memory need fewer stages"
        return "pipeline", f"a stage computes for only {busy:.0%} of a step, and waits for its neighbours{remedy}"
    spare = job.gpus % stages
    if spare and not factor:
        return "spare nodes", (
            f"{spare} of the GPUs are left over from lanes of {stages}, and only stand by; add {stages - spare} more, "
            "or choose other --stages"
        )

    # Otherwise it is the longest part of a round: the transfer, the round trips or the work of the host.
    averaging = prediction.round
    host_seconds = prediction.groups * averaging.host
    if averaging.transfer >= max(averaging.latency, host_seconds):
        transfer = format_duration(averaging.transfer)
        if averaging.limit == "relay":
            return "relay", (
                f"a round needs {transfer} to pass the relay's cap of {format_rate(job.relay)}; raise --relay-rate on "
                "the server, or make a fast node reachable"
            )
        if averaging.limit == "helper":
            return "helper", (
                f"a round needs {transfer} to pass the server's {format_rate(job.helper)}; raise its --relay-rate or "
                "--max-upload, or start `atoll helper` on another server"
            )
        if averaging.limit != "daemon":
            link = "the link that sets the pace" if averaging.portions else "the slowest link"
            remedy = remedy or _beyond_links(prediction)
            return averaging.limit, f"{link} needs {transfer} for each {averaging.limit} of a round{remedy}"
    if averaging.latency >= max(averaging.transfer, host_seconds):
        latency = format_duration(averaging.latency)
        return "latency", f"a round needs {latency} for round trips alone; raise --batch, or make the run longer"
    return "host", (
        f"one process per node encodes, sends and applies every update, which takes "
        f"{format_duration(averaging.seconds)} a round; raise --batch or --inner-steps, or divide the model "
        "with --stages"
    )
