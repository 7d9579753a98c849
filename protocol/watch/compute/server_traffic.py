"""The stored total of the bytes that a server has moved for its run, over all its starts."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.protocol.base.units import human_bytes

TRAFFIC_FILE = "server-traffic.json"
MAX_BYTES = 1024

_Bytes = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class TrafficTotal(msgspec.Struct, frozen=True):
    since: Annotated[str, msgspec.Meta(pattern=r"\A\d{4}-\d\d-\d\d\Z")]
    """The day on which the count began. An upgraded server has not counted its run's earlier traffic."""
    sent: _Bytes = 0
    received: _Bytes = 0
    relayed: _Bytes = 0
    """The part of both directions that the relay has forwarded."""

    def describe(self) -> str:
        text = f"Server's traffic since {self.since}: {human_bytes(self.sent)} out and {human_bytes(self.received)} in"
        return f"{text}, of which {human_bytes(self.relayed)} each way was relayed" if self.relayed else text


def read_traffic(folder: Path) -> TrafficTotal | None:
    """Return the total in a state folder, or None if it is missing or damaged."""
    with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), (folder / TRAFFIC_FILE).open("rb") as file:
        return msgspec.json.decode(file.read(MAX_BYTES), type=TrafficTotal)
    return None
