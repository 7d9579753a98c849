"""The relay of a bootstrap peer, which connects members of the run that cannot dial each other.

The relay copies encrypted bytes between two streams. docs/spec/relay.md specifies the protocol, and
:mod:`atoll.protocol.libp2p.nat.relay` implements the peers' side.
"""

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import TransportError
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.libp2p.nat.circuits import (
    PATIENCE,
    PROTOCOL,
    Accept,
    Connect,
    Connected,
    Endpoint,
    Incoming,
    PipeHandler,
    Reason,
    Refused,
    Reserve,
    Reserved,
    read_message,
    splice,
    write_message,
)
from atoll.protocol.libp2p.streams.pipes import Pipe
from atoll.protocol.libp2p.streams.shaping import Limiter
from atoll.protocol.wire.transport import PeerId

from ..server import Server

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport

log = logging.getLogger(__name__)

MAX_PER_PEER = 256
"""The most streams that one peer may hold. A reservation takes one, and a circuit takes one of each of its peers."""
MAX_PER_HOST = 1024
"""The most streams from one IP address, because identities cost nothing in an open run."""
MAX_STREAMS = 4096
CHECK_EVERY = 5.0
"""Seconds between checks that the peers with open streams are still members."""
REPORT_EVERY = 15.0
"""The minimum seconds between two ``relay`` events."""
WARN_EVERY = 3600.0
"""The minimum seconds between two warnings that the relay is full."""
FULL_LOAD = 0.8
LOAD_OVER = 600.0
"""The relay counts as full if it uses :data:`FULL_LOAD` of its rate in a moving average over this many seconds. Each
round uses all of the rate for a moment."""
_MAX_REFUSING = 32
"""The most streams that are being told of a refusal. Further ones are closed without a reason."""
_ACCEPT_WITHIN = PATIENCE / 2


async def relay_traffic(server: Server) -> None:
    rate, admission = server.options.relay_rate, server.transport.admission
    if rate is None:
        return

    def is_guest(peer: PeerId) -> bool:
        return server.manifest.access.has_tickets and admission.allows(peer, "sync/1")

    relay = Relay(server.transport, admission.admits, rate, server.log.write, is_guest=is_guest)
    server.keep(relay.run())
    server.relayed = lambda: relay.bytes_relayed


