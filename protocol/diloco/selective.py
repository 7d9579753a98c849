"""Selective tensors, of which the data decides which parts train: the tables of tokens, and routed experts.

If one of four honest members reads Bulgarian, the others leave the chunks with Cyrillic rows unchanged. The median norm
of such a chunk is 0, so clipping by that median alone would erase the member's work. Each member therefore states its
*scale* for each kind of selective tensor: how far it has moved a chunk that it does train. The median scale, which a
minority cannot set, is a floor for the clipping limit in those tensors. All other chunks are clipped as usual.
"""

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from .layout import ChunkLayout

PROBES = 8
"""The most chunks of each kind from which a member takes its scale."""
MAX_SCALE = 1e15
"""The largest scale that a roster can hold."""


class Selective:
    """Knows which chunks hold selective tensors.

    Args:
        layout: The chunks of the model.
        kinds: For each kind, the bounds of its ranges in the flat vector: start, stop, start, stop and so on.
    """

    def __init__(self, layout: ChunkLayout, kinds: Sequence[Sequence[int]]) -> None:
        self._layout = layout
        self._kinds = [np.array(bounds, np.int64).reshape(-1, 2) for bounds in kinds]
        self._probes: dict[int, list[list[int]]] = {}

    def shares(self, fragment: int, index: int) -> NDArray[np.float64]:
        """Return the share of a chunk's elements that belongs to each kind."""
        span = self._layout.fragment(fragment).span(index)
        elements = [np.diff(np.clip(ranges, span.start, span.stop)).sum() for ranges in self._kinds]
        shares: NDArray[np.float64] = np.array(elements, np.float64) / (span.stop - span.start)
        return shares

    def scales(self, fragment: int, rms_of: Callable[[int], float]) -> tuple[float, ...]:
        """Return a member's scale for each kind. ``rms_of`` gives the root mean square of one of its chunks."""
        largest = (max(map(rms_of, probes), default=0.0) for probes in self._probes_of(fragment))
        return tuple(min(scale, MAX_SCALE) for scale in largest)

    def usual_rms(self, fragment: int, index: int, scales: Sequence[Sequence[float]]) -> NDArray[np.float64]:
        """Return the root mean square that each member's ``scales`` suggest for a chunk, or 0 in other tensors."""
        unstated = [0.0] * len(self._kinds)
        stated = np.array([own or unstated for own in scales], np.float64)
        usual: NDArray[np.float64] = np.sqrt(stated**2 @ self.shares(fragment, index))
        return usual

    def _probes_of(self, fragment: int) -> list[list[int]]:
        """Return evenly spread chunks of each kind. Chunks that hold other tensors too count only if all do."""
        if fragment not in self._probes:
            count = self._layout.fragment(fragment).count
            by_chunk = np.array([self.shares(fragment, index) for index in range(count)])
            probes = []
            for shares in by_chunk.T:
                chunks = np.flatnonzero(shares == 1 if shares.max() == 1 else shares)
                places = np.linspace(0, len(chunks) - 1, min(PROBES, len(chunks))).round().astype(int)
                probes.append(chunks[places].tolist())
            self._probes[fragment] = probes
        return self._probes[fragment]
