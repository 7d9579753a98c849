"""Decides who audits a planned run, and predicts how often and at what cost. Start at :func:`plan_audits`."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

from atoll.node.organiser.drafts.run_settings import RunSettings
from atoll.node.sizing import host
from atoll.protocol.audit.allowance import replays_per_round
from atoll.protocol.audit.collection import FETCHED, MAX_CHUNKS, MIN_CHUNKS
from atoll.protocol.audit.replay import CALIBRATION_LASTS
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.tables.defaults import suggested_chunk

from .job import MFU
from .machines import GPUS, Gpu, Machine
from .needs import Needs, needs_of
from .network import bytes_per_parameter
from .prediction import Prediction
from .units import duration

LONGEST_AUDIT = 1200.0
"""The most seconds of an audit with which an observer audits by default. That allows three in an hour."""
THREAD_TFLOPS = 0.1
"""The peak speed of one CPU thread. With it, the planner is a little below the measured speed of SmolLM2-135M."""
REPLAYS = 1 + 2 / CALIBRATION_LASTS
"""The mean replays of an audit while all pass. A calibration takes two more."""
NAME_A_NODE = "`atoll run audit` can name a node"


def cpu_with(threads: int) -> Gpu:
    return replace(GPUS["cpu"], tflops=threads * THREAD_TFLOPS)


@dataclass(frozen=True)
class Observer:
    """What the server's observer can give to audits. The default is what ``atoll plan`` assumes.

    Args:
        device: Where it would train.
        ram: The bytes that the server has to spare beside the observer.
        obstacle: Why it cannot audit any model, or an empty string.
    """

    device: Gpu = cpu_with(1)  # noqa: RUF009 - it is frozen
    ram: float = math.inf
    obstacle: str = ""


@dataclass(frozen=True)
class AuditCost:
    """One audit of an average member, while all pass. Sizes are in bytes."""

    every: float
    """The rounds from one audit to the next."""
    seconds: float
    device: str
    ram: int
    """What the auditor's trainer needs."""
    updates: int
    """The members' contributions that the auditor fetches."""
    data: int
    """The training data that it downloads."""

    def describe(self, *, is_brief: bool) -> str:
        rounds = "round" if round(self.every) == 1 else f"{self.every:.0f} rounds"
        compute = f"{duration(max(self.seconds, 1))} {'CPU' if self.device == 'cpu' else 'GPU'}"
        downloads = f"{human_bytes(self.updates)} updates, {human_bytes(self.data)} data"
        if is_brief:
            downloads = f"{human_bytes(self.updates + self.data)} downloads"
        return f"every {rounds}: {compute}, {human_bytes(self.ram)} RAM, {downloads}"


@dataclass(frozen=True)
class AuditPlan:
    """Who audits a new run.

    Args:
        auditor: The server's observer, the peer that ``audit.auditor`` names, or nobody.
        cost: What an audit takes, if somebody audits.
        reason: Why nobody does.
        is_possible: Whether the run can get an auditor later.
    """

    auditor: Literal["observer", "named"] | None = None
    cost: AuditCost | None = None
    reason: str = ""
    is_possible: bool = True

    def describe(self, *, is_brief: bool = False) -> str:
        """Return the text that follows the word "audits"."""
        if self.cost is not None:
            auditor = "the server" if self.auditor == "observer" else "the named peer"
            return f"by {auditor} {self.cost.describe(is_brief=is_brief)}"
        return f"none, because {self.reason}" + (f"; {NAME_A_NODE}" if self.is_possible else "")

    def to_json(self) -> dict[str, Any]:
        return {"auditor": self.auditor, "cost": self.cost and asdict(self.cost), "reason": self.reason or None}


def cannot_be_audited(obstacle: str) -> str:
    return f"a run with {obstacle} cannot be audited"


