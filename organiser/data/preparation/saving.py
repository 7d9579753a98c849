"""Copies the files that volunteers would get, so that their owner can read and search them."""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from atoll.node.data.formats.streams import open_bytes
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.private_files import make_private_folder, private_opener
from atoll.protocol.sync.file_list import OnProgress

from ..selecting.candidates import Prepared
from ..selecting.secret_files import MASK

CONTEXT = 40
"""The characters that are shown on each side of a masked place."""


def check_folder(folder: Path, data_paths: Sequence[Path]) -> None:
    """Raise :class:`UsageError` if the files must not be saved in ``folder``."""
    shown = printable(str(folder))
    if any(folder.resolve().is_relative_to(path.resolve()) for path in data_paths):
        raise UsageError(f"{shown} is within the data, so a run would train on the copies; give --save another folder")
    try:
        is_free = not os.path.lexists(folder) or (folder.is_dir() and not any(folder.iterdir()))
    except OSError as error:
        raise _unwritable(folder, error) from None
    if not is_free:  # A file from an earlier call would look like a part of this data.
        raise UsageError(f"{shown} exists and is no empty folder; remove it, or give --save another folder")


def save(files: Mapping[Path, Prepared], folder: Path, on_progress: OnProgress) -> None:
    """Copy each file to its path in ``folder``. A failure leaves none of them, and raises :class:`UsageError`."""
    total = sum(file.size for file in files.values())
    done = 0
    try:
        with contextlib.ExitStack() as undo:
            make_private_folder(folder)
            for target, file in files.items():
                with file.path.open("rb") as content, open(target, "xb", opener=private_opener) as copy:
                    undo.callback(target.unlink)
                    shutil.copyfileobj(content, copy)
                done += file.size
                on_progress(done, total)
            undo.pop_all()
    except OSError as error:
        raise _unwritable(folder, error) from None


def masked_places(file: Prepared | None) -> Iterator[str]:
    """Yield each mask in a file with the text around it. Raises :class:`DataError`."""
    if file is None or not file.secrets:
        return
    with open_bytes(file.source) as content:
        for line in (line.decode().strip() for line in content if MASK.encode() in line):
            for mask in re.finditer(re.escape(MASK), line):
                yield line[max(mask.start() - CONTEXT, 0) : mask.end() + CONTEXT]


def _unwritable(folder: Path, error: OSError) -> UsageError:
    return UsageError(f"cannot write to {printable(str(folder))} ({error.strerror}); give --save another folder")
