"""Adds up the looks at one member (docs/spec/audits.md, The evidence). These are pure calculations.

Each test has its own suspicion. As in Page's CUSUM test, it stays above zero, so good rounds cannot be stockpiled.
"""

from collections.abc import Collection, Iterable, Mapping
from statistics import median_low
from typing import Literal, NamedTuple

import msgspec

from .claims import LargeClaims
from .look import TELLING, UNRELATED, Look, Standard
from .records import FailedAudit

NAMED_AT = 9.0
"""The suspicion at which a member is flagged."""
DOUBTED_AT = 1.5
CLEAR_FAULT = 3.0
"""What a false statement or an unrelated update adds, so three of them flag. A good round takes away half as much."""
MOST_SPECIFIC = 1.5
"""The most that a look adds in the specific test, or takes away. Honest work varies more there, so a flag takes six."""
SILENT_RELIEF = MOST_SPECIFIC / 12
"""What aligned work takes away where that test says nothing. A doubt would otherwise outlast a change of the data."""
FADING = 0.8
"""The weight of a member's earlier looks in its level, beside a new one."""
OWN_LEVEL_AFTER = 3
"""The looks after which a member that has nobody to be compared with sets its own standard."""
LEAST_LEVEL = 0.5
"""The share of the others' level below which a stranger gets no pass. An eighth of the claimed rows gives 0.37."""
SHOWN_FAILURES = 3
REMEMBERED_SHARES = 64


class Findings(msgspec.Struct):
    """What the auditor remembers of a member. It stays secret, because it would tell a cheat how far it can go."""

    phase: int
    """The newest phase in which it has changed. A later pardon voids it."""
    specific: float = 0.0
    general: float = 0.0
    false_statements: float = 0.0
    """This and the two before it are suspicions."""
    failures: list[FailedAudit] = []
    """The last rounds that have raised a suspicion."""
    looks: int = 0
    waited: int = 0
    """The checks since its last look."""
    half: int = 0
    """The half of its rows' predictions that the next look covers."""
    steps: int = 0
    """Those of its last look."""
    reached: float = 0.0
    predicted: float = 0.0
    """This and ``reached`` are fading sums of z."""
    shares: list[float] = []
    """The share of the work that each telling look has found since its last pass."""
    unpassed: int = 0
    """The looks since its last pass."""
    unfound: int = 0
    """Those among them beside which another member has passed."""
    unconfirmed: int = 0
    """The looks with controls since the specific test has last found its work."""
    large_claims: LargeClaims = msgspec.field(default_factory=LargeClaims)

    @property
    def suspicion(self) -> float:
        return max(self.specific, self.general, self.false_statements)

    @property
    def is_doubted(self) -> bool:
        """Whether it gets no pass, and is checked as often as possible."""
        return self.suspicion >= DOUBTED_AT

    @property
    def share(self) -> float:
        """The share of its claimed work that has been found since its last pass."""
        return sum(self.shares) / len(self.shares) if self.shares else 0.0

    @property
    def level(self) -> float:
        """The share of the predicted z that its recent looks have reached. They must have predicted some."""
        return self.reached / self.predicted

    def note_statement(self, *, is_false: bool) -> None:
        self.false_statements = _added(self.false_statements, CLEAR_FAULT if is_false else -CLEAR_FAULT / 2)

    def note_failure(self, failure: FailedAudit) -> None:
        self.failures = [*self.failures, failure][-SHOWN_FAILURES:]

    def note_look(self, look: Look, phase: int) -> None:
        self.phase = phase
        self.looks += 1
        self.waited = 0
        self.steps = look.steps
        self.reached = FADING * self.reached + look.z
        self.predicted = FADING * self.predicted + look.predicted

    def weigh(self, look: Look, standard: Standard, outer_step: int, *, may_pass: bool = True) -> Verdict:
        """Add a look to the suspicions."""
        specific = specific_evidence(look, standard)
        general = general_evidence(look, standard)
        self.specific = _added(self.specific, specific)
        self.general = _added(self.general, general)
        if look.is_confirmed:
            self.unconfirmed = 0
        elif look.predicted:
            self.unconfirmed += 1
        if may_pass and shows_work(look, standard) and not self.is_doubted:
            self.shares = []
            self.unpassed = 0
            self.unfound = 0
            if not self.suspicion:  # A suspected member may be leaving out just this half.
                self.half = 1 - self.half
            return Verdict("passed", standard)
        self.unpassed += 1
        share = share_found(look, standard)
        if general > 0 or standard.provable >= TELLING:
            self.shares = [*self.shares, share][-REMEMBERED_SHARES:]
        if max(specific, general) <= 0:
            return Verdict("skipped", standard)
        self.note_failure(FailedAudit(self.phase, outer_step, "replay", share, 1.0))
        return Verdict("failed" if self.is_doubted else "skipped", standard)


