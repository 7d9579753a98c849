"""Radial-directional merging: the mean of norms times the mean direction, tensor by tensor (arXiv 2604.21428).

Let w be the weights, v the decoded contributions to one tensor, and φ(v) = v / ‖v‖. The merged tensor is::

    Σ w‖v‖ / Σw  ·  φ(Σ w φ(v))

A member sends its tensors' norms with each chunk. The reducer averages the directions φ(v) and copies the norms into
the averaged chunk, whose hash is in the commit. Every peer then rescales the directions itself and must get the same
bits, so it computes ‖Σ w φ(v)‖ from the decoded directions with :func:`squares`. docs/spec/codecs.md has the
specification.
"""

import math
import threading
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, chain

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.codecs import Codec
from atoll.protocol.codecs.kernels import subnormals_on

from .global_state import spread
from .layout import ChunkLayout

Floats = NDArray[np.float32]
BLOCK = 1 << 16
"""The number of values per block in :func:`squares`."""
LEAST, MOST = 2.0**-100, 2.0**84
"""The range of nonzero norms. Below it 1 / norm is too large for float32, and no encodable tensor exceeds it."""
SLACK = 2.0**-9
"""The relative tolerance for the square of a reported norm, which was rounded to float32."""
TIMES = 100.0
"""A norm is clipped to this multiple of the largest norm among the other contributors."""
SHORTEST = 1 / 64
"""When contributions cancel out, their mean direction is scaled up by at most the inverse of this value."""
NORM_BYTES = 4


def squares(values: Floats) -> float:
    """Return the sum of the squares of float32 values, with the same bits on every machine.

    The values are taken in blocks of 65,536 and squared in float64, which is exact. A block of n squares is folded in
    half until one is left: with h = ⌈n/2⌉, sᵢ ← sᵢ + sᵢ₊ₕ for i < n − h, then n ← h. The block sums are added in order.
    Library sums are avoided because their order of addition varies.
    """
    subnormals_on()
    total = 0.0
    for start in range(0, len(values), BLOCK):
        s = values[start : start + BLOCK].astype(np.float64)
        s *= s
        n = len(s)
        while n > 1:
            half = (n + 1) // 2
            s[: n - half] += s[half:n]
            n = half
        total += float(s[0])
    return total


@dataclass(frozen=True)
class Piece:
    """The part of one tensor that lies in one chunk."""

    tensor: int
    """The tensor's index in flat order."""
    place: slice
    """The piece's element range within the chunk."""


class Radial:
    """Locates the radially merged tensors, which are all but the embeddings, within the chunks.

    Args:
        layout: The model's chunk layout.
        layers: The tensor sizes of each layer, as in the manifest.
        embeddings: The flat indices of the tensors that use the weighted mean instead.
    """

    def __init__(self, layout: ChunkLayout, layers: Sequence[Sequence[int]], embeddings: Sequence[int]) -> None:
        self._layout = layout
        self.sizes = list(chain.from_iterable(layers))
        self._starts = [0, *accumulate(self.sizes)]
        self._plain = frozenset(embeddings)
        self._firsts: dict[int, list[int]] = {}
        self._pieces: dict[tuple[int, int], tuple[Piece, ...]] = {}

    def pieces(self, fragment: int, index: int) -> tuple[Piece, ...]:
        """Return the pieces of radially merged tensors in chunk ``index`` of ``fragment``, in order."""
        known = self._pieces.get((fragment, index))
        if known is None:
            known = self._pieces[fragment, index] = self._cut(fragment, index)
        return known

    def _cut(self, fragment: int, index: int) -> tuple[Piece, ...]:
        span = self._layout.fragment(fragment).span(index)
        found, at = [], span.start
        tensor = bisect_right(self._starts, at) - 1
        while at < span.stop:
            stop = min(self._starts[tensor + 1], span.stop)
            if tensor not in self._plain:
                found.append(Piece(tensor, slice(at - span.start, stop - span.start)))
            at, tensor = stop, tensor + 1
        return tuple(found)

    def chunks(self, fragment: int, tensor: int) -> range:
        """Return the indices of the fragment's chunks that contain a part of ``tensor``."""
        firsts = self._firsts.get(fragment)
        if firsts is None:
            part = self._layout.fragment(fragment)
            firsts = self._firsts[fragment] = [part.span(i).start for i in range(part.count)]
        first, last = self._starts[tensor], self._starts[tensor + 1] - 1
        return range(bisect_right(firsts, first) - 1, bisect_right(firsts, last))

    @cached_property
    def most(self) -> int:
        """An upper bound on the number of pieces in any chunk."""
        starts = [self._layout.span(i).start for i in range(self._layout.count)]
        begun = [0] * len(starts)
        for start in self._starts[:-1]:
            begun[bisect_right(starts, start) - 1] += 1
        return 1 + max(begun)


