"""The ways in which a reducer combines the contributions to a chunk. :func:`aggregator` selects one for a run."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.codecs import Codec, Int8, Sparse, kernels
from atoll.protocol.diloco import robust
from atoll.protocol.diloco.layout import EXACT, ChunkLayout
from atoll.protocol.diloco.merging import Merging, Stated
from atoll.protocol.diloco.products import MANY, LazyGram, dot, products
from atoll.protocol.diloco.radial import LEAST, Directions, normalise, split

Floats = NDArray[np.float32]
WINDOW = 8
"""The most chunks that a reducer works on at once. It reads no further ahead, which bounds its memory."""
HELD_BYTES = 128 << 20
"""The most bytes of encoded contributions that a robust reducer holds, unless a single chunk needs more."""


@dataclass(frozen=True)
class Merged:
    """One merged chunk, before it is encoded."""

    values: Floats | None
    """The average, or None without contributors."""
    norms: bytes | None = None
    """The encoded norms, with radial merging."""
    clipped: bytes | None = None
    """One byte per contributor, with robust merging (:func:`atoll.protocol.diloco.robust.recorded`)."""
    coefficients: bytes = b""
    """One little-endian float32 per contributor, with robust merging (:meth:`ClippedNorms.combine`)."""


class Aggregator(Protocol):
    """Combines contributions chunk by chunk. Calls for different chunks may run in different threads at once."""

    window: int
    """The number of unfinished chunks that it may be given."""

    def add(self, member: int, index: int, data: BytesLike) -> None:
        """Take a contribution. Read-only ``data`` may be kept without a copy.

        Invalid data raises :class:`PeerMisbehaved` and changes nothing.
        """

    def finish(self, index: int, inside: Sequence[int]) -> Merged:
        """Merge and forget a chunk. ``inside`` lists, in roster order, the members whose contributions were taken."""

    def recycle(self, values: Floats) -> None:
        """Take back the buffer of a merged chunk that is no longer needed."""

    def clear(self) -> None:
        """Free all buffers."""


def aggregator(merging: Merging, codec: Codec, layout: ChunkLayout, members: Sequence[Stated]) -> Aggregator:
    """Return the aggregator for a roster and a fragment, whose chunks are sent as in ``layout``."""
    usual = _for_codec(merging, codec, layout, members)
    if layout.codec_of(layout.count - 1, codec) is codec:
        return usual
    return ByCodec(layout, usual, _for_codec(merging, EXACT, layout, members))


def _for_codec(merging: Merging, codec: Codec, layout: ChunkLayout, members: Sequence[Stated]) -> Aggregator:
    if not merging.robust:
        return Mean(merging, codec, layout, members)
    return robust_aggregator(merging, codec, layout, members)


def robust_aggregator(merging: Merging, codec: Codec, layout: ChunkLayout, members: Sequence[Stated]) -> ClippedNorms:
    """Return the aggregator of a robust run for the chunks that are sent with ``codec``."""
    if merging.part is not None:
        return ClippedRadial(merging, codec, layout, members)
    if isinstance(codec, Sparse):  # Sparse contributions hardly overlap, so they have no centre to clip around.
        return ClippedNorms(merging, codec, layout, members)
    return CenteredClipping(merging, codec, layout, members)


class ByCodec:
    """Merges a fragment's exact chunks as a run with the float32 codec does, and the others as the run's codec asks."""

    def __init__(self, layout: ChunkLayout, usual: Aggregator, exact: Aggregator) -> None:
        self._layout = layout
        self._usual = usual
        self._exact = exact
        self.window = usual.window

    def add(self, member: int, index: int, data: BytesLike) -> None:
        self._of(index).add(member, index, data)

    def finish(self, index: int, inside: Sequence[int]) -> Merged:
        return self._of(index).finish(index, inside)

    def recycle(self, values: Floats) -> None:
        self._usual.recycle(values)

    def clear(self) -> None:
        self._usual.clear()
        self._exact.clear()

    def _of(self, index: int) -> Aggregator:
        return self._exact if self._layout.is_exact(index) else self._usual


class Mean:
    """The weighted mean of the contributions, or of their directions. It keeps one running sum per chunk."""

    window = WINDOW

    def __init__(self, merging: Merging, codec: Codec, layout: ChunkLayout, members: Sequence[Stated]) -> None:
        self._codec = codec
        self._layout = layout
        self._weights = merging.roster_weights(members)
        self._directions = Directions(merging.part, codec) if merging.part is not None else None
        self._sums: dict[int, Floats] = {}
        self._spare: dict[int, Floats] = {}
        """A finished sum's buffer by its size, kept for reuse because allocating one takes as long as an addition."""

    def add(self, member: int, index: int, data: BytesLike) -> None:
        into = self._sums.get(index)
        if into is None:
            size = self._layout.size(index)
            into = self._spare.pop(size, None)
            if into is None:
                into = np.zeros(size, np.float32)
            else:
                into.fill(0)
            self._sums[index] = into
        if self._directions is not None:
            self._directions.add(member, index, data, float(self._weights[member]), into)
        else:
            self._codec.accumulate(data, float(self._weights[member]), into)

    def finish(self, index: int, inside: Sequence[int]) -> Merged:
        total = self._sums.pop(index, None)
        norms = self._directions.norms(index, inside) if self._directions is not None else None
        if not inside or total is None:
            return Merged(None, norms)
        total /= np.float32(sum(self._weights[member] for member in inside))
        return Merged(total, norms)

    def recycle(self, values: Floats) -> None:
        self._spare = {values.size: values}

    def clear(self) -> None:
        self._sums.clear()
        self._spare.clear()


