"""Predicts the memory, speed and duration of a run with given settings.

docs/reference/planner.md explains the model.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from atoll.node.organiser.drafts.manifest_defaults import CAP_ROUNDS, LEASE_ROUNDS
from atoll.node.organiser.drafts.stage_drafts import IN_FLIGHT_PER_STAGE
from atoll.node.sizing import host
from atoll.node.sizing.choice import Hardware, Workload, choose_fit
from atoll.node.sizing.device import DEVICE_CODECS, Fit
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.codecs.sparse import KEPT, with_density
from atoll.protocol.rules.counting.work import OPEN_SPEED
from atoll.protocol.rules.manifest import Manifest, rounds_in_flight
from atoll.protocol.rules.pace import Slack, advised_download, window_of

from .lanes import Pipeline, as_nodes, cuts_on_link, stage_of, stages_of, working_shares
from .machines import Gpu, Machine
from .network import LINK_OVERHEAD, Round, join_seconds, predict_round

MFU = 0.35
"""The assumed share of a GPU's peak speed that training reaches."""
BLOCK_TRAFFIC = 400
"""The bytes that a token moves in device memory outside the matrix products, for each unit of width in each layer.

Counted for the uncompiled forward and backward pass by ``python -m bench.plan traffic``.
"""
LOGIT_TRAFFIC = 48
"""The same for each logit."""
REACHED = 0.8
"""The assumed share of a GPU's peak speed, or of its memory bandwidth, that a single large operation reaches."""
MUON_OPERATIONS = 25
"""The operations of Muon's orthogonalisation, per parameter and unit of the model's width."""
COPY_RATE = 10e9
"""The assumed bytes per second between a device and the host. Training pauses for two copies in every round."""
ACTIVATION_BYTES = 1.03
"""The bytes of an int8 activation with its share of the block's scale."""
STARTUP = 30.0
"""The seconds that a node is assumed to need to start and find the run."""
MACHINE_GPUS = 8
"""A node with more GPUs is taken to span several machines."""
BISECTIONS = 30
SETTLING = 4
"""How often the portions of slow members and the length of a round are derived from each other."""
FLOAT32_SLOWDOWN = 8
"""How much slower a card without bfloat16 is in float32 than in float16."""


@dataclass(frozen=True)
class Job:
    """What is to be trained, and on what."""

    shape: ModelShape
    machines: tuple[Machine, ...]
    tokens: int
    optimizer: str = "muon"
    is_pretrained: bool = False
    rtt: float = 0.1
    """The round-trip time between nodes in seconds."""
    mfu: float = MFU
    step_time: float | None = None
    """The measured seconds of an inner step, which replace the calculated ones."""
    mtbf: float = math.inf
    """The mean seconds between two failures of one node."""
    downtime: float = 60.0
    """The mean seconds for which a failed node is away."""
    startup: float = STARTUP
    silence: float = 5.0
    """The run's failure timeout."""
    pace: str = "majority"
    """The run's ``round.pace``."""
    relay: float = math.inf
    """The cap of the run's relay in bytes per second."""
    allowance: int = 0
    """How many times the median node's work counts for one node, or 0 if there is no limit."""
    contributors: int = 1
    """The fewest members that a round waits for."""
    is_checked: bool = False
    """Whether members check the reducers."""
    relayed: float = 1.0
    """The share of the pairs behind NAT that need the relay."""
    helper: float = 0.0
    """The bytes per second of a helper on the relay's server, or 0 if there is none."""
    is_divided: bool = False
    """Whether the nodes divide one batch by speed, if they fit into one group."""
    counts_tokens: bool = False
    """Whether a run with a divided batch gets ``budget.by = "tokens"``, so that its rounds may grow longer."""
    is_mfu_fixed: bool = False
    """Whether ``mfu`` holds as given. Otherwise a card's memory bandwidth can lower it."""

    @property
    def nodes(self) -> int:
        return sum(machine.count for machine in self.machines)

    @property
    def gpus(self) -> int:
        return sum(machine.count * machine.gpus for machine in self.machines)

    @property
    def is_behind_nat(self) -> bool:
        """Whether no node can be dialled."""
        return all(machine.is_behind_nat for machine in self.machines)

    def machines_in_lane(self, stages: int) -> float:
        """Return the mean number of machines whose failure stops one copy of the model, if there is no spare."""
        return max(stages * self.nodes / self.gpus, 1)

    def with_links(self, factor: float) -> Job:
        """Return this job with every link ``factor`` times as fast."""
        faster = (replace(kind, up=kind.up * factor, down=kind.down * factor) for kind in self.machines)
        return replace(self, machines=tuple(faster))


