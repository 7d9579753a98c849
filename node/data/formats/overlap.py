"""Finds validation rows that also occur in the training data."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator

import msgspec

from .documents import Chunk, format_of
from .report import Report

MAX_ROWS = 1 << 23
"""The most rows of a split that are compared. Each takes 8 bytes."""
SHORTEST_LINE = 60
"""A line of a text file counts as a row if it has this many characters."""


class Overlap:
    """Collects a hash of each row, in any order of the splits."""

    def __init__(self) -> None:
        self._train, self._validation = array("q"), array("q")

    def watch(self, chunks: Iterable[Chunk], name: str, is_validation: bool) -> Iterator[Chunk]:
        """Yield the chunks of the file ``name``, and record their rows."""
        hashes, is_text = self._validation if is_validation else self._train, format_of(name) == "text"
        for chunk in chunks:
            if len(hashes) < MAX_ROWS and is_text:
                hashes.extend(hash(line) for line in chunk.text.split("\n") if len(line) >= SHORTEST_LINE)
            elif len(hashes) < MAX_ROWS and chunk.is_first and not chunk.ids:
                hashes.append(hash(chunk.text or msgspec.json.encode(chunk)))
            yield chunk

    def report(self, report: Report) -> None:
        """Add a remark if there is an overlap."""
        shared = set(self._validation).intersection(self._train)
        if count := sum(row in shared for row in self._validation):
            report.note(
                f"{count:,} of {len(self._validation):,} validation rows also occur in the training data, so the "
                "validation loss is too low; remove them, or name only the training files with --data"
            )
        elif self._validation and len(self._train) >= MAX_ROWS:
            report.note(f"only the first {MAX_ROWS:,} training rows were compared with the validation rows")
