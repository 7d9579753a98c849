"""Empties the columns of a converted sheet that a run does not read, so that volunteers do not get them."""

from __future__ import annotations

import contextlib
import csv
import functools
import hashlib
import io
import itertools
from pathlib import Path
from typing import NamedTuple

from atoll.node.models.data_config import DataConfig, parse_columns
from atoll.protocol.base.errors import DataError

from .cache import write_atomically
from .formats.columns import is_examples
from .formats.documents import Reader, find_columns
from .formats.report import Report
from .formats.rows import TITLE_ROWS, column_key
from .formats.streams import Source

_NAME = "sheet.csv"


class Reduced(NamedTuple):
    """A sheet, and the names of the columns of which only the heading is left."""

    path: Path
    emptied: list[str]


def reduce_sheet(path: Path, config: DataConfig) -> Reduced:
    """Return a sheet without its unused columns. It stays whole unless the run reads exactly the same from both."""
    with contextlib.suppress(DataError):  # The search for its columns says what is wrong.
        column = find_columns(Source(_NAME, path), config)
        reduced = with_only(path, column)
        if reduced.emptied and find_columns(Source(_NAME, reduced.path), config) == column:
            whole, rest = (Reader(config).read(Source(_NAME, each), column) for each in (path, reduced.path))
            if all(before == after for before, after in itertools.zip_longest(whole, rest)):
                return reduced
    return Reduced(path, [])


def with_only(path: Path, column: str) -> Reduced:
    """Return a sheet with only what is read for ``column``, as an index states it. Raises :class:`DataError`.

    The result depends on no setting of the run, so a node can derive it from the original and the index.
    """
    unused = _unused(path, column)
    if not unused:
        return Reduced(path, [])
    with path.open(encoding="utf-8", newline="") as file:
        rows = list(csv.reader(file))
    used = set(parse_columns(column).values() if is_examples(column) else [column]) - {""}
    start = next((at for at, row in enumerate(rows[: TITLE_ROWS + 1]) if used <= set(map(column_key, row))), None)
    if start is None:  # Its columns have no headings.
        return Reduced(path, [])
    header = rows[start]
    names = {at: Report.name_of(column_key(heading)) for at, heading in enumerate(header)}
    emptied = {at: name for at, name in names.items() if name in unused}
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    for number, row in enumerate(rows):
        is_data = number > start and row != header
        writer.writerow("" if is_data and at in emptied else cell for at, cell in enumerate(row))
    content = text.getvalue().encode()
    target = path.with_name(hashlib.sha256(content).hexdigest())
    if not target.is_file():
        write_atomically(target, [content])
    return Reduced(target, list(dict.fromkeys(emptied.values())))


@functools.lru_cache(maxsize=1024)
def _unused(path: Path, column: str) -> frozenset[str]:
    """Return the unused columns of a file in the cache, except those of which the reader has more to say."""
    reader = Reader(DataConfig(source="files", examples=True, reader=4))
    for _ in reader.read(Source(_NAME, path), column):
        pass
    return frozenset(reader.report.merely_unused())
