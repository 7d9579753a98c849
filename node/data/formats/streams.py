"""Opens a data file, or a byte range of one, as decompressed bytes or as decoded text."""

import bz2
import codecs
import contextlib
import gzip
import io
import lzma
import os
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
"""Bytes at the start of a file from which its kind is recognised."""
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
        encoding: The encoding of an original, which is found when files are selected. Otherwise None.
        content: The bytes, if they are in memory instead of ``path``.
        whole: The table from which ``content`` has some rows. Its first rows decide what its columns hold.
    """

    name: str
    path: Path
    offset: int = 0
    size: int | None = None
    is_first: bool = True
    is_last: bool = True
    takes_row: Callable[[], bool] | None = None
    encoding: str | None = None
    content: bytes | None = None
    whole: Source | None = None

    @property
    def is_original(self) -> bool:
        """Whether this is the owner's own file, whose slips are mended. Stored runs fix how all others are read."""
        return self.encoding is not None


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
            file: Any = stack.enter_context(
                source.path.open("rb") if source.content is None else io.BytesIO(source.content)
            )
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


def peek(path: Path) -> bytes:
    """Like :func:`head_of`, but return nothing if ``path`` is no readable file. Reading it reports the fault."""
    with contextlib.suppress(DataError):
        return head_of(Source(path.name, path)) if os.path.isfile(path) else b""
    return b""


def stated_encoding(head: bytes) -> str | None:
    """Return the encoding that the start of a file shows by a byte order mark, or by the zeros of UTF-16."""
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding
    # Stored runs have pinned UTF-16 without a mark.
    for encoding, high, low in (("utf-16-le", head[1::2], head[::2]), ("utf-16-be", head[::2], head[1::2])):
        if high.count(0) > 0.7 * len(high) and 0 not in low and is_prose(head.decode(encoding, "ignore")):
            return encoding
    return None


def head_as_text(head: bytes) -> str:
    """Return the start of a file as text in which to look for ASCII. Other characters may be wrong."""
    return head.decode(stated_encoding(head) or "utf-8", "replace").replace("\0", "")


def count_outside_ascii(text: str) -> tuple[int, int]:
    """Return the numbers of valid characters outside ASCII, and of those that match :data:`UNDECODABLE`."""
    invalid = len(text.encode(errors="replace")) - len(text.encode(errors="ignore"))
    return len(text) - len(text.encode("ascii", "ignore")) - invalid, invalid


def is_prose(text: str) -> bool:
    """Return whether at most one character in 50 is a control code that text has no use for."""
    return 50 * len(re.findall("[\x01-\x08\x0e-\x1a]", text)) <= len(text)


@contextlib.contextmanager
def open_utf8(source: Source) -> Iterator[IO[bytes]]:
    """Open an original as UTF-8 without a byte order mark and NUL bytes. What is invalid in it stays invalid.

    Raises:
        DataError: As in :func:`open_bytes`.
    """
    assert source.encoding is not None
    with open_bytes(source) as file:
        yield io.BufferedReader(_AsUtf8(file, source.encoding), HEAD)


@contextlib.contextmanager
def open_text(source: Source) -> Iterator[IO[str]]:
    """Open ``source`` as text without a byte order mark, with every line ending turned into a newline.

    Raises:
        DataError: The file is neither an original nor in a Unicode encoding, or as in :func:`open_bytes`.
    """
    encoding = "utf-8"
    if source.is_first and not source.is_original:
        head = head_of(source)
        encoding = stated_encoding(head) or "utf-8"
        if encoding == "utf-8" and not _is_utf8(head):
            raise DataError(
                f"{printable(source.name)} is not UTF-8 or UTF-16 text; convert it to UTF-8, for example from Latin-1 "
                "or Windows-1252 with: iconv -f cp1252 -t utf-8"
            )
    opened = open_utf8(source) if source.is_original else open_bytes(source)
    with opened as file, io.TextIOWrapper(file, encoding, _error_handler(encoding)) as text:
        yield text


def _is_utf8(head: bytes) -> bool:
    """Return whether the invalid bytes are so few that they are damage, which costs only its lines."""
    valid, invalid = count_outside_ascii(codecs.getincrementaldecoder("utf-8")("surrogateescape").decode(head))
    return 10 * invalid <= valid or 100 * invalid <= head.count(b"\n")


def _error_handler(encoding: str) -> str:
    return "surrogatepass" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"


class _AsUtf8(io.RawIOBase):
    """Reads an open file as in :func:`open_utf8`."""

    def __init__(self, file: IO[bytes], encoding: str) -> None:
        self._file = file
        self._is_utf8 = encoding == "utf-8"
        self._decoder = codecs.getincrementaldecoder(encoding)(_error_handler(encoding))
        self._ready = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        is_at_end = False
        while not self._ready and not is_at_end:
            block = self._file.read(max(HEAD, len(buffer)))
            is_at_end = not block
            if not self._is_utf8:
                block = self._decoder.decode(block, is_at_end).encode(errors="surrogatepass")
            self._ready = block.replace(b"\0", b"")
        data, self._ready = self._ready[: len(buffer)], self._ready[len(buffer) :]
        buffer[: len(data)] = data
        return len(data)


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
