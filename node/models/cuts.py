"""Chooses where to cut a model into pipeline stages. This module needs only the sizes of the layers."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise

from atoll.protocol.base.errors import ManifestError


def balanced_cuts(blocks: Sequence[int], stages: int, *, before: int = 0, after: int = 0) -> tuple[int, ...]:
    """Return the first block of each stage but the first, such that the costliest stage is as cheap as possible.

    Args:
        blocks: The cost of each transformer block, such as its number of parameters.
        stages: The number of stages. Each gets at least one block.
        before: The cost of the embedding, which the first stage holds.
        after: The cost of the final norm and the head, which the last stage holds.

    Raises:
        ManifestError: There are more stages than blocks.
    """
    if stages > len(blocks):
        raise ManifestError(
            f"{stages} stages need at least {stages} layers, but the model has {len(blocks)}; choose at most "
            f"{len(blocks)} stages, or a model with more layers"
        )
    costs = list(blocks)
    costs[0] += before
    costs[-1] += after

    def cuts_within(limit: int) -> list[int]:
        cuts, held = [], 0
        for index, cost in enumerate(costs):
            if held and held + cost > limit:
                cuts.append(index)
                held = 0
            held += cost
        return cuts

    limits = range(max(costs), sum(costs) + 1)
    cuts = cuts_within(limits[bisect_left(limits, True, key=lambda limit: len(cuts_within(limit)) < stages)])
    while len(cuts) + 1 < stages:  # Fewer stages reach the same limit, so halve the longest of them.
        start, stop = max(pairwise([0, *cuts, len(costs)]), key=lambda span: span[1] - span[0])
        cuts = sorted([*cuts, (start + stop) // 2])
    return tuple(cuts)


def parse_cuts(text: str | None) -> tuple[int, ...]:
    """Return the numbers in ``model.cuts``."""
    return tuple(map(int, text.split(","))) if text else ()


def block_ranges(cuts: Sequence[int], blocks: int) -> list[range]:
    """Return the blocks of each stage. Raises :class:`ManifestError` if a stage would have none."""
    ranges = [range(start, stop) for start, stop in pairwise([0, *cuts, blocks])]
    if not all(ranges):
        raise ManifestError(
            f"model.cuts: expected increasing layer numbers from 1 to {blocks - 1}, found {','.join(map(str, cuts))}; "
            'write cuts = "auto" for balanced stages'
        )
    return ranges


def projection(cut: int, direction: str) -> str:
    """Return the name of the ``down`` or ``up`` matrix of the bottleneck in front of stage ``cut``."""
    return f"bottleneck.{cut}.{direction}"
