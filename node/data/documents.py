"""Reads the documents of a data file in any supported format, with a bounded amount of memory."""

from __future__ import annotations

import contextlib
import itertools
import json
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

import msgspec
import numpy as np

from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import printable

from .rows import BROKEN, Rows, arrow_rows, column_key, csv_rows, json_rows
from .streams import UNDECODABLE, Source, damaged, open_bytes, open_text, plain_name

Format = Literal["text", "json", "csv", "parquet", "arrow", "tokens"]
FORMATS: dict[str, Format] = {
    ".jsonl": "json", ".ndjson": "json", ".jsonlines": "json", ".json": "json", ".csv": "csv", ".tsv": "csv",
    ".tab": "csv", ".parquet": "parquet", ".pq": "parquet", ".arrow": "arrow", ".feather": "arrow", ".ipc": "arrow",
    ".bin": "tokens",
}  # fmt: skip
TEXT_COLUMNS = (
    "messages", "conversations", "conversation", "text", "content", "document", "body", "raw_content", "article",
    "story", "code", "sentence",
)  # fmt: skip
"""The usual names of the text column, in order of preference."""
ROLES = {"human": "user", "gpt": "assistant", "bot": "assistant", "model": "assistant"}
"""Other names for the roles in a conversation."""
CHUNK = 1 << 16
"""Characters or tokens in the largest :class:`Chunk` of text or token ids."""
SAMPLE_ROWS = 100
"""Rows from which the text column is detected."""
LLMC_MAGIC = 20240520
"""The first number in the 1024-byte header that llm.c and modded-nanogpt put before 16-bit tokens."""


class NoTextColumn(DataError):
    """A table has no column that can be recognised as its text."""


class Chunk(msgspec.Struct, frozen=True, omit_defaults=True):
    """A document, or a part of a long one. Exactly one of ``text``, ``messages`` and ``ids`` is set."""

    text: str = ""
    messages: list[dict[str, Any]] = []
    ids: bytes = b""
    """Token ids as little-endian 16-bit integers."""
    is_last: bool = True
    """Whether the document ends with this chunk."""

    @property
    def size(self) -> int:
        """The length in characters, or in bytes for token ids."""
        return len(self.text) + len(self.ids) + sum(len(turn["content"]) + 16 for turn in self.messages)


def format_of(name: str) -> Format:
    """Return the format that the suffix of a file name stands for. Unknown suffixes are read as text."""
    return FORMATS.get(Path(plain_name(name)).suffix, "text")


def find_column(source: Source, field: str | None) -> str:
    """Return the key of the column that holds the text, or "" for a file without columns.

    Args:
        source: The file.
        field: The column that the user has chosen, or several with commas between them.

    Raises:
        NoTextColumn: The chosen column does not exist, or none was chosen and none stands out.
    """
    if format_of(source.name) in ("text", "tokens"):
        return ""
    with contextlib.closing(_rows(source, _keys(field) if field else None, is_sample=True)) as rows:
        sample = list(itertools.islice(rows, SAMPLE_ROWS))
    name = printable(source.name)
    if sample and all(row is BROKEN for row in sample):
        raise NoTextColumn(f"{name} has no valid row among its first {len(sample)}; check that its format is right")
    values: dict[str, list[Any]] = {}
    for row in sample:
        for key, value in row.items() if isinstance(row, dict) else ():
            values.setdefault(column_key(key), []).append(value)
    if not values and (not sample or any(isinstance(row, str) or _conversation(row) for row in sample)):
        return ""
    return choose_column(name, values, field)


EXAMPLE_COLUMNS = (
    ("instruction", "input", "output"),
    ("instruction", "context", "response"),
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "completion"),
    ("prompt", "response"),
    ("question", "answer"),
    ("input", "output"),
)
"""Columns that together hold one example of instruction data, so that none of them may be used alone."""


def choose_column(name: str, values: dict[str, list[Any]], field: str | None) -> str:
    """Return the key of the text column, given some values of each column of the table ``name``."""
    usable = [key for key, found in values.items() if any(isinstance(v, str) or _conversation(v) for v in found)]
    # The turns of a prompt are no conversation by themselves, but they can be joined with those of the answer.
    joinable = {key for key, found in values.items() if key in usable or any(_turns(v) for v in found)}
    columns = printable(", ".join(list(values)[:20]))[:400] or "none"
    if field:
        if column_key(field) in usable or ("," in field and joinable.issuperset(_keys(field))):
            return column_key(field)
        raise NoTextColumn(f"{name} has no text column {field!r} (its columns: {columns}); correct --text-field")
    if known := next((key for key in TEXT_COLUMNS if key in usable), None):
        return known
    if joined := next((keys for keys in EXAMPLE_COLUMNS if joinable.issuperset(keys)), None):
        return ",".join(joined)
    prose = [key for key in usable if any(not isinstance(v, str) or _looks_like_prose(v) for v in values[key])]
    if len(prose) == 1:
        return prose[0]
    raise NoTextColumn(
        f"{name} has no text column that stands out (its columns: {columns}); name one with --text-field, or "
        "several with commas to join them"
    )


