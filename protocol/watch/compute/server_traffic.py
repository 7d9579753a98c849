"""Adds up the bytes that a server has moved for its run, over all its starts."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.units import human_bytes
from atoll.protocol.wire.transport import Transport

TRAFFIC_FILE = "server-traffic.json"
SAVE_EVERY = 60.0
"""A server that is killed forgets the traffic of at most so many seconds."""
MAX_BYTES = 1024

_Bytes = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class TrafficTotal(msgspec.Struct, frozen=True):
    since: Annotated[float, msgspec.Meta(ge=0, le=1e10)]
    """The Unix time at which the count began. An upgraded server has not counted its run's earlier traffic."""
    sent: _Bytes = 0
    received: _Bytes = 0
    relayed: _Bytes = 0
    """The part of both directions that the relay has forwarded."""

    def describe(self) -> str:
        day = time.strftime("%Y-%m-%d", time.localtime(self.since))
        text = f"Server's traffic since {day}: {human_bytes(self.sent)} out and {human_bytes(self.received)} in"
        return f"{text}, of which {human_bytes(self.relayed)} each way was relayed" if self.relayed else text


def read_traffic(folder: Path) -> TrafficTotal | None:
    """Return the total in a state folder, or None if it is missing or damaged."""
    with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), (folder / TRAFFIC_FILE).open("rb") as file:
        return msgspec.json.decode(file.read(MAX_BYTES), type=TrafficTotal)
    return None


async def count_traffic(folder: Path, transport: Transport, relayed: Callable[[], int]) -> None:
    """Keep the total up to date until cancelled. The transport's counters leave out the ``relayed`` bytes."""
    earlier = read_traffic(folder) or TrafficTotal(since=time.time())

    def save() -> None:
        forwarded = relayed()
        total = TrafficTotal(
            since=earlier.since,
            sent=earlier.sent + transport.bytes_sent + forwarded,
            received=earlier.received + transport.bytes_received + forwarded,
            relayed=earlier.relayed + forwarded,
        )
        with contextlib.suppress(OSError):  # The next total includes these bytes.
            replace_file(folder / TRAFFIC_FILE, msgspec.json.encode(total))

    try:
        while True:
            await asyncio.sleep(SAVE_EVERY)
            await transport.offload_writing(save)
    finally:
        save()
