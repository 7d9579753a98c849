"""``atoll pause`` and ``atoll resume``: take this machine back from its nodes, and lend it again."""

import contextlib
import time
from pathlib import Path

import typer

from atoll.cli.options.arguments import OptionalAddressArgument, print_json
from atoll.cli.options.option import JsonOption, StateOption
from atoll.node.runtime.joining import joined_state
from atoll.node.runtime.owner_limits import BY_OWNER, PAUSE_FILE
from atoll.protocol.base.errors import StateError, UsageError
from atoll.protocol.base.filesystem import check_visible

CONFIRM_WITHIN = 30.0
"""The seconds for which ``atoll pause`` waits for the nodes to free their GPUs."""
RESUME_WITHIN = 5.0
"""The seconds for which ``atoll resume`` waits for the nodes to notice."""


def pause(address: OptionalAddressArgument = None, state: StateOption = None, json: JsonOption = False) -> int:
    """Pause this machine's nodes, and free their GPUs.

    A node hands in its work, and stays paused until `atoll resume`, even if it is restarted. Without an address or
    --state, this applies to all default state folders.

    Examples:

      atoll pause

      atoll pause --state /var/lib/atoll/node
    """
    return _switch(address, state, json, is_paused=True)


def resume(address: OptionalAddressArgument = None, state: StateOption = None, json: JsonOption = False) -> int:
    """Let paused nodes train again, within their hours and their traffic limit.

    Examples:

      atoll resume
    """
    return _switch(address, state, json, is_paused=False)


def _switch(address: str | None, state: Path | None, json: bool, *, is_paused: bool) -> int:
    from atoll.node.reporting.local_nodes import local_nodes
    from atoll.protocol.base.event_log import EVENT_FILE
    from atoll.protocol.base.state_folder import state_home

    if state is None and address:
        state = joined_state(address)
    try:
        candidates = [state] if state else local_nodes()
        for folder in candidates:
            check_visible(folder / EVENT_FILE)
        folders = [folder for folder in candidates if (folder / EVENT_FILE).exists()]
        loops = [folder for folder in folders if is_paused and _runs_bare_loop(folder)]
        for folder in folders:
            if folder not in loops:
                _set_pause_files(folder, is_paused=is_paused)
    except OSError as error:
        raise StateError(f"cannot use {error.filename}: {error.strerror}; is this the node's user?") from None
    if not folders:
        raise StateError(f"{state or state_home()} holds no node's state; give the node's folder with --state")
    if not is_paused:
        return _report_resumed(folders, json)
    if nodes := [folder for folder in folders if folder not in loops]:
        _report_paused(nodes, json)
    if loops:
        raise UsageError(
            f"the training script that uses {' and '.join(map(str, loops))} keeps running, because no node has started "
            "it; end it with Ctrl-C. To pause it in future, start it with `atoll node ADDRESS -- python SCRIPT`"
        )
    return 0


def _runs_bare_loop(folder: Path) -> bool:
    """Return whether the folder is in use by a script that has called ``atoll.join`` outside ``atoll node``."""
    import psutil

    from atoll.node.runtime.own_pc.programs import LOOP_PEER
    from atoll.protocol.base.file_lock import is_locked
    from atoll.protocol.base.state_folder import LOCK_FILE

    lock = folder / LOCK_FILE
    with contextlib.suppress(OSError, ValueError, psutil.Error):
        return is_locked(lock) and LOOP_PEER in psutil.Process(int(lock.read_bytes())).cmdline()
    return False


def _set_pause_files(folder: Path, *, is_paused: bool) -> None:
    """Create or remove the file that pauses a node, also for the further nodes of a box."""
    for node_folder in (folder, *folder.glob("node-[0-9]*")):
        if is_paused:
            (node_folder / PAUSE_FILE).touch()
        else:
            (node_folder / PAUSE_FILE).unlink(missing_ok=True)


def _report_paused(folders: list[Path], json: bool) -> None:
    """Wait for the nodes to free their GPUs, and print the state of each."""
    deadline = time.monotonic() + CONFIRM_WITHIN
    while True:
        states = {str(folder): _pause_state(folder) for folder in folders}
        if "pausing" not in states.values() or time.monotonic() >= deadline:
            break
        time.sleep(0.2)
    if json:
        print_json({"nodes": states})
    else:
        typer.echo("\n".join(f"{folder}: {state}" for folder, state in states.items()))
    if "pausing" in states.values():
        typer.echo("atoll: a node may be in a long step, and pauses after it", err=True)


def _pause_state(folder: Path) -> str:
    """Return how far a node that was told to pause has come."""
    from atoll.node.reporting.events import last_event
    from atoll.protocol.base.event_log import EVENT_FILE
    from atoll.protocol.base.file_lock import is_locked
    from atoll.protocol.base.state_folder import LOCK_FILE

    if not is_locked(folder / LOCK_FILE):
        return "not running"
    rest = last_event(folder / EVENT_FILE, ["rest", "looking"])
    progress = last_event(folder / EVENT_FILE, ["progress", "looking"])
    is_in_line = last_event(folder / EVENT_FILE, ["queued", "looking", "ticket"]).get("event") == "queued"
    if is_in_line or rest.get("step") in ("freed", "left") or progress.get("state") == "paused":
        return "paused"
    return "pausing"


def _report_resumed(folders: list[Path], json: bool) -> int:
    """Print for each node whether it resumes, or what else keeps it from training."""
    from atoll.protocol.base.printable import printable

    deadline = time.monotonic() + RESUME_WITHIN
    while any(_obstacle(folder)[1] == BY_OWNER for folder in folders) and time.monotonic() < deadline:
        time.sleep(0.1)
    states: dict[str, str] = {}
    reasons: dict[str, str | None] = {}
    for folder in folders:
        state, reason = _obstacle(folder)
        if reason == BY_OWNER:
            reason = "it has not reacted yet; if it is suspended, continue it with `fg`"
        states[str(folder)] = state
        reasons[str(folder)] = reason or None
        if not json:
            typer.echo(printable(f"{folder}: {state}" + (f": {reason}" if reason else "")))
    if json:
        print_json({"nodes": states, "reasons": reasons})
    return 0


def _obstacle(folder: Path) -> tuple[str, str]:
    """Return the state of a node that its owner does not pause, and the reason if it still rests."""
    from atoll.node.reporting.events import last_event
    from atoll.protocol.base.event_log import EVENT_FILE
    from atoll.protocol.base.file_lock import is_locked
    from atoll.protocol.base.state_folder import LOCK_FILE

    if not is_locked(folder / LOCK_FILE):
        return "not running", ""
    rest = last_event(folder / EVENT_FILE, ["rest", "looking"])
    if rest.get("state"):
        return str(rest["state"]), str(rest.get("detail") or rest.get("reason"))
    if last_event(folder / EVENT_FILE, ["phase", "looking"]).get("state") == "paused":
        return "paused", "the organiser has paused the run, and the node continues by itself when it is resumed"
    state = last_event(folder / EVENT_FILE, ["state", "phase", "looking"])
    if state.get("state") == "paused" and state.get("reason"):  # It waits for an upgrade.
        return "paused", str(state["reason"])
    return "resuming", ""
