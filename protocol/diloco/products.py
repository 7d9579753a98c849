"""The inner products of encoded contributions, from which :mod:`.robust` decides what to clip."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.codecs import Codec, Int8
from atoll.protocol.codecs.kernels import frozen, subnormals_on, table

from .robust import Doubles, Floats, gram_matrix

MANY = 40
"""From this many contributions on, :class:`LazyGram` is faster than the whole matrix."""
_LAZY_PASSES = 2
"""The passes over the payloads after which :class:`LazyGram` computes all remaining columns at once."""


def products(codec: Codec, payloads: Sequence[BytesLike], size: int, columns: int | None = None) -> Doubles:
    """Return the inner products of valid payloads of ``size`` values with the first ``columns`` of them, or all."""
    count = len(payloads)
    columns = columns or count
    kernel = table().block_products
    if kernel is None or not codec.level_bits:
        return gram_matrix(count, size, lambda i, out: codec.decode(payloads[i], size, out))[:, :columns]
    # The kernel gets only the addresses, so this list keeps the arrays alive.
    arrays = [codec.sized(payload, size) for payload in payloads]
    addresses = np.array([array.ctypes.data for array in arrays], np.int64)
    padded_columns = -(-columns // 4) * 4  # The kernel computes four columns at a time.
    gram = np.zeros((count, padded_columns))
    subnormals_on()
    kernel(addresses, size, codec.level_bits, gram)
    # Only the lower triangle is complete. The upper one is its mirror image.
    gram = np.tril(gram[:, :columns])
    gram[:columns] += np.tril(gram[:columns], -1).T
    return gram


def dot(codec: Codec, payload: BytesLike, size: int, values: Floats | None = None) -> float:
    """Return the inner product of a valid payload with itself, or that of a compiled ``int8`` one with ``values``."""
    kernel = table().int8_dot
    if kernel is None or not isinstance(codec, Int8):
        assert values is None
        return float(products(codec, [payload], size)[0, 0])
    subnormals_on()
    if values is None:
        values = np.empty(0, np.float32)  # Without values, the kernel multiplies the payload with itself.
    return float(kernel(codec.sized(payload, size), size, frozen(values)))


class LazyGram:
    """Stands in for the Gram matrix of ``int8`` payloads in centered clipping. It needs the compiled kernels.

    Every centre is a multiple of the first, except in the coefficients of clipped contributions. So this computes only
    the products with the first centre and those contributions' columns, which is linear in the size of the group.
    """

    def __init__(self, codec: Codec, payloads: Sequence[BytesLike], size: int) -> None:
        self._codec = codec
        self._payloads = payloads
        self._size = size
        self._gram = np.diag([dot(codec, payload, size) for payload in payloads])
        self._is_known = np.zeros(len(payloads), np.bool_)
        """Whether each column of the matrix has been computed."""
        self._passes = 0
        self._first: tuple[Doubles, Doubles] | None = None
        """The first centre, and its product with each contribution."""
        self.diagonal = self._gram.diagonal

    def __matmul__(self, centre: Doubles) -> Doubles:
        if self._first is None:
            self._first = self._measure(centre)
        first_centre, first_products = self._first
        # centre = multiple * first_centre + rest, where the rest is zero for the contributions that are not clipped.
        ratios = np.divide(centre, first_centre, out=np.zeros(len(first_centre)), where=first_centre > 0)
        multiple = np.median(ratios)
        rest = centre - multiple * first_centre
        is_needed = np.abs(rest) > 1e-12 * centre
        is_missing = is_needed & ~self._is_known
        if is_missing.any():
            self._compute_columns(is_missing)
        return np.asarray(multiple * first_products + self._gram @ rest)

    def _compute_columns(self, is_missing: NDArray[np.bool_]) -> None:
        """Fill in the marked columns of the matrix, in one pass over the payloads."""
        self._passes += 1
        if self._passes > _LAZY_PASSES:  # An attacker could otherwise cause a pass per iteration.
            is_missing = ~self._is_known
        # `products` computes the columns of the first payloads, so the missing ones are put first.
        order = np.argsort(~is_missing, kind="stable")
        columns = products(self._codec, [self._payloads[i] for i in order], self._size, int(is_missing.sum()))
        self._gram[np.ix_(order, np.flatnonzero(is_missing))] = columns
        self._is_known |= is_missing

    def _measure(self, centre: Doubles) -> tuple[Doubles, Doubles]:
        """Return the centre and its products, or zeros if float32 cannot hold it precisely."""
        if centre @ np.sqrt(self.diagonal()) < 2.0**-60:
            return 0 * centre, 0 * centre
        values = np.zeros(self._size, np.float32)
        for payload, coefficient in zip(self._payloads, centre, strict=True):
            self._codec.accumulate(payload, float(coefficient), values, is_valid=True)
        return centre, np.array([dot(self._codec, payload, self._size, values) for payload in self._payloads])
