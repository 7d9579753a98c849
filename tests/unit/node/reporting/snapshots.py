"""A status snapshot, its output as a table and as JSON, and what a node prints for events."""

import io
import json
import re
from typing import Any

from rich.console import Console

from atoll.cli.output.status import render
from atoll.node.lookup.snapshot import Snapshot
from atoll.node.reporting.console import ConsoleEcho, LogStyle
from atoll.protocol.base.event_log import missing
from atoll.protocol.watch.messages import Details, Status
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, Head
from atoll.protocol.wire.peer_records import Record

PEER = Ed25519Signer.from_seed(bytes(32)).peer_id
OTHER = Ed25519Signer.from_seed(bytes([1] * 32)).peer_id
MISSING = {"event": "state", "state": "training", "reason": missing(1, 2)}


def snapshot() -> Snapshot:
    ahead = Head(bytes([7] * 32), 5, 9000, 6, 4)
    common: dict[str, Any] = {"run": bytes(32), "issued": 100.0, "expires": 160.0, "addresses": ()}
    records = (
        Record(peer=PEER, state="training", head=ahead, step_time=0.05, tokens=4500, name="reef", **common),
        Record(peer=OTHER, state="serving", head=GENESIS, name="bootstrap", **common),
    )
    return Snapshot(RunAddress(bytes(32), [f"/ip4/127.0.0.1/tcp/9/p2p/{OTHER}"]), records, 1)


def report(state: str = "training", **details: Any) -> Status:
    return Status(b"", 0, "reef", "CPU", state, "", True, GENESIS, 0, 2.0, 0.0, True, [], details=Details(**details))


def told(
    shown: Snapshot, now: float = 103.0, *, is_verbose: bool = False, width: int = 200
) -> tuple[str, dict[str, Any]]:
    """The table, and the JSON."""
    out = io.StringIO()
    Console(file=out, width=width).print(render(shown, now, is_verbose=is_verbose))
    return out.getvalue(), json.loads(json.dumps(shown.to_json(now)))


def lines(timed, is_verbose=False, **console):
    """Return what a node prints for pairs of time and event, without the time stamps."""
    out, now = io.StringIO(), [0.0]
    echo = ConsoleEcho(
        LogStyle.plain, console=Console(file=out, **console), clock=lambda: now[0], is_verbose=is_verbose
    )
    for now[0], event in timed:
        echo(event)
    echo.close()
    return [re.sub(r"^\d\d:\d\d:\d\d ", "", line) for line in out.getvalue().splitlines()]
