"""The ``union`` codec for averages of ``sparse`` contributions, which are zero wherever no peer kept a value.

A manifest cannot name this codec; a run that uses ``sparse`` gets it for its averages. The indices use an Elias-Fano
code (Elias, J. ACM 21, 1974; Fano, MIT CSG memo 61, 1971), whose length depends only on their number and is about 0.6
bits per value above the minimum. The values are ``int8``. The reducer drops nothing, so it needs no residual.
"""

from functools import cache

import numpy as np

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import PeerMisbehaved

from .base import LIMIT_BITS, Bytes, Codec, Floats
from .int8 import BLOCK, SCALE_LIMIT, Int8
from .kernels import family, frozen, table
from .sparse import KEPT, STRETCH, with_density

MOST = STRETCH // KEPT
"""The number of contributions that can together cover every index at the lowest density."""


class Union(Codec):
    """Encodes each stretch of 4096 values as the count, the indices and the ``int8`` values of its nonzero elements.

    A stretch takes 246 bytes for 128 nonzero elements, 458 for 256 and 1,570 for 1,024.

    Args:
        density: The density of the contributions, which bounds the size of their average.
    """

    name = "union"
    kernels = family("union")
    lossless = False
    fixed = False
    _invalid = "counts, indices or scales that are out of range, or a length that does not match them"

    def __init__(self, density: int = KEPT) -> None:
        self.density = density
        self.name = with_density(self.name, density)

    def encoded_size(self, n: int) -> int:
        return self.average_size(n, MOST)

    def average_size(self, n: int, contributions: int) -> int:
        return _payload_size(n, self._share(contributions))

    def expected_size(self, n: int, contributions: int) -> int:
        # Peers keep nearly independent positions: four covered 21 % of them, and independent ones would 23 %.
        return _payload_size(n, BLOCK * (1 - (1 - self.density / STRETCH) ** contributions))

    def _share(self, contributions: int) -> int:
        """Return the most nonzero values per started 64 in an average of so many contributions."""
        return min(contributions * self.density // KEPT, MOST)

    def error(self, largest: float) -> float:
        return Int8().error(largest)

    def _write(self, values: Floats, payload: Bytes) -> int:
        return int(table().union_encode(values, payload, LIMIT_BITS))

    def _encode(self, values: Floats, payload: Bytes) -> bool:
        return self._write(values, payload) >= 0

    def _validated(self, payload: BytesLike, n: int, contributions: int | None = None) -> Bytes:
        share = MOST if contributions is None else self._share(contributions)
        data, most = frozen(np.frombuffer(payload, np.uint8)), _payload_size(n, share)
        if data.size > most:
            raise PeerMisbehaved(f"a chunk of {n} values in {self.name} takes {most} bytes, received {data.size}")
        if not table().union_valid(data, n, SCALE_LIMIT, share):
            raise PeerMisbehaved(f"{data.size} bytes in {self.name} contain what no encoder writes: {self._invalid}")
        return data

    def _valid(self, payload: Bytes, n: int) -> bool:
        return bool(table().union_valid(payload, n, SCALE_LIMIT, MOST))

    def _decode(self, payload: Bytes, out: Floats) -> None:
        table().union_decode(payload, out)

    def _add(self, payload: Bytes, weight: np.float32, into: Floats) -> None:
        # Averages are never accumulated, but the Codec interface requires this method.
        values = np.empty_like(into)
        table().union_decode(payload, values)
        table().float32_add(frozen(values), weight, into)


def _payload_size(n: int, share: float) -> int:
    whole, rest = divmod(n, STRETCH)
    return whole * _size(STRETCH, share) + (_size(rest, share) if rest else 0)


@cache
def _size(m: int, share: float) -> int:
    """Return the maximum record size in bytes for ``m`` values with up to ``share`` nonzeros per started 64."""
    count = min(m, round(share * -(-m // BLOCK)))
    if count == 0:
        return 2
    bits = min([m, *(count * (low + 1) + ((m - 1) >> low) for low in range(1, 13))])
    return 2 + (bits + 7) // 8 + 2 * -(-count // BLOCK) + count
