"""The services and state that a peer's components share, and what follows from them, such as its standby reason."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from atoll.protocol.averaging.contribution import Witnesses
from atoll.protocol.averaging.device_encoder import Encoder
from atoll.protocol.averaging.in_flight import Flights
from atoll.protocol.averaging.island import Island
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base import waits
from atoll.protocol.base.aio import Agenda, Tasks
from atoll.protocol.base.errors import Fault
from atoll.protocol.base.event_log import is_missing
from atoll.protocol.base.period import Period
from atoll.protocol.base.refusal_log import Refusals
from atoll.protocol.base.stall_detector import StallDetector
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.membership.directory import Directory
from atoll.protocol.membership.messenger import Messenger
from atoll.protocol.membership.seats import FULL, SEAT, YIELDED, is_unseated, may_yield
from atoll.protocol.rules.cost import Relay
from atoll.protocol.rules.deadline import encoded_size, slowest_link, transfer_seconds
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.pace import window_of
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.anchor_gossip import AnchorTracker
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.wire.control_messages import Heard, Report
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import MAX_ROUND_GAP, Head, Member
from atoll.protocol.wire.peer_records import State
from atoll.protocol.wire.transport import PeerId, Transport

from .link_report import LinkReport
from .past_rosters import PastRosters
from .penalties import Penalties

CROWD = 16
"""A peer is in a crowd if it knows more than this many other peers, and more than fit in a group. It then sends each
message only to some of the peers that it knows."""


@dataclass(eq=False, kw_only=True)
class Context:
    """Services and state shared by one peer's components. ``island`` is None for a peer that does not train."""

    transport: Transport
    signer: Signer
    manifest: Manifest
    store: Store
    island: Island | None
    reachable: bool
    events: Refusals
    nonce: bytes
    """A random value that identifies this incarnation of the peer.

    Rosters hold it, so a restarted peer cannot sign a second body for an old roster, and signing needs no disk write.
    """
    messenger: Messenger
    directory: Directory
    anchor_tracker: AnchorTracker
    fetcher: Fetcher
    flights: Flights
    """This peer's rounds that have been signed and have not ended."""
    agenda: Agenda
    """Schedules the wake-ups of the main loop."""
    stall_detector: StallDetector
    witnesses: Witnesses | None = None
    """A factory for audit hooks that observe what rounds average. It is a debugging aid."""
    state: State = "joining"
    stopping: bool = False
    has_ended: bool = False
    """Whether the chain was known to have finished when this peer started without any of its commits."""
    last_round: int = 0
    """The highest round number that any peer has reported on this head."""
    other_round_until: float = float("-inf")
    """The time until which a round without this peer may be running, for example because the group was full."""
    told_at: float = float("-inf")
    """The time by which our new reachability has spread through the DHT."""
    is_applying: bool = False
    """Whether the head has changed but the island has not been updated, so its counters still refer to the old head."""
    replica: Replica = field(init=False)
    """The state at the head. It is None until loaded, and only :attr:`head` may be read before that."""

    def __post_init__(self) -> None:
        self.me = self.transport.peer_id
        self.layout: ChunkLayout = self.manifest.layout
        self.codec = get_codec(self.manifest.codec.format)
        self.rates = Rates(self.transport.now(), self.transport.caps)
        self.tasks = Tasks()
        self.downloaded_head: Head | None = None
        """The head at which this peer has started, if that is a downloaded checkpoint without any commit on it."""
        self.genesis = self.manifest.start.head
        """The head before the chain's first commit."""
        self.silence = self.manifest.round.silence
        """The failure timeout in seconds."""
        self.link = LinkReport(self.me, self.manifest, self.rates, self.events, self.transport.now, self.relay_of)
        self.rosters = PastRosters(self)
        self.penalties = Penalties(self.transport.now, self._round_seconds)
        self._outer_steps = self.manifest.outer_steps
        self._logged_reason = (False, False)
        """Whether the last ``state`` event had a reason, and whether that reason was a missing quorum."""
        self.replica = None  # type: ignore[assignment]
        self.base_since = self.transport.now()
        """The time at which this peer reached its head, which is the base of the next round."""
        self.period = Period(self.transport.now)

    @property
    def head(self) -> Head:
        """The newest commit that this peer has applied."""
        return self.replica.position.head if self.replica is not None else self.genesis

    @property
    def is_at_download(self) -> bool:
        """Whether the state is only a downloaded checkpoint. It may be false, and the run has gone beyond it."""
        return self.head == self.downloaded_head

    @property
    def is_newcomer(self) -> bool:
        """Whether this peer has yet to reach its first head."""
        return self.head == self.genesis or self.is_at_download

    @property
    def finished(self) -> bool:
        """Whether the run has taken all its outer steps at this head."""
        return self.head.outer_step >= self._outer_steps

    @property
    def is_flushing(self) -> bool:
        """Whether all inner steps are done and the last rounds are averaging what remains, one fragment at a time."""
        return self.head.outer_step >= self.manifest.regular_steps and not self.finished

    @property
    def next_round(self) -> int:
        """The number of the next round.

        Once the numbers allowed on this head are used up, the last one is reused. The rosters still differ in their
        nonces.
        """
        return min(self.last_round + 1, self.head.round + MAX_ROUND_GAP)

    @property
    def fragment(self) -> int:
        """The fragment of the next round."""
        slot = self.flights.next(self.head)
        return self.layout.due(self.head.outer_step if slot is None else slot)

    @property
    def encoder(self) -> Encoder | None:
        return self.island.encoder if self.island is not None else None

    @property
    def lacks(self) -> str:
        """What this peer needs before it can train: a seat, a resource (``Island.lacks``), or an empty string."""
        if self.island is None:
            return ""
        if is_unseated(self.me, self.rosters.members, self.directory, self.manifest):
            return SEAT
        return self.island.lacks

    @property
    def standby(self) -> str:
        """Why this peer should stand by, or an empty string."""
        members = self.rosters.members
        if self.finished or self.state == "joining":
            return ""
        if self.rosters.yielding == self.me and may_yield(members, self.head.outer_step, self.directory, self.manifest):
            return YIELDED
        if self.lacks == SEAT:
            return FULL.format(self.manifest.round.max_group)
        return ""

    def elapsed(self) -> float:
        """Return the seconds since this peer saw the last outer step, or since it started."""
        return self.period.elapsed()

    def window(self) -> float:
        """Return the seconds for which a round can stay open without costing training. A helper knows them too."""
        if not self.manifest.trains_through:
            return 0.0
        # Before the first outer step, training has begun with the commit of the leases.
        interval = self.period.longer() or self.transport.now() - self.base_since
        return window_of(interval, self.layout.fragments)

    def _round_seconds(self) -> float:
        """Return the seconds that one round of a penalty lasts. That is at least the time since the last outer step."""
        return max(self.period.longer() or 0.0, self.elapsed(), waits.SHORTEST_ROUND(self.silence))

    @property
    def is_crowded(self) -> bool:
        return len(self.directory.known) > max(CROWD, self.manifest.round.max_group)

    def audience(self) -> list[PeerId]:
        """Return the peers to tell of a commit. Outside a crowd, those are all known peers."""
        if not self.is_crowded:
            return list(self.directory.known)
        since = self.transport.now() - waits.IN_CONTACT(self.silence)
        candidates = set(self.directory.candidates())
        audience: list[PeerId] = []
        for peer in self.directory.known:
            # The first candidates get everybody's reports, so they are in contact with all peers that train.
            is_in_contact = self.messenger.heard(peer) > since
            # Peers that do not train send no reports. They are told anyway, unless that needs the relay.
            if is_in_contact or (peer not in candidates and self.is_direct(peer)):
                audience.append(peer)
        return audience

    def stated_upload(self, peer: PeerId) -> float:
        """Return the upload rate in a peer's record, or 0 if it states none. The peer may be this one."""
        if peer == self.me:
            return self.transport.caps.relay or self.rates.upload
        known = self.directory.known.get(peer)
        return known.record.upload if known is not None and known.record is not None else 0.0

    def is_direct(self, peer: PeerId) -> bool:
        """Return whether this peer and ``peer`` can connect without the relay, because one of them is reachable."""
        return self.reachable or not self.directory.hidden(peer)

    def relay_of(self, members: Iterable[Member]) -> Relay:
        """Return the relay that the members of a roster use."""
        return self.directory.relay_of([member.peer for member in members if not member.reachable])

    def usable_relay_of(self, members: Iterable[Member]) -> Relay:
        """Return :meth:`relay_of`, with nobody behind it if we cannot reach most of those that should be."""
        relay = self.relay_of(members)
        others = [PeerId(peer) for peer in relay.reserved if peer != self.me]
        if 2 * sum(map(self.messenger.failing, others)) > len(others):
            return relay._replace(reserved=frozenset())  # Their records outlast the relay.
        return relay

    def new_head(self) -> None:
        """Reset the per-head state after the head has changed."""
        self.base_since = self.transport.now()
        self.penalties.new_head()
        self.fetcher.unfinished = {}
        self.period.note(self.head.outer_step)
        self.last_round = max([self.head.round, *(flight.round.roster.round for flight in self.flights)])
        self.other_round_until = float("-inf")

    def hear_round(self, message: Report | Heard) -> None:
        """Record the latest round number that another peer reports."""
        if message.round <= self.last_round:
            return
        head = self.head
        if message.head == head and message.round <= head.round + MAX_ROUND_GAP // 2:
            self.last_round = message.round
            if self.other_round_until == float("-inf"):  # Only once per base, because anybody can claim this.
                self.other_round_until = self.transport.now() + self._usual_round()

    def _usual_round(self) -> float:
        """Estimate the seconds that the round deadline allows for transfers, assuming links like our own.

        A reported round without this peer is assumed to run for this long. The rates that others report are ignored,
        because a peer that invents such a round could otherwise choose how long we wait.
        """
        count = self.manifest.round.max_group
        like_us = Member(
            peer="?",
            nonce=bytes(16),
            weight=1,
            steps=0,
            want=0,
            upload=self.rates.upload,
            download=self.rates.download,
            reachable=True,
        )
        members = [like_us] * count
        size = encoded_size(self.layout.wire(self.fragment, self.replica.rank), self.manifest.codec.format, members)
        return 4 * transfer_seconds(size, count, slowest_link(members))

    def set_state(self, state: State, reason: str = "") -> None:
        """Set this peer's state, with an optional reason why it is waiting.

        A ``state`` event is logged only if the state changes, a reason appears or disappears, or the reason changes to
        or from a missing quorum.
        """
        has_changed = state != self.state
        kind_of_reason = (bool(reason), is_missing(reason))
        if has_changed or kind_of_reason != self._logged_reason:
            self.state = state
            self._logged_reason = kind_of_reason
            fields = {"reason": reason} if reason else {}
            self.events("state", state=state, **fields)
        if has_changed:
            self.directory.publish_soon()

    def refuse(self, peer: PeerId, reason: str, fault: Fault = Fault.HOSTILE) -> None:
        self.events.refuse(peer, reason, fault)
