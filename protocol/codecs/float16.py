"""The ``float16`` codec. Its resolution below 6.1e-5 is a fixed 6e-8, so values near 1e-6 keep only 4 bits."""

import numpy as np

from .base import LIMIT_BITS, Bytes, Codec, Floats
from .kernels import family, table

MOST = 65504.0
"""The largest finite float16."""


class Float16(Codec):
    """Encodes each value in 2 bytes as little-endian IEEE binary16, rounding half to even.

    Magnitudes above ``MOST`` saturate. With error feedback, the excess stays in the sender's residual.
    """

    name = "float16"
    kernels = family("float16")
    lossless = False
    device_encoder = "floats_torch"

    def encoded_size(self, n: int) -> int:
        return 2 * n

    def error(self, largest: float) -> float:
        return max(largest * 2.0**-11, 2.0**-25, largest - MOST)

    def _encode(self, values: Floats, payload: Bytes) -> bool:
        return bool(table().float16_encode(values, payload, LIMIT_BITS))

    def _valid(self, payload: Bytes, n: int) -> bool:
        return bool(table().float16_valid(payload, n))

    def _decode(self, payload: Bytes, out: Floats) -> None:
        table().float16_decode(payload, out)

    def _add(self, payload: Bytes, weight: np.float32, into: Floats) -> None:
        table().float16_add(payload, weight, into)
