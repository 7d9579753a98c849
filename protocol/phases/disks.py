"""The folders in which a peer keeps the stores of its phases."""

import contextlib
import shutil
from abc import ABC, abstractmethod
from pathlib import Path, PurePosixPath

from atoll.protocol.base.disk import Disk, FolderDisk
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.rules.manifest import Manifest


def store_folder(chain: Manifest) -> str:
    """Return where a state folder keeps the store of a chain."""
    return str(PurePosixPath(chain.subfolder, "store"))


class Disks(ABC):
    """The subfolders of a state folder, by relative path."""

    path: Path | None = None
    """The state folder, unless it is simulated."""

    def ticket_file(self, run_id: bytes) -> TicketFile:
        return TicketFile(self.path, run_id)

    @abstractmethod
    def open(self, name: str) -> Disk:
        """Open or create a subfolder. The caller closes it."""

    @abstractmethod
    def has(self, name: str) -> bool:
        """Return whether a subfolder exists."""

    @abstractmethod
    def remove(self, name: str) -> None:
        """Remove a subfolder that is not open, as far as that is possible."""


class FolderDisks(Disks):
    """The subfolders of ``path``."""

    def __init__(self, path: Path) -> None:
        self.path = self._path = path

    def open(self, name: str) -> Disk:
        return FolderDisk(self._path / name)

    def has(self, name: str) -> bool:
        return (self._path / name).is_dir()

    def remove(self, name: str) -> None:
        shutil.rmtree(self._path / name, ignore_errors=True)
        with contextlib.suppress(OSError):  # A parent that holds anything else stays.
            for parent in PurePosixPath(name).parents[:-1]:
                (self._path / parent).rmdir()
