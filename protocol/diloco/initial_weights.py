"""Generates a run's initial weights from a seed, with the same bits on every machine.

Random words come from splitmix64 (Steele, Lea, Flood 2014) used as a counter-based generator modulo 2⁶⁴, so each
element can be computed independently. A normal variate is the centred sum of eight uniform 16-bit integers times one
float32 factor, which needs no logarithm or cosine and rounds only once. The tails end at 4.9 standard deviations and
the excess kurtosis is −0.15. docs/spec/codecs.md has the specification and test vectors.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.vectors import pieces
from atoll.protocol.codecs.kernels import subnormals_on, table

Floats = NDArray[np.float32]
Init = Literal["normal", "zeros", "ones"]

MASK = 2**64 - 1
GOLDEN = 0x9E3779B97F4A7C15
UNIT = np.float32(float.fromhex("0x1.3988e2p-16"))
"""1 / sqrt(8 · (2³² − 1) / 12) in float32, which scales a sum of eight 16-bit integers to unit variance."""


@dataclass(frozen=True)
class TensorSpec:
    """The name, shape and initialiser of a tensor. ``std`` applies to ``normal`` and is rounded to float32."""

    name: str
    shape: tuple[int, ...]
    init: Init
    std: float = 0.0

    def __post_init__(self) -> None:
        if self.init not in get_args(Init):
            raise ValueError(f"{self.name}: unknown init {self.init!r}; choose one of {', '.join(get_args(Init))}")
        if any(side < 1 for side in self.shape):
            raise ValueError(f"{self.name}: every side of the shape must be at least 1, found {self.shape}")
        if not 0 <= self.std < 2.0**64:
            raise ValueError(f"{self.name}: the standard deviation must be finite and not negative, found {self.std}")

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)


def elements(specs: Sequence[TensorSpec]) -> int:
    """Return the length of the flattened model."""
    return sum(spec.size for spec in specs)


def mix(z: int) -> int:
    """Apply the output function of splitmix64 to a 64-bit word."""
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & MASK
    return z ^ (z >> 31)


def fill(run_seed: int, index: int, spec: TensorSpec, out: Floats, start: int = 0) -> None:
    """Fill ``out`` with the initial values of a flattened tensor, beginning at element ``start``.

    Each tensor has its own random stream, keyed by its ``index`` in the model, so tensors and their slices can be
    generated in any order.

    Raises:
        ValueError: ``run_seed`` is not between 0 and 2⁶⁴ − 1, or the range is outside the tensor.
    """
    if not 0 <= run_seed <= MASK:
        raise ValueError(f"expected a seed between 0 and 2^64 - 1, found {run_seed}")
    if start < 0 or start + out.size > spec.size:
        raise ValueError(f"{spec.name} has {spec.size} elements, asked for {start} … {start + out.size - 1}")
    if spec.init == "zeros":
        out[:] = 0
    elif spec.init == "ones":
        out[:] = 1
    elif out.size:
        subnormals_on()
        key = mix((mix((run_seed + GOLDEN) & MASK) + (index + 1) * GOLDEN) & MASK)
        first = (key + (2 * start + 1) * GOLDEN) & MASK
        table().theta0_normal(out, np.uint64(first), np.float32(spec.std) * UNIT)


def theta0(run_seed: int, specs: Sequence[TensorSpec], out: Floats | None = None) -> Floats:
    """Return the initial weights as one float32 vector, with the tensors concatenated in the order of ``specs``.

    If ``out`` (contiguous float32) is given, it is filled and returned. The manifest's ``theta0`` is the digest of the
    state that :meth:`.global_state.GlobalState.fresh` builds from this vector.
    """
    total = elements(specs)
    if out is None:
        out = np.empty(total, np.float32)
    elif out.dtype != np.float32 or out.shape != (total,) or not out.flags.c_contiguous:
        raise ValueError(f"expected a contiguous float32 vector of {total}, found {out.dtype} of shape {out.shape}")
    start = 0
    for index, spec in enumerate(specs):
        done = 0
        for piece in pieces(out[start : start + spec.size]):
            fill(run_seed, index, spec, piece, done)
            done += len(piece)
        start += spec.size
    return out
