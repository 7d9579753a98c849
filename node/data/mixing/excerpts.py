"""Chooses the excerpts that texts can spare for validation."""

import bisect
import itertools
from collections import Counter
from collections.abc import Sequence
from typing import AnyStr

from .validation import Split

FILE_SHARE = 10
"""A file loses at most one in this many of its characters."""
EXCERPT_SIZES = (512, 128, 32)
"""A text takes part if it can spare so many characters. The next size is tried if such texts are too few."""
USABLE = 128
"""A validation set of fewer characters is not worth what the files lose."""


def choose_excerpts(lengths: Sequence[int], wanted: int, places: int) -> dict[int, list[range]]:
    """Return the excerpts of some texts, by the position of the text. Short texts stay whole if long ones suffice.

    Args:
        lengths: The characters of each text.
        wanted: About so many characters are taken, if the texts can spare them.
        places: About so many excerpts are taken, or more if they have to be short.
    """
    for shortest in EXCERPT_SIZES:
        spare = {number: length // FILE_SHARE for number, length in enumerate(lengths)}
        spare = {number: size for number, size in spare.items() if size >= shortest}
        if 2 * sum(spare.values()) >= wanted:
            break
    if not spare or wanted < 1:
        return {}

    count = max(min(places, wanted // shortest), 1)
    while True:
        hits = _hits(spare, count)
        available = sum(spare[number] for number in hits)
        if available >= wanted or len(hits) == len(spare):
            break
        count *= 2

    excerpts = {}
    for number, times in hits.items():
        size = max(spare[number] * min(wanted, available) // available, EXCERPT_SIZES[-1])
        excerpts[number] = Split.evenly(lengths[number], size, max(times * places // count, 1)).held_out
    return excerpts


def between_words[AnyStr: (bytes, str)](text: AnyStr, space: AnyStr, excerpt: range) -> tuple[int, int]:
    """Return the start and the end of an excerpt, moved inwards to a ``space`` if one is near."""
    reach = len(excerpt) // 4
    start = text.find(space, excerpt.start, excerpt.start + reach)
    if start < 0:
        start = excerpt.start
    stop = text.rfind(space, excerpt.stop - reach, excerpt.stop)
    if stop < 0:
        stop = excerpt.stop
    return start, stop


def _hits(sizes: dict[int, int], count: int) -> Counter[int]:
    """Lay the sizes end to end, and return how many of ``count`` evenly spaced points fall into each."""
    numbers = list(sizes)
    ends = list(itertools.accumulate(sizes.values()))
    points = ((2 * at + 1) * ends[-1] // (2 * count) for at in range(count))
    return Counter(numbers[bisect.bisect_right(ends, point)] for point in points)
