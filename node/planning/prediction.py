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
"""How often the search for the common duration of a step halves its interval."""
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
        tokens_per_node = self.settings.batch * self.job.shape.context * self.settings.inner_steps
        return math.ceil(self.job.tokens / (tokens_per_node * (self.settings.nodes or self.replicas)))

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
    card = Hardware(kind, int(peer.gpu.gigabytes * 2**30), peer.gpu.precision, has_bitsandbytes=True)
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
    disk = peers * host.disk_space(shape, on_host, is_pretrained=job.is_pretrained).total

    # The seconds of each stage: for one sequence, for the repeated part of that, and for the optimizer's update.
    passes = stage_seconds(job, settings, machine)
    repeats = [
        seconds * _repeats(fits[stage]) / _passes(stage, fits[stage])
        for seconds, stage in zip(passes, stages, strict=True)
    ]
    updates = [0.0]
    if job.optimizer == "muon" and not shape.frozen and not job.step_time:
        updates = [MUON_OPERATIONS * shape.width * stage.trained / _speed(job, peer, device) for stage in stages]
    compute = settings.batch * statistics.fmean(passes) + statistics.fmean(updates)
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


def _hidden_seconds(settings: Settings, averaging: Round, step: float) -> float:
    """Return the seconds of a round in which training goes on and counts."""
    # Each stage's commit makes its lane repeat the step in progress, of which half is done on average.
    repeated = settings.stages * step / 2 if settings.stages > 1 else 0
    return max(min(averaging.seconds, settings.overlap * step) - repeated, 0)


def _within_allowance(needs: list[Needs], counts: list[float], allowance: int) -> list[Needs]:
    """Return ``needs`` with the share of each kind's work that counts, given the number of its nodes that train.

    With an allowance of 4, half of the work counts for a node that is 8 times as fast as the median one.
    """
    if not allowance:
        return needs
    median = _median_batch_seconds(needs, counts)
    return [replace(kind, counted=min(allowance * kind.step_seconds / kind.size / median, 1.0)) for kind in needs]


def _median_batch_seconds(needs: list[Needs], counts: list[float]) -> float:
    """Return the seconds in which the median node trains one planned batch."""
    fastest_first = sorted((kind.step_seconds / kind.size, count) for kind, count in zip(needs, counts, strict=True))
    half = sum(counts) / 2
    nodes = 0.0
    for seconds, count in fastest_first[:-1]:
        nodes += count
        if nodes >= half:
            return seconds
    return fastest_first[-1][0]


def _with_step_time(kind: Needs, seconds: float, batch: int) -> Needs:
    """Return ``kind`` with the batch at which its step takes ``seconds``, but with at least one sequence."""
    batch_seconds = kind.step_seconds - kind.update_seconds
    size = max((seconds - kind.update_seconds) / batch_seconds, 1 / batch)
    step_seconds = kind.update_seconds + size * batch_seconds
    return replace(
        kind,
        size=size,
        step_seconds=step_seconds,
        compute_seconds=kind.compute_seconds * step_seconds / kind.step_seconds,
        link_seconds=kind.link_seconds * size,
    )


def _divided(needs: list[Needs], counts: list[float], settings: Settings, allowance: int) -> list[Needs]:
    """Return ``needs`` with the batches at which all steps take the same time, as far as one sequence allows.

    A bisection finds the time at which the work that counts and arrives adds up to the run's batch.
    """
    if allowance:
        allowance = max(allowance, OPEN_SPEED)
    wanted_batches = settings.nodes * settings.stages
    low = 0.0
    high = max(kind.step_seconds for kind in needs) * settings.nodes * settings.stages
    for _ in range(BISECTIONS):
        seconds = (low + high) / 2
        kinds = [_with_step_time(kind, seconds, settings.batch) for kind in needs]
        kinds = _within_allowance(kinds, counts, allowance)
        batches = sum(
            count * kind.size * kind.counted * kind.arrived for count, kind in zip(counts, kinds, strict=True)
        )
        if batches < wanted_batches:
            low = seconds
        else:
            high = seconds
    return kinds


