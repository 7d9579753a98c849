"""The ``sparse`` codec, which keeps the 64 largest of every 4096 values (SparseLoCo, arXiv:2508.15706).

Each kept value is sent as a sign and one of two magnitudes. The codec needs error feedback, so that dropped values are
sent later. An average is nonzero wherever any contribution is, so averages use another codec
(:attr:`~.base.Codec.averages`).
"""

from __future__ import annotations

import numpy as np

from .base import LIMIT_BITS, Bytes, Codec, Floats
from .kernels import table

STRETCH = 4096
KEPT = 64
MAGNITUDE_LIMIT = 0xBF0
"""The exponent and top four mantissa bits of ``MAX_MAGNITUDE``. Infinities and NaN exceed it."""


class Sparse(Codec):
    """Encodes each stretch of 4096 values as two magnitudes (16 bits), 64 indices (12 bits each) and 64 2-bit codes.

    That is 114 bytes, 143.7 times smaller than float32. The magnitudes are the means of the larger and of the smaller
    kept values, split so as to minimise the squared error. A single outlier therefore does not inflate the other
    values, and zeros that are kept to fill the 64 slots decode to zero or nearly zero.
    """

    name = "sparse"
    version = 2
    """Version 1 encoded averages as ``int8``."""
    lossless = False
    averages = "union"
    _invalid = "indices out of order, repeated or out of range, a magnitude that is too large, or nonzero padding"

    def encoded_size(self, n: int) -> int:
        whole, rest = divmod(n, STRETCH)
        return whole * _size(STRETCH) + (_size(rest) if rest else 0)

    def _encode(self, values: Floats, payload: Bytes) -> bool:
        return bool(table().sparse_encode(values, payload, LIMIT_BITS))

    def _valid(self, payload: Bytes, n: int) -> bool:
        return bool(table().sparse_valid(payload, n, MAGNITUDE_LIMIT))

    def _decode(self, payload: Bytes, out: Floats) -> None:
        table().sparse_decode(payload, out)

    def _add(self, payload: Bytes, weight: np.float32, into: Floats) -> None:
        table().sparse_add(payload, weight, into)


def _size(m: int) -> int:
    """Return the encoded size in bytes of a stretch of ``m`` values."""
    kept = -(-m * KEPT // STRETCH)
    return 2 + (12 * kept + 7) // 8 + (2 * kept + 7) // 8