def _looks_like_prose(value: str) -> bool:
    return len(value.split(maxsplit=3)) > 3 or (len(value) > 12 and not value.isascii())


def _keys(column: str) -> list[str]:
    return [column_key(key) for key in column.split(",")]


def _rows(source: Source, keys: Sequence[str] | None, *, is_sample: bool = False) -> Rows:
    kind = format_of(source.name)
    if kind in ("json", "csv"):
        return (json_rows if kind == "json" else csv_rows)(source, keys or TEXT_COLUMNS)
    return arrow_rows(source, None if is_sample else keys)


class Reader:
    """Reads files and counts what it has read.

    Attributes:
        documents: The number of complete documents so far.
        broken: The number of rows, or lines of a text file, that were skipped because they are malformed.
    """

    def __init__(self) -> None:
        self.documents = self.broken = 0

    def read(self, source: Source, column: str) -> Iterator[Chunk]:
        """Yield the content of ``source``, whose text is in ``column`` (see :func:`find_column`).

        Raises:
            DataError: The file as a whole cannot be read.
        """
        kind = format_of(source.name)
        if kind == "text":
            chunks = self._text(source)
        else:
            chunks = _tokens(source) if kind == "tokens" else self._table(source, column)
        for chunk in chunks:
            self.documents += chunk.is_last
            yield chunk

    def _text(self, source: Source) -> Iterator[Chunk]:
        previous = ""
        with open_text(source) as file:
            while text := file.read(CHUNK // 2):
                if not text.endswith("\n"):
                    text += file.readline(CHUNK // 2)
                if _is_undecodable(text):
                    lines = text.splitlines(keepends=True)
                    kept = [line for line in lines if not UNDECODABLE.search(line)]
                    self.broken += len(lines) - len(kept)
                    text = "".join(kept)
                if previous and text:
                    yield Chunk(previous, is_last=False)
                previous = text or previous
        if previous:
            yield Chunk(previous, is_last=source.is_last)

    def _table(self, source: Source, column: str) -> Iterator[Chunk]:
        keys = [column, *_keys(column)]
        for row in _rows(source, keys if column else None):
            value = row
            if isinstance(row, dict):
                cells = row if column in row else {column_key(key): cell for key, cell in row.items()}
                found = [cells.get(key, BROKEN) for key in ([column] if column in cells else keys[1:])]
                is_text = len(found) > 1 and all(isinstance(cell, str | None) for cell in found)
                if len(found) > 1 and all(isinstance(cell, list) for cell in found):
                    found = [[turn for cell in found for turn in cell]]
                value = "\n".join(filter(None, found)) if is_text else found[0] if len(found) == 1 else BROKEN
            if column in TEXT_COLUMNS[:3] and isinstance(value, str) and value.startswith("["):
                with contextlib.suppress(ValueError, RecursionError):  # CSV can hold a conversation only as JSON.
                    value = json.loads(value)
            if isinstance(value, str) and not _is_undecodable(value):
                for start in range(0, len(value) if value.strip() else 0, CHUNK):
                    yield Chunk(value[start : start + CHUNK], is_last=start + CHUNK >= len(value))
            elif messages := _conversation(value):
                yield Chunk(messages=messages)
            else:
                self.broken += 1


def _is_undecodable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return True
    return False


def _conversation(value: Any) -> list[dict[str, Any]]:
    """Return the turns of a conversation with an assistant, or an empty list if ``value`` is not one."""
    turns = _turns(value)
    return turns if any(turn["role"] == "assistant" for turn in turns) else []


def _turns(value: Any) -> list[dict[str, Any]]:
    """Return a list of turns in the OpenAI or ShareGPT form, or an empty list if ``value`` is not one."""
    turns = []
    for turn in value if isinstance(value, list) else ():
        if not isinstance(turn, dict):
            return []
        role, content = turn.get("role", turn.get("from")), turn.get("content", turn.get("value"))
        if isinstance(content, list) and all(isinstance(p, dict) and isinstance(p.get("text"), str) for p in content):
            content = "".join(part["text"] for part in content)
        calls = {"tool_calls": turn["tool_calls"]} if turn.get("tool_calls") else {}
        content = "" if content is None and calls else content
        if not isinstance(role, str) or not isinstance(content, str) or _is_undecodable(role + content):
            return []
        turns.append({"role": ROLES.get(role.lower(), role.lower()), "content": content, **calls})
    return turns


def _tokens(source: Source) -> Iterator[Chunk]:
    with open_bytes(source) as file:
        ids = file.read(2 * CHUNK)
        if source.is_first and ids.startswith(struct.pack("<ii", LLMC_MAGIC, 1)):
            ids = ids[1024:]
        if source.is_first and len(ids) >= 256 and np.frombuffer(ids, "<u2", len(ids) // 2)[1::2].max() <= 3:
            raise DataError(f"{printable(source.name)} seems to hold 32-bit tokens; write them as uint16, or use text")
        while ids:
            if len(ids) % 2:
                raise damaged(source, ValueError("16-bit tokens cannot fill an odd number of bytes"))
            following = file.read(2 * CHUNK)
            yield Chunk(ids=ids, is_last=source.is_last and not following)
            ids = following
