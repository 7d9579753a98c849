"""``disk/1``, with which a server tells monitors that its disk is full (docs/spec/watch.md)."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Iterable
from pathlib import Path

from atoll.protocol.base.units import human_bytes
from atoll.protocol.wire.messages import Natural, encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "disk/1"
TIMEOUT = 2.0
LEAST_FREE = 64_000_000
"""A disk with fewer free bytes counts as full, however small the run's rounds are."""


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


async def serve_disk(transport: Transport, folder: Path, round_bytes: int) -> None:
    """Start answering :func:`full_disks`."""

    async def reply(peer: PeerId, request: None) -> bytes:
        return encode([space_if_full(folder, round_bytes)])

    await serve_requests(transport, PROTOCOL, None, reply, admits=anybody, limit=0, timeout=TIMEOUT)


async def full_disks(transport: Transport, servers: Iterable[PeerId]) -> list[str]:
    """Return a warning for each of the other servers that reports a full disk in time."""
    peers = [peer for peer in dict.fromkeys(servers) if peer != transport.peer_id]
    asking = (ask(transport, peer, PROTOCOL, None, tuple[Natural | None], limit=16, timeout=TIMEOUT) for peer in peers)
    answers = await asyncio.gather(*(asyncio.wait_for(request, TIMEOUT) for request in asking), return_exceptions=True)
    warnings: list[str] = []
    for peer, answer in zip(peers, answers, strict=True):
        if not isinstance(answer, tuple):
            continue  # It has failed, or has not answered in time.
        (free,) = answer
        if free is not None:
            warnings.append(describe_full_disk(peer, free))
    return warnings
