"""What one peer knows about a run's tickets: which were issued, who has their seats, and which were revoked.

The contents depend only on which entries were added, not on their order, so peers that exchange entries converge.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Literal

from blake3 import blake3

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.ticket import Entry, Issue, Revocation, Seat, Ticket, is_genuine, tag_of

MAX_ENTRIES = 1 << 17
"""The most entries that peers can compare. The owner's command issues no ticket that could exceed it."""
KEY_BYTES = 8
"""The length of the hash by which peers compare entries."""

Reason = Literal["missing", "foreign", "revoked", "expired", "overused"]
"""Why a peer is refused."""


@dataclass
class Page:
    """The entries about one ticket."""

    ticket: Ticket | None = None
    """The ticket, unless only its revocation is known."""
    issue: Issue | None = None
    revocation: Revocation | None = None
    seats: list[Seat] = field(default_factory=list)
    """The seats that count, earliest first, and one for each peer."""

    def seat_of(self, peer: str) -> Seat | None:
        return next((seat for seat in self.seats if seat.claim.peer == peer), None)


def _rank(seat: Seat) -> tuple[int, str, str, bytes, bytes]:
    """Order seats by the time of their grant. The other fields break ties, so that all peers agree."""
    return seat.granted, seat.claim.peer, seat.granter, seat.claim.signature, seat.signature


def _key(entry: Entry) -> bytes:
    return blake3(encode(entry)).digest(KEY_BYTES)


class TicketBook:
    """The verified entries of one run.

    Args:
        run_id: The run's id.
        owner: The peer id of the run's owner.
        granters: Returns the bootstrap peers that may grant the seats of every ticket.
    """

    def __init__(self, run_id: bytes, owner: str, granters: Callable[[], frozenset[str]] = frozenset) -> None:
        self._granters = granters
        self._run_id = run_id
        self._owner = owner
        self.pages: dict[str, Page] = {}
        """The page of each ticket id."""
        self.entries: dict[bytes, Entry] = {}
        """All entries by their hash."""
        self._xor = 0
        self._seated: dict[str, dict[str, Ticket]] = {}
        """For each peer, the tickets of its seats by id."""
        self._naming: dict[bytes, dict[str, Ticket]] = {}
        """For each bootstrap peer's tag, the tickets that name it by id."""

    @property
    def digest(self) -> bytes:
        """The XOR of the hashes of all entries, which is equal for peers that have nothing to exchange."""
        return self._xor.to_bytes(KEY_BYTES, "big")

    def add(self, entry: Entry) -> bool:
        """Add an entry, and return whether that changed anything.

        Raises:
            PeerMisbehaved: Its signatures do not lead back to the run's owner.
        """
        if _key(entry) in self.entries:
            return False
        # Only the signatures are verified here. `_add_seat` decides whether the granter may grant seats.
        granters = frozenset([entry.granter] if isinstance(entry, Seat) else ())
        if not is_genuine(entry, self._run_id, self._owner, granters):
            raise PeerMisbehaved("a ticket entry that this run's owner did not authorise")
        match entry:
            case Revocation():
                page = self.pages.setdefault(entry.ticket, Page())
                if page.revocation is not None:
                    return False
                page.revocation = entry
            case Issue():
                page = self._page(entry.ticket)
                if page.issue is not None:
                    return False
                page.issue = entry
            case Seat():
                if not self._add_seat(entry):
                    return False
        self._toggle(entry)
        return True

    def _page(self, ticket: Ticket) -> Page:
        page = self.pages.setdefault(ticket.id, Page())
        if page.ticket is None:
            page.ticket = ticket
            for tag in ticket.bootstrap_peers:
                self._naming.setdefault(tag, {})[ticket.id] = ticket
        return page

    def _add_seat(self, seat: Seat) -> bool:
        """Add a seat if it is among the ticket's earliest, and return whether it is."""
        ticket = seat.claim.ticket
        peer = seat.claim.peer
        if not (ticket.names(seat.granter) or seat.granter in self._granters()):
            return False  # The transition that adds its granter may still be on its way. The seat is then sent again.
        page = self._page(ticket)
        # The new seat competes with the peer's own, or with the latest one of a full ticket. The earlier one stays.
        rival = page.seat_of(peer) if self.is_seated(peer, ticket) else None
        if rival is None and len(page.seats) >= ticket.uses:
            rival = page.seats[-1]
        if rival is not None:
            if _rank(rival) <= _rank(seat):
                return False
            page.seats.remove(rival)
            del self._seated[rival.claim.peer][ticket.id]
            self._toggle(rival)
        insort(page.seats, seat, key=_rank)
        self._seated.setdefault(peer, {})[ticket.id] = ticket
        return True

    def _toggle(self, entry: Entry) -> None:
        """Add an entry to :attr:`entries` and the digest, or remove it if it is there."""
        key = _key(entry)
        self._xor ^= int.from_bytes(key, "big")
        if self.entries.pop(key, None) is None:
            self.entries[key] = entry

    def is_seated(self, peer: str, ticket: Ticket) -> bool:
        """Return whether ``peer`` has one of the ticket's seats, even if the ticket has ended."""
        return ticket.id in self._seated.get(peer, ())

    def why_ended(self, ticket: Ticket, now: float) -> Reason | None:
        """Return why a ticket no longer counts at the Unix time ``now``, or None if it does."""
        page = self.pages.get(ticket.id)
        if page is not None and page.revocation is not None:
            return "revoked"
        return "expired" if now >= ticket.expires else None

    def admits(self, peer: str, now: float) -> bool:
        """Return whether a ticket that has not ended gives ``peer`` a seat, or names it as a bootstrap peer."""

        def any_lasts(tickets: Iterable[Ticket]) -> bool:
            return any(self.why_ended(ticket, now) is None for ticket in tickets)

        if any_lasts(self._seated.get(peer, {}).values()):
            return True
        return any_lasts(self._naming.get(tag_of(peer), {}).values())

    def next_expiry(self, now: float) -> float:
        """Return the first Unix time after ``now`` at which a ticket expires, or infinity."""
        ends = (page.ticket.expires for page in self.pages.values() if page.ticket is not None)
        return min((end for end in ends if end > now), default=float("inf"))

    def lacking(self, keys: bytes) -> list[Entry]:
        """Return the entries whose hashes are not among the concatenated ``keys``."""
        known = {keys[at : at + KEY_BYTES] for at in range(0, len(keys), KEY_BYTES)}
        return [entry for key, entry in self.entries.items() if key not in known]
