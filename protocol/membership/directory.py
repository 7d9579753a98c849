"""The peer directory, built from peer records in the DHT and from messages received directly."""

import asyncio
import logging
import statistics
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.retry import retry_delay
from atoll.protocol.rules.cost import Relay
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.connection import has_relay, relays_in
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import BUCKETS, Record, bucket_of, dht_key, is_helper, open_record, sign_record
from atoll.protocol.wire.transport import PeerId, Transport

log = logging.getLogger(__name__)

PUBLISH_EVERY = 10.0
"""Seconds between publications of our own record. A change of state is published sooner."""
EXPIRES_IN = 60.0
"""The lifetime of a record in seconds."""
READ_EVERY = (1.0, 10.0)
"""Minimum and maximum seconds between DHT reads. The interval doubles, but stays minimal while no peer is known."""
READ_SHARE = 0.5
"""Seconds per known peer for the maximum read interval, if that is longer. Reads cost more with more peers."""
BARREN = 2
"""Number of consecutive complete reads without another peer's valid record after which we count as alone."""
SETTLED = 2.5
"""Seconds after startup during which we never count as alone."""
SETTLE = 1.0
"""Seconds that a new state must last before it is published, because states flicker at the end of a round."""
FAREWELL = 1.0
"""Timeout in seconds for storing the final record of a peer that is leaving."""
MAX_KNOWN = 4096
"""Maximum number of known peers. Peer ids are free to create, so memory needs a bound."""
USUAL_RELAY = 12.5e6
"""The bytes per second of a relay whose record states no rate. This is the default of ``--relay-rate``."""
CANDIDATE_STATES = frozenset({"joining", "training", "averaging", "waiting"})
"""The states of peers that train. Peers in other states (observing, serving, finished) never lead a round."""


@dataclass
class Known:
    """The directory entry of one peer."""

    record: Record | None
    since: float
    """The ``Transport.now()`` at which the peer was first seen."""
    seen: float
    """The ``Transport.now()`` of the peer's latest record or message."""
    raw: bytes = b""
    """The record's raw bytes, kept so that the same record is not verified twice."""
    relayed_share: float | None = None
    """The share of its connections to peers behind NAT that need a relay, if it has said so."""


