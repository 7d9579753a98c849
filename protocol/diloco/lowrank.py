"""Low-rank compression: a matrix is sent as its projection onto a few directions that all peers share.

The method follows PowerSGD (arXiv 1905.13727) as DiLoCoX (arXiv 2506.21263) combines it with int4, but needs one
average per round instead of two. The directions are derived from the outer momentum, which summarises the recent
averages. Every peer has the momentum, including one that has just joined, so the directions are never sent, negotiated
or stored.

For a matrix X with m rows and n columns, let U [r, m] and Q [r, n] be orthonormal directions of its momentum. A peer
sends the factors

``A = Q·Xᵀ`` [r, m] and ``C = U·X − (U·Aᵀ)·Q`` [r, n].

They decode to Aᵀ·Q + Uᵀ·C, the projection of X onto the tangent space of the rank-r matrices at the momentum. The map
is linear and the same for all peers, so a reducer averages A and C directly, without the directions, and an average is
as small as a contribution. Each round adds new directions on both sides to the momentum and thus to the next U and Q,
which corresponds to PowerSGD's warm start.

All peers must decode an average to the same bits, so the arithmetic is float32 and float64 in a fixed order
(:mod:`atoll.protocol.codecs.kernels`). docs/spec/codecs.md has the specification.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.errors import NonFinite
from atoll.protocol.codecs import MAX_MAGNITUDE
from atoll.protocol.codecs.base import LIMIT_BITS
from atoll.protocol.codecs.kernels import frozen, subnormals_on, table

from .global_state import spread
from .initial_weights import TensorSpec, fill
from .layout import ChunkLayout, Chunks, FragmentedLayout

Floats = NDArray[np.float32]
Both = tuple[Floats, Floats]
"""The directions U [r, rows] and Q [r, columns] of a piece, each flattened in row-major order."""
BLOCK = 64
"""The number of values that share an int4 scale. Each factor and each unfactored tensor starts a new block."""
GAIN = 2
"""A matrix is sent as factors only if that makes it at least this many times smaller."""


def gains(rows: int, columns: int, rank: int) -> bool:
    """Return whether factors of this rank are at most half the size of the matrix. This is never so for a vector."""
    return 0 < rank < min(rows, columns) and GAIN * rank * (rows + columns) <= rows * columns


def largest_rank(shapes: Sequence[tuple[int, int]]) -> int:
    """Return the highest rank at which :func:`gains` holds for any of the (rows, columns) shapes, or 0."""
    return max((min(m * n // (GAIN * (m + n)), min(m, n) - 1) for m, n in shapes), default=0)


@dataclass(frozen=True)
class MatrixPiece:
    """The part of one tensor that lies in one chunk: the whole tensor or some of its rows."""

    at: int
    """The offset of its first element in the chunk."""
    rows: int
    columns: int
    """The length of a row. A vector counts as one row."""
    number: int
    """Its index among all pieces of the model, which seeds its random directions."""

    @property
    def size(self) -> int:
        return self.rows * self.columns


@dataclass(frozen=True)
class Segment:
    """A piece and the position of its values in the chunk's payload."""

    piece: MatrixPiece
    rank: int
    """The rank of the factors, or 0 if the piece is sent unfactored."""
    left: int
    """The offset of the factor A, or of the unfactored piece."""
    right: int
    """The offset of the factor C."""
    end: int


