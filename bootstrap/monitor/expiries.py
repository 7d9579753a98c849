"""Finds the permissions and tickets that a server's run still needs, and that expire soon or have just expired."""

import shlex
from pathlib import Path

from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.status.results.commands import OWNER
from atoll.protocol.status.updates import Expiry
from atoll.protocol.wire.delegation import Delegation
from atoll.protocol.wire.ticket import Ticket

MAX_TICKETS = 100

EXPIRY_NOTICE = 7 * 86400
"""How many seconds before a ticket or a permission expires the organiser is told."""


def expiring_tickets(book: TicketBook, published: Ticket | None, now: float) -> list[Expiry]:
    """Return the tickets within a week of their expiry that are published, or whose users have no longer one."""
    found = []
    for page in book.pages.values():
        ticket = page.ticket
        if ticket is None or page.revocation is not None or abs(ticket.expires - now) >= EXPIRY_NOTICE:
            continue
        is_needed = any(not book.admits(badge.claim.peer, now + EXPIRY_NOTICE) for badge in page.badges)
        is_published = published is not None and published.id == ticket.id
        if is_needed or is_published:
            remedy = "Its nodes cannot train after that. Send their volunteers a new invitation, or revoke this one."
            if is_published:
                remedy += " The page shows it, so restart the server with the new one as --invitation."
            command = f"atoll ticket issue {OWNER} --uses {ticket.uses}"
            found.append(Expiry(ticket.expires, f"The invitation {ticket.id}", remedy, command))
    return sorted(found, key=lambda expiry: expiry.time)[:MAX_TICKETS]


def expiring_delegation(delegation: Delegation, file: Path, *, may_pause: bool) -> Expiry:
    """Return the expiry of a server's permission, which it reads from ``file``."""
    powers = "protect the run's history" + (", and to pause it when it diverges," if may_pause else "")
    command = f"atoll anchor delegate {OWNER} --to {delegation.delegate} -o {shlex.quote(file.name)}"
    if may_pause:
        command += " --pause-on-divergence"
    remedy = "Sign a new one, and replace the server's file with it."
    return Expiry(delegation.expires, f"The server's permission to {powers}", remedy, command)