@dataclass(frozen=True)
class Part:
    """A view of :class:`Radial` for one fragment."""

    radial: Radial
    fragment: int

    def pieces(self, index: int) -> tuple[Piece, ...]:
        return self.radial.pieces(self.fragment, index)

    def chunks(self, tensor: int) -> range:
        return self.radial.chunks(self.fragment, tensor)


# --- Sending a contribution ---


class Norms:
    """The per-tensor norms of one contribution. A norm is computed when its tensor's first chunk is sent.

    Args:
        part: The fragment's tensors.
        sent: Returns a chunk of the contribution in float32, as other peers will decode it.
        chunk: The size of the largest chunk, which decides whether to use threads.
    """

    def __init__(self, part: Part, sent: Callable[[int], Floats], chunk: int) -> None:
        self._part = part
        self._sent = sent
        self._chunk = chunk
        self._lock = threading.Lock()
        self._sums: dict[int, list[float]] = {}
        self._norms: dict[int, np.float32] = {}

    def of(self, index: int) -> bytes:
        """Return the encoded norms that precede the payload of chunk ``index``, one for each of its pieces."""
        with self._lock:
            return np.array([self._norm(piece.tensor) for piece in self._part.pieces(index)], "<f4").tobytes()

    def _norm(self, tensor: int) -> np.float32:
        known = self._norms.get(tensor)
        if known is None:
            chunks = self._part.chunks(tensor)
            missing = [index for index in chunks if index not in self._sums]
            for index, sums in zip(missing, spread(self._squares, missing, 4 * self._chunk), strict=True):
                self._sums[index] = sums
            total = 0.0
            for index in chunks:
                place = next(k for k, piece in enumerate(self._part.pieces(index)) if piece.tensor == tensor)
                total += self._sums[index][place]
            norm = math.sqrt(total)
            known = self._norms[tensor] = np.float32(norm if norm >= LEAST else 0.0)
        return known

    def _squares(self, index: int) -> list[float]:
        values = self._sent(index)
        return [squares(values[piece.place]) for piece in self._part.pieces(index)]


# --- Reducing a partition ---


class Directions:
    """A reducer's accumulator for the weighted directions of the contributions, and for their norms.

    A member that understates a norm would outweigh the others, so the received part of a tensor must not be longer than
    its reported norm. If this reducer receives the whole tensor, it must not be shorter either. A reducer cannot see
    what other reducers receive, so a member can still gain a factor of √k on a tensor that spans k reducers.
    """

    def __init__(self, part: Part, codec: Codec) -> None:
        self._part = part
        self._codec = codec
        self._energy: dict[tuple[int, int], tuple[float, int]] = {}
        """For each (member, tensor): the sum of the squares received so far, and the number of chunks that they came
        from.
        """
        self._norms: dict[int, dict[int, Floats]] = {}
        """For each chunk and member: the reported norms."""

    def add(self, member: int, index: int, data: BytesLike, weight: float, into: Floats) -> None:
        """Normalise a member's contribution to chunk ``index``, weight it and add it to ``into``.

        Raises:
            PeerMisbehaved: The data is invalid or contradicts its norms. ``into`` is unchanged.
        """
        norms, values = self.check(member, index, data, into.size)
        normalise(values, self._part.pieces(index), norms)
        values *= np.float32(weight)
        into += values
        self._norms.setdefault(index, {})[member] = norms

    def check(self, member: int, index: int, data: BytesLike, size: int) -> tuple[Floats, Floats]:
        """Validate a contribution to a chunk of ``size`` values as :meth:`add` does. Return its norms and values."""
        pieces = self._part.pieces(index)
        norms, payload = split(data, len(pieces))
        values = np.empty(size, np.float32)
        self._codec.decode(payload, size, values)
        for piece, norm in zip(pieces, norms, strict=True):
            self._measure(member, piece, float(norm), values[piece.place])
        return norms, values

    def _measure(self, member: int, piece: Piece, norm: float, values: Floats) -> None:
        key, stated = (member, piece.tensor), norm * norm
        found, count = self._energy.get(key, (0.0, 0))
        found, count = found + squares(values), count + 1
        self._energy[key] = (found, count)
        if found > max(stated, LEAST * LEAST) * (1 + SLACK):
            raise PeerMisbehaved(f"tensor {piece.tensor} is longer than the norm {norm:.3g} that was stated for it")
        if count == len(self._part.chunks(piece.tensor)) and found < stated * (1 - SLACK):
            raise PeerMisbehaved(f"tensor {piece.tensor} is shorter than the norm {norm:.3g} that was stated for it")

    def norms(self, index: int, inside: Sequence[int]) -> bytes:
        """Remove and return the encoded norms of the members in ``inside``, for the averaged chunk ``index``."""
        stated = self._norms.pop(index, {})
        rows = [stated[member] for member in inside]
        return np.stack(rows, axis=1).astype("<f4").tobytes() if rows else b""


