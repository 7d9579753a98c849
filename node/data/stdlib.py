"""Reads the source files of Python's standard library, which is real text that every node already has.

Tests, installed packages and generated build settings are left out. So are the tables under ``encodings``, which
nearly duplicate each other and would make the validation set too easy.
"""

import os
import sysconfig
from pathlib import Path

from atoll.protocol.base.errors import DataError

from .holdout import File

SKIPPED_FOLDERS = frozenset(
    {"test", "tests", "idle_test", "encodings", "site-packages", "dist-packages", "lib-dynload", "__pycache__"}
)


def folder() -> Path:
    """Return the folder of the running Python's standard library."""
    return Path(sysconfig.get_path("stdlib"))


def _refuse(error: OSError) -> None:
    raise DataError(f"cannot read {error.filename}: {error.strerror}; it is part of the training data")


def read() -> list[File]:
    """Return every source file, or raise :class:`DataError` if this Python was installed without them."""
    root = folder()
    files: list[File] = []
    for parent, folders, names in os.walk(root, onerror=_refuse):
        folders[:] = sorted(f for f in folders if f not in SKIPPED_FOLDERS and not f.startswith("config-"))
        for name in sorted(names):
            path = Path(parent, name)
            # Links and generated settings differ between builds of the same Python version.
            if not name.endswith(".py") or name.startswith("_sysconfigdata") or path.is_symlink():
                continue
            try:
                files.append(File(path.relative_to(root).as_posix(), path.read_bytes()))
            except OSError as error:
                raise DataError(f"cannot read {path}: {error.strerror}; it is part of the training data") from None
    if not files:
        raise DataError(
            f"this Python has no library sources under {root}; use a Python that is installed with its .py files, "
            'or a run with [data] source = "text"'
        )
    return files
