"""Writes the files of a service without losing what a user has changed in them.

Each file ends with the checksum of what atoll wrote. That shows whether it has been edited, and from which text.
"""

import hashlib
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from atoll.node.hub.access import noted_digest
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.filesystem import folder_digest, set_aside

CHECKSUM = b"# atoll notices edits by this checksum: "


class Service(NamedTuple):
    """The main file of a service, and the shell commands that start it and show its output."""

    file: Path
    start: str
    logs: str
    is_written: bool = True
    """False if the file was left alone, because the user has edited it."""

    @property
    def outcome(self) -> str:
        """What has happened to the file, as a sentence."""
        return f"Wrote {self.file}." if self.is_written else f"Left {self.file} as you have edited it."


def write_editable(file: Path, text: str, *, is_private: bool = False) -> bool:
    """Write a file, and return False if it was left alone instead. Raises :class:`ResourceError`.

    An edited file stays if atoll has nothing to change in it, and is otherwise renamed. Both cause a warning.

    Args:
        file: Where to write. It is a ``.plist``, or has a format in which ``#`` begins a comment.
        text: Whole lines.
        is_private: Whether nobody else may read the file at any moment, even if they could read the earlier one.
    """
    body = os.fsencode(text)
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        present = file.read_bytes() if file.is_file() else None
        if present is not None and (present == body or _is_unedited(file, present)):  # 0.7.0 wrote no checksum.
            if is_private:
                file.unlink()
        elif present is not None and _checksum_line(file, body).rstrip() in present:
            if is_private:
                file.chmod(0o600)
            print_warning(f"{file} keeps your edits; to discard them, delete it and repeat this command")
            return False
        elif os.path.lexists(file):
            _keep_edits(file)
        replace_file(file, body + _checksum_line(file, body), durable=True, is_private=is_private)
    except OSError as error:
        raise write_error(file, error) from None
    return True


def copy_sources(source: Path, target: Path) -> None:
    """Replace ``target`` with a copy of a package. An edited copy is renamed. Raises :class:`ResourceError`."""
    if target.resolve() == source.resolve():  # This process runs from the copy.
        return
    note = checksum_file(target)
    try:
        if os.path.lexists(target):
            if target.is_dir() and not target.is_symlink() and folder_digest(target) == noted_digest(note):
                shutil.rmtree(target)
            else:
                _keep_edits(target)
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
        replace_file(note, folder_digest(target).encode())
    except OSError as error:
        raise write_error(target, error) from None


def checksum_file(copy: Path) -> Path:
    """Return the file with the checksum of a folder from :func:`copy_sources`."""
    return copy.with_name(f"{copy.name}.checksum")


def _checksum_line(file: Path, body: bytes) -> bytes:
    comment = CHECKSUM + hashlib.sha256(body).hexdigest()[:16].encode()
    return b"<!-- %s -->\n" % comment if file.suffix == ".plist" else comment + b"\n"


def _is_unedited(file: Path, content: bytes) -> bool:
    body = b"".join(content.splitlines(keepends=True)[:-1])
    return content == body + _checksum_line(file, body)


def _keep_edits(path: Path) -> None:
    print_warning(f"{set_aside(path)}; if you have edited it, repeat your edits in the new {path.name}")


def write_error(path: Path, error: OSError) -> ResourceError:
    """Return the error for a file of a service that cannot be written."""
    return ResourceError(f"cannot write {path}: {error.strerror or error}; check that folder and its free space")
