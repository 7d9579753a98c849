"""Predicts the bytes that count against a volunteer's data cap, and those for which the server's provider may charge.

:attr:`TrafficPlan.month` gives both for a month.
"""

import math
import os
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

from atoll.organiser.drafts.draft import Draft
from atoll.organiser.drafts.draft_to_manifest import NAMED_DATA
from atoll.protocol.archive.disk_needs import STATEMENT_BYTES
from atoll.protocol.base.rates import LINE_BYTES
from atoll.protocol.base.units import human_bytes
from atoll.protocol.codecs import get_codec
from atoll.protocol.status.attendance.hours import ALWAYS, SLOT, WEEK_SLOTS, Hours

from . import flaws
from .audits import AuditPlan
from .formats import DENSE
from .lanes import stage_of
from .needs import ACTIVATION_BYTES
from .network import COPIES
from .prediction import Prediction, predict
from .search import MAX_INNER_STEPS
from .traffic_budget import MONTH, NO_BUDGET, WEEK, TrafficBudget, allowance
from .units import BYTES_PER_SUBWORD, LARGEST_BYTE_VOCABULARY

LARGE = 1e12
"""The outbound bytes in a month from which a plan says how to lower them."""
NOTABLE_OVERSHOOT = 1.05
WORTH_NAMING = 0.8
"""A remedy must leave at most this share of the traffic."""


class MonthlyTraffic(NamedTuple):
    """The bytes of 30 days at the pace of a run, even if the run is shorter."""

    volunteer: float
    """What the busiest node sends and receives."""
    server: float
    """What the server sends."""


@dataclass(frozen=True)
class NodeBytes:
    """The bytes that one node sends and receives in a whole run, by their purpose."""

    rounds: int
    joins: int
    """The states that it downloads, and any frozen weights."""
    data: int
    activations: int
    """What it exchanges with the neighbouring stages on other machines."""
    audits: int = 0
    """The members' statements, and the contributions that it gives to the auditor."""

    @property
    def total(self) -> int:
        return self.rounds + self.joins + self.data + self.activations + self.audits


@dataclass(frozen=True)
class Outbound:
    """The bytes that a server sends in a whole run, by their purpose."""

    helper: int
    relay: int
    joins: int
    files: int
    audits: int = 0
    """The members' statements that it relays, and the contributions that pass from it to an auditor elsewhere."""

    @property
    def total(self) -> int:
        return self.helper + self.relay + self.joins + self.files + self.audits


