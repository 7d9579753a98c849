"""Any folder or file of text, as bytes."""

from __future__ import annotations

import os
from pathlib import Path

from atoll.protocol.base.errors import DataError, why_unreadable
from atoll.protocol.wire.identity import Ed25519Signer

from .holdout import File

PROBE = 8192
"""Bytes at a file's start in which a NUL says that it is no text."""
KEY_SIZES = (68, 100)
"""Bytes of an identity file, in libp2p's form of today and the one of before."""


def read(path: Path) -> list[File]:
    """The text files under ``path`` (hidden ones and links left out), or the one file that it is.

    Raises :class:`DataError` when it is missing, unreadable or holds no text.
    """
    path, candidates = _candidates(path)
    files: list[File] = []
    for name, file in candidates:
        try:
            data = file.read_bytes()
        except OSError as error:
            raise DataError(f"cannot read {file}: {error.strerror}") from None
        if data and b"\0" not in data[:PROBE]:
            files.append(File(name, data))
    if not files:
        raise DataError(f"no text in {path}: {len(candidates)} files, all of them empty or binary")
    return files


def size(path: Path, exact: bool = False) -> int:
    """Bytes that :func:`read` will read, found without reading them; exact: and keep. Raises as that does."""
    return sum(file.stat().st_size for _, file in _candidates(path)[1] if not (exact and _binary(file)))


def _binary(file: Path) -> bool:
    try:
        with file.open("rb") as start:
            return b"\0" in start.read(PROBE)
    except OSError:
        return False  # :func:`read` says why it cannot be read


def holds(path: Path, file: Path) -> bool:
    """Whether :func:`read` would take ``file`` for a part of the text under ``path``, if it is there and no binary."""
    file, path = Path(os.path.realpath(file)), Path(os.path.realpath(os.path.expanduser(path)))
    if not file.is_relative_to(path):
        return False
    folders = file.relative_to(path).parts[:-1]
    return file == path or not (file.name.startswith(".") or any(map(_left_out, folders)))


def refuse_keys(path: Path) -> None:
    """Raise :class:`DataError` if a private key of atoll lies in the text: all who get a copy would have it, also where
    it is binary enough to be left out."""
    for _, file in _candidates(path)[1]:
        try:
            if file.stat().st_size not in KEY_SIZES:
                continue
            Ed25519Signer.unmarshal(file.read_bytes())
        except (OSError, ValueError):
            continue  # no key, or :func:`read` says why it cannot be read
        raise DataError(
            f"{file} is a private key, and lies in the training text, which all nodes need a copy of; move it to "
            "another folder"
        )


def _candidates(path: Path) -> tuple[Path, list[tuple[str, Path]]]:
    try:
        path = Path(os.path.expanduser(path))
        if path.is_file():
            return path, [(path.name, path)]
        if path.is_dir():
            return path, [(p.relative_to(path).as_posix(), p) for p in _walk(path)]
    except OSError as error:
        why = why_unreadable(error.filename or path, error)
        raise DataError(f"{why}; give the text's place here with --data") from None
    raise DataError(
        f"there is no folder or file {path}; say where the text is: with --data, or before signing as [data] path"
    )


def _refuse(error: OSError) -> None:
    """What may not be listed is not left out: the rest would pass for the whole, and be pinned, or differ from it."""
    raise error


def _left_out(folder: str) -> bool:
    # Each disk has a lost+found, which only its administrator may list.
    return folder.startswith(".") or folder == "lost+found"


def _walk(root: Path) -> list[Path]:
    found: list[Path] = []
    for parent, folders, names in os.walk(root, onerror=_refuse):
        folders[:] = sorted(f for f in folders if not _left_out(f))
        paths = (Path(parent, name) for name in sorted(names) if not name.startswith("."))
        found += [p for p in paths if p.is_file() and not p.is_symlink()]
    return found
