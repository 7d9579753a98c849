"""What every converter returns and raises, and the limit on how far a file may expand."""

import zipfile
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from atoll.protocol.base.units import several

MAX_UNPACKED = 256_000_000
"""The most bytes to which a workbook, a document or a PDF may expand, without its pictures."""
MIN_CHANGE = 12
"""The change of a colour channel, out of 255, that can be seen. Text in #f8f8f8 on white cannot."""
_OCR = "if its pages are pictures, recognise their text with an OCR program"
_COMPOUND_FILE = b"\xd0\xcf\x11\xe0"
"""Starts the files of Office 97, and newer ones that have a password."""


class Unreadable(Exception):
    """A file cannot be converted. The text is the cause and the fix, without the file's name."""


@dataclass
class Output:
    """The result of a converter. ``losses`` is complete only when all parts have been read."""

    parts: dict[str, Iterable[str]] = field(default_factory=dict)
    """The text of each sheet by its name. A file without sheets has the one part ""."""
    losses: list[str] = field(default_factory=list)
    """How the result differs from what the user sees in the original."""
    labels: dict[str, int] = field(default_factory=dict)
    """How many of the messages that are used have each label of Gmail. The label "" counts them all."""
    linked: list[Path] = field(default_factory=list)
    """The other files on which the result depends, whether or not they exist: the style sheets of a page."""


def unseen_text(characters: int) -> list[str]:
    """Return the loss for text that cannot be seen, if there is any."""
    return [f"left out {several(characters, 'character')} that cannot be seen"] if characters else []


def check_size(size: int) -> None:
    """Raise :class:`Unreadable` if ``size`` bytes are above :data:`MAX_UNPACKED`."""
    if size > MAX_UNPACKED:
        raise Unreadable(f"it expands to more than {MAX_UNPACKED // 1_000_000} MB; divide it into smaller files")


def read_whole(path: Path) -> bytes:
    """Return the content of a file that is no archive. Raises :class:`Unreadable` if it is too large."""
    check_size(path.stat().st_size)
    return path.read_bytes()


def text_output(text: str, losses: list[str], advice: str = _OCR) -> Output:
    """Return the result for a document. Raises :class:`Unreadable` with ``advice`` if it has no text."""
    if not text.strip():
        raise Unreadable(f"it has no text; {advice}")
    check_size(len(text))
    return Output({"": [text, "\n"]}, losses)


def open_office_file(path: Path) -> zipfile.ZipFile:
    """Open the archive that a workbook or a Word document is. Raises :class:`Unreadable`."""
    with path.open("rb") as file:
        if file.read(len(_COMPOUND_FILE)) == _COMPOUND_FILE:
            raise Unreadable(
                f"it is encrypted, or in the format of Office 97; save it as {path.suffix} without a password"
            )
    archive = zipfile.ZipFile(path)
    try:
        # zipfile never returns more than the size that an entry states.
        check_size(sum(entry.file_size for entry in archive.infolist() if not _is_media(entry.filename)))
    except Unreadable:
        archive.close()
        raise
    return archive


def _is_media(name: str) -> bool:
    is_in_folder = "/media/" in name or "/embeddings/" in name or name.startswith(("Pictures/", "Media/"))
    return is_in_folder and not name.endswith((".xml", ".rels"))
