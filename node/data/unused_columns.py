"""Empties the columns and title rows of a converted sheet that a run does not read, so that volunteers lack them."""

from __future__ import annotations

import contextlib
import csv
import functools
import hashlib
import io
import itertools
import tempfile
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from atoll.node.models.data_config import DataConfig, parse_columns
from atoll.protocol.base.errors import DataError

from .cache import disk_errors, write_atomically
from .formats.columns import columns_named, is_examples
from .formats.documents import Chunk, Reader, find_columns
from .formats.rows import MAX_ROW, TITLE_ROWS, column_key
from .formats.streams import Source

_NAME = "sheet.csv"
_TITLE = -1
"""Stands for the rows above the headings, among the positions of columns."""


class Reduced(NamedTuple):
    """A sheet, and the names of the columns of which only the heading is left."""

    path: Path
    emptied: list[str]


class _Sheet:
    """The cells of a sheet, of which ``column`` says how it is read."""

    def __init__(self, path: Path, column: str) -> None:
        csv.field_size_limit(MAX_ROW)
        with path.open(encoding="utf-8", newline="") as file:
            self._rows = list(csv.reader(file))
        names = list(parse_columns(column).values()) if is_examples(column) else [column]
        self._start = -1
        """The number of the row with the headings. Without one, the columns are named by their numbers."""
        self.keys = [str(at + 1) for at in range(max(map(len, self._rows), default=0))]
        for number, row in enumerate(self._rows[: TITLE_ROWS + 1]):
            keys = [column_key(cell) for cell in row]
            if columns_named(names, keys) <= set(keys):
                self._start = number
                self.keys = keys + [""] * (len(self.keys) - len(keys))
                break
        self._named = columns_named(names, self.keys)

    def _part_of(self, number: int, at: int) -> int | None:
        """Return the position with which a cell is emptied, or None for a heading."""
        if number < self._start:
            return _TITLE
        is_heading = self._start >= 0 and self._rows[number] == self._rows[self._start]
        return None if is_heading else at

    def spare_parts(self) -> list[int]:
        """Return the positions that have text, except those of the columns that are plainly read."""
        read = {at for at, key in enumerate(self.keys) if key in self._named and self.keys.count(key) == 1}
        filled = {self._part_of(number, at) for number, row in enumerate(self._rows) for at, c in enumerate(row) if c}
        return sorted(part for part in filled - read if part is not None)

    def without(self, parts: Collection[int]) -> bytes:
        """Return the sheet as CSV, with these positions empty."""
        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        for number, row in enumerate(self._rows):
            writer.writerow("" if self._part_of(number, at) in parts else cell for at, cell in enumerate(row))
        return text.getvalue().encode()


def reduce_sheet(path: Path, config: DataConfig) -> Reduced:
    """Return a sheet without its unused cells. It stays whole unless the run reads exactly the same from both."""
    with contextlib.suppress(DataError):  # The search for its columns says what is wrong.
        column = find_columns(Source(_NAME, path), config)
        reduced = with_only(path, column)
        has_same_columns = reduced.path != path and find_columns(Source(_NAME, reduced.path), config) == column
        if has_same_columns and _is_same(_read(path, column, config), _read(reduced.path, column, config)):
            return reduced
    return Reduced(path, [])


def with_only(path: Path, column: str) -> Reduced:
    """Return a sheet with only what is read for ``column``, as an index states it. Raises :class:`DataError`.

    The result depends on no setting of the run, so a node can derive it from the original and the index.
    """
    unread = _unread(path, column)
    if not unread:
        return Reduced(path, [])
    sheet = _Sheet(path, column)
    content = sheet.without(unread)
    target = path.with_name(hashlib.sha256(content).hexdigest())
    if not target.is_file():
        write_atomically(target, [content])
    return Reduced(target, list(dict.fromkeys(sheet.keys[at] for at in sorted(unread - {_TITLE}))))


@functools.lru_cache(maxsize=1024)
def _unread(path: Path, column: str) -> frozenset[int]:
    """Return the positions of a file in the cache without which it gives the same rows.

    They are found by trial, because the reader also takes columns that ``column`` does not name, such as ``system``.
    """
    sheet = _Sheet(path, column)
    groups = [parts] if (parts := sheet.spare_parts()) else []
    config = DataConfig(source="files")
    config = config.model_copy(update={"columns" if is_examples(column) else "text_field": column})
    expected = list(_read(path, column, config)) if groups else []
    unread: frozenset[int] = frozenset()
    with disk_errors(path.parent), tempfile.TemporaryDirectory(dir=path.parent, prefix=".trial-") as scratch:
        trial = Path(scratch, _NAME)
        while groups:
            group = groups.pop()
            trial.write_bytes(sheet.without(unread.union(group)))
            if _is_same(expected, _read(trial, column, config)):
                unread = unread.union(group)
            elif half := len(group) // 2:
                groups += [group[half:], group[:half]]
    return unread


def _read(path: Path, column: str, config: DataConfig) -> Iterable[Chunk]:
    return Reader(config).read(Source(_NAME, path), column)


def _is_same(whole: Iterable[Chunk], rest: Iterable[Chunk]) -> bool:
    with contextlib.suppress(DataError):
        return all(before == after for before, after in itertools.zip_longest(whole, rest))
    return False
