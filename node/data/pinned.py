"""Finds the index that a run pins, and this machine's copy of its files."""

import contextlib
import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from blake3 import blake3

from atoll.node.hub.access import cache_home
from atoll.node.models.data_config import DataConfig
from atoll.protocol.sync.file_list import ListedFile, OnProgress, converted_path, locate

TOKEN_FILES = 2
"""Part of a cache's recipe. Raise it whenever the same settings give other token files."""


def read_pinned(config: DataConfig, *paths: Path) -> bytes | None:
    """Return the index or file list that ``config`` pins from one of ``paths`` or this user's cache, if it is there."""
    hasher: Any = blake3 if config.source == "text" else hashlib.sha256
    for path in (*paths, *([cache_home() / "files" / str(config.files)] if config.is_sharded else [])):
        with contextlib.suppress(OSError):
            if hasher(content := path.read_bytes()).hexdigest() == config.files:
                return content
    return None


def recipe_of(config: DataConfig, tokenizer: Path | None, context: int) -> bytes:
    """Return what the token files of a run depend on besides its index. ``tokenizer`` is the pinned folder."""
    unrelated = {"path", "val_path", "epoch_units", "weights", "positions", "rehearsal", "fill"}
    unrelated |= {"system_prompt", "too_small"}
    table = config.model_dump(exclude_none=True, exclude=unrelated)
    return json.dumps([TOKEN_FILES, table, tokenizer and tokenizer.name, context], sort_keys=True).encode()


def locate_copy(
    files: Sequence[ListedFile],
    roots: Sequence[Path],
    on_progress: OnProgress = lambda done, total: None,
    folder: Path | None = None,
) -> list[Path]:
    """Do :func:`.locate` with the files that this user has pinned, or with those in the manifest's ``folder``."""
    pinned = cache_home() / "files"
    missing = [file for file in files if not converted_path(pinned, file).is_file()]
    if folder is not None and any(converted_path(folder, file).is_file() for file in missing):
        pinned = folder
    return locate(files, roots, on_progress, pinned)
