"""The codecs that a plan or a tuning may choose."""

import math

from atoll.protocol.codecs import get_codec
from atoll.protocol.codecs.sparse import with_density

from .network import bytes_per_parameter

Format = tuple[str, int]
"""The name of a codec, and the density that matters only to ``sparse``."""
FINE = ("int8", "int4")
"""The codecs that cost next to nothing in learning."""
DENSE = (*FINE, "int2")
"""The codecs that send every value, from the finest on."""


def bytes_both_ways(name: str, members: int) -> float:
    """Return the bytes per parameter of a contribution and an average together, for a codec with its density.

    A sparse average is the union of the contributions, so it grows with the members of a round. The sum says what a
    codec costs in traffic, but not how fast it is: on a slow uplink, the contribution alone can set the pace.
    """
    return math.fsum(bytes_per_parameter(name, members))


def thriftier_than_sparse(density: int, members: int) -> list[str]:
    """Return the dense codecs that beat ``sparse`` both in loss and in :func:`bytes_both_ways`."""
    sparse = with_density("sparse", density)
    return [
        name
        for name in DENSE
        if get_codec(name).loss_cost <= get_codec(sparse).loss_cost
        and bytes_both_ways(name, members) <= bytes_both_ways(sparse, members)
    ]


def is_sparse_useful(density: int, members: int) -> bool:
    """Return whether ``sparse`` is a way to save traffic. It may be the fastest codec even where it is not."""
    return not thriftier_than_sparse(density, members)