def predict(job: Job, settings: Settings) -> Prediction:
    """Return the prediction for a job. There must be at least as many GPUs as stages."""
    arrived = [1.0] * len(job.machines)
    lossless = _predict(job, settings, arrived)
    if not may_train_through(job, settings):
        return lossless
    # Only what arrives makes a round due. Slow members so lengthen the round, in which they can then send more.
    prediction = lossless
    for _ in range(SETTLING):
        shares = [prediction.share(kind) for kind in range(len(arrived))]
        if shares == arrived:
            break
        arrived = shares
        prediction = _predict(job, settings, arrived)
    # With sufficient links everything would arrive, and so the rounds would be shorter.
    averaging = replace(prediction.round, sufficient_up=lossless.round.sufficient_up)
    return replace(prediction, round=averaging, advised_down=lossless.advised_down)


def _needs_together(
    job: Job, settings: Settings, arrived: Sequence[float], working: list[float], replicas: int
) -> list[Needs]:
    """Return the needs of each kind of machine when it shares lanes and the batch with the others."""
    needs = [needs_of(job, settings, machine) for machine in job.machines]
    needs = [replace(kind, arrived=share) for kind, share in zip(needs, arrived, strict=True)]
    # A lane is as slow as its slowest node, and lanes between machines form without regard to speed.
    in_shared_lanes = [index for index, kind in enumerate(needs) if cuts_on_link(kind.machine, settings.stages)]
    slowest = max((needs[index].step_seconds for index in in_shared_lanes), default=0.0)
    for index in in_shared_lanes:
        needs[index] = replace(needs[index], step_seconds=slowest)
    needs = _within_allowance(needs, working, job.allowance)
    # Equal nodes, in the planned number, each take the planned batch.
    if settings.nodes and (len(needs) > 1 or settings.nodes != replicas):
        return _divided(needs, working, settings, job.allowance)
    return needs


def _averaging(
    job: Job, settings: Settings, machines: list[Machine], needs: list[Needs], replicas: int, groups: int
) -> Round:
    """Return the cost of averaging one fragment of the largest stage. All stages share the relay and the helper."""
    step = statistics.median_low(kind.step_seconds for kind in needs)
    interval = settings.inner_steps / settings.fragments * step
    window = window_of(interval, settings.fragments) if _trains_through(job, settings) else 0.0
    slack = Slack(interval, min(settings.overlap * step, interval), window)
    return predict_round(
        machines,
        stage_of(job.shape, settings.stages).trained / settings.fragments,
        settings.format,
        math.ceil(replicas / groups),
        groups,
        job.rtt,
        slack=slack if job.pace == "majority" else None,
        silence=job.silence,
        relay=job.relay / settings.stages,
        contributors=job.contributors,
        is_checked=job.is_checked,
        relayed=job.relayed,
        helper=job.helper / settings.stages,
    )


@dataclass(frozen=True)
class _Cycle:
    """The time in which every fragment is averaged once. The lists have an entry for each kind of machine."""

    seconds: float
    stretch: float
    """See :attr:`Prediction.stretch`."""
    hidden_seconds: list[float]
    """The seconds of each round in which a node trains on."""
    batch_rates: list[float]
    """The planned batches a second that count for all nodes of a kind together, averaged over training and pauses."""


