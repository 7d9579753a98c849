"""How a server tells monitors that its disk is full, or soon will be (docs/spec/watch.md)."""

import asyncio
import contextlib
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from atoll.protocol.base.units import format_duration, human_bytes
from atoll.protocol.wire.messages import Natural, encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "disk/1"
FORECAST_PROTOCOL = "disk-forecast/1"
TIMEOUT = 2.0
LEAST_FREE = 64_000_000
"""A disk with fewer free bytes counts as full, however small the run's rounds are."""


class Forecast(msgspec.Struct, array_like=True, frozen=True):
    """A disk with ``free`` bytes that will be full in ``seconds``."""

    free: Natural
    seconds: Natural


def space_if_full(folder: Path, round_bytes: int) -> int | None:
    """Return the free bytes on the disk of ``folder`` if they are too few for a round, and otherwise None."""
    with contextlib.suppress(OSError):
        free = shutil.disk_usage(folder).free
        if free < max(LEAST_FREE, round_bytes):
            return free
    return None


def describe_full_disk(server: str, free: int) -> str:
    """Return the warning about the server with this peer id."""
    return (
        f"the disk of the server …{server[-6:]} is full ({human_bytes(free)} free), so it may lose the run's history; "
        "nodes need not act, and the organiser should free space there"
    )


def describe_forecast(server: str, forecast: Forecast) -> str:
    """Return the warning about a server whose disk is not full yet."""
    return (
        f"the disk of the server …{server[-6:]} will be full in about {format_duration(forecast.seconds)}, because "
        f"its free space of {human_bytes(forecast.free)} keeps falling; nodes need not act, and the organiser should "
        "free space there, or restart it with a lower `atoll host --archive-size`"
    )


def own_disk_warning(server: str, folder: Path, round_bytes: int, forecast: Forecast | None) -> str | None:
    """Return what :func:`full_disks` tells others about this server."""
    free = space_if_full(folder, round_bytes)
    if free is not None:
        return describe_full_disk(server, free)
    return None if forecast is None else describe_forecast(server, forecast)


async def serve_disk(
    transport: Transport, folder: Path, round_bytes: int, forecast: Callable[[], Forecast | None] = lambda: None
) -> None:
    """Start answering :func:`full_disks`."""

    async def reply(peer: PeerId, request: None) -> bytes:
        return encode([space_if_full(folder, round_bytes)])

    async def reply_forecast(peer: PeerId, request: None) -> bytes:
        return encode([forecast()])

    # `atoll status` has no key, and must warn the organiser of a run with an access list too.
    await serve_requests(transport, PROTOCOL, None, reply, admits=anybody, limit=0, timeout=TIMEOUT)
    await serve_requests(transport, FORECAST_PROTOCOL, None, reply_forecast, admits=anybody, limit=0, timeout=TIMEOUT)


async def full_disks(transport: Transport, servers: Iterable[PeerId]) -> list[str]:
    """Return a warning for each of the other servers that reports in time that its disk is full, or soon will be."""
    peers = [peer for peer in dict.fromkeys(servers) if peer != transport.peer_id]
    asking = (asyncio.wait_for(_ask_server(transport, peer), TIMEOUT) for peer in peers)
    answers = await asyncio.gather(*asking, return_exceptions=True)
    return [answer for answer in answers if isinstance(answer, str)]


async def _ask_server(transport: Transport, peer: PeerId) -> str | None:
    (free,) = await ask(transport, peer, PROTOCOL, None, tuple[Natural | None], limit=16, timeout=TIMEOUT)
    if free is not None:
        return describe_full_disk(peer, free)
    (forecast,) = await ask(transport, peer, FORECAST_PROTOCOL, None, tuple[Forecast | None], limit=32, timeout=TIMEOUT)
    return None if forecast is None else describe_forecast(peer, forecast)
