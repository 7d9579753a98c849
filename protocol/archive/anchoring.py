"""Anchors an archive's chain at regular intervals, with a key that the run's owner has delegated."""

import asyncio
from collections.abc import Callable
from itertools import takewhile

from atoll.protocol.base import waits
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.engine.peer import Peer
from atoll.protocol.membership.directory import CANDIDATE_STATES
from atoll.protocol.sync.anchor_gossip import BringDelegated
from atoll.protocol.wire.anchor import Anchor, next_number
from atoll.protocol.wire.delegation import Grant, check_grant, sign_delegated
from atoll.protocol.wire.messages import GENESIS, Head, better, encode
from atoll.protocol.wire.transport import PeerId

from .reader import Key, Reader

EVERY = 300.0
"""The default seconds between two anchors."""
PATIENCE = 0.2
"""The share of an interval for which an anchor waits for a better head. It is bounded, as anybody can claim one."""
WARN_BEFORE = 3 * 86400
"""Seconds before the end of a delegation at which the organiser is reminded to renew it."""
AT_ONCE = 16
"""The number of peers that an anchor is sent to concurrently."""
RENEW = "create a new one with `atoll anchor delegate`"


class Anchoring:
    """Signs anchors for one archive, and hands them to the peers.

    A head is anchored about one interval after the archive reached it, and only if it is still on the archive's chain.
    A short-lived fork is therefore never anchored.

    Args:
        peer: The archive's peer, whose key signs.
        reader: Reads the archive's history.
        delegation: Returns the current delegation, or None. It is called in a worker thread before each anchor, so
            that a renewal needs no restart, and may raise :class:`AtollError`.
        events: The event log.
    """

    def __init__(self, peer: Peer, reader: Reader, delegation: Callable[[], Grant | None], events: Events) -> None:
        self._peer = peer
        self._reader = reader
        self._delegation = delegation
        self._events = events
        self._transport = peer.transport
        self._anchors = peer.anchor_tracker.anchors
        self._warned = ""
        self._given: dict[PeerId, tuple[bytes, bool]] = {}
        """For each peer, the anchor that it was last sent, and whether it had a head then."""

    async def run(self, every: float) -> None:
        """Anchor every ``every`` seconds. Runs until cancelled."""
        candidate = GENESIS
        while True:
            latest = self._transport.now() + PATIENCE * every
            await self._catch_up(latest)
            try:
                warning = await self._turn(candidate)
            except AtollError as error:
                warning = f"the server does not sign the history: {error}"
            if warning and warning != self._warned:
                self._events("warning", message=warning)
            self._warned = warning
            # The candidate is taken after the longest wait, so no commit stays unanchored for over two intervals.
            await asyncio.sleep(max(latest - self._transport.now(), 0))
            candidate = self._peer.head
            await asyncio.sleep((1 - PATIENCE) * every)

    async def _catch_up(self, latest: float) -> None:
        """Wait until ``latest`` for a better head. If it is on another fork, an anchor would discard that fork."""
        pause = waits.POLL(self._peer.manifest.round.silence)
        while self._peer.is_behind and (left := latest - self._transport.now()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(min(pause, left))

    async def _turn(self, candidate: Head) -> str:
        """Anchor ``candidate`` if that is safe, and return a warning or an empty string."""
        peer, now = self._peer, self._transport.wall()
        given = await self._transport.offload(self._delegation)
        if given is None:
            return ""
        check_grant(given, peer.signer, peer.manifest.first.run_id, peer.manifest.owner)
        await self._prove_descent()
        delegation, known = given.delegation, self._anchors.newest
        if now >= delegation.expires:
            return f"the server does not sign the history, because its delegation has expired; {RENEW}"
        if known is not None and not peer.anchor_tracker.holds(peer.head.id):
            return "the server does not sign the history, because its copy is not known to contain what was last signed"
        # The commit is anchored again under a renewed delegation, or newcomers would reject it after the old one ends.
        is_new = known is None or candidate.height > known.head.height
        is_renewed = known is not None and candidate == known.head and known.number < delegation.issued
        is_due = candidate.height > 0 and (is_new or is_renewed) and now >= delegation.issued
        if is_due and not self._is_outvoted(candidate) and await self._transport.offload(self._is_ancestor, candidate):
            if self._anchors.newest != known:
                return ""
            anchor = Anchor(peer.manifest.run_id, min(next_number(known, now), delegation.expires), candidate)
            if not self._anchors.learn_delegated(sign_delegated(anchor, given, peer.signer), peer.signer.peer_id):
                return (
                    "the server does not sign the history, because a later delegation or signature of the organiser "
                    "is in force"
                )
            await self._prove_descent()
        left = min(WARN_BEFORE, (delegation.expires - delegation.issued) // 4)
        return f"the server's delegation expires soon; {RENEW}" if delegation.expires - now < left else ""

    async def _prove_descent(self) -> None:
        """Give the store the bodies since the newest anchor, from the history.

        If rounds are short, a commit has left every peer's log by the time it is anchored. Nobody else could then
        show that the head descends from it, and no further anchor would follow.
        """
        anchor, tracker = self._anchors.newest, self._peer.anchor_tracker
        if anchor is not None and not tracker.holds(self._peer.head.id):
            await tracker.take(await self._transport.offload(self._bodies_since, anchor.head))

    def _bodies_since(self, head: Head) -> list[bytes]:
        """Return the encoded bodies between ``head`` and the archive's own, or none if ``head`` is on another fork."""
        if not self._is_ancestor(head):
            return []
        own = self._peer.head
        chain = self._reader.walk(Key.of(own.height, own.id))
        later = takewhile(lambda stored: stored.key.height > head.height, chain)
        return [encode(stored.commit().body) for stored in later]

    def _is_ancestor(self, head: Head) -> bool:
        own = self._peer.head
        chain = self._reader.walk(Key.of(own.height, own.id))
        below = next((stored.key for stored in chain if stored.key.height <= head.height), None)
        return below == Key.of(head.height, head.id)

    def _is_outvoted(self, candidate: Head) -> bool:
        """Return whether most nodes have moved on while the archive stood still, so that it may be on a dead fork."""
        records = [known.record for known in self._peer.directory.known.values() if known.record is not None]
        ahead = [better(record.head, candidate) for record in records if record.state in CANDIDATE_STATES]
        return self._peer.head == candidate and 2 * sum(ahead) > len(ahead)

    async def hand_out(self) -> None:
        """Send the delegated anchor to the peers that have not had it, because records cannot carry it."""
        signed = self._anchors.delegated
        marks = {
            peer: (signed, known.record.head.height > 0)
            for peer, known in self._peer.directory.known.items()
            if known.record is not None and signed
        }
        due = [peer for peer, mark in marks.items() if self._given.get(peer) != mark][:AT_ONCE]
        self._given = {peer: mark for peer, mark in self._given.items() if peer in marks}
        self._given |= {peer: marks[peer] for peer in due}
        await asyncio.gather(*(self._anchors.bring(peer, BringDelegated) for peer in due))
