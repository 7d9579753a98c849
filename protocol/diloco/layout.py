"""Divides the flattened model into fragments and into chunks, the unit of transfer, averaging and hashing."""

from dataclasses import dataclass, field

from atoll.protocol.codecs import CODECS, Codec

EXACT = CODECS["float32"]
"""The codec of a model's *exact* chunks, which hold its buffers and small parameters (``state.exact``)."""


@dataclass(frozen=True)
class ChunkLayout:
    """A vector of ``parameters`` elements, cut into chunks of ``chunk`` elements. The last chunk may be shorter.

    This layout has one fragment; :class:`FragmentedLayout` has several. Raises :class:`ValueError` if either number is
    below 1.
    """

    parameters: int
    chunk: int

    def __post_init__(self) -> None:
        if self.parameters < 1 or self.chunk < 1:
            raise ValueError(f"a layout needs at least one element and chunks of at least one, found {self}")

    @property
    def count(self) -> int:
        """Number of chunks."""
        return -(-self.parameters // self.chunk)

    def span(self, i: int) -> slice:
        """Return the element range of chunk ``i``. Raises :class:`IndexError` if there is no such chunk."""
        if not 0 <= i < self.count:
            raise IndexError(f"chunk {i} of {self.count}")
        return slice(i * self.chunk, min((i + 1) * self.chunk, self.parameters))

    def size(self, i: int) -> int:
        """Return the number of elements in chunk ``i``."""
        span = self.span(i)
        return int(span.stop - span.start)

    def stretches(self) -> tuple[slice, ...]:
        """Return the fewest slices that cover all chunks, in order."""
        return (slice(0, self.parameters),)

    # --- codecs

    def is_exact(self, i: int) -> bool:
        """Return whether chunk ``i`` is sent as float32, whatever the run's codec."""
        return False

    def holds_buffers(self, i: int) -> bool:
        """Return whether chunk ``i`` is an exact chunk that is set apart for buffers."""
        return False

    def codec_of(self, i: int, codec: Codec) -> Codec:
        """Return the codec of chunk ``i``, given the run's ``codec`` for contributions or for averages."""
        return EXACT if self.is_exact(i) else codec

    def coded(self, codec: Codec) -> list[tuple[Codec, int]]:
        """Return the codec and the number of elements of each chunk."""
        return [(self.codec_of(i, codec), self.size(i)) for i in range(self.count)]

    def payload_sizes(self, codec: Codec) -> list[int]:
        """Return the encoded bytes of each chunk, or their maximum if they vary."""
        return [own.encoded_size(size) for own, size in self.coded(codec)]

    def longest(self, codec: Codec) -> list[tuple[Codec, int]]:
        """Return each codec in use with a bound on the elements of its chunks, from which size limits follow."""
        return [(codec, self.chunk)]

    # --- fragments

    @property
    def fragments(self) -> int:
        """The number of fragments. Each fragment is averaged in its own rounds."""
        return 1

    def fragment(self, number: int) -> ChunkLayout:
        """Return the layout of one fragment, whose chunks are numbered from 0 but still index the whole vector.

        Raises:
            IndexError: There is no such fragment.
        """
        if number != 0:
            raise IndexError(f"fragment {number} of 1")
        return self

    def place(self, number: int, i: int) -> int:
        """Return the model-wide number of chunk ``i`` of fragment ``number``."""
        return i

    def wire(self, fragment: int, rank: int = 0) -> ChunkLayout:
        """Return a fragment's layout as it is sent, in which a chunk's size is the number of values in its payload.

        This differs from :meth:`fragment` only if matrices are sent as low-rank factors (:mod:`.lowrank`).
        """
        return self.fragment(fragment)

    def due(self, outer_step: int) -> int:
        """Return the fragment that is averaged next after ``outer_step`` outer steps. Fragments take turns."""
        return outer_step % self.fragments


@dataclass(frozen=True)
class Chunks(ChunkLayout):
    """A layout whose chunks are listed explicitly, for one fragment or for a vector of several fragments.

    Args:
        parameters: The total number of elements in all chunks.
        chunk: The maximum number of elements in one chunk.
        spans: The start and stop of each chunk in the whole vector, in order.
        exact: The number of chunks at the end that are sent as float32.
        buffers: The number of chunks at the end of those that hold buffers.
    """

    spans: tuple[tuple[int, int], ...] = field(repr=False)
    exact: int = field(default=0, kw_only=True)
    buffers: int = field(default=0, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        sizes = [stop - start for start, stop in self.spans]
        if sum(sizes) != self.parameters or not all(0 < size <= self.chunk for size in sizes):
            raise ValueError(f"{len(sizes)} spans do not add up to {self}")

    @property
    def count(self) -> int:
        return len(self.spans)

    def span(self, i: int) -> slice:
        if not 0 <= i < len(self.spans):
            raise IndexError(f"chunk {i} of {len(self.spans)}")
        return slice(*self.spans[i])

    def stretches(self) -> tuple[slice, ...]:
        found: list[slice] = []
        for start, stop in self.spans:
            if found and found[-1].stop == start:
                found[-1] = slice(found[-1].start, stop)
            else:
                found.append(slice(start, stop))
        return tuple(found)

    def is_exact(self, i: int) -> bool:
        return i >= len(self.spans) - self.exact

    def holds_buffers(self, i: int) -> bool:
        return i >= len(self.spans) - self.buffers

    def longest(self, codec: Codec) -> list[tuple[Codec, int]]:
        if not self.exact:
            return super().longest(codec)
        return [(codec, self.chunk), (EXACT, max(stop - start for start, stop in self.spans[-self.exact :]))]


@dataclass(frozen=True)
class FragmentedLayout(Chunks):
    """A layout with one or more fragments. Chunks are numbered in flat order, and each belongs to one fragment.

    Args:
        members: For each fragment, the numbers of its chunks in order.
    """

    members: tuple[tuple[int, ...], ...] = field(repr=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        at = 0
        for start, stop in self.spans:
            if start != at:
                raise ValueError(f"expected contiguous chunks, found one at {start} after {at}")
            at = stop
        if sorted(i for chunks in self.members for i in chunks) != list(range(self.count)) or not all(self.members):
            raise ValueError("each chunk must be in exactly one fragment, and no fragment may be empty")
        parts = tuple(self._part(chunks) for chunks in self.members)
        object.__setattr__(self, "_parts", parts)

    def _part(self, chunks: tuple[int, ...]) -> Chunks:
        spans = tuple(self.spans[i] for i in chunks)
        exact, buffers = sum(map(self.is_exact, chunks)), sum(map(self.holds_buffers, chunks))
        return Chunks(sum(stop - start for start, stop in spans), self.chunk, spans, exact=exact, buffers=buffers)

    @property
    def fragments(self) -> int:
        return len(self.members)

    def fragment(self, number: int) -> ChunkLayout:
        if not 0 <= number < len(self.members):
            raise IndexError(f"fragment {number} of {len(self.members)}")
        parts: tuple[Chunks, ...] = self.__dict__["_parts"]
        return parts[number]

    def place(self, number: int, i: int) -> int:
        return self.members[number][i]