class Verdict(NamedTuple):
    """What a look means."""

    outcome: Literal["passed", "failed", "skipped"]
    standard: Standard


def weigh(
    members: Mapping[str, Findings],
    looks: Mapping[str, Look],
    outer_step: int,
    phase: int,
    strangers: Collection[str] = (),
) -> dict[str, Verdict]:
    """Add the looks of one check to the findings about a commit's members, and return the verdict of each look.

    ``strangers`` are the members that nobody has invited. For a pass, they must also keep up with the others.
    """
    for peer, findings in members.items():
        findings.waited += 1
        if peer in looks:
            findings.note_look(looks[peer], phase)
    verdicts = {}
    for peer, look in looks.items():
        own = members[peer]
        of_others = comparable_level(look, (findings for other, findings in members.items() if other != peer))
        level = level_alone(own) if of_others is None else of_others
        standard = Standard.of(look, level, (seen for other, seen in looks.items() if other != peer))
        is_far_below = (
            of_others is not None and standard.expected >= TELLING and own.level < LEAST_LEVEL * min(of_others, 1.0)
        )
        verdicts[peer] = own.weigh(look, standard, outer_step, may_pass=not (is_far_below and peer in strangers))
    if any(verdict.outcome == "passed" for verdict in verdicts.values()):
        for peer, verdict in verdicts.items():
            members[peer].unfound += verdict.outcome != "passed"
    return verdicts


def _added(suspicion: float, evidence: float) -> float:
    """A suspicion stops at the flag, so that a member that stays can clear itself in a few looks."""
    return min(max(suspicion + evidence, 0.0), NAMED_AT)


def specific_evidence(look: Look, standard: Standard) -> float:
    """Return by how much a look falls short of half of what honest work would provably have reached.

    If that is a z of 4, then a z of 1 adds 1, and one of 3 takes away 1. A copy of another update reaches about 0.
    """
    if standard.provable >= TELLING:
        return min(max(standard.demanded - look.z, -MOST_SPECIFIC), MOST_SPECIFIC)
    if look.is_confirmed:
        return -MOST_SPECIFIC
    is_silent = standard.expected < TELLING or (look.hides_rows and not look.may_be_copy)
    return -SILENT_RELIEF if is_silent and look.is_aligned else 0.0


def general_evidence(look: Look, standard: Standard) -> float:
    if look.is_aligned:
        return -CLEAR_FAULT / 2
    is_unrelated = look.alignment < UNRELATED and not look.is_found_in_both_halves
    return CLEAR_FAULT if standard.must_align and is_unrelated else 0.0


def share_found(look: Look, standard: Standard) -> float:
    """Return roughly how much of the claimed work a look has found."""
    if standard.expected >= TELLING and general_evidence(look, standard) <= 0:
        return min(max(look.z / standard.expected, 0.0), 1.0)
    return float(look.is_aligned)


def shows_work(look: Look, standard: Standard) -> bool:
    """Return whether a look earns a pass. Where the specific test says nothing, the general one is enough."""
    if standard.expected < TELLING:
        return look.is_aligned
    return look.is_confirmed and not look.is_one_sided and general_evidence(look, standard) <= 0


def comparable_level(look: Look, others: Iterable[Findings]) -> float | None:
    """Return the median level of the members that a look can be compared with, or None if there are none."""
    levels = [one.level for one in others if one.predicted >= TELLING and look.can_be_compared_with(one.steps)]
    return median_low(levels) if levels else None


def level_alone(own: Findings) -> float:
    """Return the level for a member that has nobody to be compared with.

    That soon is its own, which cannot accuse it, but lets it pass where rows are hard to find.
    """
    return own.level if own.looks > OWN_LEVEL_AFTER and own.predicted else 1.0
