"""The sampler that turns leased sample units into indices of a map-style data set."""

import itertools
import warnings
from collections import deque
from collections.abc import Callable, Iterator

import numpy as np
from torch.utils.data import Sampler

from atoll.node.data.units import permute
from atoll.node.islands.loop_channel import Drawn

from .world import World


class LeaseSampler(Sampler[int]):
    """Yields the indices that are leased to this peer until the run has finished. :meth:`.run.Run.sampler` makes one.

    The units 0, 1, 2, … of a run pass through the data set once per epoch, in an order that all peers compute alike.
    The ranks of one peer take turns.

    Args:
        size: The length of the data set.
        seed: The seed of the order.
        world: The ranks of this peer.
        draw: Takes leased units, and waits if there are none.
        is_finished: Returns whether the loop has seen the end of the run.
        epochs: Whether a pass ends after ``len(sampler)`` indices. None means no, and warns a loop that expects it.
    """

    def __init__(
        self,
        size: int,
        seed: int,
        world: World,
        draw: Callable[[], Drawn],
        is_finished: Callable[[], bool],
        epochs: bool | None = None,
    ) -> None:
        self._epochs, self._is_measured = epochs, False
        self._size, self._seed, self._world, self._draw, self._is_finished = size, seed, world, draw, is_finished
        self._indices: deque[int] = deque()
        self._generation = 0
        self.yielded = 0
        """The number of indices that all ranks together have yielded."""

    def __len__(self) -> int:
        """Return the number of indices that one rank gets in an epoch."""
        self._is_measured = True
        return self._length

    @property
    def _length(self) -> int:
        return -(-self._size // self._world.size)

    def __iter__(self) -> Iterator[int]:
        length = self._length
        for count in range(length) if self._epochs else itertools.count():
            if self._is_finished():
                return
            if count == length and self._epochs is None and self._is_measured:
                warnings.warn(
                    f"atoll: the sampler has given its length of {length:,} indices, and goes on until the run ends; "
                    "pass epochs=True to run.sampler() to end each pass there, or epochs=False to keep one long pass",
                    RuntimeWarning,
                    stacklevel=2,
                )
            while len(self._indices) < self._world.size:
                self._refill()
            turn = [self._indices.popleft() for _ in range(self._world.size)]
            self.yielded += len(turn)
            yield turn[self._world.rank]

    def set_epoch(self, epoch: int) -> None:
        """Note that the loop expects epochs, each of which has a new order anyway. ``DistributedSampler`` has this."""
        self._is_measured = True

    def set_generation(self, generation: int) -> None:
        """Forget the indices that are not yielded yet if their lease has been revoked."""
        if generation > self._generation:
            self._generation = generation
            self._indices.clear()

    def _refill(self) -> None:
        drawn = self._draw()
        self.set_generation(drawn.generation)
        # Only a step can load the final weights, so the loop needs indices for one more. That step is discarded.
        for start, count in drawn.spans or [(0, 1024)]:
            epochs, within = np.divmod(np.arange(start, start + count, dtype=np.int64), self._size)
            for epoch in np.unique(epochs):
                self._indices.extend(permute(within[epochs == epoch], self._size, self._seed, int(epoch)).tolist())
