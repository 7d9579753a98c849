"""A reducer's search for contributions that took no training: zeros, the previous average, or another member's."""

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

EXAMINE_EVERY = 16
"""A reducer examines one chunk in so many, counted back from its last, to which slow members contribute too."""
SAME_GAP = 1e-4
"""Two vectors count as the same if their *gap*, 1 − |cosine|, is below this. It is tight, because the work of members
that have missed a round points almost the same way as that round's average."""
APART_GAP = 0.05
"""Sameness proves nothing unless the median gap exceeds this. Weight decay alone moves everybody in one direction."""


def marks_of(gauge: Gauge, index: int, arrived: Mapping[int, BytesLike], previous: bytes | None) -> dict[int, Mark]:
    """Judge the contributions to a chunk. The result is empty if they are too few, or mostly zero. CPU-heavy.

    Args:
        gauge: Decodes the round's chunks.
        index: The chunk's index in the fragment.
        arrived: Each member's contribution, in the order of arrival. Of two that are the same, the later is the copy.
        previous: The same chunk in the fragment's last commit, if it is known.
    """
    members = list(arrived)
    count = len(members)
    if count < FEWEST or gauge.holds_buffers(index):  # Buffers change without training, and alike on all members.
        return {}
    # Rows 0 to count - 1 are the contributions, and row `count` is the previous average.
    gram = _dot_products(gauge, index, list(arrived.values()), _as_contribution(gauge, index, previous))
    norms = np.sqrt(np.diag(gram))
    nonzero_rows = np.flatnonzero(norms[:count])
    if 2 * len(nonzero_rows) <= count:
        return {}  # The chunk is frozen, or the learning rate is zero.

    norms[norms == 0] = 1
    gaps: NDArray[np.float64] = 1 - np.abs(gram / np.outer(norms, norms))
    gaps_to_previous = gaps[nonzero_rows, count]
    gaps_between = gaps[np.ix_(nonzero_rows, nonzero_rows)]
    most_differ_from_previous = np.median(gaps_to_previous) > APART_GAP
    most_pairs_differ = np.median(gaps_between[np.triu_indices(len(nonzero_rows), 1)]) > APART_GAP

    marks = dict.fromkeys(members, Mark.ZERO)
    for place, row in enumerate(nonzero_rows):
        is_same = gaps_between[place] < SAME_GAP
        repeats_earlier = is_same[:place].any()
        # It counts as a copy only if at most half of the contributors share it, or a third besides the original.
        is_rare = is_same.sum() <= max(count // 2, count // 3 + 1)
        if most_differ_from_previous and gaps_to_previous[place] < SAME_GAP:
            marks[members[row]] = Mark.AVERAGE
        elif most_pairs_differ and repeats_earlier and is_rare:
            marks[members[row]] = Mark.COPY
        else:
            marks[members[row]] = Mark.WORK
    return marks


def _dot_products(gauge: Gauge, index: int, contributions: list[BytesLike], previous: BytesLike) -> NDArray[np.float64]:
    """Return the Gram matrix of the contributions to a chunk, followed by its encoded previous average."""
    size = gauge.layout.size(index)
    codec = gauge.layout.codec_of(index, gauge.codec)
    if gauge.merging.part is None:
        return products(codec, [*contributions, previous], size)

    # With radial merging, a contribution begins with norms, which the previous average lacks.
    def decode(row: int, out: Floats) -> None:
        if row < len(contributions):
            gauge.decode_contribution(index, contributions[row], out)
        else:
            codec.decode(previous, size, out)

    return gram_matrix(len(contributions) + 1, size, decode)


def _as_contribution(gauge: Gauge, index: int, previous: bytes | None) -> BytesLike:
    """Return what arrives if a member sends the previous average, or zeros if there is none."""
    codec = gauge.layout.codec_of(index, gauge.codec)
    if previous is not None:
        with contextlib.suppress(PeerMisbehaved):  # It had no contributors, or factors of another rank.
            values = gauge.decode_average(index, gauge.unpack(index, previous).payload)
            return codec.encode(values)
    return codec.encode(np.zeros(gauge.layout.size(index), np.float32))