@lru_cache(maxsize=4096)
def segments(pieces: tuple[MatrixPiece, ...], rank: int) -> tuple[Segment, ...]:
    """Lay out a chunk's pieces in its payload. The gaps before block boundaries are padded with zeros."""
    found = []
    at = 0
    for piece in pieces:
        start = -(-at // BLOCK) * BLOCK
        if gains(piece.rows, piece.columns, rank):
            right = -(-(start + rank * piece.rows) // BLOCK) * BLOCK
            at = right + rank * piece.columns
            found.append(Segment(piece, rank, start, right, at))
        else:
            at = start + piece.size
            found.append(Segment(piece, 0, start, at, at))
    return tuple(found)


@dataclass(frozen=True)
class LowRankLayout(FragmentedLayout):
    """A layout whose chunk boundaries fall between matrix rows.

    Args:
        pieces: For each chunk, its pieces in order.
        rank: The rank of the factors, unless a round specifies another.
    """

    pieces: tuple[tuple[MatrixPiece, ...], ...] = field(repr=False)
    rank: int

    def wire(self, fragment: int, rank: int = 0) -> ChunkLayout:
        return _wire(self, fragment, rank or self.rank)


@lru_cache(maxsize=256)
def _wire(layout: LowRankLayout, fragment: int, rank: int) -> ChunkLayout:
    spans = []
    at = 0
    for number in layout.members[fragment]:
        size = segments(layout.pieces[number], rank)[-1].end
        spans.append((at, at + size))
        at += size
    exact = sum(map(layout.is_exact, layout.members[fragment]))
    buffers = sum(map(layout.holds_buffers, layout.members[fragment]))
    return Chunks(at, max(stop - start for start, stop in spans), tuple(spans), exact=exact, buffers=buffers)


def cut(sizes: Sequence[int], columns: Sequence[int], chunk: int) -> Iterator[list[tuple[int, int]]]:
    """Cut adjacent tensors into chunks, and yield each chunk as a list of (elements, columns) pieces.

    Whole tensors share a chunk while they fit. A larger tensor gets its own chunks, each with as many whole rows as
    fit. If a single row exceeds a chunk, the tensor is cut every ``chunk`` elements and each piece is treated as a
    vector.
    """
    filled: list[tuple[int, int]] = []
    for size, width in zip(sizes, columns, strict=True):
        if filled and sum(count for count, _ in filled) + size > chunk:
            yield filled
            filled = []
        if size <= chunk:
            filled.append((size, width))
            continue
        step = chunk // width * width if width <= chunk else chunk
        for start in range(0, size, step):
            count = min(step, size - start)
            yield [(count, width if width <= chunk else count)]
    if filled:
        yield filled


def directions(parts: Sequence[Segment], momentum: Floats) -> list[Both | None]:
    """Return U [r, rows] and Q [r, columns] for each piece of a chunk, or None for an unfactored piece.

    Args:
        parts: The chunk's segments.
        momentum: The chunk's outer momentum in float32.
    """
    subnormals_on()
    return [_found(part, momentum)[0] if part.rank else None for part in parts]


def _found(part: Segment, momentum: Floats) -> tuple[Both, Floats]:
    """Find a piece's U and Q by two power iterations. Also return U times the momentum matrix, [r, columns]."""
    piece, rank = part.piece, part.rank
    matrix = frozen(momentum[piece.at : piece.at + piece.size])
    by_chance = [
        fill_normal(2 * piece.number + side, rank * length) for side, length in enumerate((piece.columns, piece.rows))
    ]
    left, right = np.empty(rank * piece.rows, np.float32), np.empty(rank * piece.columns, np.float32)
    lines, other = by_chance[0], np.empty_like(left)
    for _ in range(2):
        table().matrix_times(matrix, frozen(turned(lines, rank)), rank, other)
        table().orthonormal(frozen(other), frozen(by_chance[1]), rank, left)
        table().times_matrix(frozen(left), matrix, rank, right)
        lines = np.empty_like(right)
        table().orthonormal(frozen(right), frozen(by_chance[0]), rank, lines)
    return (frozen(left), frozen(lines)), right


def estimate(layout: LowRankLayout, momentum: Floats, kept: float) -> int:
    """Choose the rank for the coming rounds, which is at most the layout's rank.

    The result is the smallest rank at which the left directions U capture the fraction ``kept`` of the momentum's
    energy, summed over all pieces that are factored at the layout's rank.

    DiLoCoX (arXiv 2506.21263) estimates the rank over a window of rounds. Here the momentum, with coefficient μ, acts
    as a window of 1 / (1 − μ) rounds. The sums are float64 in a fixed order, so peers with the same state get the same
    rank. This takes as long as computing all directions.
    """

    def one(place: int) -> list[tuple[float, list[float]]]:
        subnormals_on()  # The setting is per thread.
        start = layout.span(place)
        energies = []
        for part in segments(layout.pieces[place], layout.rank):
            if part.rank:
                own = momentum[start][part.piece.at : part.piece.at + part.piece.size]
                _, lines = _found(part, momentum[start])
                energies.append((_energy(own), [_energy(line) for line in lines.reshape(part.rank, -1)]))
        return energies

    found = [energies for place in spread(one, range(layout.count), 4 * layout.chunk) for energies in place]
    total = 0.0
    for whole, _ in found:
        total += whole
    held = 0.0
    for rank in range(1, layout.rank):
        for _, lines in found:
            held += lines[rank - 1]
        if total > 0 and held >= kept * total:
            return rank
    return layout.rank


def _energy(values: Floats) -> float:
    """Return the sum of squares, added strictly in order."""
    wide = values.astype(np.float64)
    return float(np.add.accumulate(wide * wide)[-1])


def fill_normal(number: int, size: int) -> Floats:
    """Return ``size`` reproducible standard normal float32 values: the initialiser of tensor ``number``, seed 0."""
    out = np.empty(size, np.float32)
    fill(0, number, TensorSpec("directions", (size,), "normal", 1.0), out)
    return out


def turned(lines: Floats, rank: int) -> Floats:
    """Transpose a flattened [rank, length] matrix to [length, rank]."""
    return np.ascontiguousarray(lines.reshape(rank, -1).T).reshape(-1)


def project(parts: Sequence[Segment], found: Sequence[Both | None], x: Floats) -> Floats:
    """Project the chunk ``x`` to its float32 payload of ``parts[-1].end`` values, which are clipped to ±2⁶⁴.

    Raises:
        NonFinite: An element of ``x`` is NaN, infinite or larger than 2⁶⁴ in magnitude.
    """
    subnormals_on()
    if table().largest(frozen(x)) > LIMIT_BITS:
        raise NonFinite(
            f"cannot send {x.size} values as factors: at least one is NaN, infinite or above {MAX_MAGNITUDE:.3g}; the "
            "training has probably diverged (lower the learning rates)"
        )
    values = np.zeros(parts[-1].end, np.float32)
    for part, both in zip(parts, found, strict=True):
        piece, rank = part.piece, part.rank
        own = frozen(x[piece.at : piece.at + piece.size])
        if both is None:
            values[part.left : part.left + piece.size] = own
            continue
        left, right = both
        a = values[part.left : part.left + rank * piece.rows]
        c = values[part.right : part.end]
        table().matrix_times(own, frozen(turned(right, rank)), rank, a)
        table().times_matrix(left, own, rank, c)
        # Subtract the component along U that the factor A already carries.
        taken = np.empty(rank * rank, np.float32)
        table().matrix_times(left, frozen(turned(a, rank)), rank, taken)
        np.negative(taken, out=taken)
        table().outer_add(frozen(taken), right, rank, c)
    np.clip(values, -MAX_MAGNITUDE, MAX_MAGNITUDE, out=values)
    return values


def expand(parts: Sequence[Segment], found: Sequence[Both | None], values: Floats, out: Floats) -> None:
    """Reconstruct a chunk from its payload ``values`` into ``out``."""
    subnormals_on()
    for part, both in zip(parts, found, strict=True):
        piece, rank = part.piece, part.rank
        own = out[piece.at : piece.at + piece.size]
        if both is None:
            own[:] = values[part.left : part.left + piece.size]
            continue
        left, right = both
        own[:] = 0
        table().outer_add(frozen(values[part.left : part.left + rank * piece.rows]), right, rank, own)
        table().outer_add(left, frozen(values[part.right : part.end]), rank, own)


class Factors:
    """Converts between chunks and their low-rank payloads. An instance is valid until the momentum changes.

    The directions of a chunk are computed on first use and cached, which takes r·(m + n) numbers per matrix. The
    methods are thread-safe: at worst, two threads compute the same directions.
    """

    def __init__(self, layout: LowRankLayout) -> None:
        self._layout = layout
        self._found: dict[tuple[int, int], list[Both | None]] = {}

    def size(self, place: int, rank: int = 0) -> int:
        """Return the payload length of the model's chunk number ``place``. A ``rank`` of 0 means the layout's rank."""
        return segments(self._layout.pieces[place], rank or self._layout.rank)[-1].end

    def project(self, place: int, x: Floats, momentum: Floats, rank: int = 0) -> Floats:
        """Return the payload for the elements ``x`` of chunk ``place``. ``momentum`` covers the whole model."""
        parts = segments(self._layout.pieces[place], rank or self._layout.rank)
        return project(parts, self._directions(place, parts, momentum), x)

    def expand(self, place: int, values: Floats, momentum: Floats, out: Floats, rank: int = 0) -> None:
        """Reconstruct the elements of chunk ``place`` from its payload into ``out``."""
        parts = segments(self._layout.pieces[place], rank or self._layout.rank)
        expand(parts, self._directions(place, parts, momentum), values, out)

    def _directions(self, place: int, parts: Sequence[Segment], momentum: Floats) -> list[Both | None]:
        key = (place, max(part.rank for part in parts))
        found = self._found.get(key)
        if found is None:
            found = self._found[key] = directions(parts, momentum[self._layout.span(place)])
        return found
