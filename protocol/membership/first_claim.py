"""Shows a ticket before the manifest is known, which a private run asks for (docs/spec/private-link.md)."""

from atoll.protocol.base.errors import TicketRefused
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.box import open_pass
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.private_link import PRIVATE
from atoll.protocol.wire.requests import ask
from atoll.protocol.wire.ticket import make_claim
from atoll.protocol.wire.transport import PeerId, Transport

from .ticket_book import Reason
from .ticket_exchange import FRAME_LIMIT, PROTOCOL, Answer, Hello

_CAUSES: dict[Reason, str] = {
    "foreign": "the invitation, or the owner's key, is not this run's",
    "revoked": "the link has been replaced, or the invitation revoked",
    "expired": "the invitation has expired",
}


async def show_first_claim(
    transport: Transport, peer: PeerId, run: RunAddress, timeout: float, box_pass: bytes = b""
) -> None:
    """Become a guest of ``peer``. A further node of a box has no ticket, and shows its pass.

    Raises:
        TicketRefused: The peer does not accept that.
        TransportError: It does not answer.
    """
    claim = None if run.invitation is None else make_claim(run.run_id, run.invitation, transport.peer_id)
    shown = open_pass(run.run_id, transport.peer_id, box_pass) if claim is None else None
    hello = encode(Hello(shown, claim, False, b""))
    reason = (await ask(transport, peer, PROTOCOL, hello, Answer, limit=FRAME_LIMIT, timeout=timeout)).refusal
    if reason is not None:
        advice = f"{PRIVATE} or an invitation"
        error = TicketRefused(f"{_CAUSES[reason]}, and {advice}" if reason in _CAUSES else advice)
        error.reason = reason
        raise error
