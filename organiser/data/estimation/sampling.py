"""Draws rows from all over a set of tables, at a cost that hardly grows with their size."""

import bisect
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from atoll.node.data.formats.columns import is_examples
from atoll.node.data.formats.documents import Chunk, Reader, find_columns, format_of
from atoll.node.data.formats.streams import Source, compression_of
from atoll.node.data.index import Member
from atoll.node.models.data_config import DataConfig

SAMPLE_ROWS = 1000
"""With lengths whose deviation equals their mean, so many rows give the mean to about 3 %."""
SCANNED_BYTES = 1 << 24
"""About the bytes from which they are drawn, unless :data:`FEWEST_PIECES` have more."""
FEWEST_PIECES = 4
_GOLDEN = (5**0.5 - 1) / 2


class PlainText(Exception):
    """A file turns out to hold no examples."""


class Sample(NamedTuple):
    """Examples, the reader that has counted and reported them, and how many of the data each stands for."""

    chunks: list[Chunk]
    reader: Reader
    weight: float


@dataclass
class _Sieve:
    """Takes a share of the rows. They are evenly spread, but not periodic, since kinds of rows may take turns."""

    share: float
    seen: int = 0

    def takes_row(self) -> bool:
        self.seen += 1
        return self.seen * _GOLDEN % 1 < self.share


def draw(members: Sequence[Member], source_of: Callable[[Member], Source], config: DataConfig) -> Iterator[Sample]:
    """Yield samples that together stand for these pieces. Raises :class:`PlainText` and :class:`DataError`."""
    # Bytes are a measure of rows only within one format.
    kinds: dict[tuple[str, str | None], list[Member]] = {}
    for member in members:
        name = member.file.name
        if member.piece.size:
            kinds.setdefault((format_of(name), compression_of(name)), []).append(member)
    for kind in kinds.values():
        for chosen, weight in _choose_pieces(kind):
            tables = [_table(member, source_of(member), config) for member in chosen]
            counter = _Sieve(0.0)
            _read(tables, Reader(config), counter)
            sieve = _Sieve(SAMPLE_ROWS / max(counter.seen, SAMPLE_ROWS))
            reader = Reader(config)
            yield Sample(_read(tables, reader, sieve), reader, weight / sieve.share)


def _choose_pieces(members: list[Member]) -> Iterator[tuple[list[Member], float]]:
    """Yield groups of pieces to scan, and how many times their bytes each stands for."""
    total = _size(members)
    count = max(SCANNED_BYTES * len(members) // total, FEWEST_PIECES)
    if count >= len(members):
        yield members, 1.0
        return
    # A large file stands only for itself, because it would outweigh the small ones in a shared sample.
    large = [member for member in members if member.piece.size * count > total]
    small = [member for member in members if member.piece.size * count <= total]
    if large:
        yield large, 1.0
    ends = list(itertools.accumulate(member.piece.size for member in small))
    numbers = {bisect.bisect(ends, (at + 0.5) * ends[-1] / count) for at in range(count)}
    chosen = [small[number] for number in sorted(numbers)]
    yield chosen, ends[-1] / _size(chosen)


def _size(members: list[Member]) -> int:
    return sum(member.piece.size for member in members)


def _table(member: Member, source: Source, config: DataConfig) -> tuple[Source, str]:
    column = member.file.column or find_columns(source, config)
    if not is_examples(column):
        raise PlainText
    return source, column


def _read(tables: list[tuple[Source, str]], reader: Reader, sieve: _Sieve) -> list[Chunk]:
    chunks: list[Chunk] = []
    for source, column in tables:
        chunks += reader.read(source._replace(takes_row=sieve.takes_row), column)
    return chunks
