"""Finds validation rows that also occur in the training data."""

from array import array
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import msgspec

from .documents import Chunk, format_of

MAX_ROWS = 1 << 23
LONG_LINE = 60
"""The fewest characters with which a line of a text file counts as a row."""


@dataclass
class Overlap:
    """The hashes of the first :data:`MAX_ROWS` rows of each split. In a text file, each long line is a row."""

    train: array[int] = field(default_factory=lambda: array("q"))
    validation: array[int] = field(default_factory=lambda: array("q"))

    def watch(self, chunks: Iterable[Chunk], name: str, is_validation: bool) -> Iterator[Chunk]:
        """Yield the chunks of the file ``name``, and record their rows."""
        hashes = self.validation if is_validation else self.train
        is_text = format_of(name) == "text"
        for chunk in chunks:
            if len(hashes) < MAX_ROWS:
                if is_text:
                    hashes.extend(hash(line) for line in chunk.text.split("\n") if len(line) >= LONG_LINE)
                elif chunk.is_first and not chunk.ids:
                    hashes.append(hash(chunk.text or msgspec.json.encode(chunk)))
            yield chunk

    def warnings(self) -> Iterator[str]:
        shared = set(self.validation).intersection(self.train)
        count = sum(row in shared for row in self.validation)
        if count:
            yield f"{count:,} of {len(self.validation):,} validation rows also occur in the training data; remove them"
        elif self.validation and len(self.train) >= MAX_ROWS:
            yield f"only the first {MAX_ROWS:,} training rows were compared with the validation rows"