def _cycle(
    job: Job,
    settings: Settings,
    machines: list[Machine],
    needs: list[Needs],
    working: list[float],
    averaging: Round,
    groups: int,
) -> _Cycle:
    """Return the length of a cycle, and what the nodes train in it."""
    fragments = settings.fragments
    trains_through = _trains_through(job, settings)
    if trains_through:
        hidden = [averaging.seconds] * len(needs)
    else:
        hidden = [_hidden_seconds(settings, averaging, kind.step_seconds) for kind in needs]
    # A round copies the fragment twice between the device and the host, in float32.
    copying = 8 * stage_of(job.shape, settings.stages).trained / fragments / COPY_RATE
    pauses = [
        fragments * (averaging.seconds - hidden_seconds + copying / machine.gpus)
        for hidden_seconds, machine in zip(hidden, machines, strict=True)
    ]

    # A round is due when all nodes together have trained its tokens, so a faster node takes more of the steps.
    rates = [count * kind.counted * kind.size / kind.step_seconds for count, kind in zip(working, needs, strict=True)]
    arriving = [rate * kind.arrived for rate, kind in zip(rates, needs, strict=True)]
    batches = (settings.nodes * settings.stages or math.fsum(working)) * settings.inner_steps
    lost_in_pauses = sum(rate * pause for rate, pause in zip(arriving, pauses, strict=True))
    due_after = (batches + lost_in_pauses) / sum(arriving)

    seconds = max(due_after, _shortest_cycle(settings, needs, averaging, groups))
    stretch = 1.0
    if trains_through:
        seconds = max(seconds, fragments * averaging.seconds)
        # The nodes train on past the planned tokens, up to a limit like the weight cap of a new run.
        stretch = min(seconds / due_after, max(CAP_ROUNDS, LEASE_ROUNDS * settings.nodes))
    batch_rates = [
        max(stretch * due_after - pause, 0) / seconds * rate for pause, rate in zip(pauses, rates, strict=True)
    ]
    return _Cycle(seconds, stretch, hidden, batch_rates)


def _shortest_cycle(settings: Settings, needs: list[Needs], averaging: Round, groups: int) -> float:
    """Return the seconds that a cycle takes however much is overlapped: links, hosts and the server must keep up."""
    activations = settings.inner_steps / settings.fragments * max(kind.link_seconds for kind in needs)
    per_fragment = max(averaging.busy + activations, groups * averaging.host)
    if groups > 1:  # The groups commit one after another.
        per_fragment = max(per_fragment, groups * averaging.own_seconds)
    return max(settings.fragments * per_fragment, settings.fragments * groups * averaging.server)


