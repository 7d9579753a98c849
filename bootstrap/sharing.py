"""Registers the files that a bootstrap peer serves: those that the manifest pins and, on request, the data."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from blake3 import blake3

from atoll.protocol.base.errors import DataError, UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.file_list import locate, locate_text, parse_index, parse_text_list, split_paths

REPORT_EVERY = 5.0
"""Seconds between two lines of progress."""


class SharedRange(NamedTuple):
    """The arguments of :meth:`atoll.protocol.sync.files.FileServer.add` for one piece of the data."""

    digest: str
    path: Path
    offset: int = 0
    size: int | None = None


def missing_files(manifest: Manifest, folder: Path) -> str | None:
    """Return a warning if the manifest pins files that should be in ``folder``, and that folder is missing."""
    has_files = manifest.data.get("source") in ("files", "hub") or "initial_hash" in manifest.model
    if not has_files or folder.is_dir():
        return None
    return (
        f"{folder} is missing, so this peer cannot serve the files that the manifest pins; copy the folder from where "
        "the manifest was signed. Until then, nodes need their own copy of local data (--data)"
    )


def shared_data(
    manifest: Manifest, folder: Path | None, paths: Sequence[Path], say: Callable[[str], None]
) -> list[SharedRange]:
    """Find and verify the run's data on this machine. Only bytes that have a pinned hash are ever served.

    Args:
        manifest: The run's manifest.
        folder: The folder of pinned files, which holds the list of data files.
        paths: Where the data is. By default, it is where the manifest says.
        say: Prints a line of progress.

    Raises:
        UsageError: The run has no local data to share.
        DataError: The list or a file is missing, or a file differs from the pinned one.
    """
    source, digest = manifest.data.get("source", "stdlib"), str(manifest.data.get("files"))
    if source not in ("text", "files"):
        raise UsageError(f'--share-data serves local files, and this run has source = "{source}"; leave it out')
    hasher: Any = blake3 if source == "text" else hashlib.sha256
    listing = (folder or Path()) / digest
    if not listing.is_file() or hasher(content := listing.read_bytes()).hexdigest() != digest:
        raise DataError(
            f"--share-data needs the list of data files in {folder}; copy that folder from where the manifest was "
            "signed, or run `atoll manifest sign` again there, which keeps the run id"
        )
    if source == "text":
        digests = parse_text_list(content)
        found = locate_text(digests, paths or [Path(str(manifest.data.get("path", "")))])
        return [SharedRange(digests[name], path) for name, path in found.items()]
    due = time.monotonic() + REPORT_EVERY

    def on_progress(done: int, total: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + REPORT_EVERY
            say(f"checking the data to share: {done / total:.0%}")

    named = [path for key in ("path", "val_path") for path in split_paths(str(manifest.data.get(key, "")))]
    files = parse_index(content)
    located = locate(files, paths or [Path(path) for path in named], on_progress)
    return [
        SharedRange(piece.digest, path, offset, piece.size)
        for file, path in zip(files, located, strict=True)
        for offset, piece in file.ranges()
    ]
