"""A server's timetable, and ``outlook/1``, with which it tells others what follows from it (docs/spec/watch.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from itertools import pairwise

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

from .outlook import Outlook, Timetable
from .record import RunDate

PROTOCOL = "outlook/1"
TIMEOUT = 2.0
LIMIT = 1024
DECAY_FROM = 0.8
"""The share of the learning-rate schedule after which its decay begins."""


def timetable_of(stated: RunDate, phase: Phase, server: str, now: float) -> Timetable:
    """Return the timetable of the server with this peer id. A budget that the owner has set replaces the date."""
    permission = phase.manifest.tuning
    until = stated.in_force(permission.until)
    if until is None or "budget.rounds" in permission.keep:
        return Timetable(hours=stated.hours)
    if stated.may_tune and not phase.tuning_refusal(server, now):
        return Timetable(until, stated.hours, permission.max_tokens, _decay_step(phase.manifest))
    return Timetable(None if _is_extended_by_amount(phase) else until, stated.hours)


def _is_extended_by_amount(phase: Phase) -> bool:
    """Return whether the run's last extension has left its date as it was."""
    for later, earlier in pairwise(reversed(phase.line)):
        if later.transition is not None and later.transition.kind == "extend":
            return later.manifest.tuning.until == earlier.manifest.tuning.until
    return False


def _decay_step(manifest: Manifest) -> int:
    start = float(manifest.inner.get("schedule_start", 0))
    done = float(manifest.inner.get("schedule_done", 0))
    if done >= DECAY_FROM:
        return 0
    return round(manifest.regular_steps * (start + (1 - start) * (DECAY_FROM - done) / (1 - done)))


async def serve_outlook(
    transport: Transport, outlook: Callable[[], Outlook | None], admits: Callable[[PeerId], bool]
) -> None:
    """Start answering :func:`ask_outlook` for the peers that ``admits`` accepts."""

    async def reply(peer: PeerId, request: None) -> bytes:
        return encode([outlook()])

    await serve_requests(transport, PROTOCOL, None, reply, admits=admits, limit=0, timeout=TIMEOUT)


async def ask_outlook(transport: Transport, servers: Iterable[PeerId]) -> Outlook | None:
    """Return the outlook of the first other server that has one. Released servers have none."""

    async def ask_server(peer: PeerId) -> Outlook | None:
        (outlook,) = await ask(transport, peer, PROTOCOL, None, tuple[Outlook | None], limit=LIMIT, timeout=TIMEOUT)
        return outlook

    peers = [peer for peer in dict.fromkeys(servers) if peer != transport.peer_id]
    asking = (asyncio.wait_for(ask_server(peer), TIMEOUT) for peer in peers)
    answers = await asyncio.gather(*asking, return_exceptions=True)
    return next((answer for answer in answers if isinstance(answer, Outlook)), None)