def _predict(job: Job, settings: Settings, arrived: Sequence[float]) -> Prediction:
    """Return the prediction if these shares of each kind's work count towards the batch and the budget."""
    stages = settings.stages
    fragments = settings.fragments
    machines = [as_nodes(machine, stages) for machine in job.machines]
    nodes = sum(machine.count for machine in machines)
    replicas = nodes // stages
    groups = math.ceil(replicas / settings.max_group)
    # The nodes of each kind that are not spares.
    shares = working_shares(job.machines, stages)
    working = [share * machine.count for share, machine in zip(shares, machines, strict=True)]

    needs = _needs_together(job, settings, arrived, working, replicas)
    averaging = _averaging(job, settings, machines, needs, replicas, groups)
    cycle = _cycle(job, settings, machines, needs, working, averaging, groups)
    # The part of the mean utilisation that each kind makes up.
    busy = [
        rate / kind.counted / kind.size * kind.compute_seconds / nodes
        for rate, kind in zip(cycle.batch_rates, needs, strict=True)
    ]

    largest = stage_of(job.shape, stages)
    checkpoint_bytes = 8 * largest.trained  # The weights and the outer momentum, in float32.
    state_bytes = checkpoint_bytes + 2 * largest.frozen
    averages_rate = groups * fragments * averaging.average / cycle.seconds
    links_busy = min(fragments * averaging.busy / cycle.seconds, 1)
    relay = job.relay if averaging.is_relayed else math.inf

    def time_to_join(kinds: Iterable[int]) -> float:
        serving = [machines[kind] for kind in kinds]
        return job.startup + join_seconds(serving, state_bytes, averages_rate, links_busy, relay)

    # A slow member's failure costs the run little, however long it takes to return.
    awaited = [kind for kind in range(len(needs)) if kind not in averaging.portions]
    awaited_job = replace(job, machines=tuple(job.machines[kind] for kind in awaited))
    kept = _share_kept(
        awaited_job, settings, averaging, cycle.seconds, averages_rate, time_to_join(awaited), replicas / groups
    )

    # A member must have a round's averages before the next call.
    between_rounds = max(1 - fragments * averaging.seconds / cycle.seconds, 0.25)
    sufficient_down = LINK_OVERHEAD * averages_rate / between_rounds
    in_rounds = max(sufficient_down, averaging.sufficient_up) / LINK_OVERHEAD
    # A stretched round skips outer steps, and so reaches the next checkpoint in fewer commits.
    commits = max(Manifest.SUGGESTED["state"]["checkpoint_every"] / cycle.stretch, 1)
    checkpoint_seconds = commits * cycle.seconds / fragments / groups

    # The fields that are 0 here depend on which kinds fall behind, which this first version can tell.
    prediction = Prediction(
        job,
        settings,
        tuple(needs),
        averaging,
        replicas,
        groups,
        cycle.seconds,
        utilisation=sum(busy),
        goodput=0.0,
        tokens_per_second=0.0,
        join=0.0,
        sufficient_down=sufficient_down,
        stretch=cycle.stretch,
        delay=statistics.fmean(cycle.hidden_seconds, working) / cycle.seconds,
        advised_down=advised_download(in_rounds, averages_rate, checkpoint_bytes, checkpoint_seconds),
    )
    # A node that falls behind never reaches a round, so the others have to train its tokens.
    present = [kind for kind in range(len(needs)) if not prediction.is_behind(kind)]
    goodput = {kind: prediction.share(kind) * needs[kind].counted * busy[kind] * kept for kind in present}
    power = [machine.gpus * machine.gpu.tflops * machine.speed for machine in machines]
    mean_power = statistics.fmean(power, [machine.count for machine in machines])
    batch_rate = sum(cycle.batch_rates[kind] * needs[kind].arrived for kind in present)
    return replace(
        prediction,
        goodput=sum(goodput.values()),
        compute_share=sum(share * power[kind] / mean_power for kind, share in goodput.items()),
        tokens_per_second=batch_rate / stages * settings.batch * job.shape.context * kept,
        join=time_to_join(present),
    )


def _share_kept(
    job: Job, settings: Settings, averaging: Round, cycle: float, averages_rate: float, join: float, members: float
) -> float:
    """Return the share of the work that remains after failures.

    A failed node is away, restarts, fetches the averages that it missed, waits for a lease, and has lost half a
    round's work. A failure during a round also stalls its group until the failure timeout ends.
    """
    if math.isinf(job.mtbf):
        return 1.0
    gpus = min(machine.gpus for machine in job.machines)
    if settings.stages == 1 and gpus > MACHINE_GPUS:
        # The peer stays, and its trainer restarts on the other machines from the weights of its last round.
        lost = min(cycle / settings.fragments / 2, job.mtbf * 0.9)
        return (job.mtbf - lost) / (job.mtbf + job.startup + job.downtime * MACHINE_GPUS / gpus)
    away = job.downtime + job.startup
    download = min(as_nodes(machine, settings.stages).down for machine in job.machines) / LINK_OVERHEAD
    missed = away * averages_rate / (download - averages_rate) if download > averages_rate else math.inf
    away += min(missed, join) + min(job.silence, cycle / 2)
    lost = min(cycle / 2, job.mtbf * 0.9)
    slack = max(settings.overlap * cycle / settings.inner_steps - averaging.seconds, 0)
    in_round = min(settings.fragments * averaging.seconds / cycle, 1)
    stall = in_round * max(job.silence + averaging.transfer / members - slack, 0) * (members - 1) / job.mtbf
    return (job.mtbf - lost) / (job.mtbf + away * job.machines_in_lane(settings.stages)) / (1 + stall)