def normalise(values: Floats, pieces: Sequence[Piece], norms: Floats) -> None:
    """Divide each piece by its tensor's norm in place, or zero it if the norm is 0. Other values are unchanged."""
    for piece, norm in zip(pieces, norms, strict=True):
        values[piece.place] *= np.float32(1) / norm if norm else np.float32(0)


def split(data: BytesLike, pieces: int) -> tuple[Floats, memoryview]:
    """Split a contribution into its norms and its payload. Raises :class:`PeerMisbehaved` if it is malformed."""
    view = memoryview(data)
    if view.nbytes < pieces * NORM_BYTES:
        raise PeerMisbehaved(f"a contribution of {view.nbytes} bytes is too short for its {pieces} norms")
    return read(view[: pieces * NORM_BYTES]), view[pieces * NORM_BYTES :]


def read(data: BytesLike) -> Floats:
    """Decode norms. Raises :class:`PeerMisbehaved` if one is negative, not finite or out of range."""
    norms = np.frombuffer(data, "<f4").astype(np.float32)
    good = (norms == 0) & ~np.signbit(norms) | (norms >= LEAST) & (norms <= MOST)
    if not good.all():
        raise PeerMisbehaved(f"a norm of {norms[~good][0]}: expected 0, or {LEAST:.3g} to {MOST:.3g}")
    return norms


# --- Applying an average, on every peer ---


def bounded(norms: Sequence[float]) -> list[float]:
    """Clip each contributor's norm of a tensor to :data:`TIMES` the largest other norm, unless all others are 0."""
    if len(norms) < 2:
        return list(norms)
    second, largest = sorted(norms)[-2:]
    found = []
    for norm in norms:
        others = second if norm == largest else largest
        found.append(min(norm, TIMES * others) if others else norm)
    return found


def outsized(norms: Sequence[float], steps: Sequence[int]) -> dict[int, float]:
    """Map the index of each outlier among a piece's contributors to its norm divided by the largest other norm.

    An outlier's norm is clipped by :func:`bounded`, and is also that far above the others per inner step. A peer that
    merely took many more steps is therefore not an outlier.
    """
    found: dict[int, float] = {}
    if len(norms) < 3:
        return found  # With two contributors there is no way to tell which is wrong.
    paces = [norm / max(count, 1) for norm, count in zip(norms, steps, strict=True)]
    for number, (norm, kept) in enumerate(zip(norms, bounded(norms), strict=True)):
        if kept < norm and paces[number] > TIMES * max(paces[:number] + paces[number + 1 :]):
            found[number] = TIMES * norm / kept
    return found


def radius(weights: Sequence[int], norms: Sequence[float]) -> float:
    """Return the weighted mean of the clipped norms of a piece's contributors."""
    total, whole = 0.0, 0.0
    for weight, norm in zip(weights, bounded(norms), strict=True):
        total += float(weight) * norm
        whole += float(weight)
    return total / whole


def scales(part: Part, found: Sequence[tuple[Sequence[float], Sequence[float]] | None]) -> list[tuple[np.float32, ...]]:
    """Return, for each chunk, the factor by which each piece of the averaged directions must be multiplied.

    Args:
        part: The fragment's tensors.
        found: For each chunk, its pieces' sums of squares and their mean norms (:func:`radius`), or None if the chunk
            had no contributors.
    """
    lengths: dict[int, float] = {}
    present: dict[int, int] = {}
    for index, one in enumerate(found):
        if one is not None:
            for piece, sums in zip(part.pieces(index), one[0], strict=True):
                lengths[piece.tensor] = lengths.get(piece.tensor, 0.0) + sums
                present[piece.tensor] = present.get(piece.tensor, 0) + piece.place.stop - piece.place.start
    factors: dict[int, float] = {}
    for tensor, length in lengths.items():
        # If only part of the tensor was averaged, scale it to the length expected of that fraction of the elements.
        share = math.sqrt(present[tensor] / part.radial.sizes[tensor])
        factors[tensor] = share / max(math.sqrt(length), share * SHORTEST)
    result: list[tuple[np.float32, ...]] = []
    for index, one in enumerate(found):
        pieces = part.pieces(index) if one is not None else ()
        mean = one[1] if one is not None else ()
        result.append(tuple(np.float32(n * factors[p.tensor]) for p, n in zip(pieces, mean, strict=True)))
    return result
