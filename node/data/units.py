"""Maps sample units to windows of an in-memory token array.

Leases grant the unit numbers 0, 1, 2, … of a run. An epoch has one unit for each window. Within an epoch, a keyed
permutation maps units to disjoint windows, so no node repeats a window and consecutive units lie far apart in the
text. Each epoch shifts the grid of windows. The mapping depends only on the seed, the length and the context, so all
peers agree on it.
"""

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

ROUNDS = 6


class Units:
    """The windows of ``context + 1`` tokens in a training text of ``length`` tokens."""

    def __init__(self, length: int, context: int, seed: int) -> None:
        self.context, self.seed = context, seed
        # A window needs one token more than its context, and the shift of an epoch needs up to context - 1.
        self.windows = max((length - context) // context, 1)
        self.shifts = min(max(length - self.windows * context, 1), context)

    def starts(self, units: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the position of the first token of each unit's window."""
        epochs, within = np.divmod(units, self.windows)
        out = np.empty_like(units)
        for epoch in np.unique(epochs):
            chosen = epochs == epoch
            shift = int(_keys(self.seed, int(epoch), 1, b"shift")[0]) % self.shifts
            out[chosen] = permute(within[chosen], self.windows, self.seed, int(epoch)) * self.context + shift
        return out

    def batch(self, text: NDArray[np.integer], units: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the units' windows as int64 tokens with shape [len(units), context + 1]."""
        return text[self.starts(units)[:, None] + np.arange(self.context + 1)].astype(np.int64)


def permute(values: NDArray[np.int64], size: int, seed: int, epoch: int) -> NDArray[np.int64]:
    """Apply a pseudorandom permutation of 0 … size - 1 to ``values``.

    The permutation is a balanced Feistel network over the next power of four, which is a bijection for any round
    function. It is applied again while a value is ``size`` or more, fewer than four times on average.
    """
    half = max((max(size - 1, 1).bit_length() + 1) // 2, 1)
    mask = np.uint64((1 << half) - 1)
    keys = _keys(seed, epoch, ROUNDS, b"units")

    def once(x: NDArray[np.uint64]) -> NDArray[np.uint64]:
        left, right = x >> np.uint64(half), x & mask
        for key in keys:
            mixed = (right + key) * np.uint64(0x9E3779B97F4A7C15)
            mixed ^= mixed >> np.uint64(29)
            mixed *= np.uint64(0xBF58476D1CE4E5B9)
            left, right = right, left ^ ((mixed >> np.uint64(32)) & mask)
        return (left << np.uint64(half)) | right

    out = once(values.astype(np.uint64))
    while (outside := out >= np.uint64(size)).any():
        out[outside] = once(out[outside])
    return out.astype(np.int64)


def _keys(seed: int, epoch: int, count: int, purpose: bytes) -> NDArray[np.uint64]:
    material = blake3(b"atoll " + purpose + seed.to_bytes(8, "little") + epoch.to_bytes(8, "little"))
    return np.frombuffer(material.digest(length=8 * count), dtype="<u8").astype(np.uint64)
