"""Shows a ticket before the manifest is known, which a run with a link asks for (docs/spec/private-link.md)."""

from __future__ import annotations

from atoll.protocol.base.errors import TicketRefused
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.private_link import PRIVATE
from atoll.protocol.wire.requests import ask
from atoll.protocol.wire.ticket import make_claim
from atoll.protocol.wire.transport import PeerId, Transport

from .ticket_book import Reason
from .ticket_exchange import FRAME_LIMIT, PROTOCOL, Answer, Hello

_CAUSES: dict[Reason, str] = {
    "foreign": "the invitation, or the key of --key, is not this run's",
    "revoked": "the link has been replaced, or the invitation revoked",
    "expired": "the invitation has expired",
}


async def show_first_claim(transport: Transport, peer: PeerId, run: RunAddress, timeout: float) -> None:
    """Become a guest of ``peer``. Raises :class:`TicketRefused` or :class:`TransportError`."""
    reason: Reason | None = "missing"
    if run.invitation is not None:
        hello = Hello(None, make_claim(run.run_id, run.invitation, transport.peer_id), False, b"")
        answer = await ask(transport, peer, PROTOCOL, encode(hello), Answer, limit=FRAME_LIMIT, timeout=timeout)
        reason = answer.refusal
    if reason is not None:
        error = TicketRefused(f"{_CAUSES[reason]}, and {PRIVATE}" if reason in _CAUSES else PRIVATE)
        error.reason = reason
        raise error
