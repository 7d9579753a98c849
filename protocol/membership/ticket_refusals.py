"""The messages that say why a ticket is refused, for the log and for the ticket's holder."""

from atoll.protocol.base.errors import TicketRefused
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.ticket import Ticket, format_time

from .ticket_book import Reason

REFUSAL_TEXTS: dict[Reason, str] = {
    "missing": "it has no ticket",
    "foreign": "its ticket is not for this run or not its own",
    "revoked": "its ticket was revoked",
    "expired": "its ticket has expired",
    "overused": "other identities have taken all uses of its ticket",
}
"""Each reason as the end of a sentence about the peer that is refused."""


def lapse_of(manifest: Manifest) -> TicketRefused:
    """Return the error with which a newcomer ends that has lost its seat."""
    error = TicketRefused(
        f"this node has lost its admission to the run {manifest.name} while others waited, because it rested, was "
        "away, contributed nothing or could not be audited; its next start waits in line again"
    )
    error.reason = "lapsed"
    return error


def no_observers(manifest: Manifest) -> TicketRefused:
    """Return the error for an observer or a helper that has only a public ticket."""
    error = TicketRefused(
        f"in the run {manifest.name}, a stranger earns admission by training, so an observer or a helper needs an "
        "invitation from the organiser; `atoll status` and `atoll export` work without one"
    )
    error.reason = "missing"
    return error


def refusal_of(reason: Reason, manifest: Manifest, ticket: Ticket | None) -> TicketRefused:
    """Return the error that tells a user why this peer's ``ticket`` is refused, and what to do."""
    run = f"the run {manifest.name}"
    fix = "ask the organiser for a new invitation or link"
    if ticket is None or reason == "missing":
        text = f"{run} admits only nodes with an invitation, and none was given"
        fix = "use one from its organiser in place of the run address (`atoll ticket issue` makes one)"
    elif reason == "foreign":
        text = f"invitation {ticket.id} was not issued for {run} and its servers"
    elif reason == "revoked":
        text = f"invitation {ticket.id} was revoked by the organiser of {run}"
    elif reason == "expired":
        text = f"invitation {ticket.id} expired on {format_time(ticket.expires)}"
    elif ticket.uses:
        admitted = f"{ticket.uses} other identities, or was closed" if ticket.uses > 1 else "another identity"
        text = f"invitation {ticket.id} is used up: it has admitted {admitted}"
        fix = f"start with the --state folder that has used it before, or {fix}"
    else:
        text = f"invitation {ticket.id} admits no node, and serves only for `atoll status` and `atoll export`"
    error = TicketRefused(f"{text}; {fix}")
    error.reason = reason
    return error
