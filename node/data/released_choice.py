"""Finds the sources of a live run whose files an earlier release has chosen or converted otherwise than today."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from atoll.node.hub.access import cache_home
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import DataError
from atoll.protocol.sync.file_list import SEPARATOR, converted_path, hash_range, local_paths, split_paths

from .conversion.store import as_formerly_converted
from .index import Index
from .selection import as_released, local_candidates
from .survey import select_local

_File = tuple[str, int, bool, str]
"""The last part of a file's name, its size, whether it is validation data, and its hash if it is converted."""


class ReleasedSources(NamedTuple):
    """The paths whose files are converted as in 0.8.0, and those whose files are chosen as in 0.7.0."""

    converted: Sequence[Path] = ()
    chosen: Sequence[Path] = ()

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Within the block, these paths give the files that they gave then."""
        with as_formerly_converted(self.converted), as_released(self.chosen):
            yield


def is_unchanged_since(index: Path, paths: list[Path]) -> bool:
    """Return whether the file ``index`` exists, and no file at ``paths`` was added or written after it."""
    with contextlib.suppress(OSError, DataError):
        written = index.stat().st_mtime_ns
        return all(file.path.stat().st_ctime_ns <= written for file in local_candidates(paths) if file.path)
    return False


def released_sources(config: DataConfig) -> ReleasedSources:
    """Return the paths of pinned data that give their pinned files only by the rules of an earlier release."""
    converted = _pinned_within(as_formerly_converted, config)
    with as_formerly_converted(converted):
        return ReleasedSources(converted, _pinned_within(as_released, config))


def _pinned_within(
    as_before: Callable[[list[Path]], contextlib.AbstractContextManager[None]], config: DataConfig
) -> list[Path]:
    kept = cache_home() / "files" / str(config.files)
    if config.source != "files" or not kept.is_file():
        return []
    index = Index.decode(kept.read_bytes())
    pinned = {
        (_last_part(member.file.name), member.file.size, shard.is_validation, digest)
        for shard, members in zip(index.shards, index.members(), strict=True)
        for member in members
        for digest in ("", _hash(converted_path(kept.parent, member.file)))
    }
    groups = split_paths(config.path) if config.weights else [str(config.path)]
    released = []
    for number, group in enumerate(groups):
        paths = local_paths(group)
        held_out = local_paths(config.val_path)
        if not paths or not is_unchanged_since(kept, paths):
            continue
        places = {"path": SEPARATOR.join(map(str, paths)), "val_path": SEPARATOR.join(map(str, held_out))}
        source = config.of_source(number).model_copy(update=places)
        today = _chosen(source)
        with as_before(paths + held_out):
            before = _chosen(source)
        is_of_today = before <= today <= pinned
        if before and before <= pinned and not is_of_today:
            released += paths + held_out
    return released


def _last_part(name: str) -> str:
    return name.rpartition("/")[2]


def _hash(path: Path | None) -> str:
    return hash_range(path, hashlib.sha256()) if path and path.is_file() else ""


def _chosen(config: DataConfig) -> set[_File]:
    with contextlib.suppress(DataError):
        return {
            (_last_part(file.name), file.size, file.split != "train", _hash(file.original and file.path))
            for file in select_local(config).files
        }
    return set()
