"""The messages of ``admission/1``, and the exchange of entries that may follow them (docs/spec/tickets.md)."""

import asyncio
from collections.abc import Callable
from typing import Annotated, Any, Literal

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.box import Pass
from atoll.protocol.wire.messages import Natural, Ratio, decode, encode
from atoll.protocol.wire.ticket import Badge, Claim, Entry, Revocation, Tenure
from atoll.protocol.wire.transport import Stream

from .ticket_book import KEY_BYTES, MAX_ENTRIES, Reason, TicketBook

PROTOCOL = "admission/1"
FRAME_LIMIT = 2048
"""The size limit of a :class:`Hello` and an :class:`Answer` in bytes."""
PATIENCE = 10.0
"""Seconds to wait for one frame."""
BATCH = 64
"""The most entries in one frame. Verifying them takes about 15 ms."""
SLOWEST = 16e3
"""The lowest rate in bytes per second at which a list of hashes must travel."""

_Digest = Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES)]


class Hello(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="hello"):
    """The opener's first frame."""

    badge: Badge | Pass | None
    """The opener's badge. The later nodes of a box show their pass, because the badge belongs to its first node."""
    claim: Claim | None
    """The claim of a peer that has no badge. A bootstrap peer sends neither."""
    wants_badge: bool
    """Whether the opener asks for one of its ticket's uses."""
    digest: _Digest
    """The digest of the opener's entries, or empty if it does not want to exchange them."""


class Answer(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="answer"):
    """The acceptor's reply to a :class:`Hello`."""

    refusal: Reason | None
    wall: Ratio
    """The acceptor's Unix time."""
    revocation: Revocation | None = None
    """The evidence for the refusal ``revoked``."""
    badge: Badge | None = None
    """The acceptor's own badge, or the badge that a bootstrap peer grants."""
    digest: _Digest = b""
    """The digest of the acceptor's entries if they are exchanged next, or else empty."""


class Waiting(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="waiting"):
    """The reply to a stranger that wants a seat and does not get one yet."""

    place: Natural
    """Its place in line from 1 on, or 0 if it has none."""
    length: Natural
    seconds: Ratio | None
    """How long the wait may take, if the server can tell."""
    reason: Annotated[str, msgspec.Meta(max_length=200)]
    end: Literal["finished", "stopped"] | None = None
    """How the run has ended, if it has."""


Reply = Answer | Waiting | Tenure
"""What follows a :class:`Hello`. Only the holder of a public ticket gets anything but an :class:`Answer`."""


class _Batch(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="entries"):
    entries: Annotated[list[Entry], msgspec.Meta(max_length=BATCH)]


async def send(stream: Stream, message: object) -> None:
    """Send one message. Raises :class:`TimeoutError` if the peer does not take it."""
    data = encode(message)
    async with asyncio.timeout(PATIENCE + len(data) / SLOWEST):
        await stream.send(data)


async def receive[T](stream: Stream, kind: type[T], limit: int = FRAME_LIMIT, *, within: float = PATIENCE) -> T:
    """Receive one message. Raises :class:`TimeoutError` if it takes longer than ``within`` seconds."""
    async with asyncio.timeout(within):
        return decode(await stream.receive(limit), kind, stream.peer)


async def receive_reply(stream: Stream, *, within: float) -> Reply:
    kind: Any = Reply
    reply: Reply = await receive(stream, kind, within=within)
    return reply


async def send_keys(stream: Stream, book: TicketBook) -> None:
    """Tell the other peer which entries are in the book."""
    await send(stream, b"".join(book.entries))


async def send_lacking(stream: Stream, book: TicketBook) -> None:
    """Receive the other peer's :func:`send_keys`, and send the entries that it lacks."""
    limit = MAX_ENTRIES * KEY_BYTES + 8
    their_keys = await receive(stream, bytes, limit, within=PATIENCE + limit / SLOWEST)
    lacking = book.lacking(their_keys)
    for first in range(0, len(lacking), BATCH):
        await send(stream, _Batch(lacking[first : first + BATCH]))
    await send(stream, _Batch([]))  # An empty batch ends the list.


async def receive_lacking(stream: Stream, add: Callable[[Entry], object]) -> None:
    """Pass each entry of the other peer's :func:`send_lacking` to ``add``."""
    for _ in range(MAX_ENTRIES // BATCH + 1):
        batch = await receive(stream, _Batch, BATCH * 1024)
        if not batch.entries:
            return
        for entry in batch.entries:
            add(entry)
        await asyncio.sleep(0)  # Verifying a batch takes a while, so let other tasks run.
    raise PeerMisbehaved(f"more than {MAX_ENTRIES} ticket entries", stream.peer)
