"""Finds the sources of a live run whose files an earlier release has chosen otherwise than this one would."""

from __future__ import annotations

import contextlib
from pathlib import Path

from atoll.node.hub.access import cache_home
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import DataError
from atoll.protocol.sync.file_list import local_paths, split_paths
from atoll.protocol.sync.locations import SEPARATOR

from .index import Index
from .selection import RELEASES, Release, as_released, local_candidates
from .survey import select_local

_File = tuple[str, int, bool]
"""The last part of a file's name, its size, and whether it is validation data."""


def is_unchanged_since(index: Path, paths: list[Path]) -> bool:
    """Return whether the file ``index`` exists, and no file at ``paths`` was added or written after it."""
    with contextlib.suppress(OSError, DataError):
        written = index.stat().st_mtime_ns
        return all(file.path.stat().st_ctime_ns <= written for file in local_candidates(paths) if file.path)
    return False


def released_sources(config: DataConfig) -> dict[Path, Release]:
    """Return the paths of pinned data that give their pinned files only as an earlier release chose them."""
    kept = cache_home() / "files" / str(config.files)
    if config.source != "files" or not kept.is_file():
        return {}
    index = Index.decode(kept.read_bytes())
    pinned = {
        (_last_part(member.file.name), member.file.size, shard.is_validation)
        for shard, members in zip(index.shards, index.members(), strict=True)
        for member in members
    }
    groups = split_paths(config.path) if config.weights else [str(config.path)]
    released: dict[Path, Release] = {}
    for number, group in enumerate(groups):
        paths = local_paths(group)
        held_out = local_paths(config.val_path)
        if not paths or not is_unchanged_since(kept, paths):
            continue
        places = {"path": SEPARATOR.join(map(str, paths)), "val_path": SEPARATOR.join(map(str, held_out))}
        source = config.of_source(number).model_copy(update=places)
        today = _chosen(source)
        most = 0
        for release in RELEASES:
            with as_released(paths + held_out, release):
                before = _chosen(source)
            is_of_today = before <= today <= pinned
            if len(before) > most and before <= pinned and not is_of_today:
                most = len(before)
                released |= dict.fromkeys(paths + held_out, release)
    return released


def _last_part(name: str) -> str:
    return name.rpartition("/")[2]


def _chosen(config: DataConfig) -> set[_File]:
    with contextlib.suppress(DataError):
        return {(_last_part(file.name), file.size, file.split != "train") for file in select_local(config).files}
    return set()
