"""The outer step, which updates the global weights with an averaged pseudo-gradient.

Every peer must get the same bits on any CPU. The arithmetic is therefore float32 throughout, rounds once per operation
in the order given in :func:`outer_step`, uses no fused operations and keeps subnormals.
"""

import math

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.errors import ConfigError
from atoll.protocol.codecs.kernels import frozen, subnormals_on, table

Floats = NDArray[np.float32]
KINDS = ("nesterov", "delayed-nesterov", "sgd")


def outer_step(
    params: Floats,
    momentum: Floats,
    mean: Floats,
    lr: float,
    mu: float,
    kind: str = "nesterov",
    *,
    phase: int = 0,
    period: int = 1,
) -> None:
    """Apply one outer step of DiLoCo (arXiv:2311.08105) to one chunk, in place.

    The constants lr, μ and w = 1/period are rounded to float32, and ``[·]`` marks one rounding to float32. Each
    element is updated as follows::

        nesterov:          b ← [[μ·b] + m]      g ← [g − [lr·[m + [μ·b]]]]      (with the new b)
        sgd:               g ← [g − [lr·m]]                                     (b stays as it is)
        delayed-nesterov:  p = [w·m];  in phase 0 first b ← [μ·b];  b ← [b + p]
                           g ← [g − [lr·p]];  in the last phase instead g ← [g − [lr·[p + [μ·b]]]]

    Delayed Nesterov (arXiv:2401.09135, algorithm 3 with c = 0) suits outer steps that each hold the work of few peers.
    Every step applies a fraction of its average, and the momentum is applied once per period. One vector holds both the
    momentum and the running sum of the period. With a period of 1 it is bit-identical to ``nesterov``.

    Args:
        params: The global weights g.
        momentum: The outer momentum b.
        mean: The averaged pseudo-gradient m (global minus local weights). The three arrays must be contiguous float32
            vectors of one length, and must not overlap.
        lr: The outer learning rate.
        mu: The momentum coefficient μ.
        kind: One of :data:`KINDS`.
        phase: This step's position in its period, from 0 to ``period - 1``.
        period: The number of steps per momentum update of ``delayed-nesterov``.

    Raises:
        ValueError: An array or the phase is invalid.
        ConfigError: ``kind`` is unknown or a constant is not finite.
    """
    check_outer(lr, mu, kind)
    for array in (params, momentum, mean):
        flags = array.flags
        if array.dtype != np.float32 or array.ndim != 1 or not (flags.c_contiguous and flags.aligned):
            raise ValueError(f"expected contiguous float32 vectors, found {array.dtype} of shape {array.shape}")
        if array.size != params.size:
            raise ValueError(f"expected vectors of one length, found {params.size} and {array.size}")
    if not (params.flags.writeable and momentum.flags.writeable):
        raise ValueError("expected writable parameters and momentum")
    if not 0 <= phase < period:
        raise ValueError(f"expected a phase from 0 to {period - 1}, found {phase}")
    subnormals_on()
    kernels = table()
    if kind == "nesterov":
        kernels.outer_nesterov(params, momentum, frozen(mean), np.float32(lr), np.float32(mu))
    elif kind == "sgd":
        kernels.outer_sgd(params, frozen(mean), np.float32(lr))
    else:
        share, first, last = np.float32(1 / period), phase == 0, phase == period - 1
        kernels.outer_delayed(params, momentum, frozen(mean), np.float32(lr), np.float32(mu), share, first, last)


def check_outer(lr: float, mu: float, kind: str) -> None:
    """Raise :class:`ConfigError` unless the outer optimizer is known and its constants are finite."""
    if kind not in KINDS:
        raise ConfigError(f"unknown outer optimizer {kind!r}; choose one of {', '.join(KINDS)}")
    if not (math.isfinite(lr) and math.isfinite(mu)):
        raise ConfigError(f"the outer learning rate and momentum must be finite, found {lr} and {mu}")