@dataclass
class _Reservation:
    pipe: Pipe
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass
class _Offer:
    """A circuit that waits for ``target`` to accept it."""

    target: PeerId
    accepted: asyncio.Future[tuple[Pipe, Endpoint | None]]
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Relay:
    """Relays connections between the members of a run.

    Args:
        transport: The bootstrap peer's transport. Its upload and download caps also apply to relayed bytes.
        admits: Tells whether a peer is a member now. It is asked for every stream, and again while the stream lasts.
        rate: The most bytes per second that are forwarded, over all circuits and both directions.
        events: The event log.
        is_guest: Tells whether a peer that is no member may call members, as ``atoll status`` with a ticket does.
    """

    def __init__(
        self,
        transport: HivemindTransport,
        admits: Callable[[PeerId], bool],
        rate: float,
        events: Events,
        *,
        is_guest: Callable[[PeerId], bool] = lambda peer: False,
    ) -> None:
        self.bytes_relayed = 0
        self.circuits = 0
        """The number of open circuits."""
        self._transport = transport
        self._admits = admits
        self._is_guest = is_guest
        self._events = events
        self._rate = rate
        self._limiters = [Limiter(rate), *filter(None, transport.limiters)]
        self._reservations: dict[PeerId, _Reservation] = {}
        self._offers: dict[bytes, _Offer] = {}
        self._streams: dict[Pipe, PeerId] = {}
        self._held: Counter[str] = Counter()
        """The number of streams of each peer id and of each IP address."""
        self._refusing = 0
        self._refusals = 0
        """The streams that were refused since the last warning, because the relay as a whole was full."""

    async def run(self) -> None:
        """Relay until cancelled, and close the streams of peers that are no longer members."""
        await self._transport.serve(PROTOCOL, PipeHandler(self._handle))
        reported, reported_at = (-1, 0, 0, 0, False), float("-inf")
        load = 0.0
        measured = 0
        measured_at = self._transport.now()
        warned_at = float("-inf")
        while True:
            await asyncio.sleep(CHECK_EVERY)
            for pipe, peer in list(self._streams.items()):
                if not (self._admits(peer) or self._is_guest(peer)):
                    pipe.close()
            if self._refusals and self._transport.now() > warned_at + WARN_EVERY:
                message = (
                    f"the relay is full, and refused {self._refusals} connections; add a server (`atoll host --join`)"
                )
                self._events("warning", message=message)
                self._refusals = 0
                warned_at = self._transport.now()
            if (now := self._transport.now()) - reported_at < REPORT_EVERY:
                continue
            rate = round((self.bytes_relayed - measured) / (now - measured_at))
            load += (rate / self._rate - load) * min((now - measured_at) / LOAD_OVER, 1.0)
            measured, measured_at = self.bytes_relayed, now
            is_full = load >= FULL_LOAD or now < warned_at + WARN_EVERY
            if (counts := (len(self._reservations), self.circuits, self.bytes_relayed, rate, is_full)) != reported:
                reported, reported_at = counts, now
                fields = dict(zip(("reservations", "circuits", "bytes_relayed", "rate", "full"), counts, strict=True))
                self._events("relay", **fields, limit=self._rate)

    async def _handle(self, peer: PeerId, pipe: Pipe, seen: Endpoint | None) -> None:
        host = "" if seen is None else seen.host
        if not (self._admits(peer) or self._is_guest(peer)):
            return await self._refuse(pipe, "not a member")
        if len(self._streams) >= MAX_STREAMS:
            self._refusals += 1
            return await self._refuse(pipe, "full")
        # Peers that come through a tunnel have no host, and must not share one limit.
        if self._held[peer] >= MAX_PER_PEER or (host and self._held[host] >= MAX_PER_HOST):
            return await self._refuse(pipe, "full")
        self._streams[pipe] = peer
        self._held.update([peer, host])
        try:
            async with asyncio.timeout(PATIENCE):
                request = await read_message(pipe, Reserve | Connect | Accept, peer)
            match request:
                case Reserve() if not self._admits(peer):
                    await self._refuse(pipe, "not a member")
                case Reserve():
                    await self._reserve(peer, pipe)
                case Connect():
                    await self._connect(peer, pipe, seen, PeerId(request.peer))
                case Accept():
                    await self._accept(peer, pipe, seen, request.token)
        except (TransportError, TimeoutError) as error:
            log.debug("a relay stream of %s ended: %r", peer, error)
        finally:
            del self._streams[pipe]
            self._held -= Counter([peer, host])

    async def _reserve(self, peer: PeerId, pipe: Pipe) -> None:
        if (previous := self._reservations.get(peer)) is not None:
            previous.pipe.close()  # The peer has restarted or moved.
        self._reservations[peer] = reservation = _Reservation(pipe)
        try:
            async with reservation.writing:
                await write_message(pipe, Reserved())
            await pipe.read_exactly(1)  # The peer sends nothing more, so this waits for the end of the stream.
        finally:
            if self._reservations.get(peer) is reservation:
                del self._reservations[peer]

    async def _connect(self, peer: PeerId, pipe: Pipe, seen: Endpoint | None, target: PeerId) -> None:
        reservation = self._reservations.get(target)
        if reservation is None or target == peer or not self._admits(target):
            return await self._refuse(pipe, "no reservation")
        token = secrets.token_bytes(16)
        self._offers[token] = offer = _Offer(target, asyncio.get_running_loop().create_future())
        try:
            try:
                async with asyncio.timeout(_ACCEPT_WITHIN):
                    async with reservation.writing:
                        await write_message(reservation.pipe, Incoming(token, peer, seen))
                    other, other_seen = await offer.accepted
            except TransportError, TimeoutError:
                return await self._refuse(pipe, "no answer")
            await write_message(pipe, Connected(other_seen))
            self.circuits += 1
            try:
                await splice(pipe, other, self._limiters, self._on_data)
            finally:
                self.circuits -= 1
        finally:
            del self._offers[token]
            offer.ended.set()

    async def _accept(self, peer: PeerId, pipe: Pipe, seen: Endpoint | None, token: bytes) -> None:
        offer = self._offers.get(token)
        if offer is not None and offer.target == peer and not offer.accepted.done():
            offer.accepted.set_result((pipe, seen))
            await offer.ended.wait()

    async def _refuse(self, pipe: Pipe, reason: Reason) -> None:
        if self._refusing >= _MAX_REFUSING:
            return
        self._refusing += 1
        try:
            with suppress(TransportError):
                await write_message(pipe, Refused(reason))
                await pipe.drain(1.0, 1024)  # Closing with the request unread would discard the answer.
        finally:
            self._refusing -= 1

    def _on_data(self, source: Pipe, count: int) -> None:
        self.bytes_relayed += count
