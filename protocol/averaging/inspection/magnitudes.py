"""Measures how large contributions and averages are, to find the averages that are too large to be believed."""

import math
import statistics
from collections.abc import Iterable, Mapping

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.diloco.global_state import spread
from atoll.protocol.diloco.products import dot
from atoll.protocol.diloco.radial import normalise, radius, split
from atoll.protocol.diloco.robust import FEWEST, LENGTH_LIMIT, norm_of
from atoll.protocol.rules.averaged_chunk import Averaged, unpack
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Roster

from ..contribution import Contribution

Floats = NDArray[np.float32]
Magnitude = NDArray[np.float64]
"""Two numbers: the root mean square of a chunk's values, and the largest norm that radial merging gives a tensor."""

SUSPICIOUS = 3.0
"""An average is checked before the vote if it is this many times larger than the member expects."""
EXCESSIVE = 10.0
"""A member never signs an average that is this many times larger than any chunk that it would compute in as many steps.
It may be merged correctly, from contributions of which most are dishonest."""
BUFFER_SLACK = 1000.0
"""A chunk of buffers may be larger by this further factor. One statistic can dominate it, and a member's own change of
that may be near 0 by chance."""
PROBES = 5
"""The number of its own chunks from which a member takes their usual magnitude."""


class Gauge:
    """Decodes and measures the chunks of one round. Its methods are CPU-heavy and thread-safe."""

    def __init__(self, manifest: Manifest, roster: Roster) -> None:
        self.members = roster.members
        self.merging = manifest.merging.of(roster.fragment)
        self.layout = manifest.layout.wire(roster.fragment, roster.rank)
        self.codec = get_codec(manifest.codec.format)
        self.averages = averages_codec(manifest.codec.format)

    def holds_buffers(self, index: int) -> bool:
        """Return whether a chunk is set apart for buffers, whose changes have the units of the data."""
        return self.layout.holds_buffers(index)

    def unpack(self, index: int, data: bytes) -> Averaged:
        """Split an averaged chunk into its fields. A run with checks always merges robustly."""
        return unpack(data, self.merging.pieces(index), True)

    def inside(self, averaged: Averaged) -> list[int]:
        """Return the members whose contributions are in an average."""
        return members_in(averaged.contributors, len(self.members))

    def decode_contribution(self, index: int, data: BytesLike, out: Floats) -> Floats:
        """Write the values that a contribution adds to the mean, and return the norms that it states."""
        radial = self.merging.part
        pieces = radial.pieces(index) if radial is not None else ()
        norms, payload = split(data, len(pieces))
        self.layout.codec_of(index, self.codec).decode(payload, len(out), out)
        normalise(out, pieces, norms)
        return norms

    def decode_average(self, index: int, payload: BytesLike) -> Floats:
        values = np.empty(self.layout.size(index), np.float32)
        self.layout.codec_of(index, self.averages).decode(payload, len(values), values)
        return values

    def of_contribution(self, index: int, data: BytesLike) -> Magnitude:
        values = np.empty(self.layout.size(index), np.float32)
        norms = self.decode_contribution(index, data, values)
        return np.array([rms(values), norms.max(initial=0)])

    def of_average(self, averaged: Averaged) -> Magnitude:
        inside = self.inside(averaged)
        if not inside:
            return np.zeros(2)
        weights = self.merging.chunk_weights(self.members, inside)
        largest = max((radius(weights, list(map(float, norms))) for norms in averaged.norms), default=0.0)
        size = self.layout.size(averaged.index)
        codec = self.layout.codec_of(averaged.index, self.averages)
        return np.array([math.sqrt(dot(codec, averaged.payload, size) / size), largest])


