"""A reducer's search for contributions that took no training: zeros, the previous average, or another member's."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.diloco.products import products
from atoll.protocol.diloco.robust import FEWEST, gram_matrix
from atoll.protocol.rules.attestation import Mark

from .magnitudes import Floats, Gauge

EVERY = 16
"""A reducer examines one chunk in so many, counted back from its last, to which slow members contribute too."""
SAME = 1e-3
"""Two vectors count as the same if the magnitude of their cosine is this close to 1."""
APART = 0.05
"""Sameness proves nothing unless the median is this far from 1. Weight decay alone moves everybody in one direction."""


def marks_of(gauge: Gauge, index: int, arrived: Mapping[int, BytesLike], previous: bytes | None) -> dict[int, Mark]:
    """Judge the contributions to a chunk. The result is empty if they are too few, or mostly zero. CPU-heavy.

    Args:
        gauge: Decodes the round's chunks.
        index: The chunk's index in the fragment.
        arrived: Each member's contribution, in the order of arrival. Of two that are the same, the later is the copy.
        previous: The same chunk in the fragment's last commit, if it is known.
    """
    members, count = list(arrived), len(arrived)
    if count < FEWEST:
        return {}
    size, last = gauge.layout.size(index), _as_contribution(gauge, index, previous)

    def decode(row: int, out: Floats) -> None:
        if row < count:
            gauge.decode_contribution(index, arrived[members[row]], out)
        else:
            gauge.codec.decode(last, size, out)

    is_plain = gauge.merging.part is None
    gram = products(gauge.codec, [*arrived.values(), last], size) if is_plain else gram_matrix(count + 1, size, decode)
    norms = np.sqrt(np.diag(gram))
    moved = np.flatnonzero(norms[:count])
    if 2 * len(moved) <= count:
        return {}  # The chunk is frozen, or the learning rate is zero.
    norms[norms == 0] = 1
    gaps: NDArray[np.float64] = 1 - np.abs(gram / np.outer(norms, norms))
    from_last, between = gaps[moved, count], gaps[np.ix_(moved, moved)]
    is_last_apart = np.median(from_last) > APART
    are_apart = np.median(between[np.triu_indices(len(moved), 1)]) > APART
    marks = dict.fromkeys(members, Mark.ZERO)
    for place, row in enumerate(moved):
        same = between[place] < SAME
        if is_last_apart and from_last[place] < SAME:
            marks[members[row]] = Mark.AVERAGE
        elif are_apart and same[:place].any() and same.sum() <= count // 3 + 1:
            marks[members[row]] = Mark.COPY
        else:
            marks[members[row]] = Mark.WORK
    return marks


def _as_contribution(gauge: Gauge, index: int, previous: bytes | None) -> BytesLike:
    """Return what arrives if a member sends the previous average, or zeros if there is none."""
    if previous is not None:
        with contextlib.suppress(PeerMisbehaved):  # It had no contributors, or factors of another rank.
            return gauge.codec.encode(gauge.decode_average(index, gauge.unpack(index, previous).payload))
    return gauge.codec.encode(np.zeros(gauge.layout.size(index), np.float32))
