"""The codecs that a plan or a tuning may choose."""

from __future__ import annotations

import math

from atoll.protocol.codecs import get_codec
from atoll.protocol.codecs.sparse import with_density

from .network import bytes_per_parameter

Format = tuple[str, int]
"""The name of a codec, and the density that matters only to ``sparse``."""
FINE = ("int8", "int4")
"""The codecs that cost next to nothing in learning."""
COARSE = "int2"


def dense_codecs(protocol: int) -> list[str]:
    """Return the codecs that send every value and that nodes of this protocol version have, from the finest on."""
    return [name for name in (*FINE, COARSE) if get_codec(name).protocol <= protocol]


def is_sparse_useful(density: int, members: int, protocol: int) -> bool:
    """Return whether no dense codec beats ``sparse`` both in loss and in bytes.

    A sparse average is the union of the contributions, so it grows with the members of a round.
    """
    sparse = with_density("sparse", density)
    size = math.fsum(bytes_per_parameter(sparse, members))
    return not any(
        get_codec(name).loss_cost <= get_codec(sparse).loss_cost
        and math.fsum(bytes_per_parameter(name, members)) <= size
        for name in dense_codecs(protocol)
    )
