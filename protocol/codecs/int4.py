"""The ``int4`` codec, which stores two values per byte in blocks of 64 that share a scale.

Blocks and scales are the same as in ``int8``. The sixteen levels are the normal quantiles of NF4 (arXiv:2305.14314)
rounded to multiples of 1/127, so a decoded value is exactly an integer times the scale. Uniform levels and E3M0 trained
equally well, but NF4's error depended least on the data (``python -m bench.codec_levels``).
"""

import numpy as np

from .base import LIMIT_BITS, Bytes, Codec, Floats
from .int8 import BLOCK, SCALE_LIMIT
from .kernels import PRODUCTS, family, table


class Int4(Codec):
    """Encodes one little-endian bfloat16 scale per block, followed by a 4-bit code per value.

    The error of a value is at most 19.7/127 of the largest magnitude in its block. The norm of the error is about a
    tenth of the norm of the values.
    """

    name = "int4"
    summary = 'blockwise; 7.5 times less traffic than "float32"'
    kernels = family("int4") | PRODUCTS
    lossless = False
    level_bits = 4
    loss_cost = 0.02
    """The trials cannot tell ``int4`` from ``int8``, so this only breaks a tie."""
    device_encoder = "blocks_torch"
    _invalid = "a scale that is negative, NaN, infinite or too large, or padding that is not level 0"

    def encoded_size(self, n: int) -> int:
        return -(-n // 2) + 2 * -(-n // BLOCK)

    def error(self, largest: float) -> float:
        # The second term is half the widest gap at the smallest nonzero scale.
        return 19.7 / 127 * largest + 19.5 * 2.0**-133

    def _encode(self, values: Floats, payload: Bytes) -> bool:
        return bool(table().int4_encode(values, payload, LIMIT_BITS))

    def _valid(self, payload: Bytes, n: int) -> bool:
        return bool(table().int4_valid(payload, n, SCALE_LIMIT))

    def _decode(self, payload: Bytes, out: Floats) -> None:
        table().int4_decode(payload, out)

    def _add(self, payload: Bytes, weight: np.float32, into: Floats) -> None:
        table().int4_add(payload, weight, into)