@dataclass(frozen=True)
class Settings:
    """The manifest fields that decide the speed of a run."""

    batch: int
    inner_steps: int
    codec: str = "int8"
    fragments: int = 1
    overlap: int = 0
    max_group: int = 16
    stages: int = 1
    density: int = KEPT
    """The values of every 4096 that the ``sparse`` codec sends."""
    nodes: int = 0
    """The run's ``round.nodes``."""

    @property
    def format(self) -> str:
        """The name of the codec, including its density."""
        return with_density(self.codec, self.density)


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

    @property
    def fits(self) -> bool:
        return self.device.fits and (self.machine.ram is None or self.ram <= self.machine.ram)


@dataclass(frozen=True)
class Prediction:
    """The predicted course of a run."""

    job: Job
    settings: Settings
    needs: tuple[Needs, ...]
    round: Round
    """The cost of averaging one fragment."""
    replicas: int
    """The number of copies of the model: nodes, or lanes if there are stages."""
    groups: int
    cycle: float
    """The seconds in which every fragment is averaged once."""
    utilisation: float
    """The share of a live node's time in which its device computes, averaged over the nodes."""
    goodput: float
    """The share of all the nodes' time, including failures, whose work reaches the model."""
    tokens_per_second: float
    join: float
    """The seconds until a newcomer has the state, or infinity. Machines that fall behind are left out."""
    sufficient_down: float = 0.0
    """The download rate in bytes per second with which a slow member has each round's averages before the next."""
    compute_share: float = 0.0
    """The share of all the nodes' compute that reaches the model. Unlike in ``goodput``, fast cards weigh more."""
    stretch: float = 1.0
    """How many times its planned tokens a round holds, because the nodes train on while the links are busy."""
    delay: float = 0.0
    """The share of a round for which the nodes train on before an average arrives."""
    advised_down: float = 0.0
    """Like ``sufficient_down``, but with room for a newcomer to catch up."""

    def is_behind(self, kind: int) -> bool:
        """Return whether the machines with this index download the averages more slowly than they are made."""
        return kind in self.round.portions and self._peer(kind).down < self.sufficient_down

    def share(self, kind: int) -> float:
        """Return the share of the work of the machines with this index that arrives."""
        return 0.0 if self.is_behind(kind) else self.round.portions.get(kind, 1.0)

    @property
    def trains_through(self) -> bool:
        """Whether the nodes train through rounds of any length."""
        return _trains_through(self.job, self.settings)

    @property
    def pacer(self) -> int:
        """The index of the machines with the slowest link that rounds wait for."""
        awaited = [kind for kind in range(len(self.needs)) if kind not in self.round.portions]
        return min(awaited, key=lambda kind: min(self._peer(kind).up, self._peer(kind).down))

    def _peer(self, kind: int) -> Machine:
        return as_nodes(self.needs[kind].machine, self.settings.stages)

    @property
    def slowest_up(self) -> float:
        """The lowest upload rate among the machines that rounds wait for, in bytes per second."""
        return min(machine.up for kind, machine in enumerate(self.job.machines) if kind not in self.round.portions)

    @property
    def uptime(self) -> float:
        """The share of the time in which one copy of the model has all its machines."""
        job = self.job
        return 1 / (1 + (job.downtime + job.startup) * job.machines_in_lane(self.settings.stages) / job.mtbf)

    @property
    def fits(self) -> bool:
        return all(needs.fits for needs in self.needs)

    @property
    def rounds(self) -> int:
        """The number of cycles in the run."""
        each = self.settings.batch * self.job.shape.context * self.settings.inner_steps
        return math.ceil(self.job.tokens / (each * (self.settings.nodes or self.replicas)))

    @property
    def finish(self) -> float:
        """The seconds until the token budget is used up."""
        return self.job.tokens / self.tokens_per_second if self.tokens_per_second else math.inf


@lru_cache(maxsize=4096)
def _fits(run: Workload, shape: ModelShape, stages: int, card: Hardware, gpus: int) -> dict[ModelShape, Fit]:
    return {stage: choose_fit(run, stage, card, shards=gpus) for stage in dict.fromkeys(stages_of(shape, stages))}


