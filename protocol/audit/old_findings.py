"""Takes over the findings of an auditor of atoll 0.10.0.

Its specific test compared a member's rows with those of other files, and so accused honest members. That evidence is
dropped. The rest is kept.
"""

import math

import msgspec

from .findings import NAMED_AT, Findings
from .records import FailedAudit

OLD_NAMED_AT = 21.0


class OldTally(msgspec.Struct, array_like=True):
    """The beginning of what one test had found."""

    suspicion: float
    missed: float
    probes: float
    claimed: float
    done: float
    variance: float

    @property
    def has_accused(self) -> bool:
        """Whether it had flagged the member, or put its share two standard errors below two thirds."""
        is_short = self.done + 2 * math.sqrt(self.variance) < 2 / 3 * self.claimed
        return self.suspicion >= OLD_NAMED_AT or is_short


class OldFindings(msgspec.Struct, array_like=True):
    phase: int
    tokens: int
    tallies: tuple[OldTally, OldTally]
    """Those of the specific and the general test."""
    load: float
    checks: int
    proof: float
    false_statements: float
    failures: list[FailedAudit]

    @property
    def is_unfounded(self) -> bool:
        """Whether the specific test alone has accused the member."""
        specific, general = self.tallies
        return specific.has_accused and not general.has_accused and self.false_statements < OLD_NAMED_AT

    def converted(self) -> Findings:
        _, general = self.tallies
        scale = NAMED_AT / OLD_NAMED_AT
        return Findings(
            self.phase,
            general=min(scale * general.suspicion, NAMED_AT),
            false_statements=min(scale * self.false_statements, NAMED_AT),
            failures=self.failures if general.suspicion or self.false_statements else [],
            looks=self.checks,
        )
