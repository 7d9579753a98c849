"""Predicts the speed and duration of a run with given settings. Start at :func:`predict`.

:mod:`.job` has the inputs. :mod:`.needs` predicts one node, :mod:`.batch_shares` how the nodes share the work, and
:mod:`.network` one round. This module combines them, and allows for failures. docs/reference/planner.md lists the
main assumptions.
"""

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from atoll.organiser.drafts.manifest_defaults import CAP_ROUNDS, LEASE_ROUNDS
from atoll.protocol.rules.pace import Slack, advised_download, window_of

from .batch_shares import needs_together
from .job import CHECKPOINT_EVERY, Job, Settings, may_train_through, will_train_through
from .lanes import as_nodes, stage_of, working_shares
from .machines import Machine
from .needs import (
    MACHINE_GPUS,
    Needs,
)
from .network import LINK_OVERHEAD, Round, join_seconds, predict_round

COPY_RATE = 10e9
"""The assumed bytes per second between a device and the host. Training pauses for two copies in every round."""
SETTLING = 4
"""How often the portions of slow members and the length of a round are derived from each other."""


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
    def members(self) -> int:
        """The replicas in one group."""
        return math.ceil(self.replicas / self.groups)

    @property
    def trains_through(self) -> bool:
        """Whether the nodes train through rounds of any length."""
        return will_train_through(self.job, self.settings)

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
    def actual_rounds(self) -> int:
        """The rounds that the run will take, which are fewer than planned if the links make them longer."""
        return math.ceil(self.rounds / self.stretch)

    @property
    def step_tokens(self) -> int:
        """The tokens in one step of all nodes."""
        return self.settings.batch * self.job.shape.context * self.replicas

    @property
    def finish(self) -> float:
        """The seconds until the token budget is used up."""
        return self.job.tokens / self.tokens_per_second if self.tokens_per_second else math.inf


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


def _averaging(
    job: Job, settings: Settings, machines: list[Machine], needs: list[Needs], replicas: int, groups: int
) -> Round:
    """Return the cost of averaging one fragment of the largest stage. All stages share the relay and the helper."""
    step = statistics.median_low(kind.step_seconds for kind in needs)
    interval = settings.inner_steps / settings.fragments * step
    window = window_of(interval, settings.fragments) if will_train_through(job, settings) else 0.0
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


def _hidden_seconds(settings: Settings, averaging: Round, step: float) -> float:
    """Return the seconds of a round in which training goes on and counts."""
    # Each stage's commit makes its lane repeat the step in progress, of which half is done on average.
    repeated = settings.stages * step / 2 if settings.stages > 1 else 0
    return max(min(averaging.seconds, settings.overlap * step) - repeated, 0)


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
    trains_through = will_train_through(job, settings)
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

    needs = needs_together(job, settings, arrived, working, replicas)
    averaging = _averaging(job, settings, machines, needs, replicas, groups)
    cycle = _cycle(job, settings, machines, needs, working, averaging, groups)
    # The part of the mean utilisation that each kind makes up.
    busy = [
        rate / kind.counted / kind.size * kind.compute_seconds / nodes
        for rate, kind in zip(cycle.batch_rates, needs, strict=True)
    ]

    largest = stage_of(job.shape, stages)
    checkpoint_bytes = 8 * largest.trained  # The weights and the outer momentum, in float32.
    # With rarer checkpoints than usual, a newcomer fetches half of the further commits on average.
    further_commits = max(job.checkpoint_every - CHECKPOINT_EVERY, 0) / cycle.stretch / 2
    state_bytes = checkpoint_bytes + further_commits * averaging.average + 2 * largest.frozen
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
    commits = max(job.checkpoint_every / cycle.stretch, 1)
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