def _host_settings(job: Job, settings: Settings, peer: Machine) -> host.HostSettings:
    return host.HostSettings(
        codec=settings.format,
        group=min(settings.max_group, job.nodes if settings.stages == 1 else job.gpus // settings.stages),
        fragments=settings.fragments,
        in_flight=rounds_in_flight(settings.overlap, settings.fragments, settings.inner_steps),
        overlap=settings.overlap > 0,
        on_gpu=peer.gpu.name != "cpu",
        processes=min(peer.gpus, MACHINE_GPUS),
    )


def _device_fits(job: Job, settings: Settings, peer: Machine) -> dict[ModelShape, Fit]:
    """Return how each distinct stage, or else the whole model, fits the devices of a peer with default options."""
    gpu, on_host = peer.gpu, _host_settings(job, settings, peer)
    has_one_round = settings.fragments == 1 or settings.overlap * settings.fragments <= settings.inner_steps
    may_encode = on_host.on_gpu and settings.codec in DEVICE_CODECS and has_one_round
    run = Workload(
        settings.batch,
        job.optimizer,
        micro_batch=1 if settings.stages > 1 else None,
        in_flight=IN_FLIGHT_PER_STAGE * settings.stages if settings.stages > 1 else 0,
        encoding_vectors=may_encode * (1 + on_host.has_residual),
        snapshot_share=on_host.overlap / settings.fragments,
        is_batch_variable=settings.nodes > 0,
    )
    kind = "cuda" if on_host.on_gpu else "cpu"
    card = Hardware(kind, int(gpu.gigabytes * 2**30), gpu.precision, has_bitsandbytes=True)
    return _fits(run, job.shape, settings.stages, card, peer.gpus)


def needs_of(job: Job, settings: Settings, machine: Machine) -> Needs:
    """Return the memory and the speed of a node with default options. Each of its stages counts as the hardest one."""
    peer, shape = as_nodes(machine, settings.stages), stage_of(job.shape, settings.stages)
    peers, stages = machine.gpus // peer.gpus, stages_of(job.shape, settings.stages)
    fits = _device_fits(job, settings, peer)
    device = max(fits.values(), key=lambda fit: fit.hardship)
    on_host = replace(_host_settings(job, settings, peer), encodes_on_device=device.settings.encoding_vectors > 0)
    on_host = host.choose_offload(
        shape, on_host, peer.ram or math.inf, device.settings, is_pretrained=job.is_pretrained
    )
    ram = peers * host.host_memory(shape, on_host, device.settings, is_pretrained=job.is_pretrained).total
    disk = peers * host.disk_space(shape, on_host, is_pretrained=job.is_pretrained).total
    passes, updates = stage_seconds(job, settings, machine), [0.0]
    if job.optimizer == "muon" and not shape.frozen and not job.step_time:
        updates = [MUON_OPERATIONS * shape.width * stage.trained / _speed(job, peer, device) for stage in stages]
    compute = settings.batch * statistics.fmean(passes) + statistics.fmean(updates)
    repeats = (each * _repeats(fits[one]) / _passes(one, fits[one]) for each, one in zip(passes, stages, strict=True))
    repeated = settings.batch * statistics.fmean(repeats) / compute
    needs = Needs(
        machine, device, ram, on_host.is_offloaded, disk, compute, compute, repeated, update_seconds=max(updates)
    )
    if settings.stages == 1:
        return needs
    relay = job.relay / (job.gpus // settings.stages) if job.is_behind_nat else math.inf
    lane = Pipeline(machine, passes, job.shape.context * job.shape.width * ACTIVATION_BYTES, job.rtt, relay)
    step = lane.seconds(settings.batch) + max(updates)
    return replace(needs, step_seconds=step, link_seconds=settings.batch * lane.link_seconds, peers=peers)


def stage_seconds(job: Job, settings: Settings, machine: Machine) -> list[float]:
    """Return the seconds that each stage, or else the whole model, computes for one sequence on a kind of machine."""
    if job.step_time:
        return [job.step_time / machine.speed / settings.batch] * settings.stages
    peer = as_nodes(machine, settings.stages)
    seconds = {
        stage: _passes(stage, fit) * _forward_operations(job.shape, stage) / _pass_speed(job, stage, peer, fit)
        for stage, fit in _device_fits(job, settings, peer).items()
    }
    return [seconds[stage] for stage in stages_of(job.shape, settings.stages)]


def reachable_mfu(job: Job, gpu: Gpu, stage: ModelShape | None = None) -> float:
    """Return the share of a card's peak speed that the passes through a stage, or else the whole model, reach.

    Norms, activations and the loss wait for the memory between the matrix products. Their bytes grow with the width
    and the products with its square, so a narrow model cannot keep a card with much arithmetic busy.
    """
    if job.is_mfu_fixed:
        return job.mfu
    stage = stage or job.shape
    traffic = BLOCK_TRAFFIC * stage.layers * stage.width + LOGIT_TRAFFIC * stage.vocab
    waiting = traffic * stage.context / gpu.bandwidth
    computing = 3 * _forward_operations(job.shape, stage) / (gpu.tflops * 1e12)
    return min(job.mfu, REACHED * computing / (computing + waiting))


def _pass_speed(job: Job, stage: ModelShape, peer: Machine, device: Fit) -> float:
    """Like :func:`_speed`, within what the memory allows the passes through ``stage``."""
    within_memory = peer.gpus * peer.gpu.tflops * 1e12 * reachable_mfu(job, peer.gpu, stage)
    return min(_speed(job, peer, device), within_memory)


def _speed(job: Job, peer: Machine, device: Fit) -> float:
    """Return the floating-point operations per second of a peer."""
    slowdown = 1 if device.settings.precision == peer.gpu.precision else FLOAT32_SLOWDOWN
    return peer.gpus * peer.gpu.tflops * 1e12 * job.mfu / slowdown


def _repeats(device: Fit) -> int:
    return device.settings.checkpointing + device.settings.recompute


def _passes(shape: ModelShape, device: Fit) -> int:
    """Return the cost of training on a sequence, in forward passes. Frozen weights need no gradients."""
    return (2 if shape.frozen else 3) + _repeats(device)


def _forward_operations(whole: ModelShape, stage: ModelShape) -> float:
    """Return the floating-point operations of one sequence's forward pass through a stage or the whole model."""
    weights = stage.total - stage.embeddings + stage.vocab * stage.width  # The input embedding is only looked up.
    if whole.experts:  # A token meets only its own experts, whose widths add up to ``ffn``.
        weights -= stage.layers * max(whole.experts // whole.layers - 3 * whole.width * whole.ffn, 0)
    return (2 * weights + 2 * stage.layers * stage.width * stage.context) * stage.context


def may_train_through(job: Job, settings: Settings) -> bool:
    """Return whether the largest overlap would let the nodes train through rounds of any length."""
    return job.counts_tokens and settings.nodes > 0 and settings.stages == 1


def _trains_through(job: Job, settings: Settings) -> bool:
    return may_train_through(job, settings) and settings.overlap == settings.inner_steps // settings.fragments


def _hidden_seconds(settings: Settings, one: Round, step: float) -> float:
    """Return the seconds of a round in which training goes on and counts."""
    # Each stage's commit makes its lane repeat the step in progress, of which half is done on average.
    repeated = settings.stages * step / 2 if settings.stages > 1 else 0
    return max(min(one.seconds, settings.overlap * step) - repeated, 0)


def _within_allowance(needs: list[Needs], counts: list[float], allowance: int) -> list[Needs]:
    """Return ``needs`` with the share of each kind's work that counts, given the number of its nodes that train."""
    if not allowance:
        return needs
    steps, faster = sorted(zip((kind.step_seconds / kind.size for kind in needs), counts, strict=True)), 0.0
    median = next(step for step, count in steps if (faster := faster + count) >= sum(counts) / 2)
    return [replace(kind, counted=min(allowance * kind.step_seconds / kind.size / median, 1.0)) for kind in needs]


def _divided(needs: list[Needs], counts: list[float], settings: Settings, allowance: int) -> list[Needs]:
    """Return ``needs`` with the batches at which all steps take the same time, as far as one sequence allows."""

    def at(seconds: float) -> list[Needs]:
        found = []
        for kind in needs:
            fixed, whole = kind.update_seconds, kind.step_seconds
            size = max((seconds - fixed) / (whole - fixed), 1 / settings.batch)
            step = fixed + size * (whole - fixed)
            compute, link = kind.compute_seconds * step / whole, kind.link_seconds * size
            found.append(replace(kind, size=size, step_seconds=step, compute_seconds=compute, link_seconds=link))
        return _within_allowance(found, counts, allowance and max(allowance, OPEN_SPEED))

    low, high = 0.0, max(kind.step_seconds for kind in needs) * settings.nodes * settings.stages
    for _ in range(BISECTIONS):
        kinds = at(middle := (low + high) / 2)
        total = sum(count * kind.size * kind.counted * kind.arrived for count, kind in zip(counts, kinds, strict=True))
        low, high = (middle, high) if total < settings.nodes * settings.stages else (low, middle)
    return kinds


def predict(job: Job, settings: Settings) -> Prediction:
    """Return the prediction for a job. There must be at least as many GPUs as stages."""
    arrived = [1.0] * len(job.machines)
    found = whole = _predict(job, settings, arrived)
    if not may_train_through(job, settings):
        return found
    # Only what arrives makes a round due. Slow members so lengthen the round, in which they can then send more.
    for _ in range(SETTLING):
        shares = [found.share(kind) for kind in range(len(arrived))]
        if shares == arrived:
            break
        arrived = shares
        found = _predict(job, settings, arrived)
    # With sufficient links everything would arrive, and so the rounds would be shorter.
    one = replace(found.round, sufficient_up=whole.round.sufficient_up)
    return replace(found, round=one, advised_down=whole.advised_down)


def _predict(job: Job, settings: Settings, arrived: Sequence[float]) -> Prediction:
    """Return the prediction if these shares of each kind's work count towards the batch and the budget."""
    stages, fragments = settings.stages, settings.fragments
    machines = [as_nodes(machine, stages) for machine in job.machines]
    needs = [needs_of(job, settings, machine) for machine in job.machines]
    needs = [replace(kind, arrived=share) for kind, share in zip(needs, arrived, strict=True)]
    nodes = sum(machine.count for machine in machines)
    replicas = nodes // stages
    # A lane is as slow as its slowest node, and lanes between machines form without regard to speed.
    slowest = max((kind.step_seconds for kind in needs if cuts_on_link(kind.machine, stages)), default=0.0)
    needs = [replace(kind, step_seconds=slowest) if cuts_on_link(kind.machine, stages) else kind for kind in needs]
    shares = working_shares(job.machines, stages)
    working = [share * machine.count for share, machine in zip(shares, machines, strict=True)]
    needs = _within_allowance(needs, working, job.allowance)
    if settings.nodes and (len(needs) > 1 or settings.nodes != replicas):
        needs = _divided(needs, working, settings, job.allowance)
    groups = math.ceil(replicas / settings.max_group)
    largest = stage_of(job.shape, stages)
    parameters = largest.trained
    step = statistics.median_low(kind.step_seconds for kind in needs)
    interval, is_through = settings.inner_steps / fragments * step, _trains_through(job, settings)
    slack = Slack(interval, min(settings.overlap * step, interval), is_through * window_of(interval, fragments))
    one = predict_round(
        machines, parameters / fragments, settings.format, math.ceil(replicas / groups), groups, job.rtt,
        slack=slack if job.pace == "majority" else None, silence=job.silence, relay=job.relay / stages,
        contributors=job.contributors, is_checked=job.is_checked, relayed=job.relayed, helper=job.helper / stages,
    )  # fmt: skip
    copying = 8 * parameters / fragments / COPY_RATE
    # A round is due when all nodes together have trained its tokens, so a faster node takes more of the steps.
    rates = [count * kind.counted * kind.size / kind.step_seconds for count, kind in zip(working, needs, strict=True)]
    hidden = [one.seconds if is_through else _hidden_seconds(settings, one, kind.step_seconds) for kind in needs]
    pauses = [
        fragments * (one.seconds - seconds + copying / machine.gpus)
        for seconds, machine in zip(hidden, machines, strict=True)
    ]
    work = (settings.nodes * stages or math.fsum(working)) * settings.inner_steps
    arriving = [rate * kind.arrived for rate, kind in zip(rates, needs, strict=True)]
    unpaused = (work + sum(map(math.prod, zip(arriving, pauses, strict=True)))) / sum(arriving)
    # However much is overlapped, the links and the host must keep up, and the groups commit one after another.
    activations = settings.inner_steps / fragments * max(kind.link_seconds for kind in needs)
    shortest = fragments * max(one.busy + activations, groups * one.host, groups * one.own_seconds * (groups > 1))
    shortest = max(shortest, fragments * groups * one.server)
    cycle = max(unpaused, shortest, is_through * fragments * one.seconds)
    stretch = min(cycle / unpaused, max(CAP_ROUNDS, LEASE_ROUNDS * settings.nodes)) if is_through else 1.0
    steps = [max(stretch * unpaused - pause, 0) / cycle * rate for pause, rate in zip(pauses, rates, strict=True)]
    busy = [
        rate / kind.counted / kind.size * kind.compute_seconds / nodes for rate, kind in zip(steps, needs, strict=True)
    ]
    averages = groups * fragments * one.average / cycle
    state = 8 * parameters + 2 * largest.frozen
    in_use, relay = min(fragments * one.busy / cycle, 1), job.relay if one.is_relayed else math.inf

    def join(kinds: Iterable[int]) -> float:
        return job.startup + join_seconds([machines[kind] for kind in kinds], state, averages, in_use, relay)

    # A slow member's failure costs the run little, however long it takes to return.
    awaited = [kind for kind in range(len(needs)) if kind not in one.portions]
    whole = replace(job, machines=tuple(job.machines[kind] for kind in awaited))
    kept = _share_kept(whole, settings, one, cycle, averages, join(awaited), replicas / groups)
    # A member must have a round's averages before the next call.
    sufficient = LINK_OVERHEAD * averages / max(1 - fragments * one.seconds / cycle, 0.25)
    found = Prediction(job, settings, tuple(needs), one, replicas, groups, cycle, sum(busy), 0.0, 0.0, 0.0, sufficient)
    # A node that falls behind never reaches a round, so the others have to train its tokens.
    present = [kind for kind in range(len(needs)) if not found.is_behind(kind)]
    good = {kind: found.share(kind) * needs[kind].counted * busy[kind] * kept for kind in present}
    power = [machine.gpus * machine.gpu.tflops * machine.speed for machine in machines]
    usual = statistics.fmean(power, [machine.count for machine in machines])
    counted_steps = sum(steps[kind] * needs[kind].arrived for kind in present)
    # A stretched round skips outer steps, and so reaches the next checkpoint in fewer commits.
    commits = max(Manifest.SUGGESTED["state"]["checkpoint_every"] / stretch, 1)
    in_rounds = max(sufficient, one.sufficient_up) / LINK_OVERHEAD
    checkpoint_seconds = commits * cycle / fragments / groups
    return replace(
        found,
        goodput=sum(good.values()),
        compute_share=sum(share * power[kind] / usual for kind, share in good.items()),
        tokens_per_second=counted_steps / stages * settings.batch * job.shape.context * kept,
        join=join(present),
        stretch=stretch,
        delay=statistics.fmean(hidden, working) / cycle,
        advised_down=advised_download(in_rounds, averages, 8 * parameters, checkpoint_seconds),
    )


def _share_kept(
    job: Job, settings: Settings, one: Round, cycle: float, averages: float, join: float, members: float
) -> float:
    """Return the share of the work that remains after failures.

    A failed node is away, restarts, fetches the averages that it missed, waits for a lease, and has lost half a
    round's work. A failure during a round also stalls its group until the failure timeout ends.
    """
    if math.isinf(job.mtbf):
        return 1.0
    if settings.stages == 1 and (gpus := min(machine.gpus for machine in job.machines)) > MACHINE_GPUS:
        # The peer stays, and its trainer restarts on the other machines from the weights of its last round.
        lost = min(cycle / settings.fragments / 2, job.mtbf * 0.9)
        return (job.mtbf - lost) / (job.mtbf + job.startup + job.downtime * MACHINE_GPUS / gpus)
    away = job.downtime + job.startup
    download = min(as_nodes(machine, settings.stages).down for machine in job.machines) / LINK_OVERHEAD
    missed = away * averages / (download - averages) if download > averages else math.inf
    away += min(missed, join) + min(job.silence, cycle / 2)
    lost = min(cycle / 2, job.mtbf * 0.9)
    slack = max(settings.overlap * cycle / settings.inner_steps - one.seconds, 0)
    in_round = min(settings.fragments * one.seconds / cycle, 1)
    stall = in_round * max(job.silence + one.transfer / members - slack, 0) * (members - 1) / job.mtbf
    return (job.mtbf - lost) / (job.mtbf + away * job.machines_in_lane(settings.stages)) / (1 + stall)
