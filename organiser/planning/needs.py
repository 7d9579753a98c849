"""Predicts the memory that one node needs and the time of its inner step, before any averaging."""

import math
import statistics
from dataclasses import dataclass, field, replace
from functools import lru_cache

from atoll.node.data.rehearsal import REHEARSED
from atoll.node.sizing import host
from atoll.node.sizing.choice import Hardware, Workload, choose_fit
from atoll.node.sizing.device import DEVICE_CODECS, Fit
from atoll.node.sizing.host import HostSettings
from atoll.node.sizing.passes import most_sequences
from atoll.node.sizing.shape import ModelShape
from atoll.node.sizing.step_time import computed_tokens, launch_seconds
from atoll.organiser.drafts import rehearsing
from atoll.organiser.drafts.stage_drafts import IN_FLIGHT_PER_STAGE
from atoll.protocol.rules.tables.round_section import rounds_in_flight

from . import speed
from .gpus import Gpu
from .job import Job, Settings
from .lanes import Pipeline, as_nodes, stage_of, stages_of
from .machines import Machine

REPLAYED = 0.07
"""The time of a pass that CUDA graphs replay, however small, as a share of the time to launch its kernels one by one.

It is the host's share for LoRA on the null GPU (bench/figures.md). The card also needs microseconds for each kernel.
"""
ACTIVATION_BYTES = 1.03
"""The bytes of an int8 activation with its share of the block's scale."""
MACHINE_GPUS = 8
"""A node with more GPUs is taken to span several machines."""
REHEARSED_ANSWERS = 0.3
"""About this share of a rehearsed row is its answer, which needs logits."""
FLOAT32_SLOWDOWN = 8
"""How much slower a card without bfloat16 is in float32 than in float16."""


@dataclass(frozen=True)
class Needs:
    """What one node of a kind of machine needs, and how fast it is. With stages, it has one on each of its GPUs."""

    machine: Machine
    device: Fit
    ram: int
    offloads: bool
    disk: int
    step_seconds: float
    """The time of an inner step, including any waits within a pipeline."""
    compute_seconds: float
    """The part of that time in which the device computes, averaged over the stages."""
    repeated: float = 0.0
    """The share of the computation that repeats forward passes to save memory."""
    link_seconds: float = 0.0
    """The part of a step in which activations occupy the node's link."""
    peers: int = 1
    """The number of peers that share the node's link in rounds: one for each stage that it holds."""
    counted: float = 1.0
    """The share of its tokens that counts within the run's allowance."""
    update_seconds: float = 0.0
    """The part of a step that does not grow with the batch."""
    size: float = 1.0
    """Its batch as a multiple of the planned one."""
    arrived: float = 1.0
    """The share of its work that arrives, in a run whose batch and rounds count only that."""
    launch_seconds: float = 0.0
    """The time in which the host launches one pass of a whole model, however small."""
    spare_seconds: float = 0.0
    """The part of a step in which the device waits for that, and which a larger batch would fill."""
    mfu: float | None = None
    """The share of the card's peak that a step reaches, with repeated passes. It is None for a measured step."""
    host: HostSettings = field(default_factory=HostSettings)
    """The settings from which its RAM and disk space follow."""

    @property
    def fits(self) -> bool:
        return self.device.fits and (self.machine.ram is None or self.ram <= self.machine.ram)


@lru_cache(maxsize=4096)
def _fits(run: Workload, shape: ModelShape, stages: int, card: Hardware, gpus: int) -> dict[ModelShape, Fit]:
    return {stage: choose_fit(run, stage, card, shards=gpus) for stage in dict.fromkeys(stages_of(shape, stages))}


