"""Reads the list of data files that a manifest pins, and finds those files on this machine.

Nodes use this module to check their own copy of the data, and bootstrap peers use it to serve the data. The two forms
of the list are specified in docs/spec/files.md.
"""

import contextlib
import functools
import hashlib
import os
import re
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
from blake3 import blake3

from atoll.protocol.base.errors import DataChanged, DataError, why_unreadable
from atoll.protocol.base.filesystem import check_visible
from atoll.protocol.base.printable import printable
from atoll.protocol.wire.messages import Natural

from .files import Hasher
from .locations import SCHEME, SEPARATOR, check_located

MAX_LIST = 1 << 27
"""Bytes in the largest file list."""
CONVERTED = "converted"
"""The subfolder of a folder of pinned files with what is trained of the organiser's files."""
HASHED_AT = 10**9
"""The time of modification, in nanoseconds, of a file that has not been written since atoll has hashed it."""

OnProgress = Callable[[int, int], None]
"""Called with the bytes that are done and the total number of bytes."""


class FilePiece(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive bytes of a file, which are transferred and verified together."""

    size: Natural
    digest: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{40}|[0-9a-f]{64})$")]


class ListedFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """A file of an index. Its pieces follow each other without gaps."""

    name: str
    pieces: list[FilePiece]
    column: str | None = None

    @property
    def size(self) -> int:
        return sum(piece.size for piece in self.pieces)

    def ranges(self) -> Iterator[tuple[int, FilePiece]]:
        """Yield each piece with its offset in the file."""
        offset = 0
        for piece in self.pieces:
            yield offset, piece
            offset += piece.size


class _File(ListedFile, frozen=True):
    origin: str | None = None
    """Set for a file that is not local."""


class _Index(msgspec.Struct):
    files: list[_File]


def parse_index(content: bytes) -> list[ListedFile]:
    """Return the local files in the index of a run with ``source = "files"``."""
    try:
        files = msgspec.json.decode(content, type=_Index).files
        return [ListedFile(file.name, file.pieces, file.column) for file in files if file.origin is None]
    except msgspec.MsgspecError as error:
        raise DataError(f"the run's data index is malformed ({error}); ask the organiser to sign again") from None


def parse_text_list(content: bytes) -> dict[str, str]:
    """Return the BLAKE3 digest for each name in the file list of a run with ``source = "text"``."""
    # A name may contain a newline but never a NUL, so each NUL is followed by a digest, a newline and the next name.
    name, *rest = content.decode("utf-8", "surrogateescape").split("\0")
    digests = {}
    for text in rest:
        if len(text) < 65 or text[64] != "\n" or text[:64].strip("0123456789abcdef"):
            raise DataError("the run's file list is malformed; ask the organiser to sign again")
        digests[name], name = text[:64], text[65:]
    return digests


def split_paths(text: str | None) -> list[str]:
    """Return the paths in a field of the ``[data]`` table."""
    return [path.strip() for path in (text or "").split(SEPARATOR) if path.strip()]


def local_paths(*fields: object) -> list[Path]:
    """Return the paths in fields of the ``[data]`` table that are not on the Hub."""
    paths = [path for text in fields for path in split_paths(str(text or ""))]
    return [Path(path) for path in paths if not path.startswith(SCHEME)]


def portable_name(name: str) -> str:
    """Return a name from the file system in a form that depends on neither the locale nor Unicode normalisation."""
    raw = os.fsencode(name)
    try:
        return unicodedata.normalize("NFC", raw.decode())
    except UnicodeDecodeError:
        return raw.decode("latin-1")


def are_numbered(names: Iterable[str]) -> bool:
    """Return whether the local files of a run are prepared ones. Earlier releases pinned them under their own names."""
    return all(re.fullmatch(r"[0-9]+\.(txt|jsonl|bin)(\.zst)?", name) for name in names)


def hub_hint(missing: Path) -> str:
    """Return the end of the error for a missing path, if the user may have typed OWNER/NAME of a Hub data set."""
    with contextlib.suppress(OSError, ValueError):
        typed = missing.absolute().relative_to(Path.cwd())
        if re.fullmatch(r"[\w.-]+/[\w.-]+", typed.as_posix()) and not typed.parent.exists():
            return f"; for a data set on the Hugging Face Hub, write {SCHEME}{typed}"
    return ""


def walk(root: Path) -> list[tuple[str, Path]]:
    """Return the portable name and the path of each file at ``root``, sorted by name.

    Links are followed, and a broken link is returned like a file. Hidden files and folders are left out.

    Raises:
        DataError: ``root`` does not exist, or a folder cannot be listed.
    """
    root = Path(os.path.expanduser(root))
    check_located(root)
    found, seen = [], set()

    def on_error(error: OSError) -> None:
        raise error

    try:
        check_visible(root)
        if root.is_file():
            return [(portable_name(root.name), root)]
        if not root.is_dir():
            raise DataError(
                f"there is no folder or file {root}; check the path of the training data (--data){hub_hint(root)}"
            )
        for parent, folders, names in os.walk(root, onerror=on_error, followlinks=True):
            if (real := os.path.realpath(parent)) in seen:
                folders.clear()
                continue
            seen.add(real)
            folders[:] = sorted(name for name in folders if not name.startswith(".") and name != "lost+found")
            for path in (Path(parent, name) for name in names if not name.startswith(".")):
                if path.is_file() or not path.exists():
                    found.append((portable_name(path.relative_to(root).as_posix()), path))
    except OSError as error:
        raise DataError(f"{why_unreadable(error.filename or root, error)}; check the path given with --data") from None
    return sorted(found)


def hash_range(path: Path, hasher: Hasher, offset: int = 0, size: int | None = None) -> str:
    """Return the hex digest of ``size`` bytes of a file from ``offset``, by default of the whole file."""
    try:
        with path.open("rb") as file:
            left = os.fstat(file.fileno()).st_size if size is None else size
            file.seek(offset)
            while left and (block := file.read(min(left, 1 << 20))):
                hasher.update(block)
                left -= len(block)
    except OSError as error:
        raise DataError(why_unreadable(path, error)) from None
    return hasher.hexdigest()


def converted_path(pinned: Path, file: ListedFile) -> Path:
    """Return where a folder of pinned files keeps ``file``."""
    return pinned / CONVERTED / hashlib.sha256("".join(piece.digest for piece in file.pieces).encode()).hexdigest()


def mark_hashed(path: Path) -> None:
    """Mark a file whose hashes are known, so that no restart has to read it. Any write removes the mark."""
    os.utime(path, ns=(path.stat().st_atime_ns, HASHED_AT))


def is_marked(path: Path, size: int) -> bool:
    """Return whether a file has this size and the mark of :func:`mark_hashed`. Raises :class:`OSError`."""
    status = path.stat()
    return status.st_size == size and status.st_mtime_ns == HASHED_AT


def locate(
    files: Sequence[ListedFile],
    roots: Sequence[Path],
    on_progress: OnProgress = lambda done, total: None,
    pinned: Path | None = None,
) -> list[Path]:
    """Return the verified local path of each file of an index. Other files under ``roots`` are ignored.

    Files are found by their hashes: in ``pinned``, a folder of pinned files, or else under ``roots``.

    Raises:
        DataError: A file is missing or has other content. The message names it.
    """
    total = sum(file.size for file in files)
    done = 0

    @functools.cache
    def digest_of(path: Path, offset: int, size: int) -> str:
        return hash_range(path, hashlib.sha256(), offset, size)

    @functools.cache
    def copies() -> tuple[dict[str, Path], dict[int, list[Path]]]:
        """Return the files under ``roots`` by their names, and by their sizes."""
        by_name = {}
        by_size = defaultdict(list)
        for root in roots:
            for name, path in walk(root):
                if path.exists():
                    by_name[name] = by_name[f"{portable_name(root.name)}/{name}"] = path
                    by_size[path.stat().st_size].append(path)
        return by_name, by_size

    @functools.cache
    def by_first_piece(file_size: int, piece_size: int) -> dict[str, list[Path]]:
        found = defaultdict(list)
        for path in copies()[1].get(file_size, ()):
            found[digest_of(path, 0, piece_size)].append(path)
        return found

    def matches(file: ListedFile, path: Path) -> bool:
        if not path.is_file() or path.stat().st_size != file.size:
            return False
        for offset, piece in file.ranges():
            if digest_of(path, offset, piece.size) != piece.digest:
                return False
            on_progress(done + offset + piece.size, total)
        return True

    def find(file: ListedFile) -> Path:
        kept = converted_path(pinned, file) if pinned is not None else None
        if kept is not None and kept.is_file() and (is_marked(kept, file.size) or matches(file, kept)):
            return kept
        named = copies()[0].get(file.name)
        if named is not None and matches(file, named):
            return named
        for first in file.pieces[:1]:
            for path in by_first_piece(file.size, first.size).get(first.digest, ()):
                if matches(file, path):
                    return path
        raise _mismatch(file.name, named, roots)

    paths = []
    for file in files:
        paths.append(find(file))
        done += file.size
    return paths


def locate_text(digests: dict[str, str], roots: Sequence[Path]) -> dict[str, Path]:
    """Return the verified local path for each name in the result of :func:`parse_text_list`.

    Raises:
        DataError: A file is missing or has other content. The message names it.
    """
    here = [found for root in roots for found in walk(root) if found[1].exists()]
    by_digest = {hash_range(path, blake3()): path for _, path in here}
    for name, digest in digests.items():
        if digest not in by_digest:
            raise _mismatch(name, dict(here).get(unicodedata.normalize("NFC", name)), roots)
    return {name: by_digest[digest] for name, digest in digests.items()}


def _mismatch(name: str, path: Path | None, roots: Sequence[Path]) -> DataError:
    where = ", ".join(map(str, roots))
    what = f"{path} has other content" if path is not None else f"{printable(name)} is missing from {where}"
    remedy = "use that file as it was when the organiser signed the run"
    if are_numbered([name]):
        remedy = "use what `atoll data show --save` writes of the organiser's data, or let the node download it"
    return DataChanged(
        f"the training data differs from the run's: {what}; {remedy}",
        printable(name) if path is None else str(path),
    )
