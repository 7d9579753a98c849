"""Clears a node's state folder for the next run. What belongs to the machine stays: identity, pause and traffic."""

import contextlib
import os
import re
import shutil
from pathlib import Path

import msgspec

from atoll.node.data.cache import is_shard_name
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.file_lock import is_locked
from atoll.protocol.base.state_folder import LOCK_FILE, StateFolder, folder_error
from atoll.protocol.rules.manifest import Manifest

from ..owner_limits import PAUSE_FILE, TRAFFIC_FILE, stored_traffic
from ..session import MANIFEST_FILE

PREVIOUS_EVENTS = "events.previous.jsonl"
_RUN_FILES = re.compile(
    r"""stage | phases/records | optimizer\.state | contributions/\d{12}-[0-9a-f]{16}-\w+\.kept
    | downloads/([0-9a-f]{40}|[0-9a-f]{64})(\.part)? | data/(index|cursor|recipe|paths|shared|worker\.log|fetcher\.log)
    | peers | tickets-[0-9a-f]{12} | audits/(records|findings) | proofs/[^/]+\.proof
    | (about|alerts|attendance|credits|names)\.json | planned-traffic | history\.sqlite(-wal|-shm|-journal)?
    | monitor\.log | events\.jsonl\.1""",
    re.VERBOSE,
)
"""The files that a node writes for one run. With ``--state .``, the user's files lie among them, and must stay."""
_RUN_FOLDERS = re.compile(r"store|phase-\d+-[0-9a-f]{8,}|phases/bases-\d+")
_STAGE_FOLDER = re.compile(r"stage-\d+")
_EXPORT = re.compile(r"step-\d{8,}\.json")
_SUBFOLDERS = ("phases", "checkpoints", "contributions", "downloads", "data/shards", "data", "audits", "proofs")
"""An inner one comes first, so that both go if they are empty."""


class _Export(msgspec.Struct):
    run: str


def hand_over(old: Path, new: Path, run: str) -> None:
    """Remove the files of ``run``, a hex id, from ``old``, and move the rest to ``new``, which may be the same folder.

    After an interruption, it can be called again.

    Raises:
        AtollError: Another process uses the folder, or it cannot be written.
    """
    if not old.exists():
        return
    try:
        with StateFolder(old):
            for folder in (old, *_further_nodes(old, run)):
                _clear(folder, run)
            if not new.exists():
                old.rename(new)
            elif new != old:
                _carry_limits(old, new)
    except OSError as error:
        raise folder_error(old, error) from None


def _further_nodes(box: Path, run: str) -> list[Path]:
    """Return the folders of a box's other nodes. The user may have given such a name to a node of its own."""
    folders = []
    for folder in box.glob("node-[0-9]*"):
        with contextlib.suppress(AtollError):  # It has no manifest that this version can read.
            if Manifest.load(folder / MANIFEST_FILE).run_id.hex() == run and not is_locked(folder / LOCK_FILE):
                folders.append(folder)
    return folders


def _clear(folder: Path, run: str) -> None:
    paths = [*folder.iterdir(), *(path for name in _SUBFOLDERS for path in folder.glob(f"{name}/*"))]
    for path in paths:
        if _is_of_a_run(path, path.relative_to(folder).as_posix()):
            _remove(path)
    _remove_exports(folder / "checkpoints", run)
    for name in _SUBFOLDERS:
        with contextlib.suppress(OSError):  # It is missing, or holds something else.
            (folder / name).rmdir()
    # The next run must not inherit a lowest loss or a phase from the log. `atoll pause` needs the file to exist.
    events = folder / EVENT_FILE
    if events.exists() and events.stat().st_size:
        events.replace(folder / PREVIOUS_EVENTS)
    events.touch()
    (folder / MANIFEST_FILE).unlink(missing_ok=True)  # It goes last, because it identifies the folder of a box's node.


def _is_of_a_run(path: Path, name: str) -> bool:
    """Return whether a node has written ``path``, which has this ``name`` within its state folder."""
    if os.path.isdir(path):
        if _STAGE_FOLDER.fullmatch(name):
            return os.path.isdir(path / "store")
        return _RUN_FOLDERS.fullmatch(name) is not None
    if name.startswith("data/shards/"):
        return is_shard_name(path.name)
    return _RUN_FILES.fullmatch(name) is not None


def _remove_exports(folder: Path, run: str) -> None:
    """Remove the checkpoints of ``run``. Those of another run or another trainer can have the same names."""
    for file in folder.glob("step-*.json"):
        try:
            is_ours = _EXPORT.fullmatch(file.name) and msgspec.json.decode(file.read_bytes(), type=_Export).run == run
        except OSError, ValueError, RecursionError, msgspec.DecodeError:
            continue
        if is_ours:
            file.with_suffix(".safetensors").unlink(missing_ok=True)
            file.unlink()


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
