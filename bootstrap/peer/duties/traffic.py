"""Adds up the bytes that a server has moved for its run, over all its starts, and follows its limits."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from atoll.bootstrap.monitor.server_traffic import TRAFFIC_FILE, TrafficTotal, read_limits, read_traffic
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.rates import Caps

from ..server import Server

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport

SAVE_EVERY = 60.0
"""A server that is killed forgets the traffic of at most so many seconds."""
LIMITS_EVERY = 10.0


async def watch_traffic(server: Server) -> None:
    server.keep(count_traffic(server.folder, server.transport, server.relayed))
    server.keep(follow_helper_share(server.folder, server.transport))


async def count_traffic(folder: Path, transport: HivemindTransport, relayed: Callable[[], int]) -> None:
    """Keep the total up to date until cancelled. The transport's counters leave out the ``relayed`` bytes."""
    earlier = read_traffic(folder) or TrafficTotal(since=time.strftime("%Y-%m-%d"))
    total = earlier

    def save() -> None:
        nonlocal total
        forwarded = relayed()
        total = total.counted(
            time.time(),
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


def with_helper_share(caps: Caps, folder: Path) -> Caps:
    """Return the caps with the share of the helper's rate that ``atoll host`` has stored."""
    share = read_limits(folder).helper_share
    return replace(caps, helper_share=1.0 if share is None else share)


async def follow_helper_share(folder: Path, transport: HivemindTransport) -> None:
    """Keep the helper's share up to date until cancelled."""
    while True:
        await asyncio.sleep(LIMITS_EVERY)
        transport.caps = with_helper_share(transport.caps, folder)
