"""The ``int8`` codec, which stores one byte per value in blocks of 64 that share a scale.

This is blockwise absmax quantization (arXiv:2110.02861) with linear levels. The scale is a bfloat16, whose 8 exponent
bits give the same relative error at any magnitude; a float16 scale would fail below 1e-5. The scales add 3 % to the
size, and an outlier affects only its 63 neighbours.
"""

import numpy as np

from .base import LIMIT_BITS, Bytes, Codec, Floats
from .kernels import PRODUCTS, family, table

BLOCK = 64
SCALE_LIMIT = 0x5C80
"""The bfloat16 bits of 2⁵⁸, just above the scale of ``MAX_MAGNITUDE``.

Compared as unsigned integers, negative scales, infinities and NaN also exceed it.
"""


class Int8(Codec):
    """Encodes one little-endian bfloat16 scale per block, followed by a signed byte (-127 to 127) per value.

    The error of a value is at most 0.504/127 of the largest magnitude in its block.
    """

    name = "int8"
    kernels = family("int8") | PRODUCTS
    lossless = False
    level_bits = 8
    device_encoder = "blocks_torch"
    _invalid = "a scale that is negative, NaN, infinite or too large, or a level of -128"

    def encoded_size(self, n: int) -> int:
        return n + 2 * -(-n // BLOCK)

    def error(self, largest: float) -> float:
        return 0.504 / 127 * largest + 2.0**-134  # The second term is half the smallest nonzero scale.

    def _encode(self, values: Floats, payload: Bytes) -> bool:
        return bool(table().int8_encode(values, payload, LIMIT_BITS))

    def _valid(self, payload: Bytes, n: int) -> bool:
        return bool(table().int8_valid(payload, n, SCALE_LIMIT))

    def _decode(self, payload: Bytes, out: Floats) -> None:
        table().int8_decode(payload, out)

    def _add(self, payload: Bytes, weight: np.float32, into: Floats) -> None:
        table().int8_add(payload, weight, into)