def _host_settings(job: Job, settings: Settings, peer: Machine) -> HostSettings:
    return HostSettings(
        codec=settings.format,
        group=min(settings.max_group, job.nodes if settings.stages == 1 else job.gpus // settings.stages),
        fragments=settings.fragments,
        in_flight=rounds_in_flight(settings.overlap, settings.fragments, settings.inner_steps),
        overlap=settings.overlap > 0,
        on_gpu=peer.gpu.name != "cpu",
        processes=min(peer.gpus, MACHINE_GPUS),
        is_rehearsing=job.rehearsal.share > 0,
        is_audited=job.is_audited,
        checkpoint_every=job.checkpoint_every,
    )


def _device_fits(job: Job, settings: Settings, peer: Machine) -> dict[ModelShape, Fit]:
    """Return how each distinct stage, or else the whole model, fits the devices of a peer with default options."""
    on_host = _host_settings(job, settings, peer)
    has_stages = settings.stages > 1
    has_one_round = settings.fragments == 1 or settings.overlap * settings.fragments <= settings.inner_steps
    encoding_vectors = 0
    if on_host.on_gpu and settings.codec in DEVICE_CODECS and has_one_round:
        encoding_vectors = 2 if on_host.has_residual else 1
    run = Workload(
        settings.batch,
        job.optimizer,
        micro_batch=1 if has_stages else None,
        in_flight=IN_FLIGHT_PER_STAGE * settings.stages if has_stages else 0,
        encoding_vectors=encoding_vectors,
        snapshot_share=1 / settings.fragments if on_host.overlap else 0.0,
        is_batch_variable=settings.nodes > 0,
    )
    kind = "cuda" if on_host.on_gpu else "cpu"
    card = Hardware(kind, peer.gpu.free, peer.gpu.precision, has_bitsandbytes=True)
    return _fits(run, job.shape, settings.stages, card, peer.gpus)


def needs_of(job: Job, settings: Settings, machine: Machine) -> Needs:
    """Return the memory and the speed of a node with default options. Each of its stages counts as the hardest one."""
    peer = as_nodes(machine, settings.stages)
    peers = machine.gpus // peer.gpus
    shape = stage_of(job.shape, settings.stages)
    stages = stages_of(job.shape, settings.stages)

    fits = _device_fits(job, settings, peer)
    device = max(fits.values(), key=lambda fit: fit.hardship)
    on_host = replace(_host_settings(job, settings, peer), encodes_on_device=device.settings.encoding_vectors > 0)
    on_host = host.choose_offload(
        shape, on_host, peer.ram or math.inf, device.settings, is_pretrained=job.is_pretrained
    )
    ram = peers * host.host_memory(shape, on_host, device.settings, is_pretrained=job.is_pretrained).total
    disk = peers * (host.disk_space(shape, on_host, is_pretrained=job.is_pretrained).total + job.data.disk)

    # The seconds of each stage: for one sequence, for the repeated part of that, and for what every step needs once.
    passes = stage_seconds(job, settings, machine)
    repeats = [
        seconds * _repeats(fits[stage]) / speed.passes(stage, _repeats(fits[stage]))
        for seconds, stage in zip(passes, stages, strict=True)
    ]
    updates = [_fixed_seconds(job, settings, stage, peer, fits[stage]) for stage in stages]
    in_passes = settings.batch * statistics.fmean(passes)
    launching = _launch_seconds(job, settings, shape, peer, device) if settings.stages == 1 else 0.0
    in_passes += _rehearsal_seconds(job, settings, peer, device)
    shared_passes = _passes_with_rehearsal(job, settings, peer, device)
    if shared_passes > 1:  # The host's time then grows with the batch.
        in_passes = max(in_passes, shared_passes * launching)
    compute = max(in_passes, launching) + statistics.fmean(updates)
    operations = settings.batch * speed.passes(shape, _repeats(device)) * speed.forward_operations(job.shape, shape)
    needs = Needs(
        machine,
        device,
        ram,
        on_host.is_offloaded,
        disk,
        step_seconds=compute,
        compute_seconds=compute,
        repeated=settings.batch * statistics.fmean(repeats) / compute,
        update_seconds=max(updates),
        launch_seconds=launching,
        mfu=None if job.step_time else operations / (compute * peer.gpus * peer.gpu.tflops * 1e12),
        spare_seconds=max(launching - in_passes, 0.0),
        host=on_host,
    )
    if settings.stages == 1:
        return needs

    relay = math.inf
    if job.is_behind_nat:
        lanes = job.gpus // settings.stages
        relay = job.relay / lanes
    lane = Pipeline(machine, passes, job.shape.context * job.shape.width * ACTIVATION_BYTES, job.rtt, relay)
    step = lane.seconds(settings.batch) + max(updates)
    return replace(needs, step_seconds=step, link_seconds=settings.batch * lane.link_seconds, peers=peers)


def stage_seconds(job: Job, settings: Settings, machine: Machine) -> list[float]:
    """Return the seconds that each stage, or else the whole model, computes for one sequence on a kind of machine."""
    if job.step_time:
        return [job.step_time / machine.speed / settings.batch] * settings.stages
    peer = as_nodes(machine, settings.stages)
    seconds = {
        stage: _sequence_seconds(job, settings, stage, peer, fit)
        for stage, fit in _device_fits(job, settings, peer).items()
    }
    return [seconds[stage] for stage in stages_of(job.shape, settings.stages)]


def busy_batch(job: Job, batch: int, limit: int) -> int:
    """Return ``batch``, raised towards ``limit`` while every GPU waits for its host, so that no step gets longer."""
    for larger in range(batch + 1, limit + 1):
        settings = Settings(larger, inner_steps=1)
        if not all(needs_of(job, settings, machine).spare_seconds for machine in job.machines):
            return larger - 1
    return max(batch, limit)


def _sequence_seconds(job: Job, settings: Settings, stage: ModelShape, peer: Machine, device: Fit) -> float:
    """Return what a sequence adds to a step. The host launches kernels while the device runs, so the slower counts."""
    card = _card(job, peer, device)
    computing = speed.sequence_seconds(job.shape, stage, card, _repeats(device)) / peer.gpus
    for_weights = speed.weights_seconds(stage, card, _repeats(device))
    launching = _launch_seconds(job, settings, stage, peer, device)
    if settings.stages > 1:
        return max(computing + for_weights, launching)
    at_once = peer.gpus * most_sequences(computed_tokens(stage), device.settings.micro_batch, stage.context)
    passes = math.ceil(settings.batch / at_once)
    if passes == 1:  # The host's time does not grow with the batch.
        return computing
    return max(computing + (passes - 1) * for_weights / settings.batch, passes * launching / settings.batch)


def _fixed_seconds(job: Job, settings: Settings, stage: ModelShape, peer: Machine, device: Fit) -> float:
    """Return what a step takes with any batch: the update, and for a whole model the weights of its first pass."""
    if job.step_time:
        return 0.0
    card = _card(job, peer, device)
    update = speed.update_seconds(stage, card, job.optimizer) / peer.gpus
    return update if settings.stages > 1 else update + speed.weights_seconds(stage, card, _repeats(device))


def _rehearsal_seconds(job: Job, settings: Settings, peer: Machine, device: Fit) -> float:
    """Return the device's time for the rehearsed rows of a step. A measured step includes them."""
    if not job.rehearsal.rows or job.step_time or settings.stages > 1:
        return 0.0
    row = replace(job.shape, fill=min(job.rehearsal.tokens / job.shape.context, 1.0), scored=REHEARSED_ANSWERS)
    computing = speed.sequence_seconds(row, row, _card(job, peer, device), _repeats(device)) / peer.gpus
    rows_of_node = job.rehearsal.rows * job.tokens / job.shape.context / job.nodes
    unseen = min(REHEARSED / rows_of_node, 1.0)
    return settings.batch * job.rehearsal.rows * computing * (1 + rehearsing.BASE_PASS * unseen)


def _passes_with_rehearsal(job: Job, settings: Settings, peer: Machine, device: Fit) -> float:
    """Return the mean passes of a step whose sequences share them with rehearsed rows, or 1 if it has no such rows."""
    if not job.rehearsal.rows:
        return 1.0
    shape = job.shape
    added = settings.batch * job.rehearsal.rows
    if (job.examples_per_sequence or 1) > 1:  # The rows are packed too.
        added *= job.rehearsal.tokens / shape.context
    at_once = peer.gpus * most_sequences(computed_tokens(shape), device.settings.micro_batch, shape.context)
    fewer, share_with_more = divmod(settings.batch + added, 1)
    return (1 - share_with_more) * math.ceil(fewer / at_once) + share_with_more * math.ceil((fewer + 1) / at_once)


def _launch_seconds(job: Job, settings: Settings, stage: ModelShape, peer: Machine, device: Fit) -> float:
    """Return the host's time for a pass. A speed that the user gives includes it, and so does that of a CPU."""
    if job.step_time or job.mfu or peer.gpu.name == "cpu":
        return 0.0
    has_graphs = settings.stages == 1 and peer.gpus == 1 and not stage.experts
    return launch_seconds(stage, device.settings) * (REPLAYED if has_graphs else 1)


def _card(job: Job, peer: Machine, device: Fit) -> Gpu:
    """Return one of a peer's cards, with the speed that it has in this job."""
    gpu = replace(peer.gpu, sustained=job.mfu, bandwidth=math.inf) if job.mfu else peer.gpu
    if device.settings.precision == gpu.precision:
        return gpu
    return replace(gpu, sustained=gpu.sustained / FLOAT32_SLOWDOWN)


def _repeats(device: Fit) -> int:
    return device.settings.checkpointing + device.settings.recompute
