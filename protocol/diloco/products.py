"""The inner products of encoded contributions, from which :mod:`.robust` decides what to clip."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.codecs import Codec, Int4, Int8
from atoll.protocol.codecs.kernels import frozen, subnormals_on, table

from .robust import Doubles, Floats, gram_matrix

MANY = 40
"""From this many contributions on, :class:`LazyGram` is faster than the whole matrix."""


def products(codec: Codec, payloads: Sequence[BytesLike], size: int, columns: int | None = None) -> Doubles:
    """Return the inner products of valid payloads of ``size`` values with the first ``columns`` of them, or all."""
    count, columns, kernel = len(payloads), columns or len(payloads), table().block_products
    if kernel is None or not isinstance(codec, Int8 | Int4):
        return gram_matrix(count, size, lambda i, out: codec.decode(payloads[i], size, out))[:, :columns]
    arrays, gram = [codec.sized(payload, size) for payload in payloads], np.zeros((count, -(-columns // 4) * 4))
    subnormals_on()
    kernel(np.array([array.ctypes.data for array in arrays], np.int64), size, isinstance(codec, Int4), gram)
    gram = np.tril(gram[:, :columns])
    gram[:columns] += np.tril(gram[:columns], -1).T
    return gram


def dot(codec: Codec, payload: BytesLike, size: int, values: Floats | None = None) -> float:
    """Return the inner product of a valid payload with itself, or that of a compiled ``int8`` one with ``values``."""
    if (kernel := table().int8_dot) is None or not isinstance(codec, Int8):
        assert values is None
        return float(products(codec, [payload], size)[0, 0])
    subnormals_on()
    return float(kernel(codec.sized(payload, size), size, frozen(np.empty(0, "f4") if values is None else values)))


class LazyGram:
    """Stands in for the Gram matrix of ``int8`` payloads in centered clipping. It needs the compiled kernels.

    Every centre is a multiple of the first, except in the coefficients of clipped contributions. So this computes only
    the products with the first centre and those contributions' columns, which is linear in the size of the group.
    """

    def __init__(self, codec: Codec, payloads: Sequence[BytesLike], size: int) -> None:
        self._codec, self._payloads, self._size = codec, payloads, size
        self._gram = np.diag([dot(codec, payload, size) for payload in payloads])
        self._is_known, self._passes = np.zeros(len(payloads), np.bool_), 0
        self._first: tuple[Doubles, Doubles] | None = None
        self.diagonal = self._gram.diagonal

    def __matmul__(self, centre: Doubles) -> Doubles:
        first, of_first = self._first = self._first or self._measure(centre)
        multiple = np.median(np.divide(centre, first, out=np.zeros(len(first)), where=first > 0))
        rest = centre - multiple * first
        if (is_new := (np.abs(rest) > 1e-12 * centre) & ~self._is_known).any():
            self._passes += 1
            is_new |= ~self._is_known & (self._passes > 2)  # An attacker could otherwise cause a pass per iteration.
            order = np.argsort(~is_new, kind="stable")
            found = products(self._codec, [self._payloads[i] for i in order], self._size, int(is_new.sum()))
            self._gram[np.ix_(order, np.flatnonzero(is_new))] = found
            self._is_known |= is_new
        return np.asarray(multiple * of_first + self._gram @ rest)

    def _measure(self, centre: Doubles) -> tuple[Doubles, Doubles]:
        """Return the centre and its products, or zeros if float32 cannot hold it precisely."""
        if centre @ np.sqrt(self.diagonal()) < 2.0**-60:
            return 0 * centre, 0 * centre
        values = np.zeros(self._size, np.float32)
        for payload, coefficient in zip(self._payloads, centre, strict=True):
            self._codec.accumulate(payload, float(coefficient), values, is_valid=True)
        return centre, np.array([dot(self._codec, payload, self._size, values) for payload in self._payloads])
