"""Finds the nodes of this machine, for the commands that are given no state folder."""

from pathlib import Path

from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.state_folder import state_home


def local_nodes() -> list[Path]:
    """Return the default state folders in which a node has run. Raises :class:`OSError` if one is unreadable."""
    return [folder for folder in sorted(state_home().glob("[0-9a-f]" * 12)) if (folder / EVENT_FILE).exists()]
