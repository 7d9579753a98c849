"""Clears a node's state folder for the next run. What belongs to the machine stays: identity, pause and traffic."""

from __future__ import annotations

import contextlib
import re
import shutil
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.state_folder import StateFolder, folder_error

from ..owner_limits import PAUSE_FILE, TRAFFIC_FILE, stored_traffic

PREVIOUS_EVENTS = "events.previous.jsonl"
_OF_THE_RUN = re.compile(
    r"""store | stage | stage-\d+ | phase-\d+-[0-9a-f]+ | phases/records | phases/bases-\d+ | optimizer\.state
    | checkpoints/step-\d+\.(safetensors|json) | contributions/\d[^/]* | downloads/[0-9a-f]{16}[^/]*
    | data/(shards|index|cursor|recipe|paths|shared|worker\.log|fetcher\.log)
    | manifest\.toml | peers | tickets-[0-9a-f]{12} | audits/records | proofs/[^/]+\.proof
    | (about|alerts|attendance|credits|names)\.json | planned-traffic | history\.sqlite(-wal|-shm|-journal)?
    | monitor\.log | events\.jsonl\.1""",
    re.VERBOSE,
)
"""The paths that a node writes for one run. The folder may also hold files of the user, which must stay."""
_SUBFOLDERS = ("phases", "checkpoints", "contributions", "downloads", "data", "audits", "proofs")


def hand_over(old: Path, new: Path) -> None:
    """Remove the files of the run in ``old``, and move the rest to ``new``, which may be the same folder.

    After an interruption, it can be called again.

    Raises:
        AtollError: Another process uses the folder, or it cannot be written.
    """
    if not old.exists():
        return
    try:
        with StateFolder(old):
            for folder in (old, *old.glob("node-[0-9]*/")):
                _clear(folder)
            if not new.exists():
                old.rename(new)
            elif new != old:
                _carry_limits(old, new)
    except OSError as error:
        raise folder_error(old, error) from None


def _clear(folder: Path) -> None:
    paths = [*folder.iterdir(), *(path for name in _SUBFOLDERS for path in folder.glob(f"{name}/*"))]
    for path in paths:
        if _OF_THE_RUN.fullmatch(path.relative_to(folder).as_posix()):
            _remove(path)
    for name in _SUBFOLDERS:
        with contextlib.suppress(OSError):  # It is missing, or holds something else.
            (folder / name).rmdir()
    # The next run must not inherit a lowest loss or a phase from the log. `atoll pause` needs the file to exist.
    events = folder / EVENT_FILE
    if events.exists() and events.stat().st_size:
        events.replace(folder / PREVIOUS_EVENTS)
    events.touch()


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


def _carry_limits(old: Path, new: Path) -> None:
    """Move the pause and the traffic to a folder with which the volunteer has already joined the next run by hand."""
    if (old / PAUSE_FILE).exists():
        (old / PAUSE_FILE).replace(new / PAUSE_FILE)
    months: dict[str, int] = {}
    for folder in (old, new):
        for month, used in stored_traffic(folder).items():
            months[month] = months.get(month, 0) + used
    replace_file(new / TRAFFIC_FILE, "".join(f"{month} {used}\n" for month, used in sorted(months.items())).encode())
    (old / TRAFFIC_FILE).unlink(missing_ok=True)
