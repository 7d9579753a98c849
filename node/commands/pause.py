"""``atoll pause`` and ``atoll resume``: take this machine back from its nodes, and lend it again."""

from __future__ import annotations

import time
from pathlib import Path

import typer

from atoll.node.runtime.joining import read_address, run_state
from atoll.node.runtime.owner_limits import BY_OWNER, PAUSE_FILE
from atoll.options import JsonOption, StateOption
from atoll.protocol.base.errors import StateError

from .options.arguments import OptionalAddressArgument, print_json

CONFIRM_WITHIN = 30.0
RESUME_WITHIN = 5.0


def pause(address: OptionalAddressArgument = None, state: StateOption = None, json: JsonOption = False) -> int:
    """Pause this machine's nodes, and free their GPUs.

    A node hands in its work with the next round, and keeps its identity and credit. It stays paused until `atoll
    resume`, even if it is restarted. Without an address or --state, this applies to all default state folders.

    Examples:

      atoll pause

      atoll pause --state /var/lib/atoll/node
    """
    return _switch(address, state, json, is_paused=True)


def resume(address: OptionalAddressArgument = None, state: StateOption = None, json: JsonOption = False) -> int:
    """Let paused nodes train again, within their --hours and --max-traffic.

    Examples:

      atoll resume
    """
    return _switch(address, state, json, is_paused=False)


def _switch(address: str | None, state: Path | None, json: bool, *, is_paused: bool) -> int:
    from atoll.node.monitor.events import EVENT_FILE, last_event
    from atoll.node.monitor.local_nodes import local_nodes
    from atoll.protocol.base.file_lock import is_locked
    from atoll.protocol.base.state_folder import LOCK_FILE, state_home

    state = state or (run_state(read_address(address), None) if address else None)
    try:
        folders = [one for one in ([state] if state else local_nodes()) if (one / EVENT_FILE).exists()]
        for folder in (one for first in folders for one in (first, *first.glob("node-[0-9]*"))):
            (folder / PAUSE_FILE).touch() if is_paused else (folder / PAUSE_FILE).unlink(missing_ok=True)
    except OSError as error:
        raise StateError(f"cannot use {error.filename}: {error.strerror}; is this the node's user?") from None
    if not folders:
        raise StateError(f"{state or state_home()} holds no node's state; give the node's folder with --state")

    if not is_paused:
        return _report_resumed(folders, json)

    def state_of(folder: Path) -> str:
        if not is_locked(folder / LOCK_FILE):
            return "not running"
        is_free = last_event(folder / EVENT_FILE, ["rest", "looking"]).get("step") in ("freed", "left")
        is_free |= last_event(folder / EVENT_FILE, ["progress", "looking"]).get("state") == "paused"
        return "paused" if is_free else "pausing"

    deadline = time.monotonic() + CONFIRM_WITHIN
    while (
        "pausing" in (states := {str(one): state_of(one) for one in folders}).values() and time.monotonic() < deadline
    ):
        time.sleep(0.2)
    print_json({"nodes": states}) if json else typer.echo("\n".join(map(": ".join, states.items())))
    if "pausing" in states.values():
        typer.echo("atoll: a node may be in a long step. A script with its own loop does not pause; stop it", err=True)
    return 0


def _report_resumed(folders: list[Path], json: bool) -> int:
    """Print for each node whether it resumes, or what else keeps it from training."""
    from atoll.protocol.base.printable import printable

    deadline = time.monotonic() + RESUME_WITHIN
    while any(_obstacle(folder)[1] == BY_OWNER for folder in folders) and time.monotonic() < deadline:
        time.sleep(0.1)
    states, reasons = {}, {}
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
    from atoll.node.monitor.events import EVENT_FILE, last_event
    from atoll.protocol.base.file_lock import is_locked
    from atoll.protocol.base.state_folder import LOCK_FILE

    if not is_locked(folder / LOCK_FILE):
        return "not running", ""
    rest = last_event(folder / EVENT_FILE, ["rest", "looking"])
    if rest.get("state"):
        return str(rest["state"]), str(rest.get("reason"))
    if last_event(folder / EVENT_FILE, ["phase", "looking"]).get("state") == "paused":
        return "paused", "the organiser has paused the run, and the node continues by itself when it is resumed"
    return "resuming", ""
