"""Keeps all copies of a row on one side of the automatic validation split, and warns of those that it cannot.

The index names the held-out rows by their digests, and no part trains on such a row. It names excerpts by the digests
of their texts in the same way.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator

import msgspec
from blake3 import blake3

from .documents import Chunk, format_of

DIGEST_BYTES = 8
MAX_SEEN = 1 << 20
"""The most rows, and the most lines, that are remembered to find repeated ones."""
SHORTEST_LINE = 16
REPEATED_ROWS = 0.02
"""The share of repeated rows from which a run that does not keep them apart warns."""
REPEATED_LINES = 1 / 3
"""Like :data:`REPEATED_ROWS`, for the characters in repeated lines. Source code repeats a good part of its lines."""

Stretches = list[tuple[int, int]]
"""The start and the end of each excerpt of a text."""


def row_digest(chunk: Chunk) -> str | None:
    """Return the hex digest of an example or a whole document, or None for token ids and a piece of a long text."""
    if chunk.example is not None:
        content = msgspec.json.encode(chunk.example, order="sorted")
    elif chunk.text and chunk.is_first and chunk.is_last:
        content = chunk.text.encode()
    else:
        return None
    return blake3(content).hexdigest(DIGEST_BYTES)


def text_digest(chunk: Chunk) -> str:
    """Return the hex digest of a chunk of text or token ids. That of a whole document is its :func:`row_digest`."""
    return blake3(chunk.ids or chunk.text.encode()).hexdigest(DIGEST_BYTES)


def cut_out(chunk: Chunk, stretches: Stretches) -> tuple[Chunk, Chunk]:
    """Return a chunk of text or token ids without its excerpts, and those."""
    starts = [start for start, _ in stretches]
    stops = [stop for _, stop in stretches]
    rest = chunk.only(list(map(range, [0, *stops], [*starts, chunk.length], strict=False)))
    excerpts = chunk.only(list(map(range, starts, stops, strict=False)))
    if excerpts.length == chunk.length:
        return rest, chunk
    return rest, msgspec.structs.replace(excerpts, is_first=False, is_last=False)


def digest_at(share: float) -> str:
    """Return the digest below which this share of all rows lies."""
    return int(share * 256**DIGEST_BYTES).to_bytes(DIGEST_BYTES, "big").hex()


def choose_rows(
    candidates: Iterable[tuple[str, Chunk]],
    quota: int,
    share: float,
    tokens_of: Callable[[Chunk], int],
    known: Collection[str] = (),
) -> list[str]:
    """Return the digests of the rows that a part holds out.

    Args:
        candidates: The rows that it may hold out, each with its :func:`row_digest`.
        quota: The tokens to hold out.
        share: How much of the part the rows may take with all their copies. An oversampled row thus stays in training.
        tokens_of: Returns the tokens of a row, or 0 if it is left out.
        known: The rows that other parts hold out. Those that this part has too come first, and use up its room.
    """
    rows: dict[str, Chunk] = {}
    sizes: Counter[str] = Counter()
    for digest, row in candidates:
        rows[digest] = row
        sizes[digest] += row.size
    if len(rows) < 2:
        return []

    chosen: list[str] = []
    room = share * sizes.total()
    for digest in sorted(rows, key=lambda digest: (digest not in known, digest)):
        is_too_large = sizes[digest] > room and digest not in known
        if is_too_large or not (tokens := tokens_of(rows[digest])):
            continue
        if tokens > quota and chosen and rows[digest].is_example:  # Only plain text is cut at the quota.
            break
        chosen.append(digest)
        room -= sizes[digest]
        quota -= tokens
        if quota <= 0:
            break
    if chosen or all(sizes[digest] == row.size and not row.is_example for digest, row in rows.items()):
        return chosen  # Of a few different texts, the end of the last one costs less than a whole one.
    usable = (digest for digest in sorted(rows, key=lambda digest: (sizes[digest], digest)) if tokens_of(rows[digest]))
    first = next(usable, None)
    return [] if first is None else [first]


class Repeats:
    """Measures how much of the training data occurs in it twice, so that it can also be in what is held out of it.

    Args:
        keeps_rows_apart: Whether the run has no row on both sides, as with any source but ``text``. Only the lines of
            different documents count then.
    """

    def __init__(self, *, keeps_rows_apart: bool) -> None:
        self._keeps_rows_apart = keeps_rows_apart
        self._rows: Counter[str] = Counter()
        self._lines: set[int] = set()
        self._characters = 0
        self._repeated_characters = 0

    def watch(self, chunks: Iterable[Chunk], name: str) -> Iterator[Chunk]:
        """Yield the chunks of the file ``name``, and record their rows and lines."""
        is_text_file = format_of(name) == "text"
        for chunk in chunks:
            if max(len(self._rows), len(self._lines)) < MAX_SEEN:
                self._add(chunk, is_text_file)
            yield chunk

    def _add(self, chunk: Chunk, is_text_file: bool) -> None:
        digest = row_digest(chunk)
        if digest is not None:
            self._rows[digest] += 1
            if self._rows[digest] > 1:
                return
        self._characters += chunk.size
        if digest is None or is_text_file:
            for line in chunk.text.split("\n"):
                if len(line) >= SHORTEST_LINE and hash(line) in self._lines:
                    self._repeated_characters += len(line) + 1
                self._lines.add(hash(line))

    def warnings(self) -> list[str]:
        copies = (self._rows.total() - len(self._rows)) / max(self._rows.total(), 1)
        if copies >= REPEATED_ROWS and not self._keeps_rows_apart:
            return [
                f"{copies:.0%} of the files that were read are copies, and this run also trains on the copies of text "
                'that it holds out, so its validation loss is too low; write source = "files" in [data]'
            ]
        lines = self._repeated_characters / max(self._characters, 1)
        if lines >= REPEATED_LINES:
            return [
                f"{lines:.0%} of the text is in repeated lines, so what is held out of it is partly trained on, and "
                "the validation loss is too low; give separate text with --val-data, or make each record a row of a "
                "table"
            ]
        return []
