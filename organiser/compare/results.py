"""Stores finished runs in ``results.jsonl``, one per line, so that an interrupted comparison can resume."""

import contextlib
import importlib.metadata
import json
import os
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from blake3 import blake3

import atoll
from atoll.protocol.base.errors import ResourceError, StateError
from atoll.protocol.base.filesystem import check_visible, sync_file
from atoll.protocol.base.state_folder import folder_error

FILE = "results.jsonl"


@cache
def code_version() -> str:
    """Return a hash of atoll's source files and of the versions of the libraries that a result depends on."""
    root = Path(atoll.__file__).parent
    total = blake3(" ".join(map(importlib.metadata.version, ("torch", "numpy", "hivemind"))).encode())
    for path in sorted(root.rglob("*.py", recurse_symlinks=True)):
        total.update(f"{path.relative_to(root)}\n".encode() + path.read_bytes())
    return total.hexdigest()[:16]


@cache
def commit() -> str:
    """Return the git commit of this source tree, with ``+`` if files were modified. Empty outside a checkout."""
    root = Path(__file__).resolve().parent

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(root), *arguments]
        return subprocess.run(
            command, capture_output=True, encoding="utf-8", errors="replace", timeout=10, check=True
        ).stdout.strip()

    try:
        git("ls-files", "--error-unmatch", Path(__file__).name)  # Fails if installed in another repository.
        return git("rev-parse", "--short=12", "HEAD") + ("+" if git("status", "--porcelain", "-uno", ".") else "")
    except OSError, subprocess.SubprocessError:
        return ""


@contextlib.contextmanager
def writing(folder: Path) -> Iterator[None]:
    """Turn an :class:`OSError` from writing to ``folder`` into an error that mentions ``--out``."""
    try:
        yield
    except OSError as error:
        fault = folder_error(folder, error)
        raise type(fault)(str(fault).replace("--state", "--out").replace("state folder", "folder")) from error


def _is_cut_off(line: bytes) -> bool:
    """Return whether a line is what an interrupted :meth:`Results.add` leaves. A power cut can leave zeros."""
    start = b'{"key": "'
    return line.startswith(b"\0") or start.startswith(line.rstrip(b"\0 \r\n")[: len(start)])


class Results:
    """The finished runs in ``folder``. Each is appended on its own, so an interruption loses only unfinished runs.

    Raises:
        StateError: The file cannot be read, or a line is neither a result nor the unfinished last one.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / FILE
        self.found: dict[str, dict[str, Any]] = {}
        """The records by key. If a key occurs twice, the later record wins."""
        self.cut: int | None = None
        """The file offset of the last line if that line is incomplete, otherwise None."""
        try:
            check_visible(self.path)
            lines = self.path.read_bytes().splitlines(keepends=True) if self.path.exists() else []
        except OSError as error:
            raise StateError(f"cannot read {self.path}: {error.strerror}") from None
        for number, line in enumerate(lines, 1):
            try:
                record = json.loads(line)
                self.found[record["key"]] = record
            except ValueError, KeyError, TypeError:
                if number < len(lines) or not _is_cut_off(line):
                    raise StateError(
                        f"line {number} of {self.path} is not a result; remove it, or choose another folder with --out"
                    ) from None
                self.cut = sum(map(len, lines[:-1]))  # That run will be repeated.

    def get(self, key: str) -> dict[str, Any] | None:
        return self.found.get(key)

    def add(self, record: dict[str, Any]) -> None:
        """Append a finished run and sync the file.

        Raises:
            ResourceError: The file cannot be written.
        """
        try:
            with self.path.open("ab") as file:
                if self.cut is not None:
                    file.truncate(self.cut)
                    self.cut = None
                elif file.tell() and not self._ends_well():
                    file.write(b"\n")
                file.write(json.dumps(record, allow_nan=False).encode() + b"\n")
                file.flush()
                sync_file(file.fileno())
        except OSError as error:
            raise ResourceError(f"cannot write {self.path}: {error.strerror}") from None
        self.found[record["key"]] = record

    def _ends_well(self) -> bool:
        with self.path.open("rb") as file:
            file.seek(-1, os.SEEK_END)
            return file.read(1) == b"\n"
