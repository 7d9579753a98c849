"""Orders the parts of an epoch so that neighbours come from distant files, while only a few files are open at once.

The shards lie end to end on a circle, each as long as its bytes. The parts of a shard are spaced evenly over a *window*
around it, and an epoch walks once around the circle. With files of 100 MB and a window of 1 GB, ten files take turns,
and one is replaced for every 100 MB that are trained. A node thus downloads what it trains on, and one window more for
each place at which it starts. Fixed sets of files would need room for two sets at each change.

The order is evenly spaced instead of random, because eight random files of eight languages miss about three languages.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..units import permute

GOLDEN = 0x9E3779B9
"""2³² divided by the golden ratio."""
MOST_OPEN = 16
"""The most shards of the usual size in a window, unless it holds all of the data."""
FEWEST_OPEN = 4
"""With fewer shards of the usual size in a window, the data is not mixed well."""

Numbers = NDArray[np.int64]


def golden_fractions(count: int, first: int = 0) -> NDArray[np.float64]:
    """Return numbers from 0 to 1, of which any few consecutive ones are about evenly spaced: 0, .62, .24, .85, .47."""
    return (first + np.arange(count) * GOLDEN) % 2**32 / 2**32


class Circle(NamedTuple):
    """The places of one epoch, in bytes from its start."""

    shards: NDArray[np.float64]
    """The middle of each shard."""
    parts: NDArray[np.float64]


class Interleaving:
    """The order of the parts of one source.

    Args:
        sizes: The bytes of each shard, or 0 for one that is not trained on.
        counts: The parts of each shard.
        limit: The most bytes in a window.

    Attributes:
        total: The bytes of all shards.
        usual_size: The size of the shard that holds the median byte.
        has_large_shards: Whether that shard has several parts. Otherwise the window hardly matters.
        window: About how many bytes of shards are open at once, unless a single one is larger.
    """

    def __init__(self, sizes: Numbers, counts: Numbers, limit: int) -> None:
        self._sizes = sizes
        self._counts = counts
        self.total = int(sizes.sum())
        by_size = sizes.argsort(kind="stable")
        usual = by_size[sizes[by_size].cumsum().searchsorted(self.total / 2)]
        self.usual_size = int(sizes[usual])
        self.has_large_shards = bool(counts[usual] > 1)
        self.window = self.window_within(limit)
        self._widths = np.maximum(sizes, self.window)

    def window_within(self, limit: int) -> int:
        return self.total if self.total <= limit else min(limit, MOST_OPEN * self.usual_size)

    def bytes_at_once(self, group_size: int) -> int:
        """Return what a node must fetch to train at another place. Of shards with one part, it needs only a group."""
        is_large = self._counts > 1
        group = group_size * self._sizes[~is_large].max(initial=0)
        return min(self.window, int(self._sizes[is_large].sum() + group))

    @property
    def is_coarse(self) -> bool:
        """Whether the shards are too large to be mixed with each other."""
        is_all_open = self.window == self.total or np.count_nonzero(self._sizes) == 1
        if is_all_open or not self.has_large_shards:
            return False
        return self.window < FEWEST_OPEN * self.usual_size

    def circle(self, seed: int, epoch: int) -> Circle:
        shard_key, part_key = permute(np.arange(2), 2**32, seed, epoch).tolist()
        order = golden_fractions(len(self._sizes), shard_key).argsort().argsort()
        middles = np.empty(len(order))
        middles[order] = self._sizes[order].cumsum() - self._sizes[order] / 2

        # A file may be sorted inside, so its parts take their turns in such an order too.
        shard = np.repeat(np.arange(len(order)), self._counts)
        first_part = self._counts.cumsum() - self._counts
        turns = np.lexsort((golden_fractions(len(shard), part_key), shard)) - first_part[shard]
        offsets = ((turns + 0.5) / self._counts[shard] - 0.5) * self._widths[shard]
        return Circle(middles, (middles[shard] + offsets) % self.total)

    def open_shards(self, circle: Circle, position: int) -> Numbers:
        """Return the shards with several parts whose window holds the part at ``position``."""
        distances = np.abs(circle.shards - circle.parts[position])
        is_near = np.minimum(distances, self.total - distances) <= self._widths / 2
        return np.flatnonzero(is_near & (self._counts > 1) & (self._sizes > 0))
