"""A small fingerprint of the text that a node trains on, which tells a change of its data from a divergence.

A *token mix* is the moving average of how many of a step's predicted tokens fall into each of :data:`BUCKETS` hash
buckets. It does not depend on the weights, so a divergence leaves it alone, while another language or source moves it.
"""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ..samples import Batch

BUCKETS = 64
SMOOTHING = 0.1
"""The weight of the newest step. It is that of the loss's moving average, so that both move together."""
SMALL_VOCABULARY = 1024
"""Up to this size, pairs of tokens are counted, because most texts use single letters about equally often."""
SHIFT = 0.05
"""The share of the tokens that must move to other buckets, beyond chance, for the data to count as different."""


def add_batch(mix: NDArray[np.float64], batch: Batch, vocabulary: int | None) -> None:
    """Update a mix, which starts as :data:`BUCKETS` zeros, in place."""
    import numpy as np

    keys = batch.targets.astype(np.int64)
    if vocabulary is not None and vocabulary <= SMALL_VOCABULARY:
        keys = keys * SMALL_VOCABULARY + batch.inputs
    if batch.mask is not None:
        keys = keys[batch.mask.astype(bool)]
    hashes = (keys.ravel() * 2654435761) & 0xFFFFFFFF  # Multiplicative hashing, whose high bits are the good ones.
    counts = np.bincount((hashes * BUCKETS) >> 32, minlength=BUCKETS)
    mix += SMOOTHING * (counts - mix)


def stored_mix(value: object) -> Sequence[float]:
    """Return the mix in the field of an event, or an empty one if the field is missing or damaged."""
    if not isinstance(value, list) or len(value) != BUCKETS:
        return ()
    return value if all(isinstance(count, float) and count >= 0 for count in value) else ()


def is_different(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two mixes, neither of them all zeros, come from different kinds of text.

    Chance alone puts their total variation distance at 0.13 with 64 tokens in a step, and at 0.004 with 65,536. Twice
    that is allowed, because the tokens of one document are not independent.
    """
    first_total, second_total = sum(first), sum(second)
    distance = sum(abs(a / first_total - b / second_total) for a, b in zip(first, second, strict=True)) / 2
    averaged_steps = 2 / SMOOTHING - 1
    variance = BUCKETS * (1 / first_total + 1 / second_total) / averaged_steps
    chance = math.sqrt(variance / (2 * math.pi))
    return distance > SHIFT + 2 * chance
