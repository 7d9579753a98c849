"""What one look at a member shows (docs/spec/audits.md, A look). These are pure calculations.

Finding a member's rows proves work. Missing them proves nothing, unless they could have been found. So each of the two
tests has a result, and a prediction of what honest work would give in those very rows:

- The *specific* test asks whether the claimed rows match the update better than controls from the same files.
  Only training on the rows themselves achieves that.
- The *general* test asks whether the update has anything to do with the rows, in both halves of the model. It tells
  work from noise and from passes that are cut short, and needs no controls.

The rows of a file are not independent, so a look is one observation, however many rows it has.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import NormalDist

import numpy as np

from atoll.protocol.base.vectors import Floats

from .prober import Match

FEWEST_PROBES = 12
"""Fewer rows and controls do not show how alike they are."""
TELLING = 2.5
"""The z at which the specific test finds work. Chance gives it once in 160 looks. A lower prediction says nothing.
Honest work reached 4.2 to 6.4 in a model with 2.5M hidden weights (``python -m bench.probes strength``)."""
WITNESSING = 2.0
"""The predicted z from which a look shows how well the specific test works in its round."""
ALIGNED, UNRELATED = 4.0, 2.5
"""The alignments above which the general test finds work, and below which it finds none. Honest work often gives 10."""
CLEARLY_ALIGNED = 3 * UNRELATED
"""The alignment from which a look shows that the general test works in its round."""
STRONGLY_ALIGNED = 2 * CLEARLY_ALIGNED
"""The alignment in one half of the model from which honest work would show in the other half too."""
MOST_DEMANDED = 2.0
"""A higher z never counts against a member. Honest work with AdamW or LoRA can stay far below its prediction."""
GENERAL_SIGNAL = 5.5
"""The findability times the root of the rows from which honest work is reliably aligned, such as 1 with 32 rows."""
TOLERANCE = 0.9
"""The share of its prediction that a large claim is held to. Honest work usually exceeds the whole of it."""
CLEAREST = 0.95
"""The highest separation that is believed of an ordinary member. Nearer to 1, chance would inflate a large claim's."""


def _highest_z(rows: int, controls: int) -> float:
    """Return the z at which every row beats all controls, such as 6.9 with 32 of each."""
    return math.sqrt(3 * rows * controls / (rows + controls + 1))


def diluted(separation: float, multiple: float) -> float:
    """Return the *separation*, a z as a share of the highest, of honest work on a multiple of the rows.

    A row's score stands out from those of the controls by one over the root of the rows, so 0.8 becomes 0.35 for 8.
    """
    normal = NormalDist()
    shift = normal.inv_cdf((1 + min(separation, 0.999)) / 2)
    return 2 * normal.cdf(shift / math.sqrt(multiple)) - 1


def _z_of(scores: Floats, control_scores: Floats) -> float:
    """Return the result of the Mann-Whitney test."""
    wins = np.sign(scores[:, None] - control_scores)
    return _highest_z(*wins.shape) * float(wins.mean()) if wins.size else 0.0


