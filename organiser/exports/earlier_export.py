"""Clears a folder for a new export. Only files that an earlier export wrote, and nobody changed, are deleted."""

import contextlib
import os
from pathlib import Path

import msgspec
from blake3 import blake3

from atoll.protocol.base.filesystem import unused_path

MAX_RECORD = 1 << 26


class _Record(msgspec.Struct):
    """What an export's record says about its files."""

    run: str
    files: list[str]
    blake3: dict[str, str] = {}
    """The result of :func:`file_hashes`. Exports of 0.6.0 and before lack it."""


def file_hashes(folder: Path) -> dict[str, str]:
    """Return the BLAKE3 hash of each file below ``folder``, by its relative path."""
    return {path.relative_to(folder).as_posix(): _hash(path) for path in sorted(folder.rglob("*")) if path.is_file()}


def clear_for_export(record_file: Path, new_hashes: dict[str, str]) -> list[str]:
    """Free the names of the earlier and the new export, and return warnings.

    What the user has changed or added under these names moves to a new subfolder. It cannot stay: an edited
    ``adapter_config.json`` would make transformers load a merged model as an adapter.

    Args:
        record_file: Where the folder has the record of its export. It need not exist.
        new_hashes: The :func:`file_hashes` of the new export.
    """
    folder, record = record_file.parent, _read(record_file)
    old_hashes = {} if record is None else record.blake3
    names = {name.partition("/")[0] for name in new_hashes}
    if record is None:
        names.add(record_file.name)
    else:
        names = names.union(record.files) - {record_file.name}

    def is_replaceable(path: Path) -> bool:
        name = path.relative_to(folder).as_posix()
        return _hash(path) in (old_hashes.get(name), new_hashes.get(name))

    def prune(path: Path) -> None:
        if path.is_symlink():
            return
        if path.is_dir():
            for child in list(path.iterdir()):
                prune(child)
            with contextlib.suppress(OSError):  # It still holds a file of the user.
                path.rmdir()
        elif path.is_file() and is_replaceable(path):
            path.unlink()

    in_the_way = sorted(names.intersection(os.listdir(folder)))
    for name in in_the_way:
        prune(folder / name)
    left = [name for name in in_the_way if os.path.lexists(folder / name)]
    if not left:
        return []
    kept = unused_path(folder / "kept")
    kept.mkdir()
    for name in left:
        (folder / name).rename(kept / name)
    return [f"moved {', '.join(left)} to {kept}, which may hold your changes; delete that folder if you do not need it"]


def _read(path: Path) -> _Record | None:
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(MAX_RECORD), type=_Record)
    except FileNotFoundError, ValueError, RecursionError, msgspec.DecodeError:
        return None


def _hash(path: Path) -> str:
    hasher = blake3()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            hasher.update(block)
    return hasher.hexdigest()
