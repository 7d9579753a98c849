"""The peers that have shown a ticket only to read, and so take none of its uses."""

from collections.abc import Callable

from atoll.protocol.wire.ticket import Ticket
from atoll.protocol.wire.transport import PeerId

MORE_GUESTS = 8
"""A peer serves this many guests of one ticket at a time, plus one for each of the ticket's uses."""


class Guests:
    """The guests that this peer serves. ``on_dropped`` is called after one has lost its place to a newer one."""

    def __init__(self, on_dropped: Callable[[], None]) -> None:
        self._on_dropped = on_dropped
        self._by_ticket: dict[str, dict[PeerId, None]] = {}
        """The guests of each ticket id, with the one that was last introduced at the end."""
        self._tickets: dict[PeerId, Ticket] = {}

    def ticket_of(self, peer: PeerId) -> Ticket | None:
        """Return the ticket that a guest has shown, or None if the peer is no guest."""
        return self._tickets.get(peer)

    def add(self, peer: PeerId, ticket: Ticket) -> None:
        """Serve a peer as the newest guest of a ticket. If that makes too many, the oldest is dropped."""
        earlier_ticket = self._tickets.get(peer)
        if earlier_ticket is not None:
            del self._by_ticket[earlier_ticket.id][peer]
        guests = self._by_ticket.setdefault(ticket.id, {})
        guests[peer] = None
        self._tickets[peer] = ticket
        if len(guests) > ticket.uses + MORE_GUESTS:
            oldest = next(iter(guests))
            del guests[oldest]
            del self._tickets[oldest]
            self._on_dropped()
