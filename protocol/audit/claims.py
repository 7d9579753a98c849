"""Decides whether a claim far above the others' is confirmed (docs/spec/audits.md, Large claims).

The more rows a member claims, the less each of them shows, so no single look can accuse one that overstates its work.
Its looks are therefore added up. They only decide when the excess is credited, and never flag anybody.
"""

import math
from collections.abc import Mapping
from statistics import median_high

import msgspec

from .look import MOST_DEMANDED, Look, Standard

LARGE = 2
"""A claim is large above this multiple of the others' median. A member that has missed a round brings about as much."""
FADING = 0.95
"""The weight of the earlier looks beside a new one."""
LEAST_LEVEL = 0.5
"""The share of the provable z below which the rows count as missing. An eighth of the claimed rows gives 0.37."""
RECOVERED_LEVEL = 0.7
"""The share from which they count as found again. It is higher, because one look then confirms all the excess."""
MOST_PROVABLE = MOST_DEMANDED / LEAST_LEVEL
"""Honest work on a large claim can stay far below a higher prediction, as with a z of 5 where 8 was predicted."""
FEWEST_LOOKS = 3
"""Fewer looks are never short. One at honest work can miss most rows, especially in the warm-up."""
FEWEST_MISSES = 2
"""The looks that must have missed the work before an excess waits. A short run may have only the one in its warm-up."""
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
    was_found: bool = False
    """Whether any of them has shown the work."""
    reached: float = 0.0
    provable: float = 0.0
    """This and ``reached`` are fading sums of z."""
    variance: float = 0.0
    """The variance that chance gives ``reached``."""
    is_short: bool = False
    """Whether the looks together have clearly found too little, and have not made up for it."""

    def note_look(self, look: Look, standard: Standard, *, is_found: bool) -> None:
        """Add a look at a large claim."""
        self.looks += 1
        self.was_found |= is_found
        if standard.provable <= 0:
            return
        self.reached = FADING * self.reached + look.z
        self.provable = FADING * self.provable + min(standard.provable, MOST_PROVABLE)
        self.variance = FADING**2 * self.variance + 1
        is_clear = self.provable - self.reached > LEAST_SHORTFALL * math.sqrt(self.variance)
        if self.looks >= FEWEST_LOOKS and is_clear and self.reached < LEAST_LEVEL * self.provable:
            self.is_short = True
        elif self.reached >= RECOVERED_LEVEL * self.provable:
            self.is_short = False

    def confirm(self, excess: int) -> None:
        """Confirm the ``excess`` that had been counted by a commit in which a look has shown the member's work."""
        if not self.is_short:
            self.confirmed = min(excess, self.excess)

    def withheld(self, excess: int) -> int:
        """Return how much of the ``excess`` that had been counted by a commit is not credited.

        A confirmed member keeps what it claims until the next look, because a run can end at any time. So does one
        that has had fewer than :data:`FEWEST_MISSES` looks.
        """
        is_open = self.is_short or (self.looks >= FEWEST_MISSES and not self.was_found)
        return max(min(excess, self.excess) - self.confirmed, 0) if is_open else 0
