"""Adds up the spot checks of one member (docs/spec/audits.md, The evidence). These are pure calculations.

A check *misses* a row that the member has not trained on half of the time, and a trained row much more rarely. So the
share of missed rows gives the share of the claimed work that was done. Two tests count misses, each by itself:

- The *specific* test misses a row that matches the update less than the median control does. Controls are rows that the
  member has not claimed. Only training on the row itself helps here.
- The *general* test misses a row whose loss the update of the first layers does not lower. It finds a member that cuts
  its backward passes short, and still tells work from noise where the specific test says nothing.

Evidence is the logarithm of a likelihood ratio, in nats. Its sum restarts at zero, as in Page's CUSUM test.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import NormalDist
from typing import NamedTuple

import msgspec

from .records import FailedAudit

SPECIFIC, GENERAL = TESTS = 0, 1
CHANCE = 0.5
"""How often a row is missed if its member has not trained on it."""
LOWEST_RATE = 0.15
"""Honest work may always have this share of its rows missed, however well the other members do."""
SIGNAL = 0.003
"""An honest row's z² is at least about this many times the compared values for each claimed row."""
SIMILAR_LOAD = {SPECIFIC: 1, GENERAL: 3}
"""Up to this multiple of the best member's load, a member must do as well. Other rows help in the general test."""
HIGHEST_RATE = 0.35
"""A test says nothing if honest work would be missed more often."""
CLEAR_RATE = 0.25
"""If the specific test misses at most this share of some member's rows, the general one passes nobody."""
ENOUGH = 2 / 3
"""A member that does this share of its claimed work is not named, and keeps all its credit."""
NAMED_AT = 21.0
"""The suspicion at which a member is named. By chance, n checks reach it with a probability below 2·n·e⁻²¹."""
MOST_EVIDENCE = 10.0
"""The most that one round adds to a suspicion, so a name takes three rounds. A good round takes away half as much."""
DOUBTED_AT = 3.0
PASSED_AT = 4.0
"""The evidence for a pass. A member that does a third of its work rarely gets so much."""
FADING = 0.8
"""The weight of a member's earlier checks in its miss rate, beside a new one."""
NORMAL = NormalDist()


class Count(NamedTuple):
    """The result of one test in one check."""

    missed: int
    probes: int

    def share(self, honest_rate: float) -> float:
        """Return the share of the work that this count suggests. By chance it can be negative, or exceed 1."""
        if not self.probes:
            return 0.0
        return (CHANCE - self.missed / self.probes) / (CHANCE - min(honest_rate, HIGHEST_RATE))

    def evidence(self, rate: float, against: float) -> float:
        """Return the evidence that rows are missed at ``rate``, and not at the rate ``against``."""
        found = self.probes - self.missed
        return self.missed * math.log(rate / against) + found * math.log((1 - rate) / (1 - against))


def rate_of(share: float, honest_rate: float) -> float:
    """Return how often the rows of a member are missed that does this share of its work."""
    return share * honest_rate + (1 - share) * CHANCE


def suspicion_of(count: Count, honest_rate: float) -> float:
    """Return the evidence that a member has done a third of its work or none, and not :data:`ENOUGH`."""
    tolerated = rate_of(ENOUGH, honest_rate)
    logs = [count.evidence(rate_of(share, honest_rate), tolerated) for share in (0, 1 / 3)]
    ratio = sum(math.exp(min(log, 2 * MOST_EVIDENCE)) for log in logs) / len(logs)
    floor = math.exp(-MOST_EVIDENCE / 2)
    return min(math.log(floor + (1 - floor) * ratio), MOST_EVIDENCE)


class Tally(msgspec.Struct, array_like=True):
    """What one test has found about a member."""

    suspicion: float = 0.0
    missed: float = 0.0
    probes: float = 0.0
    """This and ``missed`` fade."""
    claimed: float = 0.0
    """The tokens for which its checks stand."""
    done: float = 0.0
    """The estimate of how many of those were trained."""
    variance: float = 0.0
    """That of the estimate."""
    last: Count = Count(0, 0)

    @property
    def highest_rate(self) -> float:
        """The member's recent miss rate or that of its last check, whichever is higher, plus about one standard error.

        The last check matters when all rows suddenly get harder to find, as they may after a change of the data.
        """
        recent = (self.missed + math.sqrt(self.missed) + 1) / (self.probes + 2)
        last = (self.last.missed + math.sqrt(self.last.missed)) / self.last.probes if self.last.probes else CHANCE
        return max(recent, last)

    def share(self, errors: float) -> float:
        """Return the share of its claimed work that the member has done, plus so many standard errors."""
        return (self.done + errors * math.sqrt(self.variance)) / self.claimed if self.claimed else 1.0


