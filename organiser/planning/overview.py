"""The part of a plan that ``atoll plan`` and ``atoll host`` print without ``--verbose``."""

import math
import textwrap
from dataclasses import dataclass

from rich.table import Column, Table

from atoll.node.reporting.table_text import table_lines
from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import format_count, format_duration, format_rate, human_bytes, several
from atoll.protocol.rules.pace import acceptable

from . import disk_wear, report
from .dates import format_date
from .planner import Plan
from .prediction import Prediction
from .search import TARGET
from .traffic import LARGE
from .units import LARGEST_BYTE_VOCABULARY
from .worth import Worth

WIDTH = 100
TITLE_WIDTH = 16
NOTABLE_WRITES = 1e9
"""Fewer bytes in a day, or in a shorter run, wear no disk. Only ``--verbose`` states them."""


@dataclass(frozen=True)
class Trial:
    """The prediction for a run whose nodes share the server's ``device``, which is "CPU" or "GPU"."""

    found: Prediction
    device: str

    def describe(self) -> str:
        """Return where and for how long it trains."""
        if not self.found.fits:
            return f"this machine's {self.device}, which lacks the memory for two nodes"
        seconds = self.found.finish + self.found.job.startup
        return f"this machine's {self.device}, which the nodes share: about {format_duration(seconds)}"


def plan_lines(plan: Plan) -> list[str]:
    """Return the report of ``atoll plan``, which leaves room on one screen for the warnings."""
    found = plan.found
    rows = {"model": _model(plan), "budget": _budget(plan), "nodes": _nodes(found)}
    if not found.fits:
        return [*_table(rows), *report.misfit_lines(found)]
    rows["a node uses"] = _needs(found)
    writes = disk_wear.describe(found, unless_below=NOTABLE_WRITES)
    if writes:
        rows["disk writes"] = writes
    if plan.outlay is None or plan.request.deadline or plan.end_with_hours:
        rows["time to finish"] = _time(plan)
    if plan.waits:
        rows["compute used"] = f"{found.compute_share:.0%}, because {report.WAITING}"
    elif round(found.compute_share, 2) < 1:
        rows["compute used"] = f"{found.compute_share:.0%} reaches the model"
    if plan.run_traffic is not None:
        rows["node traffic"] = plan.run_traffic.describe_volunteer()
    if plan.traffic is not None:
        rows["server traffic"] = plan.traffic.describe()
        rows["server's disk"] = human_bytes(plan.server.disk(has_observer=True).total)
    if plan.audits is not None:
        rows["audits"] = plan.audits.describe()
    closing = "These figures are calculated. --verbose adds the settings and the assumptions."
    if plan.outlay is not None and plan.outlay.choice != "swarm":
        closing = "These figures are calculated. Needs and warnings concern only the swarm. --verbose adds more."
    return [*comparison_lines(plan), *_table(rows), *_cautions(plan), closing]


def comparison_lines(plan: Plan) -> list[str]:
    """Return what every report of ``atoll plan`` begins with: the advice, and the three ways that it chooses from."""
    if plan.outlay is None:
        return []
    lines = textwrap.wrap(plan.outlay.verdict(), WIDTH)
    if plan.alone_command is not None:
        lines.append(f"    {plan.alone_command}")
    return [*lines, *table_lines(Table.grid(padding=(0, 3)), plan.outlay.rows(), WIDTH)]


def host_lines(plan: Plan, trial: Trial | None = None, *, is_local: bool = False) -> list[str]:
    """Return what ``atoll host`` says of its plan. The server names the model, the needs and the audits itself.

    A ``trial`` replaces the plan's time, and has no traffic to speak of. ``is_local`` says that only the server's own
    machine can join, so that nothing is compared with cards that are only assumed.
    """
    if not plan.found.fits:
        return plan_lines(plan)
    if trial is not None:
        warnings = [f"Warning: {note}." for note in report.warnings(trial.found, plan.remedy)]
        return [*_table({"plan": f"{_budget(plan)} on {trial.describe()}"}), *plan.cautions, *warnings]
    is_assumed = plan.request.machines is None and {"gpu", "tflops", "benchmark"}.isdisjoint(plan.request.machine)
    cards = _cards(plan.found) + (" (assumed)" if is_assumed else "")
    rows = {"plan": f"{_budget(plan)} on {cards}: {_time(plan)}"}
    is_compared = not (is_local and is_assumed)
    if is_compared and (worth := Worth.of(plan.found, waits=plan.waits)):
        rows["worth"] = worth.describe()
    if plan.traffic is not None:
        rows["node traffic"] = plan.traffic.describe_both()
    lines = [*_table(rows), *_cautions(plan)]
    if is_compared and plan.outlay is not None and plan.outlay.choice == "alone":
        lines.append(f"{plan.outlay.home_verdict()} `atoll plan` prints the command.")
    return lines


