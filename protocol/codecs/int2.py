"""The ``int2`` codec, which stores four values per byte: a sign, and one of two magnitudes of a block of 64.

The magnitudes are fitted to each block, because fixed levels would turn one outlier into 63 spurious values. A
least-squares fit would shorten every vector by a ninth, and an average has no residual to make up for that. So the fit
is lengthened until the decoded block reaches as far along the original as the original does (as in DRIVE,
arXiv:2105.08339), and the outer rate need not depend on the codec. docs/spec/codecs.md has the format.
"""

import numpy as np

from .base import LIMIT_BITS, Bytes, Codec, Floats
from .int8 import BLOCK
from .kernels import PRODUCTS, family, table
from .sparse import MAGNITUDE_LIMIT


class Int2(Codec):
    """Encodes two magnitudes per block (16 bits, as in ``sparse``), followed by a 2-bit code per value.

    Zeros stay zero, so a weight that nobody trains does not move. The norm of the error is about a third of the norm of
    the values, and always less than it, so error feedback converges.
    """

    name = "int2"
    summary = "blockwise; 14 times less"
    kernels = family("int2") | PRODUCTS
    lossless = False
    level_bits = 2
    is_noisy = True
    loss_cost = 0.1
    """About twice the worst seed of the trials, which cannot tell ``int2`` from ``int8`` but cover only tiny models."""
    device_encoder = "int2_torch"
    _invalid = "a magnitude that is NaN, infinite or too large, or nonzero padding"

    def encoded_size(self, n: int) -> int:
        return -(-n // 4) + 2 * -(-n // BLOCK)

    def _encode(self, values: Floats, payload: Bytes) -> bool:
        return bool(table().int2_encode(values, payload, LIMIT_BITS))

    def _valid(self, payload: Bytes, n: int) -> bool:
        return bool(table().int2_valid(payload, n, MAGNITUDE_LIMIT))

    def _decode(self, payload: Bytes, out: Floats) -> None:
        table().int2_decode(payload, out)

    def _add(self, payload: Bytes, weight: np.float32, into: Floats) -> None:
        table().int2_add(payload, weight, into)
