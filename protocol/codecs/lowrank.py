"""The ``lowrank`` codec, which encodes the payloads of :mod:`atoll.protocol.diloco.lowrank` as ``int4``.

A payload holds the factors of matrices and the tensors that are too small to factor. Averages use the same format.
docs/spec/codecs.md specifies it.
"""

from .int4 import Int4


class LowRank(Int4):
    """``int4`` applied to low-rank payloads. The caller projects a chunk before encoding and expands it afterwards."""

    name = "lowrank"
    summary = "matrices as factors"
    has_factors = True
    kernels = Int4.kernels | {"matrix_times", "times_matrix", "outer_add", "orthonormal"}
    loss_cost = 0.0
    """Plans do not offer this codec, whose cost depends on the rank."""
    device_encoder = ""
