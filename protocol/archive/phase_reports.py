"""Joins the verification of one chain's phases into a report on the commits that lead to the newest model."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from .influence import Influence
from .restore_points import Segment
from .verifier import Report


@dataclass(frozen=True)
class PhaseReport:
    """The report on the part of one phase that leads to the newest model."""

    segment: Segment
    report: Report

    @property
    def is_complete(self) -> bool:
        """Whether no commit of the segment is missing. It may have none."""
        return not self.report.missing

    def to_json(self) -> dict[str, Any]:
        chain, end = self.segment
        return self.report.to_json() | {
            "phase": chain.phase,
            "complete": self.is_complete,
            "first_step": chain.start.head.outer_step,
            "last_step": None if end is None else end.head.outer_step,
        }


@dataclass
class RunReport(Report):
    """A report that spans phases. The head, the digest and the ranges are those of the last phase with commits."""

    phases: list[PhaseReport] = field(default_factory=list)

    @classmethod
    def of(cls, phases: Sequence[PhaseReport]) -> RunReport:
        """Join the reports of a chain's segments, oldest first."""
        last = next((one.report for one in reversed(phases) if one.report.head or one.report.missing), Report())
        joined = cls(**vars(last), phases=list(phases))
        joined.contributors = sum((one.report.contributors for one in phases), Counter[str]())
        joined.first_steps = {peer: step for one in reversed(phases) for peer, step in one.report.first_steps.items()}
        joined.influence = Influence.of_all(one.report.influence for one in phases)
        joined.boxes = {peer: box for one in phases for peer, box in one.report.boxes.items()}
        joined.anchor, joined.later = phases[-1].report.anchor, phases[-1].report.later
        joined.problems = [
            replace(problem, message=f"in phase {one.segment.chain.phase}: {problem.message}")
            for one in phases
            for problem in one.report.problems
        ]
        return joined

    @property
    def is_complete(self) -> bool:
        return self.head is not None and all(one.is_complete for one in self.phases)

    def to_json(self) -> dict[str, Any]:
        return super().to_json() | {"phases": [one.to_json() for one in self.phases]}
