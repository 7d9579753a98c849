"""The peer directory, built from peer records in the DHT and from messages received directly."""

from __future__ import annotations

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
from atoll.protocol.rules.cost import Relay
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.connection import has_relay, relays_in
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import BUCKETS, Record, bucket_of, dht_key, is_helper, open_record, seal_record
from atoll.protocol.wire.transport import PeerId, Transport

log = logging.getLogger(__name__)

PUBLISH_EVERY = 10.0
"""Seconds between publications of our own record. A change of state is published sooner."""
EXPIRES_IN = 60.0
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
        self, transport: Transport, signer: Signer, manifest: Manifest, *,
        record: Callable[[float], Record], refused: Callable[[PeerId, str], None],
        changed: Callable[[], None], told: Callable[[PeerId, Record], None],
        forgotten: Callable[[PeerId], None],
    ) -> None:  # fmt: skip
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
        self._publish_now = Wakeup()
        self._read_now = Wakeup()
        self._anew = self._has_twin = False
        self._told_others = False
        """Whether a record of ours may be in the DHT."""
        self._began = transport.now()
        self._barren = 0
        """Number of consecutive reads that found no valid record of another peer."""

    def lonely(self) -> bool:
        """Return whether repeated reads have found no valid record of another peer."""
        return self._barren > BARREN and self._transport.now() - self._began > SETTLED

    def runs(self) -> bool:
        """Return whether any unexpired record shows that the run has made a commit."""
        since = self._transport.now() - EXPIRES_IN
        starts = GENESIS, self._manifest.start.head
        return any(
            known.record is not None and known.record.head not in starts and known.seen > since
            for known in self.known.values()
        )

    def anew(self) -> None:
        """Read all records again and republish ours at once. Call this after the wall clock has changed."""
        self.publish_anew()
        for known in self.known.values():
            known.raw = b""
        self._read_now.set()

    def publish_anew(self) -> None:
        """Republish our record without waiting for the next period, even if its state is unchanged."""
        self._anew = True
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
                known.record, self._candidates = None, None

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
                peer for peer, known in self.known.items()
                if known.record is None or known.record.state in CANDIDATE_STATES
            ]  # fmt: skip
        return self._candidates

    @property
    def spreads_in(self) -> float:
        """The seconds until all other peers will have read a record that we publish now."""
        return SETTLE + max(READ_EVERY[1], READ_SHARE * len(self.known))

    def hidden(self, peer: PeerId) -> bool:
        """Return whether a peer's record says that it cannot be dialled."""
        known = self.known.get(peer)
        return known is not None and known.record is not None and not known.record.reachable

    def relayed(self, peer: PeerId) -> bool:
        """Return whether a peer's record says that it can be dialled through a relay."""
        known = self.known.get(peer)
        return known is not None and known.record is not None and has_relay(known.record.addresses)

    def relay_of(self, hidden: Collection[str]) -> Relay:
        """Return the relay that most of these peers behind NAT use. This peer may be one of them."""
        me, named, shares = self._transport.peer_id, dict[str, list[str]](), list[float | None]()
        for peer in hidden:
            if peer == me:
                named[peer] = relays_in(self._transport.addresses())
                shares.append(self._transport.relayed_share())
            elif (known := self.known.get(PeerId(peer))) is not None:
                named[peer] = relays_in(known.record.addresses if known.record is not None else ())
                shares.append(known.relayed_share)
        if not (counts := Counter(relay for relays in named.values() for relay in dict.fromkeys(relays))):
            return Relay()
        relay = counts.most_common(1)[0][0]
        record = known.record if (known := self.known.get(PeerId(relay))) is not None else None
        rate = (record.upload if record is not None else 0.0) or USUAL_RELAY
        rate = self._transport.caps.relay or rate if relay == me else rate
        share = statistics.fmean([share for share in shares if share is not None] or [1.0])
        reserved = frozenset(peer for peer, relays in named.items() if relays)
        return Relay(relay, max(rate / self._manifest.whole.stages.count, 1.0), share, reserved)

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
        since = self._transport.now() - 2 * PUBLISH_EVERY - max(READ_EVERY[1], READ_SHARE * len(self.known))
        for peer in self.candidates():
            if self.known[peer].seen > since and (self.hidden(peer) or peer not in away):
                yield peer

    async def publish(self) -> None:
        """Keep our record published in the DHT. Runs until cancelled."""
        published, due = "", float("-inf")
        while True:
            self._publish_now.clear()
            record = self._record(self._transport.wall() + EXPIRES_IN)
            if record.state != published or self._transport.now() >= due or self._anew:
                self._anew = False
                stored = await self._store(record)
                published, due = record.state, self._transport.now() + (PUBLISH_EVERY if stored else SETTLE)
            if await self._publish_now.wait(max(due - self._transport.now(), 0.01)):
                await asyncio.sleep(SETTLE)

    async def _store(self, record: Record) -> bool:
        key = dht_key(self._manifest.run_id, bucket_of(self._transport.peer_id, BUCKETS))
        try:
            sealed = seal_record(record, self._signer)
        except ValueError as error:  # for example, the wall clock is implausible and has not been corrected yet
            log.warning("this peer's record was not published: %s", error)
            return False
        self._told_others = True
        self.issued.append(record.issued)
        return await self._transport.dht.publish(key, sealed, EXPIRES_IN)

    def withhold_farewell(self) -> None:
        """Make :meth:`part` do nothing, because another process with our identity stays in the run."""
        self._has_twin = True

    async def part(self) -> None:
        """Publish a final record, so that others do not count on us until the previous one expires.

        Call this after :meth:`publish` has ended. It gives up after :data:`FAREWELL` seconds.
        """
        if not self._told_others or self._has_twin:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(FAREWELL):
                await self._store(self._record(self._transport.wall() + EXPIRES_IN))

    async def read(self) -> None:
        """Keep ``known`` up to date from the DHT. Runs until cancelled."""
        pause = READ_EVERY[0]
        while True:
            self._read_now.clear()
            self._barren += 1
            for bucket in range(BUCKETS):
                for peer, data in (await self._transport.dht.read(dht_key(self._manifest.run_id, bucket))).items():
                    self._take(peer, data)
            self.forget_stale()
            due = self._transport.now() + pause
            while (left := due - self._transport.now()) > 0 and not await self._read_now.wait(min(left, EXPIRES_IN)):
                self.forget_stale()
            longest = max(READ_EVERY[1], READ_SHARE * len(self.known))
            pause = min(2 * pause, longest) if self.known else READ_EVERY[0]

    def _take(self, peer: PeerId, data: bytes) -> None:
        if peer == self._transport.peer_id or not self._manifest.admits(peer, self._transport.passes):
            return
        if not self._transport.admission.admits(peer):
            return
        known = self.known.get(peer)
        if known is not None and known.record is not None and known.raw == data:
            if known.record.expires >= self._transport.wall():
                self._barren = 0
            return
        try:
            record = open_record(data, self._signer, self._manifest.run_id, now=self._transport.wall(), subkey=peer)
        except PeerMisbehaved as error:
            self._refused(peer, str(error))
            return
        self._barren, now = 0, self._transport.now()
        if known is None:
            if len(self.known) >= MAX_KNOWN:
                return
            self.known[peer] = Known(record, now, now, data)
            self._candidates = None
            self._changed()
        elif known.record is None or record.issued >= known.record.issued:
            fresh = known.record is None or record.issued > known.record.issued
            before = known.record
            if before is None or (before.state, before.reachable) != (record.state, record.reachable):
                self._candidates = None
            known.record, known.raw = record, data
            if fresh:
                known.seen = now
        else:
            return  # an older record, whose addresses are out of date
        self._transport.learn(peer, list(record.addresses))
        self._told(peer, record)
