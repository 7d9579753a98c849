"""Removes the weights of an earlier run from the cache, unless another state folder on this machine needs them.

This concerns only weights that a run's peers serve, such as those of ``--init-from``. The Hub's models stay.
"""

import contextlib
import hashlib
import os
from collections.abc import Collection
from importlib.metadata import PackageNotFoundError
from pathlib import Path

from atoll.node.hub.access import cache_home
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.state_folder import state_home
from atoll.protocol.rules.manifest import Manifest

from .config import HFModelConfig, read_model_table
from .files import listing, new_file, stored
from .huggingface.hf import float32_copy

NAME = r"\A(files/[0-9a-f]{64}|derived/[0-9a-f]{32}\.float32)\Z"
"""The path of a file of weights within the cache."""
_USERS = "users"
"""The folder in the cache with a file for each state folder that uses it, which holds that folder's path."""


def note_user(folder: Path) -> None:
    """Let other nodes find a state folder whose run needs files of the cache."""
    path = os.fsencode(folder.resolve())
    note = cache_home() / _USERS / hashlib.sha256(path).hexdigest()[:32]
    with contextlib.suppress(OSError), new_file(note) as temporary:  # Nothing is removed from a read-only cache.
        temporary.write_bytes(path)


def user_folders() -> list[Path]:
    """Return the state folders that may use the cache. Up to 0.10.0, nodes left no note, so all default ones count."""
    folders: list[Path] = []
    with contextlib.suppress(OSError, AtollError):
        folders += state_home().iterdir()
    for note in (cache_home() / _USERS).glob("[0-9a-f]*"):
        with contextlib.suppress(OSError):
            folders.append(Path(os.fsdecode(note.read_bytes())))
    return folders


def weights_of(manifest: Manifest, *, with_hub: bool = False) -> set[str]:
    """Return the :data:`NAME` of each of a run's files of weights, as far as the cache has their listings."""
    paths = set()
    for chain in (manifest, *manifest.chains):
        try:
            model = read_model_table(chain.model)
        except AtollError:  # No node of this version has downloaded such a model.
            continue
        for pin in model.pins().values():
            if pin.part not in ("initial", "weights") or not (with_hub or pin.repository is None):
                continue
            with contextlib.suppress(OSError, AtollError):
                paths |= {stored(file.sha256) for file in listing(pin)}
            if pin.part == "weights" and isinstance(model, HFModelConfig):
                with contextlib.suppress(PackageNotFoundError):  # Without transformers, nobody has made that copy.
                    paths.add(float32_copy(model))
    return {path.relative_to(cache_home()).as_posix() for path in paths}


def remove_weights(names: Collection[str], needed: Collection[str]) -> tuple[str, ...]:
    """Remove the files that are not ``needed``, and return the names of those that are still there."""
    for name in set(names) - set(needed):
        path = cache_home() / name
        with contextlib.suppress(OSError):
            for copy in (cache_home() / "models").glob("*/*.safetensors"):
                if _stands_for(copy, path):
                    copy.unlink()
            path.unlink()
    return tuple(name for name in names if (cache_home() / name).exists())


def _stands_for(entry: Path, original: Path) -> bool:
    """Return whether :func:`.files.folder_of` has made ``entry`` from ``original``. It copies if it cannot link."""
    if not entry.exists() or entry.stat().st_size != original.stat().st_size:
        return False
    if entry.is_symlink():
        return entry.samefile(original) and not original.is_symlink()
    with entry.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == original.name
