"""A file that may be part of the data, and the choice among such files."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from atoll.node.data.formats.report import Report
from atoll.node.data.formats.streams import Source
from atoll.protocol.base.printable import printable

from .layout import Split

LISTED = 5
"""The most files that one message names."""


class PreparedPiece(msgspec.Struct, frozen=True, array_like=True):
    """A piece of a prepared file, and what an index needs to know of it without reading it."""

    size: int
    digest: str
    content_size: int
    """Its bytes without compression."""
    text_size: int
    """About the bytes of its text, without those of JSON."""
    rows: int


class Prepared(msgspec.Struct, frozen=True):
    """What is trained of a local file (:mod:`..preparation`). It has no pieces if that is nothing."""

    location: str
    suffix: str
    column: str
    pieces: list[PreparedPiece]
    documents: int
    broken: int
    secrets: int
    guessed_encoding: str | None
    report: Report
    unusual_keys: list[str]
    """The keys of its original's messages that only some chat templates read."""

    @property
    def path(self) -> Path:
        return Path(self.location)

    @property
    def size(self) -> int:
        return sum(piece.size for piece in self.pieces)

    @property
    def source(self) -> Source:
        return Source(f"prepared{self.suffix}", self.path)


@dataclass
class Candidate:
    """A file that may be part of the data.

    Attributes:
        name: The portable name of the file within the data set.
        size: The size in bytes.
        path: The local path, or None for a file on the Hub.
        digest: The hash that the Hub lists for the file.
        is_named: Whether the user named this very file, as opposed to its folder.
        split: What the file is used for. It is None until that is decided.
        column: The key of the text column, or None if the file has not been looked into.
        root: The path that the user has named, under which the file was found.
        nearest_root: The innermost of the named folders that hold the file.
        original: The workbook, document or export of which ``path`` is the plain form.
        label: The path in which the name of a split is looked for, if that is not ``name``.
        is_titled: Whether its path names no split, whatever words it has.
        is_secret: Whether it plainly holds a key, a token or passwords.
        losses: How the plain form differs from what the user sees in the original.
        prepared: What is trained of it. A file on the Hub, or of a stored run, is read as it is.
    """

    name: str
    size: int
    path: Path | None = None
    digest: str = ""
    is_named: bool = False
    split: Split | None = None
    column: str | None = None
    root: str = ""
    original: Path | None = None
    label: str = ""
    is_titled: bool = False
    is_secret: bool = False
    nearest_root: str = ""
    losses: Sequence[str] = ()
    prepared: Prepared | None = None

    @property
    def trained_path(self) -> Path | None:
        """The local file that an index pins."""
        return self.prepared.path if self.prepared else self.path

    @property
    def found_at(self) -> Path | None:
        """The user's own file, or None for a file on the Hub."""
        return self.original or self.path

    @property
    def within(self) -> str:
        """The file's path in the folder or the Hub data set in which it was found."""
        return self.name if self.found_at is None else self.found_at.relative_to(self.root).as_posix()


@dataclass
class Selection:
    """The files to use, training files first, and the reason for each skipped file by its name."""

    files: list[Candidate] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    """What the user should know about how the card was read."""
    warnings: list[str] = field(default_factory=list)
    found: dict[str, Candidate] = field(default_factory=dict)
    """The used and the skipped files by name. The plain forms of a file stand in its place."""
    held_out: set[str] = field(default_factory=set)
    """The names of the training files that are held out whole."""

    @property
    def size(self) -> int:
        """The bytes of the files to use."""
        return sum(file.size for file in self.files)

    def use_of(self, file: Candidate) -> Split | None:
        """Return what a file is really used for, which is validation if all of it is held out."""
        return "validation" if file.name in self.held_out else file.split

    def used_for(self, split: str) -> list[Candidate]:
        return [file for file in self.files if self.use_of(file) == split]

    def counts(self) -> str:
        """Return a line with the number of files that are trained on, validated on and left out."""
        trained = len(self.used_for("train"))
        return (
            f"files: {trained:,} trained, {len(self.files) - trained:,} for validation, {len(self.skipped):,} left out"
        )

    def skip(self, reason_for: Callable[[Candidate], str | None]) -> None:
        """Leave out the files for which there is a reason."""
        self.skipped |= {file.name: reason for file in self.files if (reason := reason_for(file))}
        self.files = [file for file in self.files if file.name not in self.skipped]


def listing(items: Sequence[str]) -> str:
    """Return the first few items for a message, and the number of the others."""
    more = f"; and {len(items) - LISTED:,} more" if len(items) > LISTED else ""
    return printable("; ".join(items[:LISTED])) + more