class Directory:
    """One peer's view of the other peers in the run.

    Args:
        transport: The network.
        signer: Signs our record and verifies those of others.
        manifest: The run's manifest.
        record: Builds our current record, given its expiry time.
        refused: Called with a peer whose record is invalid, and the reason.
        changed: Called when a new peer appears.
        told: Called with each new record.
        forgotten: Called when a peer is removed after a long absence.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        *,
        record: Callable[[float], Record],
        refused: Callable[[PeerId, str], None],
        changed: Callable[[], None],
        told: Callable[[PeerId, Record], None],
        forgotten: Callable[[PeerId], None],
    ) -> None:
        self._transport = transport
        self._signer = signer
        self._manifest = manifest
        self._record = record
        self._refused = refused
        self._changed = changed
        self._told = told
        self._forgotten = forgotten
        self.known: dict[PeerId, Known] = {}
        self.issued: deque[float] = deque(maxlen=128)
        """The times of issue of our own recent records."""
        self._candidates: list[PeerId] | None = None
        """The cached result of :meth:`candidates`."""
        self._publish_now = Wakeup()
        self._read_now = Wakeup()
        self._must_republish = False
        self._has_twin = False
        """Whether another process with our identity is in the run."""
        self._has_published = False
        """Whether a record of ours may be in the DHT."""
        self._began = transport.now()
        self._empty_reads = 0
        """Number of consecutive reads that found no valid record of another peer."""

    def lonely(self) -> bool:
        """Return whether repeated reads have found no valid record of another peer."""
        return self._empty_reads > BARREN and self._transport.now() - self._began > SETTLED

    def runs(self) -> bool:
        """Return whether any unexpired record shows that the run has made a commit."""
        since = self._transport.now() - EXPIRES_IN
        starts = GENESIS, self._manifest.start.head
        for known in self.known.values():
            if known.seen > since and known.record is not None and known.record.head not in starts:
                return True
        return False

    def anew(self) -> None:
        """Read all records again and republish ours at once. Call this after the wall clock has changed."""
        self.publish_anew()
        for known in self.known.values():
            known.raw = b""
        self._read_now.set()

    def publish_anew(self) -> None:
        """Republish our record without waiting for the next period, even if its state is unchanged."""
        self._must_republish = True
        self._publish_now.set()

    def publish_soon(self) -> None:
        """Republish our record soon, because our state has changed."""
        self._publish_now.set()

    def heard(self, peer: PeerId) -> None:
        """Record a direct message from a peer of the run. The peer is then known even without a DHT record."""
        now = self._transport.now()
        known = self.known.get(peer)
        if known is None:
            if len(self.known) < MAX_KNOWN:
                self.known[peer] = Known(None, now, now)
                self._candidates = None
                self._changed()
        else:
            known.seen = now
            if known.record is not None and known.record.state == "leaving":
                # The peer is back, but we have not read its new record yet. It must not be left out meanwhile.
                known.record = None
                self._candidates = None

    def forget_stale(self) -> None:
        """Remove the peers that have sent neither a fresh record nor a message for two record lifetimes."""
        limit = self._transport.now() - 2 * EXPIRES_IN
        for peer in [peer for peer, known in self.known.items() if known.seen < limit]:
            del self.known[peer]
            self._candidates = None
            self._forgotten(peer)

    def candidates(self) -> list[PeerId]:
        """Return the other peers that may lead or join a round, longest known first.

        The same list object is returned until its contents change, and the caller must not modify it.
        """
        if self._candidates is None:
            self._candidates = [
                peer
                for peer, known in self.known.items()
                if known.record is None or known.record.state in CANDIDATE_STATES
            ]
        return self._candidates

    @property
    def spreads_in(self) -> float:
        """The seconds until all other peers will have read a record that we publish now."""
        return SETTLE + self._longest_read_pause

    @property
    def _longest_read_pause(self) -> float:
        """The most seconds between two reads of the DHT: 10 with up to 20 known peers, and 50 with 100."""
        _, usual = READ_EVERY
        return max(usual, READ_SHARE * len(self.known))

    def _record_of(self, peer: PeerId) -> Record | None:
        known = self.known.get(peer)
        return None if known is None else known.record

    def hidden(self, peer: PeerId) -> bool:
        """Return whether a peer's record says that it cannot be dialled."""
        known = self.known.get(peer)
        return known is not None and known.record is not None and not known.record.reachable

    def relayed(self, peer: PeerId) -> bool:
        """Return whether a peer's record says that it can be dialled through a relay."""
        record = self._record_of(peer)
        return record is not None and has_relay(record.addresses)

    def relay_of(self, hidden: Collection[str]) -> Relay:
        """Return the relay that most of these peers behind NAT use. This peer may be one of them."""
        relays_by_peer: dict[str, list[str]] = {}
        shares: list[float | None] = []
        for peer in hidden:
            known = self.known.get(PeerId(peer))
            if peer == self._transport.peer_id:
                relays_by_peer[peer] = relays_in(self._transport.addresses())
                shares.append(self._transport.relayed_share())
            elif known is not None:
                relays_by_peer[peer] = relays_in(known.record.addresses if known.record is not None else ())
                shares.append(known.relayed_share)

        users: Counter[str] = Counter()
        for relays in relays_by_peer.values():
            for relay in dict.fromkeys(relays):  # A peer counts once, even if it lists a relay at several addresses.
                users[relay] += 1
        if not users:
            return Relay()
        most_used, _ = users.most_common(1)[0]

        # Each stage of a run gets an equal part of the relay's link.
        rate = max(self._relay_rate(PeerId(most_used)) / self._manifest.whole.stages.count, 1.0)
        # If no peer has said how often it needs the relay, assume that all connections do.
        stated_shares = [share for share in shares if share is not None]
        mean_share = statistics.fmean(stated_shares or [1.0])
        reserved = frozenset(peer for peer, relays in relays_by_peer.items() if relays)
        return Relay(most_used, rate, mean_share, reserved)

    def _relay_rate(self, relay: PeerId) -> float:
        """Return the bytes per second that a relay forwards."""
        if relay == self._transport.peer_id and self._transport.caps.relay:
            return self._transport.caps.relay
        record = self._record_of(relay)
        if record is not None and record.upload:
            return record.upload
        return USUAL_RELAY

    def helpers(self) -> list[PeerId]:
        """Return the reachable peers whose records offer to reduce."""
        records = ((peer, known.record) for peer, known in self.known.items() if known.record is not None)
        return [peer for peer, record in records if is_helper(record) and record.reachable]

    def present(self, most: int, away: Collection[PeerId]) -> int:
        """Count the other training peers that have a recent record or message, whether or not they report to us.

        Args:
            most: Stop counting at this number.
            away: Peers that we recently failed to reach. They count only if they cannot be dialled anyway.
        """
        return sum(1 for _ in islice(self.recent(away), max(most, 0)))

    def recent(self, away: Collection[PeerId] = ()) -> Iterator[PeerId]:
        """Yield the peers that :meth:`present` counts."""
        # Allow for one lost publication, and for the time until we read the next one.
        since = self._transport.now() - 2 * PUBLISH_EVERY - self._longest_read_pause
        for peer in self.candidates():
            if self.known[peer].seen > since and (self.hidden(peer) or peer not in away):
                yield peer

    async def publish(self) -> None:
        """Keep our record published in the DHT. Runs until cancelled."""
        published_state = ""
        due = float("-inf")
        while True:
            self._publish_now.clear()
            record = self._record(self._transport.wall() + EXPIRES_IN)
            if record.state != published_state or self._transport.now() >= due or self._must_republish:
                self._must_republish = False
                is_stored = await self._store(record)
                published_state = record.state
                due = self._transport.now() + (PUBLISH_EVERY if is_stored else SETTLE)
            has_changed = await self._publish_now.wait(max(due - self._transport.now(), 0.01))
            if has_changed:
                await asyncio.sleep(SETTLE)

    async def _store(self, record: Record) -> bool:
        key = dht_key(self._manifest.run_id, bucket_of(self._transport.peer_id, BUCKETS))
        try:
            signed = sign_record(record, self._signer)
        except ValueError as error:  # for example, the wall clock is implausible and has not been corrected yet
            log.warning("this peer's record was not published: %s", error)
            return False
        self._has_published = True
        self.issued.append(record.issued)
        return await self._transport.dht.publish(key, signed, EXPIRES_IN)

    def withhold_farewell(self) -> None:
        """Make :meth:`part` do nothing, because another process with our identity stays in the run."""
        self._has_twin = True

    async def part(self) -> None:
        """Publish a final record, so that others do not count on us until the previous one expires.

        Call this after :meth:`publish` has ended. It gives up after :data:`FAREWELL` seconds.
        """
        if not self._has_published or self._has_twin:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(FAREWELL):
                await self._store(self._record(self._transport.wall() + EXPIRES_IN))

    async def read(self) -> None:
        """Keep ``known`` up to date from the DHT. Runs until cancelled."""
        shortest_pause, _ = READ_EVERY
        reads_with_peers = 0
        while True:
            self._read_now.clear()
            self._empty_reads += 1  # The first valid record resets it.
            for bucket in range(BUCKETS):
                records = await self._transport.dht.read(dht_key(self._manifest.run_id, bucket))
                for peer, data in records.items():
                    self._take(peer, data)
            self.forget_stale()
            await self._wait_for_next_read(retry_delay(shortest_pause, self._longest_read_pause, reads_with_peers))
            reads_with_peers = reads_with_peers + 1 if self.known else 0

    async def _wait_for_next_read(self, pause: float) -> None:
        """Wait ``pause`` seconds, or until a read is requested. Stale peers are forgotten during a long pause too."""
        due = self._transport.now() + pause
        while (seconds_left := due - self._transport.now()) > 0:
            if await self._read_now.wait(min(seconds_left, EXPIRES_IN)):
                return
            self.forget_stale()

    def _take(self, peer: PeerId, data: bytes) -> None:
        """Verify and store a record from the DHT, unless it is known already or its peer is not admitted."""
        if peer == self._transport.peer_id or not self._manifest.admits(peer, self._transport.passes):
            return
        if not self._transport.admission.admits(peer):
            return
        known = self.known.get(peer)
        if known is not None and known.record is not None and known.raw == data:
            if known.record.expires >= self._transport.wall():
                self._empty_reads = 0
            return
        try:
            record = open_record(data, self._signer, self._manifest.run_id, now=self._transport.wall(), subkey=peer)
        except PeerMisbehaved as error:
            self._refused(peer, str(error))
            return
        self._empty_reads = 0
        now = self._transport.now()
        if known is None:
            if len(self.known) >= MAX_KNOWN:
                return
            self.known[peer] = Known(record, now, now, data)
            self._candidates = None
            self._changed()
        elif known.record is None or record.issued >= known.record.issued:
            before = known.record
            if before is None or (before.state, before.reachable) != (record.state, record.reachable):
                self._candidates = None
            if before is None or record.issued > before.issued:  # The same record again is no sign of life.
                known.seen = now
            known.record = record
            known.raw = data
        else:
            return  # an older record, whose addresses are out of date
        self._transport.learn(peer, list(record.addresses))
        self._told(peer, record)
