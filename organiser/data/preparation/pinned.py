"""Keeps the prepared files of a pinned index where its list is kept: in the cache, and beside the manifest."""

import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
from blake3 import blake3

from atoll.node.data.cache import disk_errors, write_atomically
from atoll.node.hub.access import cache_home
from atoll.node.models.files import link
from atoll.protocol.base.errors import DataChanged
from atoll.protocol.base.printable import printable
from atoll.protocol.sync.file_list import ListedFile, converted_path, hash_range, walk

HASHED = 1 << 24
"""A larger original counts as unchanged while its size and its time of modification are."""
ORIGINALS = ".originals"
"""Added to the digest of an index, it names the record of its originals. No peer serves a file with such a name."""


def keep(file: ListedFile, path: Path, folder: Path | None = None) -> None:
    """Put the prepared file at ``path`` into a folder of pinned files, by default that of the cache."""
    target = converted_path(folder or cache_home() / "files", file)
    with disk_errors(target):
        link(path, target)


def keep_originals(digest: str, originals: Iterable[Path]) -> None:
    """Record in the cache from which files the index with this digest was made."""
    record = {_fingerprint(path): printable(str(path)) for path in originals}
    write_atomically(cache_home() / "files" / f"{digest}{ORIGINALS}", [msgspec.json.encode(record)])


def publish_prepared(digest: str, files: Sequence[ListedFile], folder: Path) -> None:
    """Link the files of an index, and the record of their originals, from the cache to a folder of pinned files."""
    for file in files:
        if (kept := converted_path(cache_home() / "files", file)).is_file():
            keep(file, kept, folder)
    if (record := cache_home() / "files" / f"{digest}{ORIGINALS}").is_file():
        with disk_errors(folder):
            link(record, folder / record.name)


def find_originals(digest: str, roots: Sequence[Path], folder: Path | None) -> set[Path] | None:
    """Return the files at ``roots`` from which an index was made, or None if this machine has no record of them.

    ``folder`` is the manifest's folder of pinned files. Raises :class:`DataChanged` if one has changed or gone.
    """
    for pinned in filter(None, (folder, cache_home() / "files")):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            record = msgspec.json.decode((pinned / f"{digest}{ORIGINALS}").read_bytes(), type=dict[str, str])
            break
    else:
        return None
    paths = [path for root in roots if root.exists() for _, path in walk(root) if path.exists()]
    found = {path: _fingerprint(path) for path in paths}
    for fingerprint in sorted(record.keys() - found.values(), key=record.__getitem__):
        raise DataChanged(f"{record[fingerprint]} has changed or gone since the run was signed", record[fingerprint])
    return {path for path in paths if found[path] in record}


def _fingerprint(path: Path) -> str:
    status = path.stat()
    return hash_range(path, blake3()) if status.st_size <= HASHED else f"{status.st_size}-{int(status.st_mtime)}"
