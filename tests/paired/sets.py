"""The sets of seeds on which two commits are compared."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class SeedSet:
    """Seeds of ``python -m tests.churn``, and the options with which they run."""

    name: str
    options: tuple[str, ...]
    seeds: Sequence[int]


STORM = (
    "--peers 4..6 --rounds 12 --step-time 0.5 --vary --faults all,hang,lost-disk,full-disk "
    "--archive --unequal --tickets --dishonest some --score"
)
SETS = {
    # Six seeds have each number of cards with and without slow links.
    "ordinary": SeedSet("ordinary", ("--scenario", "ordinary"), range(1, 13)),
    # Forty seeds have each way of cheating once. Too few peers for a quorum come in seed 35.
    "storms": SeedSet("storms", tuple(STORM.split()), [seed for seed in range(1, 42) if seed != 35]),
}
