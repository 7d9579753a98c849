"""The lossless ``float32`` codec."""

from typing import cast

import numpy as np

from .base import LIMIT_BITS, Bytes, Codec, Floats
from .kernels import frozen, table


class Float32(Codec):
    """Encodes each value in 4 bytes as little-endian IEEE binary32."""

    name = "float32"
    lossless = True
    device_encoder = "floats_torch"

    def encoded_size(self, n: int) -> int:
        return 4 * n

    def _encode(self, values: Floats, payload: Bytes) -> bool:
        if table().largest(values) > LIMIT_BITS:
            return False
        payload.view("<f4")[:] = values
        return True

    def _valid(self, payload: Bytes, n: int) -> bool:
        return bool(table().largest(_values(payload)) <= LIMIT_BITS)

    def _decode(self, payload: Bytes, out: Floats) -> None:
        out[:] = payload.view("<f4")

    def _add(self, payload: Bytes, weight: np.float32, into: Floats) -> None:
        table().float32_add(_values(payload), weight, into)


def _values(payload: Bytes) -> Floats:
    """Return the payload as an aligned array in native byte order, copying only if necessary."""
    native = np.require(payload.view("<f4"), np.float32, ["C", "A"])
    return cast(Floats, frozen(native))
