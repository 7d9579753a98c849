"""The private links and the keys of the runs that this user hosts here, which the organiser's commands then find.

The page itself cannot spare its own machine the link, because a tunnel brings every visitor from there.
"""

import contextlib
import hashlib
import os
from collections.abc import Sequence
from pathlib import Path

from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.file_lock import is_locked
from atoll.protocol.base.state_folder import LOCK_FILE, state_home
from atoll.protocol.wire.address import RunAddress, read_address

from .link_files import LinkFiles

KEY_FILE = Path("owner.key")


def note_folder(folder: Path) -> None:
    """Let this user's commands find a server's folder, wherever ``--state`` has put it."""
    with contextlib.suppress(OSError, AtollError):  # It is noted already, or the commands need the link after all.
        folder = folder.absolute()
        pointer = state_home() / "pages" / f"{hashlib.sha256(bytes(folder)).hexdigest()[:16]}.host"
        pointer.parent.mkdir(parents=True, exist_ok=True)
        pointer.symlink_to(folder)


def noted_folders() -> list[Path]:
    """Return the folders of :func:`note_folder`, as symbolic links. Their servers may have stopped."""
    with contextlib.suppress(OSError, AtollError):
        return sorted(state_home().glob("pages/*.host"))
    return []


def owners_key(given: Path, address: str) -> Path:
    """Let a missing ``owner.key`` mean that of the run at ``address``, so the page's commands work as copied."""
    if given != KEY_FILE or os.path.lexists(given):
        return given
    for folder in noted_folders():
        with contextlib.suppress(OSError, AtollError):  # The command itself reports a wrong address or a missing key.
            hosted = RunAddress.parse(read_address(f"@{folder / 'address'}"))
            if hosted.run_id == RunAddress.parse(address).run_id and (folder / KEY_FILE).is_file():
                return folder.resolve() / KEY_FILE
    return given


def hosted_links(folders: Sequence[Path] = ()) -> list[LinkFiles]:
    """Return the link files of the servers that are running in ``folders`` or in a noted one."""
    return [LinkFiles(folder) for folder in (*folders, *noted_folders()) if is_locked(folder / LOCK_FILE)]
