"""What one peer knows about a run's tickets: which were issued, who has their badges, and which were revoked.

The contents depend only on which entries were added, not on their order, so peers that exchange entries converge.
"""

from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from blake3 import blake3

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.private_link import is_of_link
from atoll.protocol.wire.ticket import Badge, Entry, Issue, Revocation, Tenure, Ticket, is_genuine, is_public, tag_of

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
    badges: list[Badge] = field(default_factory=list)
    """The badges that count, earliest first, and one for each peer."""
    tenures: dict[str, Tenure] = field(default_factory=dict)
    """For a public ticket, the latest change of each peer's seat. A peer without one holds its seat."""

    def badge_of(self, peer: str) -> Badge | None:
        return next((badge for badge in self.badges if badge.claim.peer == peer), None)


def _rank(badge: Badge) -> tuple[int, str, str, bytes, bytes]:
    """Order badges by the time of their grant. The other fields break ties, so that all peers agree."""
    return badge.granted, badge.claim.peer, badge.granter, badge.claim.signature, badge.signature


def _key(entry: Entry) -> bytes:
    return blake3(encode(entry)).digest(KEY_BYTES)


class TicketBook:
    """The verified entries of one run.

    Args:
        run_id: The run's id.
        owner: The peer id of the run's owner.
        granters: Returns the bootstrap peers that may grant the badges of every ticket.
    """

    def __init__(self, run_id: bytes, owner: str, granters: Callable[[], frozenset[str]] = frozenset) -> None:
        self._granters = granters
        self._run_id = run_id
        self._owner = owner
        self.pages: dict[str, Page] = {}
        """The page of each ticket id."""
        self.entries: dict[bytes, Entry] = {}
        """All entries by their hash."""
        self.links: list[Issue] = []
        """The notes of all private links that the run has had. One is enough to make it private for good."""
        self._xor = 0
        self._tickets_of: dict[str, dict[str, Ticket]] = {}
        """For each peer, the tickets of its badges by id."""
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
        # Only the signatures are verified here. `_add_badge` decides whether the granter may grant badges.
        granters = frozenset([entry.granter] if isinstance(entry, Badge | Tenure) else ())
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
                if is_of_link(entry):
                    self.links.append(entry)
            case Badge():
                if not self._add_badge(entry):
                    return False
            case Tenure():
                if not self._add_tenure(entry):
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

    def _add_badge(self, badge: Badge) -> bool:
        """Add a badge if it is among the ticket's earliest, and return whether it is."""
        ticket = badge.claim.ticket
        peer = badge.claim.peer
        if not (ticket.names(badge.granter) or badge.granter in self._granters()):
            return False  # The transition that adds its granter may still be on its way. The badge is then sent again.
        page = self._page(ticket)
        # The new badge competes with the peer's own, or with the latest one of a full ticket. The earlier one stays.
        rival = page.badge_of(peer) if self.has_badge(peer, ticket) else None
        if rival is None and len(page.badges) >= ticket.uses:
            rival = page.badges[-1]
        if rival is not None:
            if _rank(rival) <= _rank(badge):
                return False
            page.badges.remove(rival)
            del self._tickets_of[rival.claim.peer][ticket.id]
            self._toggle(rival)
            if rival.claim.peer != peer and rival.claim.peer in page.tenures:
                self._toggle(page.tenures.pop(rival.claim.peer))
        insort(page.badges, badge, key=_rank)
        self._tickets_of.setdefault(peer, {})[ticket.id] = ticket
        return True

    def _add_tenure(self, tenure: Tenure) -> bool:
        """Add a change of a seat if it is the latest, and return whether it is. One without its badge comes again."""
        ticket = self._tickets_of.get(tenure.peer, {}).get(tenure.ticket)
        if ticket is None or not self.is_public(ticket):
            return False
        if not (ticket.names(tenure.granter) or tenure.granter in self._granters()):
            return False
        tenures = self.pages[ticket.id].tenures
        known = tenures.get(tenure.peer)
        if known is not None:
            if (known.serial, known.granter, known.signature) >= (tenure.serial, tenure.granter, tenure.signature):
                return False
            self._toggle(known)
        tenures[tenure.peer] = tenure
        return True

    def is_public(self, ticket: Ticket) -> bool:
        return is_public(ticket, self._run_id)

    def lapse_of(self, peer: str, ticket: Ticket) -> Tenure | None:
        """Return the entry by which a peer has lost the seat of its badge, or None if it has not."""
        page = self.pages.get(ticket.id)
        tenure = None if page is None else page.tenures.get(peer)
        return None if tenure is None or tenure.is_held else tenure

    def strangers(self, now: float) -> dict[str, Badge]:
        """Return the badge of each peer that holds a seat by a public ticket, and that no other ticket admits."""
        strangers = {}
        for page in self.pages.values():
            if page.ticket is not None and self.is_public(page.ticket):
                for badge in page.badges:
                    tickets = self.admitting(badge.claim.peer, now)
                    # Not the page's ticket: a public one that is signed again for other servers has the same id.
                    if badge.claim.ticket in tickets and all(map(self.is_public, tickets)):
                        strangers[badge.claim.peer] = badge
        return strangers

    def admitting(self, peer: str, now: float) -> list[Ticket]:
        """Return the tickets whose badges admit a peer at the Unix time ``now``."""
        lasting = (ticket for ticket in self._tickets_of.get(peer, {}).values() if self.why_ended(ticket, now) is None)
        return [ticket for ticket in lasting if self.lapse_of(peer, ticket) is None]

    def _toggle(self, entry: Entry) -> None:
        """Add an entry to :attr:`entries` and the digest, or remove it if it is there."""
        key = _key(entry)
        self._xor ^= int.from_bytes(key, "big")
        if self.entries.pop(key, None) is None:
            self.entries[key] = entry

    def has_badge(self, peer: str, ticket: Ticket) -> bool:
        """Return whether ``peer`` has one of the ticket's badges, even if the ticket has ended."""
        return ticket.id in self._tickets_of.get(peer, ())

    def has_any_badge(self, peer: str) -> bool:
        return bool(self._tickets_of.get(peer))

    def why_ended(self, ticket: Ticket, now: float) -> Reason | None:
        """Return why a ticket no longer counts at the Unix time ``now``, or None if it does."""
        page = self.pages.get(ticket.id)
        if page is not None and page.revocation is not None:
            return "revoked"
        return "expired" if now >= ticket.expires else None

    def admits(self, peer: str, now: float) -> bool:
        """Return whether a ticket that has not ended gives ``peer`` a badge, or names it as a bootstrap peer."""
        if self.admitting(peer, now):
            return True
        return any(self.why_ended(ticket, now) is None for ticket in self._naming.get(tag_of(peer), {}).values())

    def next_expiry(self, now: float) -> float:
        """Return the first Unix time after ``now`` at which a ticket expires, or infinity."""
        ends = (page.ticket.expires for page in self.pages.values() if page.ticket is not None)
        return min((end for end in ends if end > now), default=float("inf"))

    def lacking(self, keys: bytes) -> list[Entry]:
        """Return the entries whose hashes are not among the concatenated ``keys``."""
        known = {keys[at : at + KEY_BYTES] for at in range(0, len(keys), KEY_BYTES)}
        return [entry for key, entry in self.entries.items() if key not in known]