def _table(rows: dict[str, str]) -> list[str]:
    table = Table.grid(Column(width=TITLE_WIDTH), Column(overflow="fold"))
    return table_lines(table, rows.items(), WIDTH)


def _model(plan: Plan) -> str:
    shape = plan.found.job.shape
    choice = plan.request.draft.model_choice
    text = f"{format_count(shape.trained)} parameters"
    if shape.frozen:
        text = f"{format_count(shape.trained)} trained and {format_count(shape.frozen)} frozen parameters"
    if plan.found.settings.stages > 1:
        text += f" in {plan.found.settings.stages} stages"
    is_preset = choice.preset and not (choice.init_from or choice.model)
    if is_preset and shape.vocab > LARGEST_BYTE_VOCABULARY:  # A preset's name counts its parameters with bytes.
        text += f": a vocabulary of {shape.vocab:,} tokens adds {format_count(shape.embeddings)} in embeddings"
    name = choice.init_from or choice.model or choice.preset
    return f"{printable(str(name))}, with {text}" if name else text


def _budget(plan: Plan) -> str:
    tokens = plan.found.job.tokens
    if plan.epoch is None:
        return f"{format_count(tokens)} tokens"
    epochs = tokens / plan.epoch.tokens
    amount = f"{epochs:,.0f}" if epochs >= 10 else f"{epochs:.2g}"
    unit = "epoch" if amount == "1" else "epochs"
    return f"{format_count(plan.found.job.real_tokens)} tokens ({amount} {unit})"


def _cards(found: Prediction) -> str:
    nodes = several(found.job.nodes, "node")
    machine, *others = found.job.machines
    if others:
        return f"{nodes} of {len(found.job.machines)} kinds"
    return f"{nodes} with {report.describe_gpus(machine)}"


def _nodes(found: Prediction) -> str:
    machine, *others = found.job.machines
    opened = sum(kind.count for kind in found.job.machines if not kind.is_behind_nat)
    ports = {0: "behind NAT", found.job.nodes: "with open ports"}.get(opened, f"{opened} of them with an open port")
    if others:
        return f"{_cards(found)}, with at least {format_rate(min(kind.up for kind in found.job.machines))} up, {ports}"
    return f"{_cards(found)}, {format_rate(machine.up)} up and {format_rate(machine.down)} down, {ports}"


def _needs(found: Prediction) -> str:
    device = human_bytes(max(kind.device.memory.total for kind in found.needs))
    ram = human_bytes(max(kind.ram for kind in found.needs))
    disk = human_bytes(max(kind.disk for kind in found.needs))
    offload = " with `atoll node --offload disk`" if any(kind.offloads for kind in found.needs) else ""
    return f"up to {device} of device memory, {ram} of RAM{offload} and {disk} of disk"


def _time(plan: Plan) -> str:
    if math.isinf(plan.found.finish):
        return "never"
    text = f"about {format_duration(plan.found.finish)}"
    deadline = plan.request.deadline
    if plan.end_with_hours is not None:
        text += f" of training at {plan.request.hours.describe()}, until about {format_date(plan.end_with_hours)}"
        return f"{text}; the data allows no more" if deadline is not None and plan.needs_more_data else text
    if deadline is None:
        return text
    if plan.needs_more_data:
        return f"{text}; the data allows no more, so the run ends before {format_date(deadline.at)}"
    return f"{text}, by {format_date(deadline.at)}"


def _cautions(plan: Plan) -> list[str]:
    """Return what may make the organiser change an option."""
    found = plan.found
    lines = [*plan.cautions, *_slow_links(found)]
    if not plan.waits:
        lines += report.bottleneck_lines(found)
    if found.stretch * TARGET > 1:
        lines.append(report.describe_stretch(found))
    if plan.traffic is not None and plan.traffic.monthly >= LARGE:
        lines.append("Check what the server's traffic costs. --server-traffic plans within a budget for a month.")
    lines += [f"Warning: {note}." for note in report.warnings(found, plan.remedy)]
    return lines


def _slow_links(found: Prediction) -> list[str]:
    slow = [kind for index, kind in enumerate(found.needs) if found.share(index) < 1 or found.is_behind(index)]
    if not slow:
        return []
    nodes = several(sum(kind.machine.count for kind in slow), "node")
    peers = max(kind.peers for kind in slow)
    up = format_rate(peers * acceptable(found.round.sufficient_up))
    down = format_rate(peers * found.advised_down)
    return [f"Slow links lose work of {nodes}; {up} up and {down} down would carry all of it."]
