"""Paired differences between two rows: their mean, a 95 % confidence interval, and a verdict against a margin.

Adding seeds until the interval is narrow, or excludes 0, biases it. With that stopping rule as few as 88 % of Student's
95 % intervals contain the true value, and up to 6 % lie below it instead of 2.5 %. Intervals are therefore wider when
seeds are added one at a time (:func:`adding`).

The wider quantiles come from simulations of normal differences whose mean equals the margin, with 100,000 trials per
setting: from 3 seeds up to 5, 10, 20 and 50, with margins of 0.25 to 10 standard deviations. At least 95.4 % of the
intervals contain the true value, and at most 2.3 % lie below it. With a margin of 0 the figures are 95.0 % and 2.4 %.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Literal

Verdict = Literal["met", "not met", "undecided"]
FIXED = 0.975
"""The quantile of Student's t to use when the number of seeds is fixed in advance."""
FEWEST = 3
"""The fewest seeds at which adding seeds may stop. Two results may be close by chance."""


def adding(margin: float) -> float:
    """Return the quantile to use when seeds are added until :meth:`Paired.sharp` holds."""
    return 0.99 if margin else 0.9975


@dataclass(frozen=True)
class Paired:
    """The differences between two rows at equal seeds, in percent of the reference's loss."""

    seeds: int
    mean: float
    half_width: float
    """The half-width of the mean's 95 % confidence interval (Student's t). Infinite with fewer than two seeds."""

    @property
    def upper(self) -> float:
        return self.mean + self.half_width

    @property
    def lower(self) -> float:
        return self.mean - self.half_width

    def verdict(self, margin: float) -> Verdict:
        """Return ``met`` if the interval is below ``margin`` (percent), ``not met`` if above, else ``undecided``."""
        if self.upper < margin:
            return "met"
        return "not met" if self.lower > margin else "undecided"

    def sharp(self, margin: float) -> bool:
        """Whether the interval is narrow enough to stop adding seeds.

        The half-width must be less than half of ``margin``, whatever the verdict. With a margin of 0, which asks
        whether the row beats its reference, the interval must exclude 0 instead.
        """
        return self.seeds >= FEWEST and self.half_width < (abs(margin) / 2 if margin else abs(self.mean))


def paired(losses: Mapping[int, float], reference: Mapping[int, float], quantile: float = FIXED) -> Paired | None:
    """Compare two rows' losses seed by seed. Return None if they share no seed or a loss is not finite."""
    common = sorted(losses.keys() & reference.keys())
    differences = [100.0 * (losses[seed] - reference[seed]) / reference[seed] for seed in common]
    if not differences or not all(math.isfinite(difference) for difference in differences):
        return None
    return interval(differences, quantile)


def interval(values: Sequence[float], quantile: float = FIXED) -> Paired:
    """Return the mean and confidence interval of one or more values, assumed to be independent and normal."""
    n = len(values)
    mean = math.fsum(values) / n
    if n < 2:
        return Paired(n, mean, math.inf)
    deviation = math.sqrt(math.fsum((value - mean) ** 2 for value in values) / (n - 1))
    return Paired(n, mean, t_quantile(quantile, n - 1) * deviation / math.sqrt(n))


@cache
def t_quantile(share: float, freedom: int) -> float:
    """Return the ``share`` quantile of Student's t with ``freedom`` degrees of freedom.

    Raises:
        ValueError: ``share`` is outside [0.5, 1), or ``freedom`` is less than 1.
    """
    if not (0.5 <= share < 1.0 and freedom >= 1):
        raise ValueError(f"expected a share in [0.5, 1) and at least one degree of freedom, found {share}, {freedom}")
    from scipy.special import stdtrit

    return float(stdtrit(freedom, share))
