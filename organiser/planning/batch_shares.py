"""Predicts how unequal machines share the work: the batch of each kind, and how much of it counts."""

from collections.abc import Sequence
from dataclasses import replace

from atoll.protocol.rules.counting.work import OPEN_SPEED

from .job import Job, Settings
from .lanes import cuts_on_link
from .needs import Needs, needs_of

BISECTIONS = 30
"""How often the search for the common duration of a step halves its interval."""


def needs_together(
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
    batch_seconds = kind.step_seconds - kind.update_seconds - kind.spare_seconds
    size = max((seconds - kind.update_seconds) / batch_seconds, 1 / batch)
    spare_seconds = max(kind.launch_seconds - size * batch_seconds, 0.0)
    step_seconds = kind.update_seconds + size * batch_seconds + spare_seconds
    return replace(
        kind,
        size=size,
        spare_seconds=spare_seconds,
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
