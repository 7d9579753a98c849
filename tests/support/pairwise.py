"""Few test cases in place of a full cross product."""

from collections.abc import Iterable
from itertools import combinations, product
from typing import Any


def every_pair(*factors: Iterable[Any]) -> list[tuple[Any, ...]]:
    """Return cases in which each value of a factor meets each value of every other factor.

    The choice is greedy and the same on every machine. Three factors of two values each need 4 cases instead of 8.
    """
    pairs = {case: set(combinations(enumerate(case), 2)) for case in product(*factors)}
    missing = set().union(*pairs.values())
    chosen = []
    while missing:
        chosen.append(max(pairs, key=lambda case: len(pairs[case] & missing)))
        missing -= pairs[chosen[-1]]
    return chosen
