"""What the steps of a server's start share."""

from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from ..folder import HostFolder, Settings
from ..licensing import state_license
from ..options import HostOptions, ServerOptions
from ..room import Room


class CommandLine(Protocol):
    """The terminal and the syntax of atoll's commands, which this package may not import."""

    def say(self, line: str) -> None:
        """Print a line for the organiser."""

    def announce(self, step: str) -> None:
        """Name a long step within :meth:`showing_progress`. On a terminal, the next line replaces it."""

    def showing_progress(self) -> AbstractContextManager[object]:
        """Print progress while data is read within the block."""

    def flag(self, name: str) -> str:
        """Return the flag of a parameter of ``atoll host``, such as ``--set`` for ``settings``."""

    def words(self, command: str, values: Mapping[str, object]) -> list[str]:
        """Return the words that give a command these values, by parameter name."""

    def variables(self, command: str) -> Collection[str]:
        """Return the environment variables that stand for options of a command."""


@dataclass
class Host:
    """A server that is starting."""

    folder: HostFolder
    command_line: CommandLine
    given: HostOptions
    """The options of this call alone."""
    options: ServerOptions
    """The options in force: the given ones over the remembered ones."""
    settings: Settings
    is_new: bool
    """Whether this call puts the run into the folder."""

    @property
    def key_file(self) -> Path:
        """Where the owner's key is, if it is on this machine."""
        return Path(self.options.key or self.folder.path / "owner.key")

    @property
    def room(self) -> Room:
        return Room(self.folder, self.settings, self.options)

    def remember(self) -> None:
        """Store the options in force for the next start."""
        self.settings.options = self.options
        self.folder.save(self.settings)
        state_license(self.folder, self.options.license)
