"""The acceptor's side of ``admission/1``: it judges what a peer shows, and grants badges (docs/spec/tickets.md).

A bootstrap peer dates each use of a ticket, because a holder could backdate its own claim and displace a working node.
"""

import asyncio
from typing import Protocol

from atoll.protocol.base.errors import Fault, PeerMisbehaved, StreamClosed
from atoll.protocol.base.refusal_log import Refusals
from atoll.protocol.wire.box import Pass, remember_box
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.ticket import Badge, Claim, Entry, Revocation, Tenure, Ticket, make_badge
from atoll.protocol.wire.transport import PeerId, Servers, Stream, Transport

from .lobby import Lobby
from .newcomers import Wait
from .ticket_book import Reason, TicketBook
from .ticket_exchange import (
    FRAME_LIMIT,
    PATIENCE,
    Answer,
    Hello,
    Waiting,
    receive,
    receive_lacking,
    send,
    send_keys,
    send_lacking,
)
from .ticket_file import TicketSaver
from .ticket_guests import Guests
from .ticket_refusals import REFUSAL_TEXTS


class AdmissionGate(Protocol):
    """What the acceptor needs of :class:`atoll.protocol.audit.gate.Gate`."""

    def hear(self, peer: str, origin: str) -> None: ...
    def ask(self, claim: Claim, origin: str) -> Waiting | None: ...


class _Admission(Protocol):
    """What the acceptor needs of :class:`.admission.TicketAdmission`."""

    book: TicketBook
    servers: Servers
    own_badge: Badge | None
    gate: AdmissionGate | None
    origins: dict[Stream, str]

    def now(self) -> float: ...
    def admits(self, peer: str) -> bool: ...
    def is_full(self, ticket: Ticket) -> bool: ...
    def is_genuine(self, item: Claim | Badge) -> bool: ...
    def add(self, entry: Entry) -> None: ...
    def is_expelled(self, peer: str) -> bool: ...
    def set_admission(self, badge: Badge, *, is_held: bool) -> None: ...


_Judgement = tuple[Reason | Waiting | Tenure | None, Badge | None]