class Findings(msgspec.Struct, array_like=True):
    """What the auditor remembers of a member. It stays secret, because it would tell a cheat how far it can go."""

    phase: int
    """The newest phase in which it has changed. A later pardon voids it."""
    tokens: int = 0
    """The tokens that commits had counted for the member at its last check."""
    tallies: list[Tally] = msgspec.field(default_factory=lambda: [Tally() for _ in TESTS])
    load: float = 1.0
    """Its claimed rows for each compared value in that check. A row's signal falls with the square root of this."""
    checks: int = 0
    proof: float = 0.0
    """The evidence towards its next pass."""
    false_statements: float = 0.0
    """The suspicion from its statements, which need no probe."""
    failures: list[FailedAudit] = []
    """The last rounds that have raised a suspicion."""

    @property
    def suspicion(self) -> float:
        return max(self.false_statements, *(tally.suspicion for tally in self.tallies))

    @property
    def share(self) -> float:
        """The share of its claimed work that the member has done, less one standard error."""
        return min(max(min(tally.share(-1) for tally in self.tallies), 0.0), 1.0)

    @property
    def is_short(self) -> bool:
        """Whether it has clearly done less than :data:`ENOUGH`, over all its work."""
        return any(tally.share(2) < ENOUGH for tally in self.tallies)

    @property
    def is_doubted(self) -> bool:
        """Whether it gets no pass, and is checked as often as possible."""
        return self.suspicion >= DOUBTED_AT or any(tally.share(0) < ENOUGH for tally in self.tallies)

    def note_counts(self, counts: Iterable[Count], load: float) -> None:
        """Update the miss rates. Do this for all members of a check before any of them is weighed."""
        self.load = load
        self.checks += 1
        for tally, count in zip(self.tallies, counts, strict=True):
            tally.missed = FADING * tally.missed + count.missed
            tally.probes = FADING * tally.probes + count.probes
            tally.last = count

    def weigh(self, test: int, count: Count, honest_rate: float, tokens: int) -> float:
        """Add a check that stands for so many tokens to a test's suspicion and share, and return its evidence."""
        tally = self.tallies[test]
        tally.claimed += tokens
        if honest_rate > HIGHEST_RATE or not count.probes:
            tally.done += tokens  # Otherwise a few unlucky checks would stand for all its work.
            return 0.0
        evidence = suspicion_of(count, honest_rate)
        tally.suspicion = max(tally.suspicion + evidence, 0.0)
        tally.done += tokens * count.share(honest_rate)
        tally.variance += (tokens * CHANCE / (CHANCE - honest_rate)) ** 2 / count.probes
        return evidence

    def try_to_pass(self, count: Count, honest_rate: float) -> bool:
        """Add a check to the evidence for a pass, and return whether that is now enough."""
        self.proof = max(self.proof + count.evidence(honest_rate, rate_of(1 / 3, honest_rate)), 0.0)
        if self.proof < PASSED_AT or self.is_doubted:
            return False
        self.proof = 0.0
        return True


def honest_rate_of(member: Findings, test: int, checked: Iterable[Findings]) -> float:
    """Return how often a test may miss the rows of an honest member: as often as those of the best checked member.

    That depends on the model, the data and the stage of training. If even the best member's rows are hardly found,
    the test accuses nobody. A member with a larger load than the best is allowed more misses. Others can never bring
    the result below what the member's own load lets the auditor expect.
    """

    def expected(best: Findings) -> float:
        signal = -NORMAL.inv_cdf(min(best.tallies[test].highest_rate, CHANCE))
        return NORMAL.cdf(-signal * min(math.sqrt(SIMILAR_LOAD[test] * best.load / member.load), 1.0))

    by_load = NORMAL.cdf(-math.sqrt(SIGNAL / member.load)) if test == SPECIFIC else 0.0
    return max(min(map(expected, checked)), by_load, LOWEST_RATE)
