"""Finds what an owner has signed with ``atoll host --after`` before, since followers may be in any of those runs."""

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import StateError
from atoll.protocol.base.state_folder import state_home
from atoll.protocol.wire.succession import FILE, Succession

LOG_FILE = "successions"
"""Has a line for each signed succession. It outlasts the folder of a run that was started by mistake."""
_MAX_BYTES = 1 << 24


@dataclass(frozen=True)
class SignedRuns:
    """The successions that lead to one run or from it, directly or through other runs."""

    successions: tuple[Succession, ...]

    @classmethod
    def find(cls, run: bytes, owner: str, folders: Iterable[Path]) -> SignedRuns:
        """Look in the servers' ``folders``, in those beside them, and in the state home."""
        found = dict.fromkeys(succession for file in _files(folders) for succession in _read(file))
        others = [succession for succession in found if succession.is_signed_by(owner)]
        runs = {run}
        related: list[Succession] = []
        while linked := [other for other in others if runs & {other.run, *other.earlier}]:
            related += linked
            others = [other for other in others if other not in linked]
            for succession in linked:
                runs |= {succession.run, *succession.earlier}
        return cls(tuple(related))

    @property
    def runs(self) -> tuple[bytes, ...]:
        return tuple(dict.fromkeys(run for signed in self.successions for run in (*signed.earlier, signed.run)))

    def is_replaced(self, run: bytes) -> bool:
        """Return whether followers may have left ``run``, to which they then never return."""
        return any(run in succession.earlier for succession in self.successions)


def note_succession(succession: Succession, earlier_folder: Path) -> None:
    """Log it in the earlier run's folder, which may move to another machine, and in the state home."""
    is_noted = False
    for folder in (earlier_folder, *_homes()):
        with contextlib.suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            with (folder / LOG_FILE).open("a", encoding="utf-8") as log:
                log.write(f"\n{succession.to_text()}")  # The line before may have been cut short.
            is_noted = True
    if not is_noted:
        print_warning(f"{earlier_folder} cannot be written; to replace the new run later, give its folder to --after")


def _homes() -> list[Path]:
    try:
        return [state_home()]
    except StateError:
        return []


def _files(folders: Iterable[Path]) -> Iterator[Path]:
    """Version 0.10.0 kept no log, so the servers' own files count too."""
    folders = [folder.resolve() for folder in folders]
    yield from (folder / LOG_FILE for folder in (*folders, *_homes()))
    yield from (folder / FILE for folder in folders)
    for parent in dict.fromkeys([*(folder.parent for folder in folders), *_homes()]):
        with contextlib.suppress(OSError):
            yield from (neighbour / FILE for neighbour in sorted(parent.iterdir()))


def _read(file: Path) -> list[Succession]:
    try:
        if not file.is_file():
            return []
        with file.open("rb") as stream:
            lines = stream.read(_MAX_BYTES).decode("utf-8-sig", "replace").splitlines()
    except OSError:
        return []
    return [succession for succession in map(Succession.from_text, lines) if succession is not None]