class TicketAcceptor:
    """Answers the peers that introduce themselves. Only a bootstrap peer can grant them a badge."""

    def __init__(
        self,
        admission: _Admission,
        transport: Transport,
        signer: Signer,
        run_id: bytes,
        *,
        lobby: Lobby,
        guests: Guests,
        saver: TicketSaver,
        events: Refusals,
    ) -> None:
        self._admission = admission
        self._book = admission.book
        self._transport = transport
        self._signer = signer
        self._run_id = run_id
        self._lobby = lobby
        self._guests = guests
        self._saver = saver
        self._events = events

    async def serve(self, stream: Stream) -> None:
        """Answer one introduction."""
        try:
            hello = await receive(stream, Hello)
            reason, badge = self._judge(stream.peer, hello, self._admission.origins.get(stream, ""))
            if isinstance(reason, Waiting | Tenure):
                await send(stream, reason)
            elif reason is not None:
                await self._send_refusal(stream, hello, reason)
            else:
                await self._send_acceptance(stream, hello, badge)
            async with asyncio.timeout(PATIENCE):
                await stream.receive(FRAME_LIMIT)  # Wait for the other side to close, or the answer could be lost.
        except StreamClosed, TimeoutError:
            pass
        except PeerMisbehaved as error:
            self._events.refuse(stream.peer, str(error), error.fault)

    async def _send_refusal(self, stream: Stream, hello: Hello, reason: Reason) -> None:
        # Only a foreign ticket breaks a rule. A volunteer's may be revoked, expired or used up without its knowledge,
        # and a new server has none until the owner has signed it.
        fault = Fault.HOSTILE if reason == "foreign" else Fault.GONE
        self._events.refuse(stream.peer, REFUSAL_TEXTS[reason], fault)
        # The owner's revocation is evidence that the opener believes from any peer.
        revocation: Revocation | None = None
        claim = hello.badge.claim if isinstance(hello.badge, Badge) else hello.claim
        if reason == "revoked" and claim is not None and claim.ticket.id in self._book.pages:
            revocation = self._book.pages[claim.ticket.id].revocation
        await send(stream, Answer(reason, self._wall(), revocation))

    async def _send_acceptance(self, stream: Stream, hello: Hello, badge: Badge | None) -> None:
        """Answer an admitted peer, and exchange entries with it if it has asked for that and has other ones."""
        self._lobby.leave(stream)
        is_stored = True
        if hello.wants_badge or hello.digest:
            is_stored = await self._saver.save()
        # An answer without a digest tells the opener that its entries are stored here. Only an exchange can deny that.
        if not hello.digest or (hello.digest == self._book.digest and is_stored):
            await send(stream, Answer(None, self._wall(), None, badge, b""))
            return
        await send(stream, Answer(None, self._wall(), None, badge, self._book.digest))
        await send_lacking(stream, self._book)
        await send_keys(stream, self._book)
        await receive_lacking(stream, self._admission.add)
        await send(stream, await self._saver.save())

    def _wall(self) -> float:
        return max(self._admission.now(), 0.0)

    def _judge(self, peer: PeerId, hello: Hello, origin: str) -> _Judgement:
        """Return why a peer is refused, or None and the badge to answer with (docs/spec/tickets.md)."""
        shown = hello.badge if hello.badge is not None else hello.claim
        if isinstance(shown, Pass):
            remember_box(self._transport.passes, self._run_id, peer, encode(shown), self._admission.admits)
        if shown is None or isinstance(shown, Pass):
            # A bootstrap peer or a later node of a box has no ticket of its own.
            if self._admission.admits(peer):
                return None, self._admission.own_badge
            return "missing", self._admission.own_badge
        claim = shown.claim if isinstance(shown, Badge) else shown
        if claim.peer != peer or not self._admission.is_genuine(shown):
            return "foreign", None
        if reason := self._book.why_ended(claim.ticket, self._admission.now()):
            return reason, None
        if isinstance(shown, Badge):
            self._admission.add(shown)
            if not self._book.has_badge(peer, claim.ticket):
                return "overused", self._admission.own_badge  # Earlier badges have taken all uses of the ticket.
            if not self._book.is_public(claim.ticket):
                return None, self._admission.own_badge
            if self._admission.gate is not None:
                self._admission.gate.hear(peer, origin)
            if not hello.wants_badge:
                return self._book.lapse_of(peer, claim.ticket), self._admission.own_badge
        if hello.wants_badge:
            return self._grant(claim, origin)
        self._guests.add(peer, claim.ticket)
        return None, self._admission.own_badge

    def _grant(self, claim: Claim, origin: str) -> _Judgement:
        """Give a newcomer a badge, or the one that it already has. The result is as in :meth:`_judge`."""
        ticket = claim.ticket
        if not (ticket.names(self._transport.peer_id) or self._transport.peer_id in self._admission.servers.granters):
            return "foreign", None
        page = self._book.pages.get(ticket.id)
        held = page.badge_of(claim.peer) if page and self._book.has_badge(claim.peer, ticket) else None
        lapse = self._book.lapse_of(claim.peer, ticket)
        if held is not None and lapse is None:
            return None, held
        if held is None and self._admission.is_full(ticket):
            return "overused", None
        if self._book.is_public(ticket):
            if self._admission.is_expelled(claim.peer):
                return "overused", None
            gate = self._admission.gate
            waiting = Waiting(0, 0, None, Wait.STARTING.value) if gate is None else gate.ask(claim, origin)
            if waiting is not None:
                return waiting, None
        if held is not None:
            self._admission.set_admission(held, is_held=True)
            return None, held
        granted = int(1000 * self._wall())
        if page is not None and page.badges:
            # A badge never ranks before a known one, even if this clock is behind that of the other's granter.
            granted = max(granted, page.badges[-1].granted + 1)
        badge = make_badge(self._run_id, self._signer, claim, granted)
        self._admission.add(badge)
        return None, badge