@dataclass(frozen=True)
class Look:
    """The results of both tests for one member in one commit."""

    rows: int
    steps: int
    """The member's inner steps, up to those of a planned round."""
    z: float
    """How much better the rows match than the controls, in the standard deviations of chance. It is 0 without any."""
    predicted: float
    """The z of honest work, as far as the rows tell."""
    alignment: float
    """The lower one of the two halves of the model."""
    is_aligned_if_honest: bool
    is_found_in_both_halves: bool = False
    """Whether the specific test finds the rows in each half of the model alone. A low alignment then means nothing: an
    honest update can point against what its rows share, as it does when the run has just overshot in that direction."""
    missed: tuple[int, int] = (0, 0)
    """The rows that match no better than the median control, and those whose loss the update does not lower."""
    better_alignment: float = 0.0
    """The higher one of the two halves of the model."""
    highest_z: float = math.inf
    """The z if every row matched better than all controls."""
    multiple: float = 1.0
    """The claimed rows divided by an ordinary member's if the claim is large (:mod:`.claims`), and otherwise 1."""
    can_show_multiple: bool = True
    """Whether honest work on such a claim shows more than an overstated one (:func:`..work.shows_large_batches`)."""
    may_be_copy: bool = False
    """Whether the claim is large, and its update is much like another one (:func:`.claims.may_be_copy`)."""

    @classmethod
    def of(cls, match: Match, claimed_rows: int, steps: int) -> Look:
        rows = len(match.scores)
        controls = len(match.control_scores)
        # Every other row of the claim disturbs a row's score a little, and those disturbances add up like noise.
        findability = match.distinctness / math.sqrt(claimed_rows) if rows + controls >= FEWEST_PROBES else 0.0
        half_zs = [_z_of(*scores) for scores in match.half_scores]
        median = np.median(match.control_scores) if controls else -math.inf
        return cls(
            rows=rows,
            steps=steps,
            z=_z_of(match.scores, match.control_scores),
            # Normal scores that are shifted by the findability reach this share of the highest z.
            predicted=_highest_z(rows, controls) * math.erf(findability / 2),
            alignment=min(match.alignments),
            is_aligned_if_honest=findability * math.sqrt(rows) >= GENERAL_SIGNAL,
            is_found_in_both_halves=min(half_zs, default=0.0) >= TELLING,
            missed=(int((match.scores <= median).sum()), int((match.scores <= 0).sum())),
            better_alignment=max(match.alignments),
            highest_z=_highest_z(rows, controls),
        )

    @property
    def is_confirmed(self) -> bool:
        """Whether the specific test has found the member's work."""
        return self.z >= TELLING

    @property
    def is_aligned(self) -> bool:
        return self.alignment >= ALIGNED

    @property
    def hides_rows(self) -> bool:
        """Whether it is of a large claim whose rows the specific test can miss although they were all trained."""
        return self.multiple > 1 and not self.can_show_multiple

    @property
    def is_one_sided(self) -> bool:
        """Whether one half of the model clearly shows the rows, and neither test finds them in the other."""
        is_missing = self.alignment < UNRELATED and not self.is_found_in_both_halves
        return is_missing and self.better_alignment >= CLEARLY_ALIGNED

    @property
    def should_align(self) -> bool:
        """Whether honest work would be aligned in both halves.

        The prediction from the rows falls with the size of the claim, and so with the number of members. An update
        that is strongly aligned in one half needs none. Its other half is then suspect only if it looks like noise.
        """
        is_half_noise = self.better_alignment >= STRONGLY_ALIGNED and abs(self.alignment) < UNRELATED
        return self.is_aligned_if_honest or is_half_noise

    def can_be_compared_with(self, steps: int) -> bool:
        """Return whether a member with so many steps sets a standard for this one.

        The rows of a very short round are easier to find, because the weights have hardly moved during it.
        """
        return 2 * steps >= self.steps


@dataclass(frozen=True)
class Standard:
    """What a member's look is held to, given how the other members do."""

    expected: float
    """The z that its honest work should reach."""
    provable: float
    """The part of that which another member has reached in the same commit. Only this can count against it."""
    must_align: bool
    overstated: float = 0.0
    """For a large claim, the z if the member has trained only on as many rows as an ordinary one."""

    @classmethod
    def of(cls, look: Look, usual_level: float, witnesses: Iterable[Look]) -> Standard:
        """Lower a look's prediction to what the others reach. They can never raise it.

        Args:
            look: The member's look.
            usual_level: The share of its predictions that the median member has reached lately. A few members that
                forge easily found updates cannot move it.
            witnesses: The looks at other members in the same commit. They show at once if all rows have become hard to
                find, as they do when the learning rate reaches zero.
        """
        witnesses = [one for one in witnesses if look.can_be_compared_with(one.steps)]
        level = min(max(usual_level, 0.0), 1.0)
        present_level = max((one.z / one.predicted for one in witnesses if one.predicted >= WITNESSING), default=0.0)
        must_align = look.should_align and any(one.alignment >= CLEARLY_ALIGNED for one in witnesses)
        proven_level = min(level, present_level)
        # A copy gets no lower standard, or it could escape by claiming three times the rows.
        if look.multiple == 1 or look.may_be_copy or proven_level * look.predicted <= 0:
            return cls(level * look.predicted, proven_level * look.predicted, must_align)

        # This is what a member with an ordinary number of these very rows would show.
        ordinary = min(proven_level * diluted(look.predicted / look.highest_z, 1 / look.multiple), CLEAREST)
        overstated = ordinary / look.multiple * look.highest_z  # Its other rows look like controls.
        honest = TOLERANCE * diluted(ordinary, look.multiple) * look.highest_z
        provable = overstated if look.hides_rows else honest
        return cls(level * look.predicted, provable, must_align, overstated)

    @property
    def demanded(self) -> float:
        """The z below which a look counts against its member, if the specific test says anything."""
        return min(self.provable / 2, MOST_DEMANDED)

    def miss_rates(self, look: Look) -> tuple[float, float]:
        """Return about which share of its rows each test may miss. It is a half where the test says nothing."""
        # With as many controls as rows, the highest z is about the root of 1.5 times the rows.
        specific = 0.5 - self.demanded / 2 / math.sqrt(1.5 * look.rows) if self.provable >= TELLING else 0.5
        general = 0.5 * math.erfc(UNRELATED / math.sqrt(2 * look.rows)) if self.must_align else 0.5
        return specific, general