class Screen:
    """Compares averages with a member's own contribution. Use it from one thread at a time.

    An average is measured against the member's own chunk, or against its usual chunk if that is larger. Once an average
    has passed a check, others that exceed their reference by as much are believed too. A member without a contribution
    thus checks only the largest average.

    Args:
        gauge: Measures the round's chunks.
        me: The member's index in the roster.
        own: Its contribution, or None.
    """

    def __init__(self, gauge: Gauge, me: int, own: Contribution | None) -> None:
        self._gauge = gauge
        self._own = own
        steps = [member.steps for member in gauge.members if member.weight]
        median_steps = min(statistics.median(steps or [1]), LENGTH_LIMIT * gauge.merging.inner_steps)
        own_steps = max(gauge.members[me].steps, 1)
        self._lag = max(median_steps / own_steps, 1.0)
        """How many times more steps the median member has taken. Averages may be that much larger than its own."""
        self._has_majority = len(steps) >= FEWEST
        self._usual: Magnitude | None = None
        """The magnitude of this member's usual chunk."""
        self._ceilings: list[Magnitude] | None = None
        """For each chunk, the magnitude of the largest average that this member signs."""
        self._indices: dict[bytes, int] = {}
        """The chunk of each measured average, by hash."""
        self._sizes: dict[bytes, Magnitude] = {}
        """The magnitude of each average, by hash."""
        self._ratios: dict[bytes, Magnitude] = {}
        """The same, divided by the magnitude that this member expects of that chunk."""
        self._believed = np.zeros(2)
        """The largest ratios that are known to be true. Averages above :data:`SUSPICIOUS` times these are checked."""

    def most_suspicious(self, averages: Mapping[int, tuple[bytes, bytes]]) -> int | None:
        """Return the index of the average to check next, or None. ``averages`` has each one's hash and bytes."""
        if not averages:
            return None
        if self._usual is None:
            self._usual = self._usual_magnitude()
            # A member without a contribution believes nothing until it has checked the largest average.
            self._believed = np.where(self._usual > 0, min(self._lag, LENGTH_LIMIT), 0.0)
        usual = self._usual

        def measure(index: int) -> Magnitude:
            digest, data = averages[index]
            return self._ratio(index, digest, data, usual)

        unmeasured = {index: digest for index, (digest, _) in averages.items() if digest not in self._ratios}
        new_ratios = spread(measure, list(unmeasured), 4 * self._gauge.layout.chunk)
        self._ratios.update(zip(unmeasured.values(), new_ratios, strict=True))

        # There is a row for each average, and a column for each of the two numbers of a magnitude.
        ratios = np.array([self._ratios[digest] for digest, _ in averages.values()])
        for column, believed in zip(ratios.T, self._believed, strict=True):
            if column.max() > SUSPICIOUS * believed:
                return list(averages)[int(column.argmax())]
        return None

    def believe(self, digest: bytes) -> None:
        """Record that a suspicious average has passed its check."""
        self._believed = np.maximum(self._believed, self._ratios[digest])

    def excessive(self, digests: Iterable[bytes]) -> list[bytes]:
        """Return those of the measured averages that this member must not sign, whatever a check says."""
        own = self._own
        limit = EXCESSIVE * self._lag
        # Measuring all of this member's chunks takes time, and is needed only if some ratio is large.
        large = [digest for digest in digests if (self._ratios[digest] > limit).any()]
        if own is None or not large or not self._has_majority:
            return []
        if self._ceilings is None:
            self._ceilings = self._find_ceilings(own, limit)
        return [digest for digest in large if (self._sizes[digest] > self._ceilings[self._indices[digest]]).any()]

    def _find_ceilings(self, own: Contribution, limit: float) -> list[Magnitude]:
        """Return the largest average to sign for each chunk. The size of buffers raises none for parameters."""
        indices = range(self._gauge.layout.count)
        sizes = np.array([self._gauge.of_contribution(index, own(index)) for index in indices])
        are_buffers = np.array([self._gauge.holds_buffers(index) for index in indices])
        for_parameters = sizes[~are_buffers].max(axis=0, initial=0)
        for_buffers = BUFFER_SLACK * sizes.max(axis=0)
        largest = (for_buffers if holds_buffers else for_parameters for holds_buffers in are_buffers)
        return [np.where(size > 0, limit * size, np.inf) for size in largest]

    def _usual_magnitude(self) -> Magnitude:
        """Return the median of the nonzero magnitudes in a few of this member's chunks, or 0 where there is none."""
        if self._own is None:
            return np.zeros(2)
        # The probes are spread evenly: of 100 chunks, they are 10, 30, 50, 70 and 90.
        # Buffers come last, and are probed only in a fragment that has nothing else.
        all_chunks = self._gauge.layout.count
        chunks_before_buffers = next(filter(self._gauge.holds_buffers, range(all_chunks)), all_chunks)
        count = chunks_before_buffers or all_chunks
        indices = sorted({(2 * probe + 1) * count // (2 * PROBES) for probe in range(PROBES)})
        sizes = np.array([self._gauge.of_contribution(index, self._own(index)) for index in indices])
        medians: list[float] = []
        for column in sizes.T:
            nonzero = [size for size in column if size]
            medians.append(statistics.median(nonzero or [0.0]))
        return np.array(medians)

    def _ratio(self, index: int, digest: bytes, data: bytes, usual: Magnitude) -> Magnitude:
        """Measure an average, and return it as a multiple of what this member expects, or of 1 without a reference."""
        size = self._gauge.of_average(self._gauge.unpack(index, data))
        self._sizes[digest] = size
        self._indices[digest] = index
        reference = usual
        if self._own is not None and (size > SUSPICIOUS * usual).any():
            reference = np.maximum(usual, self._gauge.of_contribution(index, self._own(index)))
        ratio: Magnitude = size / np.where(usual > 0, reference, 1.0)
        return ratio


def rms(values: Floats) -> float:
    """Return the root mean square of ``values``, which may be overwritten."""
    with np.errstate(over="ignore", under="ignore"):
        norm = math.sqrt(values @ values)
    if not 1e-9 < norm < math.inf:  # The squares may have left the range of float32.
        norm = norm_of(values)
    return norm / math.sqrt(len(values))
