"""Writes what volunteers would get of local data as plain files, so that its owner can read and search it."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.private_files import make_private_folder, private_opener
from atoll.protocol.sync.file_list import OnProgress

from .candidates import Candidate
from .formats.documents import format_of
from .formats.rows import arrow_batches
from .formats.streams import Source, compression_of, open_text

_ESCAPE = re.compile(r'\\u[dD][89abAB][0-9a-fA-F]{2}\\u[0-9a-fA-F]{4}|\\u(?!00[01])[0-9a-fA-F]{4}|\\[nt"/\\]')
"""What JSON writes in place of a character that can be read."""


class Saved(NamedTuple):
    folder: Path
    paths: dict[str, Path]
    """The written file for each file of the data, by its name."""
    unsaved: list[str]
    """The names of the files of token ids, and of those on the Hub."""


def check_folder(folder: Path, data_paths: Sequence[Path]) -> None:
    """Raise :class:`UsageError` if the text must not be saved in ``folder``."""
    shown = printable(str(folder))
    if any(folder.resolve().is_relative_to(path.resolve()) for path in data_paths):
        raise UsageError(f"{shown} is within the data, so a run would train on the copies; give --save another folder")
    try:
        is_free = not os.path.lexists(folder) or (folder.is_dir() and not any(folder.iterdir()))
    except OSError as error:
        raise _unwritable(folder, error) from None
    if not is_free:  # A file from an earlier call would look like a part of this data.
        raise UsageError(f"{shown} exists and is no empty folder; remove it, or give --save another folder")


def save_text(files: Sequence[Candidate], folder: Path, on_progress: OnProgress) -> Saved:
    """Write one UTF-8 file for each local file of a selection. Raises :class:`UsageError` or :class:`DataError`."""
    saved = Saved(folder, {}, [])
    total = sum(file.size for file in files if file.path)
    done = 0
    try:
        make_private_folder(folder)
        for file in files:
            if file.path is None or format_of(file.name) == "tokens":
                saved.unsaved.append(file.name)
                continue
            target = folder / _saved_name(file)
            while target.exists():  # The data has both a.txt and a.txt.gz.
                target = target.with_name(f"_{target.name}")
            make_private_folder(target.parent)
            with open(target, "x", encoding="utf-8", errors="replace", newline="", opener=private_opener) as output:
                output.writelines(_texts(Source(file.name, file.path)))
            saved.paths[file.name] = target
            done += file.size
            on_progress(done, total)
    except OSError as error:
        raise _unwritable(folder, error) from None
    return saved


def _unwritable(folder: Path, error: OSError) -> UsageError:
    return UsageError(f"cannot write to {printable(str(folder))} ({error.strerror}); give --save another folder")


def _saved_name(file: Candidate) -> Path:
    name = file.name.rpartition(".")[0] if compression_of(file.name) else file.name
    if format_of(name) not in ("text", "csv"):
        name += ".txt"
    return Path(*("_" if part in ("", "..") else part for part in name.split("/")))  # A sheet may have any name.


def _texts(source: Source) -> Iterator[str]:
    """Yield all that a file holds, including the columns and rows that are not trained."""
    kind = format_of(source.name)
    if kind in ("text", "csv", "json"):
        with open_text(source) as lines:
            yield from map(_unescaped, lines) if kind == "json" else lines
        return
    for batch in arrow_batches(source, None):
        for row in batch.to_pylist():
            yield _unescaped(json.dumps(row, ensure_ascii=False, default=str)) + "\n"


def _unescaped(line: str) -> str:
    """Return JSON with real line breaks and letters, so that a search for "Müller" finds it."""
    return _ESCAPE.sub(lambda escape: json.loads(f'"{escape[0]}"'), line)