class ClippedNorms:
    """The weighted mean after long contributions have been shortened to a multiple of the median norm.

    Like its subclasses, it holds a chunk's encoded contributions until all have arrived, so the result does not depend
    on their order.
    """

    _EMPTY = Merged(None, clipped=b"")

    def __init__(self, merging: Merging, codec: Codec, layout: ChunkLayout, members: Sequence[Stated]) -> None:
        self._codec = codec
        self._layout = layout
        self._merging = merging
        self._members = members
        self._held: dict[int, dict[int, BytesLike]] = {}
        contributors = sum(member.weight > 0 for member in members)
        bytes_per_chunk = max(layout.payload_sizes(codec)) * max(contributors, 1)
        # Clipping compares all contributions to a chunk, so they are held until the last has arrived or is left out.
        chunks_that_fit = HELD_BYTES // bytes_per_chunk
        self.window = min(max(chunks_that_fit, 1), WINDOW)

    def add(self, member: int, index: int, data: BytesLike) -> None:
        self._validate(member, index, data)
        if not memoryview(data).readonly:  # Its sender may reuse the buffer.
            data = bytes(data)
        self._held.setdefault(index, {})[member] = data

    def finish(self, index: int, inside: Sequence[int]) -> Merged:
        held = self._held.pop(index, {})
        if not inside:
            return self._EMPTY
        return self._merge(index, inside, [held[member] for member in inside])

    def combine(self, index: int, inside: Sequence[int], payloads: Sequence[BytesLike], coefficients: Floats) -> Floats:
        """Return the sum of valid contributions times their coefficients, with the same bits on every machine.

        The coefficients are the only part of a merge that depends on how a machine rounds its matrix products.
        """
        total = np.zeros(self._layout.size(index), np.float32)
        for payload, coefficient in zip(payloads, coefficients, strict=True):
            self._codec.accumulate(payload, float(coefficient), total, is_valid=True)
        return total

    def recycle(self, values: Floats) -> None:
        pass  # Merging a chunk takes much longer than allocating its buffer.

    def clear(self) -> None:
        self._held.clear()

    def _validate(self, member: int, index: int, data: BytesLike) -> None:
        self._codec.validate(data, self._layout.size(index))

    def _sizes(self, index: int, inside: Sequence[int]) -> robust.Sizes:
        return self._merging.chunk_sizes(self._members, inside, index, self._layout.size(index))

    def _merge(self, index: int, inside: Sequence[int], payloads: list[BytesLike]) -> Merged:
        clipping = self._clip(payloads, self._layout.size(index), self._sizes(index, inside))
        coefficients = clipping.coefficients.astype("<f4")
        total = self.combine(index, inside, payloads, coefficients)
        return Merged(total, clipped=robust.recorded(clipping.kept), coefficients=coefficients.tobytes())

    def _clip(self, payloads: list[BytesLike], size: int, sizes: robust.Sizes) -> robust.Clipping:
        if sizes.grants is not None:
            sizes = sizes.with_speeds(robust.agreement(self._decoded_gram(payloads, size, is_precise=True)))
        return robust.clip_norms(np.sqrt([dot(self._codec, payload, size) for payload in payloads]), sizes)

    def _decoded_gram(self, payloads: list[BytesLike], size: int, *, is_precise: bool) -> robust.Doubles:
        return robust.gram_matrix(
            len(payloads), size, lambda i, out: self._codec.decode(payloads[i], size, out), is_precise=is_precise
        )


