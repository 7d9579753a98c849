"""Opens a data file, or a byte range of one, as decompressed bytes or as decoded text."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import IO, Any, NamedTuple, cast

from atoll.protocol.base.errors import DataError, why_unreadable
from atoll.protocol.base.printable import printable

COMPRESSIONS = {
    ".gz": "gzip", ".gzip": "gzip", ".bz2": "bz2", ".xz": "xz", ".lzma": "xz", ".zst": "zstd", ".zstd": "zstd",
    ".lz4": "lz4",
}  # fmt: skip
HEAD = 1 << 16
"""Bytes at the start of a file from which its encoding is detected."""
UNDECODABLE = re.compile("[\ud800-\udfff]")
"""Matches what :func:`open_text` returns for bytes that are invalid in the encoding of the file."""

_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


class Source(NamedTuple):
    """The bytes to read.

    Attributes:
        name: The name of the file in the data set. Its suffixes give the format and the compression.
        path: The local file that holds the bytes.
        offset: Where the bytes start in ``path``.
        size: The number of bytes, or None for all of ``path``.
        is_first: Whether the bytes include the start of the data file.
        is_last: Whether the bytes include the end of the data file.
        takes_row: For a sample of a table, it is called for each row, and says whether to read it.
    """

    name: str
    path: Path
    offset: int = 0
    size: int | None = None
    is_first: bool = True
    is_last: bool = True
    takes_row: Callable[[], bool] | None = None


def compression_of(name: str) -> str | None:
    """Return the compression that the last suffix of a file name stands for."""
    return COMPRESSIONS.get(Path(name).suffix.lower())


def plain_name(name: str) -> str:
    """Return the last component of a file name in lower case, without the suffix of its compression."""
    path = Path(name.lower())
    return path.stem if compression_of(name) else path.name


@contextlib.contextmanager
def open_bytes(source: Source) -> Iterator[IO[bytes]]:
    """Open the decompressed content of ``source``.

    Raises:
        DataError: The file cannot be read, or it is damaged. This also covers reads inside the ``with`` block.
    """
    try:
        with contextlib.ExitStack() as stack:
            file: Any = stack.enter_context(source.path.open("rb"))
            if source.size is not None and not (source.is_first and source.is_last):
                file = io.BufferedReader(_Range(file, source.offset, source.size), HEAD)
            compression = compression_of(source.name)
            if compression in ("zstd", "lz4"):
                import pyarrow

                file = io.BufferedReader(pyarrow.CompressedInputStream(file, compression), HEAD)
            elif compression is not None:
                file = cast(Any, {"gzip": gzip, "bz2": bz2, "xz": lzma}[compression]).open(file)
            yield stack.enter_context(file)
    except (OSError, EOFError, zlib.error, lzma.LZMAError, UnicodeError) as error:
        if isinstance(error, OSError) and error.errno:
            raise DataError(why_unreadable(source.path, error)) from None
        raise damaged(source, error) from None


def damaged(source: Source, error: Exception) -> DataError:
    """Return the error for a file that a decompressor or parser has rejected."""
    reason = printable(str(error).partition("\n")[0])
    return DataError(f"{printable(source.name)} is damaged or incomplete ({reason}); replace or remove it")


def stamp_of(path: Path) -> Hashable:
    """Return a value that changes when a file does."""
    try:
        status = path.stat()
    except OSError as error:
        raise DataError(why_unreadable(path, error)) from None
    return path, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def head_of(source: Source) -> bytes:
    """Return the first :data:`HEAD` decompressed bytes."""
    with open_bytes(source) as file:
        return file.read(HEAD)


def detect_encoding(head: bytes) -> str | None:
    """Return the Unicode encoding of a file that starts with ``head``, "legacy" for another one, or None for binary."""
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding
    if b"\0" in head[:8192]:
        for encoding, high, low in (("utf-16-le", head[1::2], head[::2]), ("utf-16-be", head[::2], head[1::2])):
            if high.count(0) > 0.7 * len(high) and 0 not in low and _is_prose(head.decode(encoding, "ignore")):
                return encoding
        return None
    text = codecs.getincrementaldecoder("utf-8")("surrogateescape").decode(head)
    invalid = len(UNDECODABLE.findall(text))
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    # A few invalid bytes among many lines or valid non-ASCII characters are damage, not a sign of another encoding.
    if 10 * invalid <= valid or 100 * invalid <= text.count("\n"):
        return "utf-8"
    return "legacy" if _is_prose(text) else None


@contextlib.contextmanager
def open_text(source: Source) -> Iterator[IO[str]]:
    """Open ``source`` as text without a byte order mark, with every line ending turned into a newline.

    Raises:
        DataError: The file is not in a Unicode encoding, or as in :func:`open_bytes`.
    """
    encoding = detect_encoding(head_of(source)) if source.is_first else "utf-8"
    if encoding is None or encoding == "legacy":
        raise DataError(
            f"{printable(source.name)} is not UTF-8 or UTF-16 text, and its encoding cannot be told with certainty; "
            "convert it to UTF-8, for example from Latin-1 or Windows-1252 with: iconv -f cp1252 -t utf-8"
        )
    errors = "surrogateescape" if encoding.startswith("utf-8") else "surrogatepass"
    with open_bytes(source) as file, io.TextIOWrapper(file, encoding, errors) as text:
        yield text


def _is_prose(text: str) -> bool:
    return 50 * len(re.findall("[\x01-\x08\x0e-\x1a]", text)) <= len(text)


class _Range(io.RawIOBase):
    """Reads a byte range of an open file."""

    def __init__(self, file: IO[bytes], offset: int, size: int) -> None:
        self._file, self._left = file, size
        file.seek(offset)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._file.read(min(len(buffer), self._left))
        buffer[: len(data)] = data
        self._left -= len(data)
        return len(data)
