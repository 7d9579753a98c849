"""Reads a folder or file as raw bytes, for manifests with ``source = "text"``.

Existing run ids depend on exactly which files this module takes, so its rules must not change.
"""

import os
import re
from collections.abc import Collection
from pathlib import Path

from blake3 import blake3

from atoll.protocol.base.errors import DataError, why_unreadable
from atoll.protocol.base.filesystem import check_visible
from atoll.protocol.sync.file_list import hash_range, hub_hint
from atoll.protocol.sync.locations import check_located
from atoll.protocol.wire.identity import Ed25519Signer

from .formats.streams import plain_name
from .holdout import File
from .index import numbered_name

_JUNK = re.compile(r"(^|/)(thumbs\.db|ehthumbs\.db|desktop\.ini|icon\r|~\$[^/]*|(__macosx|__pycache__)/.*)$|~$", re.I)
_ABOUT = re.compile(r"(readme([._-][a-z]{2})?|licen[cs]e|copying|citation)(\.(md|txt|rst|cff|html))?")

PROBE = 8192
"""A file is binary if it has a NUL among this many bytes at its start."""
KEY_SIZES = (68, 100)
"""The sizes in bytes of an identity file in libp2p's current and older format."""


def read(path: Path) -> list[File]:
    """Return the text files under ``path``, or ``path`` itself if it is a file. Hidden files and links are left out.

    Raises:
        DataError: ``path`` is missing or unreadable, or holds no text.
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
    """Return the number of bytes that :func:`read` reads. With ``exact``, binary files are not counted."""
    return sum(file.stat().st_size for _, file in _candidates(path)[1] if not (exact and _binary(file)))


def file_list(digests: dict[str, str]) -> bytes:
    """Return the list of names and BLAKE3 digests whose own digest a manifest pins."""
    return "".join(f"{name}\0{digests[name]}\n" for name in sorted(digests)).encode("utf-8", "surrogateescape")


def numbered(names: Collection[str]) -> dict[str, str]:
    """Return the name under which a new run lists each file. The order stays."""
    return {name: numbered_name(number, len(names), ".txt") for number, name in enumerate(sorted(names))}


def matching_list(path: str | None, pinned: str | None) -> bytes | None:
    """Return the file list of the text at ``path`` if its digest is ``pinned``, without holding the text in memory."""
    if path is None:
        return None
    try:
        files = [(name, file) for name, file in _candidates(Path(path))[1] if file.stat().st_size and not _binary(file)]
        digests = {name: hash_range(file, blake3()) for name, file in files}
    except DataError:
        return None
    by_number = {number: digests[name] for name, number in numbered(digests).items()}
    lists = map(file_list, (by_number, digests))  # A stored run lists the names.
    return next((content for content in lists if blake3(content).hexdigest() == pinned), None)


def _binary(file: Path) -> bool:
    try:
        with file.open("rb") as start:
            return b"\0" in start.read(PROBE)
    except OSError:
        return False  # read() reports the error.


def holds(path: Path, file: Path) -> bool:
    """Return whether a text file at ``file`` would be part of the data under ``path``."""
    file, path = Path(os.path.realpath(file)), Path(os.path.realpath(os.path.expanduser(path)))
    if not file.is_relative_to(path):
        return False
    folders = file.relative_to(path).parts[:-1]
    return file == path or not (file.name.startswith(".") or any(map(_left_out, folders)))


def refuse_keys(path: Path) -> None:
    """Raise :class:`DataError` if there is an atoll private key under ``path``.

    The key is not trained on, but everyone who is sent a copy of the folder would have it.
    """
    for _, file in _candidates(path)[1]:
        try:
            if file.stat().st_size not in KEY_SIZES:
                continue
            Ed25519Signer.unmarshal(file.read_bytes())
        except OSError, ValueError:
            continue  # It is not a key, or it is unreadable, which read() reports.
        raise DataError(
            f"{file} is a private key, and lies in the training text, which all nodes need a copy of; move it to "
            "another folder"
        )


def _candidates(path: Path) -> tuple[Path, list[tuple[str, Path]]]:
    check_located(path)
    try:
        path = Path(os.path.expanduser(path))
        check_visible(path)
        if path.is_file():
            return path, [(path.name, path)]
        if path.is_dir():
            return path, [(p.relative_to(path).as_posix(), p) for p in _walk(path)]
    except OSError as error:
        why = why_unreadable(error.filename or path, error)
        raise DataError(f"{why}; give the text's place here with --data") from None
    raise DataError(
        f"there is no folder or file {path}; say where the text is: with --data, or before signing as [data] path"
        + hub_hint(path)
    )


def _refuse(error: OSError) -> None:
    """Fail on a folder that cannot be listed, because the remaining files would be mistaken for all of the data."""
    raise error


def _left_out(folder: str) -> bool:
    # The root of a file system has a lost+found folder, which only the administrator may list.
    return folder.startswith(".") or folder == "lost+found"


def _walk(root: Path) -> list[Path]:
    found: list[Path] = []
    for parent, folders, names in os.walk(root, onerror=_refuse):
        folders[:] = sorted(f for f in folders if not _left_out(f))
        paths = (Path(parent, name) for name in sorted(names) if not name.startswith("."))
        found += [p for p in paths if p.is_file() and not p.is_symlink()]
    return found


def is_clutter(name: str, *, descriptions: bool = True) -> str | None:
    """Return why a file with this name is not data, or None. ``descriptions`` includes READMEs and licences."""
    if _JUNK.search(name):
        return "created by the operating system or an editor"
    return "describes the data" if descriptions and _ABOUT.fullmatch(plain_name(name)) else None
