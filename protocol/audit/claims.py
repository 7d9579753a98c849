"""Decides whether a claim far above the others' is confirmed (docs/spec/audits.md, Large claims).

The more rows a member claims, the less each of them shows, so no single look can accuse one that overstates its work.
Its looks are therefore added up. They only decide when the excess is credited, and never flag anybody.
"""

import math
from collections.abc import Mapping
from statistics import median_high

import msgspec

from .look import Look, Standard

LARGE = 2
"""A claim is large above this multiple of the others' median. A member that has missed a round brings about as much."""
FADING = 0.95
"""The weight of the earlier looks beside a new one."""
LEAST_LEVEL = 0.5
"""The share of the provable z below which the rows count as missing. An eighth of the claimed rows gives 0.37."""
RECOVERED_LEVEL = 0.7
"""The share from which they count as found again. It is higher, because a pass then confirms all the excess."""
LEAST_SHORTFALL = 3.0
"""The standard deviations by which missing rows must fall short, so that chance is no reason."""


def excess_of(counted: Mapping[str, int]) -> dict[str, int]:
    """Return the tokens above the others' median, for each member of a commit whose claim is large.

    Of 800, 100, 100 and 90 tokens, only the first has an excess, of 700.
    """
    excess = {}
    for peer, tokens in counted.items():
        level = median_high([other for name, other in counted.items() if name != peer] or [tokens])
        if tokens > LARGE * level:
            excess[peer] = tokens - level
    return excess


class LargeClaims(msgspec.Struct):
    """One member's large claims, and the looks at them."""

    excess: int = 0
    """The sum of :func:`excess_of` over all commits."""
    confirmed: int = 0
    """The part of it that is credited for good."""
    looks: int = 0
    has_passed: bool = False
    reached: float = 0.0
    provable: float = 0.0
    """This and ``reached`` are fading sums of z."""
    variance: float = 0.0
    """The variance that chance gives ``reached``."""
    is_short: bool = False
    """Whether the looks together have clearly found too little, and have not made up for it."""

    def note_look(self, look: Look, standard: Standard, *, has_passed: bool) -> None:
        """Add a look at a large claim."""
        self.looks += 1
        self.has_passed |= has_passed
        if standard.provable <= 0:
            return
        self.reached = FADING * self.reached + look.z
        self.provable = FADING * self.provable + standard.provable
        self.variance = FADING**2 * self.variance + 1
        is_clear = self.provable - self.reached > LEAST_SHORTFALL * math.sqrt(self.variance)
        if is_clear and self.reached < LEAST_LEVEL * self.provable:
            self.is_short = True
        elif self.reached >= RECOVERED_LEVEL * self.provable:
            self.is_short = False

    def note_pass(self, excess: int) -> None:
        """Confirm the ``excess`` that had been counted by a commit in which the member has passed."""
        if not self.is_short:
            self.confirmed = min(excess, self.excess)

    def withheld(self, excess: int) -> int:
        """Return how much of the ``excess`` that had been counted by a commit is not credited.

        A confirmed member keeps what it claims until the next look, because a run can end at any time. So does one
        that the auditor has not come to yet.
        """
        is_open = self.is_short or (self.looks > 0 and not self.has_passed)
        return max(min(excess, self.excess) - self.confirmed, 0) if is_open else 0