def plan_audits(found: Prediction, given: RunSettings, observer: Observer, is_wanted: bool | None) -> AuditPlan:
    """Return the audits of a run that fits its nodes.

    Args:
        found: The planned run.
        given: The organiser's settings.
        observer: The server's observer.
        is_wanted: The value of ``--audit``, if it was given.

    Raises:
        UsageError: The organiser has asked for audits that are impossible.
    """
    is_named = bool(given.values.get("audit.auditor"))
    if "audit.auditor" in given.values and is_wanted is not None:
        raise UsageError("--audit, --no-audit and audit.auditor all choose the auditor; give only one of them")
    obstacle = _obstacle(found, given)
    if obstacle and given.values.get("access.admit") == "earned":
        raise UsageError(f"--admit earned needs audits, and {cannot_be_audited(obstacle)}; use --admit ticket")
    if obstacle and (is_wanted or is_named):
        raise UsageError(f"{cannot_be_audited(obstacle)}; leave out {'--audit' if is_wanted else 'audit.auditor'}")
    if obstacle:
        return AuditPlan(reason=cannot_be_audited(obstacle), is_possible=False)
    if is_named:
        return AuditPlan("named", _cost(found, found.needs[0], found.job.machines[0].gpu))

    if is_wanted and observer.obstacle:
        raise UsageError(f"--audit needs the server's observer, but {observer.obstacle}")
    needs = _needs_of_observer(found, observer)
    cost = _cost(found, needs, observer.device)
    if is_wanted:
        return AuditPlan("observer", cost)
    is_steerable = given.values.get("access.steerable", True)
    if is_wanted is False or "audit.auditor" in given.values:
        return AuditPlan(reason="you have turned them off", is_possible=is_steerable)
    if not is_steerable:  # The owner could neither replace the auditor nor pardon anybody.
        return AuditPlan(reason="the run cannot be steered", is_possible=False)
    reason = observer.obstacle or _shortfall(cost, needs, observer)
    return AuditPlan(reason=reason) if reason else AuditPlan("observer", cost)


def _obstacle(found: Prediction, given: RunSettings) -> str:
    """Return the ``audit_obstacle`` that the plan's manifest will have, or else a protocol limit that is too low."""
    if found.settings.stages > 1:
        return "stages"
    if given.data == ["private"]:
        return "private data"
    if not given.allows("audit.auditor", "any"):
        return f"protocol {given.limit.version}"
    if not given.values.get("round.robust", True):
        return "round.robust = false"
    return "" if found.job.is_checked else "round.check = false"


def _shortfall(cost: AuditCost, needs: Needs, observer: Observer) -> str:
    """Return why an observer should not audit by default, or an empty string."""
    if cost.seconds > LONGEST_AUDIT:
        return f"one would take the server {duration(cost.seconds)}"
    if cost.ram > observer.ram:
        return f"the server lacks {human_bytes(cost.ram - observer.ram)} of RAM"
    return "" if needs.device.fits else "the model does not fit the server's device"


def _needs_of_observer(found: Prediction, observer: Observer) -> Needs:
    """Return the needs of a node on the observer's device. A given speed of the nodes does not apply to it."""
    job = replace(found.job, step_time=None, mfu=MFU, is_mfu_fixed=False)
    device = observer.device
    if device.name == "cpu":  # A replay takes smaller passes if RAM is short.
        for_tensors = max(observer.ram - host.FIXED - host.CPU_TRAINER - host.CPU_PRETRAINED, 0)
        device = replace(device, gigabytes=min(device.gigabytes, host.HEADROOM * for_tensors / 2**30))
    return needs_of(job, found.settings, Machine(1, device, 1, math.inf, math.inf))


def _cost(found: Prediction, needs: Needs, device: Gpu) -> AuditCost:
    job = found.job
    settings = found.settings
    members = found.members
    seconds = REPLAYS * found.stretch * settings.inner_steps * needs.step_seconds
    every = max(REPLAYS / replays_per_round(found.replicas), seconds / found.cycle, 1.0)

    parameters = job.shape.trained / settings.fragments
    chunks = math.ceil(parameters / suggested_chunk(job.shape.trained, settings.fragments))
    fetched = min(max(math.ceil(FETCHED * chunks), MIN_CHUNKS), MAX_CHUNKS, chunks)
    contribution, _ = bytes_per_parameter(settings.format, members)
    updates = members * contribution * parameters * fetched / chunks

    # Each audit begins at another place in the data, unless the cache comes to hold all of it.
    tokens = REPLAYS * job.tokens / found.actual_rounds / found.replicas
    data = min(tokens * job.data.bytes_per_token + job.data.window, job.data.size)
    if job.data.is_kept:
        data = min(data, job.data.size / max(found.actual_rounds / every, 1))
    return AuditCost(every, seconds, device.name, needs.ram, round(updates), round(data))