class CenteredClipping(ClippedNorms):
    """Centered clipping (:func:`atoll.protocol.diloco.robust.clip_centered`)."""

    def _clip(self, payloads: list[BytesLike], size: int, sizes: robust.Sizes) -> robust.Clipping:
        codec = self._codec
        if codec.is_noisy:
            # Noise adds to a contribution's product with itself, which would hide that it opposes the others. The rule
            # for a divided batch leaves out most of that product.
            sizes = replace(sizes, is_divided=True)

        of_decoded = partial(self._decoded_gram, payloads, size)
        has_kernels = codec.level_bits > 0 and kernels.table().block_products is not None
        gram: robust.Doubles | robust.Products
        # The kernels multiply the encoded blocks. A large int8 group computes only what clipping asks for.
        if not has_kernels:
            gram = of_decoded(is_precise=False)
            if self._merging.is_precise and gram.min() < 0:
                # Only an opposing contribution can fade. If it is just about to, one machine could find the chunk
                # delicate and another not, and their results would differ by more than a check allows.
                return robust.clip_centered(of_decoded(is_precise=True), sizes)
        elif len(payloads) >= MANY and isinstance(codec, Int8) and sizes.grants is None:
            gram = LazyGram(codec, payloads, size)
        else:
            gram = products(codec, payloads, size)
        clipping = robust.clip_centered(gram, sizes)
        if clipping.is_delicate and (has_kernels or sizes.is_lenient):
            # Rounding could change the result, so all peers must round alike, and float64 hardly rounds at all. The
            # reducers of stored chains without leeway used float32, and a more exact result could make them liars.
            clipping = robust.clip_centered(of_decoded(is_precise=sizes.is_lenient), sizes)
        return clipping


class ClippedRadial(ClippedNorms):
    """Radial merging with clipped norms. Directions have length 1 already, so they stay as they are.

    Each tensor's stated norms are clipped before they go into the averaged chunk. The chunk's remaining values, which
    belong to embeddings, are clipped by their measured norm. Granted speeds, which are held apart, stay unused,
    because the shares of the directions must have the same bits on every machine.
    """

    _EMPTY = Merged(None, b"", b"")

    def __init__(self, merging: Merging, codec: Codec, layout: ChunkLayout, members: Sequence[Stated]) -> None:
        super().__init__(merging, codec, layout, members)
        assert merging.part is not None
        self._part = merging.part
        self._directions = Directions(merging.part, codec)

    def combine(self, index: int, inside: Sequence[int], payloads: Sequence[BytesLike], coefficients: Floats) -> Floats:
        """Return the weighted mean of the directions, and of the plain values times their member's coefficient."""
        size = self._layout.size(index)
        pieces = self._part.pieces(index)
        is_plain = self._plain_mask(index)
        shares = self._sizes(index, inside).shares
        values = np.empty(size, np.float32)
        total = np.zeros(size, np.float32)
        for data, coefficient, share in zip(payloads, coefficients, shares, strict=True):
            norms, payload = split(data, len(pieces))
            self._codec.decode(payload, size, values)
            normalise(values, pieces, norms)
            np.multiply(values, coefficient, out=values, where=is_plain)
            total += np.float32(share) * values
        return total

    def _plain_mask(self, index: int) -> NDArray[np.bool_]:
        """Mark the plain values of a chunk, which lie outside the pieces of tensors."""
        is_plain = np.ones(self._layout.size(index), np.bool_)
        for piece in self._part.pieces(index):
            is_plain[piece.place] = False
        return is_plain

    def _validate(self, member: int, index: int, data: BytesLike) -> None:
        self._directions.check(member, index, data, self._layout.size(index))

    def _merge(self, index: int, inside: Sequence[int], payloads: list[BytesLike]) -> Merged:
        size = self._layout.size(index)
        sizes = self._sizes(index, inside)
        pieces = self._part.pieces(index)
        stated, encoded = zip(*(split(data, len(pieces)) for data in payloads), strict=True)

        # The plain values have no stated norm, so it is measured.
        is_plain = self._plain_mask(index)
        values = np.empty(size, np.float32)
        measured = np.zeros(len(payloads))
        if is_plain.any():
            for number, payload in enumerate(encoded):
                self._codec.decode(payload, size, values)
                measured[number] = robust.norm_of(values[is_plain])
        trim = sizes.trim(measured)
        plain_factors = sizes.norm_factors(trim * measured)
        coefficients = (trim * plain_factors).astype("<f4")
        total = self.combine(index, inside, payloads, coefficients)

        # Clip the norms, which have a row for each piece. `kept` is each member's factor, averaged over the elements.
        norms = np.stack(stated, axis=1).astype(np.float64)
        kept = plain_factors * is_plain.mean()
        for piece, row in zip(pieces, norms, strict=True):
            row *= sizes.trim(row)
            factors = replace(sizes, floor=0.0).norm_factors(row)  # All chunks of a tensor must clip its norms alike.
            row *= factors
            kept += factors * (piece.place.stop - piece.place.start) / size
        norms[norms < LEAST] = 0
        return Merged(total, norms.astype("<f4").tobytes(), robust.recorded(kept), coefficients.tobytes())
