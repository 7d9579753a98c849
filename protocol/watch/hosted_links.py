"""The private links of the runs that this user hosts here, so that the organiser's own commands need none.

The page itself cannot spare its own machine the link, because a tunnel brings every visitor from there.
"""

import contextlib
import hashlib
from collections.abc import Sequence
from pathlib import Path

from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.file_lock import is_locked
from atoll.protocol.base.state_folder import LOCK_FILE, state_home

from .link_files import LinkFiles


def note_folder(folder: Path) -> None:
    """Let this user's commands find a server's folder, wherever ``--state`` has put it."""
    with contextlib.suppress(OSError, AtollError):  # It is noted already, or the commands need the link after all.
        folder = folder.absolute()
        pointer = state_home() / "pages" / f"{hashlib.sha256(bytes(folder)).hexdigest()[:16]}.host"
        pointer.parent.mkdir(parents=True, exist_ok=True)
        pointer.symlink_to(folder)


def hosted_links(folders: Sequence[Path] = ()) -> list[LinkFiles]:
    """Return the link files of the servers that are running in ``folders`` or in a noted one."""
    with contextlib.suppress(OSError, AtollError):
        folders = [*folders, *state_home().glob("pages/*.host")]
    return [LinkFiles(folder) for folder in folders if is_locked(folder / LOCK_FILE)]
