"""Keeps the converted files of a pinned index where its list is kept: in the cache, and beside the manifest."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Sequence
from pathlib import Path

from atoll.node.hub.access import cache_home
from atoll.node.models.files import link
from atoll.protocol.base.errors import DataError
from atoll.protocol.sync.file_list import (
    ListedFile,
    OnProgress,
    converted_path,
    hash_range,
    locate,
    walk,
)

from .cache import disk_errors
from .conversion.output import Unreadable
from .conversion.store import WORKBOOK, convert, kind_of
from .unused_columns import with_only


def original_names(name: str) -> list[str]:
    """Return what the original of a/faq.xlsx.csv or a/faq.xlsx/Sheet.csv may be called."""
    *folders, base = name.split("/")
    return [base.rpartition(".")[0], *folders[-1:]]


def keep(file: ListedFile, path: Path, folder: Path | None = None) -> None:
    """Put the converted file at ``path`` into a folder of pinned files, by default that of the cache."""
    target = converted_path(folder or cache_home() / "files", file)
    with disk_errors(target):
        link(path, target)


def publish_converted(files: Sequence[ListedFile], folder: Path) -> None:
    """Copy the converted ones among ``files`` from the cache to a folder of pinned files."""
    for file in files:
        if (kept := converted_path(cache_home() / "files", file)).is_file():
            keep(file, kept, folder)


def locate_copy(
    files: Sequence[ListedFile],
    roots: Sequence[Path],
    on_progress: OnProgress = lambda done, total: None,
    folder: Path | None = None,
) -> list[Path]:
    """Do :func:`.locate` for a user's copy of the data, which may have the originals of converted files.

    ``folder`` is the manifest's folder of pinned files. Raises :class:`DataError`.
    """
    pinned = cache_home() / "files"
    missing = [file for file in files if not converted_path(pinned, file).is_file()]
    if folder is not None and any(converted_path(folder, file).is_file() for file in missing):
        return locate(files, roots, on_progress, folder)
    by_original: dict[str, list[ListedFile]] = {}
    for file in missing:
        for name in original_names(file.name):
            by_original.setdefault(name, []).append(file)
    for root in roots if missing else ():
        for name, path in walk(root):
            if wanted := by_original.get(name.rpartition("/")[2]):
                _keep_results(path, wanted)
    return locate(files, roots, on_progress, pinned)


def _keep_results(original: Path, wanted: Sequence[ListedFile]) -> None:
    kind = kind_of(original) if original.exists() else None
    if kind is None:
        return
    with contextlib.suppress(Unreadable):  # The search then names the file that is missing.
        for path in convert(original, kind).parts.values():
            wanted = [file for file in wanted if not _keep_if_pinned(path, file, is_sheet=kind is WORKBOOK)]


def _keep_if_pinned(path: Path, file: ListedFile, *, is_sheet: bool) -> bool:
    if is_sheet and file.column and not _has_content(path, file):
        with contextlib.suppress(DataError):  # It may be another sheet.
            path = with_only(path, file.column).path
    is_pinned = _has_content(path, file)
    if is_pinned:
        keep(file, path)
    return is_pinned


def _has_content(path: Path, file: ListedFile) -> bool:
    """Return whether the file at ``path`` is the pinned one."""
    if path.stat().st_size != file.size:
        return False
    return all(hash_range(path, hashlib.sha256(), at, piece.size) == piece.digest for at, piece in file.ranges())
