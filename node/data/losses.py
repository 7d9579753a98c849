"""Tells the user what validation costs: files that an older run barely trains on, and data that can spare nothing."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Mapping, Sequence

from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import several

LARGE_LOSS = 0.25
"""The share of a file above which its loss is warned of."""
TOO_SMALL = (
    "the files are too short or too repetitive to spare a validation set, so all is trained, and the validation loss "
    "says nothing about new data; give separate data with --val-data, or join many short files into one table"
)
NO_SCORED_EXAMPLE = (
    "the files with examples are too short or too repetitive to spare one, so the validation loss measures only the "
    "plain text; give separate examples with --val-data, or join short files into one table"
)


def overlap(sizes: Sequence[int], stretches: Iterable[range]) -> list[int]:
    """Lay items of these sizes end to end, and return how much of each lies in the stretches."""
    bounds = [0, *itertools.accumulate(sizes)]
    covered = [0] * len(sizes)
    for stretch in stretches:
        for item in range(bisect.bisect_right(bounds, stretch.start) - 1, bisect.bisect_left(bounds, stretch.stop)):
            covered[item] += min(stretch.stop, bounds[item + 1]) - max(stretch.start, bounds[item])
    return covered


def large_losses(shares: Mapping[str, float]) -> dict[str, float]:
    """Return those of the held-out shares of files that are worth a warning."""
    return {name: share for name, share in shares.items() if share > LARGE_LOSS}


def describe_losses(lost: Mapping[str, float]) -> list[str]:
    """Return the share and the name of each file, beginning with the largest share."""
    names = sorted(lost, key=lambda name: (-lost[name], name))
    return [f"{lost[name]:.0%} of {printable(name)}" for name in names]


def loss_warnings(lost: Mapping[str, float]) -> list[str]:
    """Return a warning if there are any :func:`large_losses`."""
    if not lost:
        return []
    shown = describe_losses(lost)[:4]
    if len(lost) > len(shown):
        shown.append(f"much of {several(len(lost) - len(shown), 'more file')}")
    return [
        f"this run holds out for validation, and never trains on, {', '.join(shown)}; a new run with "
        "data.sampling = 3 spares short files. For a live run, copy the data to another path, have the volunteers "
        "update atoll, and use `atoll run set ADDRESS --key KEY protocol=10 --data COPY`"
    ]
