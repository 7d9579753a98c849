"""The pieces in which peers transfer a run's local data, and where they are on this machine."""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from blake3 import blake3

from atoll.protocol.base.errors import DataError

from .file_list import OnProgress, local_paths, locate, locate_text, parse_index, parse_text_list
from .locations import located

LOCAL_SOURCES = ("text", "files")
"""The values of ``data.source`` whose files a peer can share."""


class SharedRange(NamedTuple):
    """The arguments of :meth:`atoll.protocol.sync.files.FileServer.add` for one piece of the data."""

    digest: str
    path: Path
    offset: int = 0
    size: int | None = None


def hasher_of(data: Mapping[str, Any]) -> Callable[[], Any]:
    """Return the hash function that names the list and the pieces of a ``[data]`` table."""
    return blake3 if data.get("source") == "text" else hashlib.sha256


def read_list(data: Mapping[str, Any], folder: Path) -> bytes:
    """Return the verified list of data files from a folder of pinned files. Raises :class:`DataError`."""
    digest, hasher = str(data.get("files")), hasher_of(data)()
    path = folder / Path(digest).name
    hasher.update(content := path.read_bytes() if path.is_file() else b"")
    if hasher.hexdigest() != digest:
        raise DataError(
            f"--share-data needs the list of data files in {folder}; copy that folder from where the manifest was "
            "signed, or run `atoll manifest sign` again there, which keeps the run id"
        )
    return content


def piece_digests(data: Mapping[str, Any], listing: bytes) -> list[str]:
    """Return the digest of each piece in a list of data files."""
    if data.get("source") == "text":
        return list(parse_text_list(listing).values())
    return [piece.digest for file in parse_index(listing) for piece in file.pieces]


def locate_pieces(
    data: Mapping[str, Any],
    listing: bytes,
    paths: Sequence[Path],
    on_progress: OnProgress = lambda done, total: None,
    pinned: Path | None = None,
) -> list[SharedRange]:
    """Find and verify every piece of a list under ``paths``, or else where the table's data was signed.

    ``pinned`` is the folder of pinned files, which holds the prepared files, and those locations.

    Raises:
        DataError: A file is missing, or differs from the pinned one.
    """
    data = located(data, pinned)
    if data.get("source") == "text":
        digests = parse_text_list(listing)
        found = locate_text(digests, paths or [Path(str(data.get("path", "")))])
        return [SharedRange(digests[name], path) for name, path in found.items()]
    named = local_paths(data.get("path"), data.get("val_path"))
    files = parse_index(listing)
    return [
        SharedRange(piece.digest, path, offset, piece.size)
        for file, path in zip(files, locate(files, paths or named, on_progress, pinned), strict=True)
        for offset, piece in file.ranges()
    ]