@dataclass(frozen=True)
class TrafficPlan:
    """The traffic of a run that finishes. It assumes that all downloads of states and files pass through the server.

    The rounds are counted as a provider counts them, with their packet headers.
    """

    found: Prediction
    draft: Draft
    hours: Hours = ALWAYS
    budget: TrafficBudget = NO_BUDGET
    audits: AuditPlan | None = None

    @property
    def outbound(self) -> Outbound:
        each = self.found.round.server_bytes
        return Outbound(
            helper=round(LINE_BYTES * self._averages * each.sent),
            relay=round(LINE_BYTES * (self._averages * each.relayed + self._activation_bytes())),
            joins=round(self._join_bytes()),
            files=round(self._file_bytes()),
            audits=round(self._relayed_statement_bytes() + self._evidence_from_server()),
        )

    @property
    def inbound(self) -> int:
        rounds = LINE_BYTES * self._averages * self.found.round.server_bytes.received
        audits = self._relayed_statement_bytes() + self._evidence_from_nodes()
        return round(rounds + audits) + self.outbound.relay

    def of_node(self, kind: int) -> NodeBytes:
        """Return the bytes of one of the machines with this index."""
        found = self.found
        job = found.job
        # The server's archive fetches from the nodes what it has not averaged itself.
        archived = (1 - found.round.helped) * found.round.average * found.groups / found.replicas
        each = LINE_BYTES * (found.round.sent[kind] + found.round.received[kind] + archived)
        rounds = found.actual_rounds * found.uptime * found.settings.fragments * each
        joins = (self._join_bytes() / found.replicas + 2 * job.shape.frozen) / found.settings.stages
        peers = found.needs[kind].peers
        data = job.data.download(job.tokens, found.replicas)
        activations = 2 * self._cut_bytes() / job.nodes  # One node sends them, and another receives them.
        audits = (2 * self._statement_bytes() + self._evidence_from_nodes()) / found.replicas
        return NodeBytes(round(peers * rounds), round(peers * joins), round(data), round(activations), round(audits))

    @property
    def volunteer(self) -> NodeBytes:
        """The bytes of the busiest node."""
        return max(map(self.of_node, range(len(self.found.needs))), key=lambda node: node.total)

    @property
    def seconds(self) -> float:
        """The time from the start of the run to its end, with the hours in which nobody trains."""
        return self.found.finish * WEEK_SLOTS / len(self.hours.slots)

    @property
    def month(self) -> MonthlyTraffic:
        months = self.seconds / MONTH
        return MonthlyTraffic(self.volunteer.total / months, self.outbound.total / months)

    @property
    def monthly(self) -> int:
        """The outbound bytes in 30 days, or in the whole run if that is shorter."""
        return round(min(self.month.server, self.outbound.total))

    @property
    def volunteer_budget(self) -> float:
        """The lowest budget that a node has."""
        return min(self.budget.of_node(machine.up) for machine in self.found.job.machines)

    def volunteer_overshoot(self) -> float:
        """Return the most that a node moves, as a multiple of its budget."""
        machines = enumerate(self.found.job.machines)
        used = max(self.of_node(kind).total / self.budget.of_node(machine.up) for kind, machine in machines)
        return used / self._budgeted_months

    def server_overshoot(self) -> float:
        return self.outbound.total / self.budget.server / self._budgeted_months

    def overshoot(self) -> float:
        """Return the traffic as a multiple of the tightest budget. It is at most 1 if the run keeps them all."""
        return max(self.volunteer_overshoot(), self.server_overshoot())

    @property
    def _budgeted_months(self) -> float:
        return self.seconds / MONTH * allowance(self.seconds)

    def warnings(self) -> list[str]:
        """Name each budget that the run exceeds."""
        budgets = [
            ("a volunteer", "--volunteer-traffic", self.volunteer_budget, self.volunteer_overshoot()),
            ("the server", "--server-traffic", self.budget.server, self.server_overshoot()),
        ]
        return [
            f"{who} needs {times:.1f} times the budget of {human_bytes(budget)} a month, and no setting that is left "
            f"open saves enough; raise {flag}, or choose a smaller model"
            for who, flag, budget, times in budgets
            if times >= NOTABLE_OVERSHOOT
        ]

    def describe_volunteer(self) -> str:
        total = human_bytes(self.volunteer.total)
        if self.seconds < WEEK:
            return f"about {total} up and down for the whole run"
        return f"about {human_bytes(self.month.volunteer)} a month, up and down; {total} for the whole run"

    def volunteer_json(self) -> dict[str, Any]:
        busiest = self.volunteer
        return {
            "per_month": round(self.month.volunteer),
            "total": busiest.total,
            "parts": asdict(busiest),
            "budget": _limit(self.volunteer_budget),
        }

    def describe(self) -> str:
        total = self.outbound.total
        text = f"about {human_bytes(total)} out and {human_bytes(self.inbound)} in for the whole run"
        if self.monthly < 0.95 * total:
            return f"{text}; {human_bytes(self.monthly)} out a month"
        if math.isfinite(self.budget.server) and self.seconds >= WEEK:  # The budget limits the pace of a shorter run.
            return f"{text}; {human_bytes(self.month.server)} out a month at that pace"
        return text

    def describe_both(self) -> str:
        """Return a volunteer's and the server's traffic in one short line."""
        volunteer = f"{human_bytes(self.month.volunteer)} a month"
        if self.seconds < WEEK:
            volunteer = human_bytes(self.volunteer.total)
        return f"about {volunteer} each; server traffic {human_bytes(self.outbound.total)} out in total"

    def advice(self) -> str | None:
        """Say how to lower the traffic, if it is large."""
        if self.monthly < LARGE:
            return None
        remedies = []
        for options, prediction in self._alternatives().items():
            total = replace(self, found=prediction).outbound.total
            if total <= WORTH_NAMING * self.outbound.total:
                remedies.append(f"{human_bytes(total)} with {options}")
        sentences = ["Check what the server's traffic costs."]
        if remedies:
            sentences.append(f"It would send {', or '.join(remedies)}.")
        if self.outbound.files > (1 - WORTH_NAMING) * self.outbound.total:
            sentences.append(f"Moving your files to the Hub saves {human_bytes(self.outbound.files)}.")
        sentences.append("--server-traffic plans within a budget for a month.")
        return " ".join(sentences)

    def to_json(self) -> dict[str, Any]:
        return {
            "outbound": self.outbound.total,
            "inbound": self.inbound,
            "outbound_per_month": self.monthly,
            "parts": asdict(self.outbound),
            "advice": self.advice(),
            "budget": _limit(self.budget.server),
        }

    def _alternatives(self) -> dict[str, Prediction]:
        """Return the same run with less traffic, by the options that ask for it."""
        job = self.found.job
        settings = self.found.settings
        alternatives = {}
        if not get_codec(settings.codec).is_sparse:
            coarsest = DENSE[-1]
            alternatives[f"--codec {coarsest}"] = predict(job, replace(settings, codec=coarsest))
        steps = 2 * settings.inner_steps
        longer = predict(job, replace(settings, inner_steps=steps, overlap=2 * settings.overlap))
        if steps <= MAX_INNER_STEPS and longer.actual_rounds >= flaws.needed_rounds(longer):
            alternatives[f"--inner-steps {steps}"] = longer
        reachable = tuple(replace(machine, is_behind_nat=False) for machine in job.machines)
        direct = predict(replace(job, machines=reachable, helper=0.0), settings)
        alternatives["open ports on all nodes and no averaging by the server"] = direct
        return {options: found for options, found in alternatives.items() if math.isfinite(found.finish)}

    @property
    def _averages(self) -> float:
        """How often a group averages a fragment, in units of a fragment of the largest stage."""
        found = self.found
        shape = found.job.shape
        stages = shape.trained / stage_of(shape, found.settings.stages).trained
        # Rounds are due by tokens, so absent nodes make them rarer and smaller, and not more.
        return found.actual_rounds * found.uptime * found.groups * found.settings.fragments * stages

    def _statement_bytes(self) -> float:
        """Return the bytes of the members' statements in the rosters that all nodes send each other."""
        if self.audits is None or self.audits.auditor is None:
            return 0.0
        members = self.found.members
        roster = members * STATEMENT_BYTES
        return LINE_BYTES * self._averages * COPIES * members * (members - 1) * roster

    def _relayed_statement_bytes(self) -> float:
        return self._relayed_share * self._statement_bytes()

    def _evidence_bytes(self) -> float:
        """Return the bytes of the contributions that the auditor fetches."""
        cost = None if self.audits is None else self.audits.cost
        return 0.0 if cost is None else LINE_BYTES * self.found.actual_rounds / cost.every * cost.updates

    def _evidence_from_nodes(self) -> float:
        return (1 - self.found.round.helped) * self._evidence_bytes()

    def _evidence_from_server(self) -> float:
        if self.audits is None or self.audits.auditor != "named":
            return 0.0
        return self.found.round.helped * self._evidence_bytes() + self._relayed_share * self._evidence_from_nodes()

    @property
    def _relayed_share(self) -> float:
        """The share of the pairs of nodes that need the relay."""
        job = self.found.job
        hidden_share = sum(machine.count for machine in job.machines if machine.is_behind_nat) / job.nodes
        return job.relayed * hidden_share**2

    def _cut_bytes(self) -> float:
        """Return the bytes between the machines of all lanes. A cut carries activations one way, and gradients back."""
        job = self.found.job
        cuts = math.ceil(job.machines_in_lane(self.found.settings.stages)) - 1
        return 2 * cuts * job.tokens * job.shape.width * ACTIVATION_BYTES

    def _activation_bytes(self) -> float:
        """Return the relayed bytes between stages."""
        return self._relayed_share * self._cut_bytes()

    def _join_bytes(self) -> float:
        """Return a state for each node and period of attendance, and the averages that failed nodes have missed."""
        found = self.found
        job = found.job
        state = 8 * job.shape.trained  # The weights and the outer momentum, in float32.
        slots = self.hours.slots
        weekly_periods = sum((slot - 1) % WEEK_SLOTS not in slots for slot in slots)
        weeks = found.finish / (len(slots) * SLOT)
        periods = max(weeks * weekly_periods, 1)

        away = job.downtime + job.startup
        failures = found.finish / (job.mtbf + away)
        missed = self._averages * found.round.average * away / found.finish
        return found.replicas * (periods * state + failures * min(missed, state))

    def _file_bytes(self) -> float:
        """Return the bytes of the organiser's own data and frozen weights. Nodes fetch the rest from the Hub."""
        job = self.found.job
        total = 0.0
        if any(map(_is_local, self.draft.values.get("data.path", ()))):
            token_bytes = BYTES_PER_SUBWORD if job.shape.vocab > LARGEST_BYTE_VOCABULARY else 1
            total += job.tokens * job.shape.fill * token_bytes
        choice = self.draft.model_choice
        if choice.init_from is not None or os.path.isdir(choice.model or ""):
            total += 2 * job.shape.frozen * self.found.replicas
        return total


def _is_local(path: str) -> bool:
    return path not in NAMED_DATA and "://" not in path


def _limit(budget: float) -> int | None:
    return round(budget) if math.isfinite(budget) else None
