"""The outer step of a group that holds only a share of the swarm's tokens. It gives the same bits on any CPU."""

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.codecs.kernels import subnormals_on

Floats = NDArray[np.float32]
BLOCK = 1 << 15
"""The number of values that are updated at a time, so that the intermediate results stay in the cache."""


def partial_step(params: Floats, momentum: Floats, mean: Floats, lr: float, mu: float, kind: str, share: float) -> None:
    """Take the share s of an outer step of ``nesterov`` or ``sgd``, in place.

    Steps whose shares add up to 1 move the weights and renew the momentum about as much as one full step. The momentum
    keeps its scale, so s may change from one step to the next. With the notation of :func:`.outer_step.outer_step`::

        nesterov:  b ← [[ν·b] + [s·m]]      g ← [g − [η·[m + [μ·b]]]]      (with the new b)
        sgd:       g ← [g − [η·m]]

    The constants η = s·lr and ν = 1 − s·(1 − μ) are computed in float64. Then they, s and μ are rounded to float32.
    """
    subnormals_on()
    rate, decay = np.float32(share * lr), np.float32(1 - share * (1 - mu))
    for start in range(0, len(params), BLOCK):
        g, b, m = (vector[start : start + BLOCK] for vector in (params, momentum, mean))
        if kind == "sgd":
            g -= rate * m
        else:
            b *= decay
            b += np.float32(share) * m
            g -= rate * (m + np.float32(mu) * b)
