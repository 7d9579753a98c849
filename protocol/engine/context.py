"""What all parts of a peer work with, and where it stands on the chain. No decisions."""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.protocol.averaging.contribution import Witnesses
from atoll.protocol.averaging.device_encoder import Encoder
from atoll.protocol.averaging.in_flight import Flights
from atoll.protocol.averaging.island import Island
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.aio import Agenda, Tasks
from atoll.protocol.base.errors import Fault
from atoll.protocol.base.event_log import is_missing
from atoll.protocol.base.refusal_log import Refusals
from atoll.protocol.codecs import Codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.membership.directory import Directory
from atoll.protocol.membership.messenger import Messenger
from atoll.protocol.rules.deadline import encoded_size, slowest_link, transfer_seconds
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.anchor_gossip import Guide
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.wire.control_messages import Heard, Report
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS, MAX_ROUND_GAP, Head, Member
from atoll.protocol.wire.peer_records import State
from atoll.protocol.wire.transport import PeerId, Transport


@dataclass(eq=False, kw_only=True)
class Core:
    """One of a peer, shared by its parts. ``island``: None for a peer that follows without training."""

    transport: Transport
    signer: Signer
    manifest: Manifest
    layout: ChunkLayout
    codec: Codec
    store: Store
    island: Island | None
    reachable: bool
    events: Refusals
    nonce: bytes
    """Of this process start."""
    messenger: Messenger
    directory: Directory
    guide: Guide
    fetcher: Fetcher
    flights: Flights
    rates: Rates
    tasks: Tasks
    agenda: Agenda
    """The main task's."""
    witnesses: Witnesses | None = None
    """Who is told what rounds average; a developer's aid."""
    state: State = "joining"
    stopping: bool = False
    last_round: int = 0
    """The highest round on this head that anyone has told of."""
    elsewhere_until: float = float("-inf")
    """Until when a round may be going on that this peer is not in: there are more peers than a group holds, say."""
    told_at: float = float("-inf")
    """When all others will have read whether this peer can be dialled, since that has changed."""
    moving: bool = False
    """Whether the head is new, and the island has not followed yet: what it has done still counts for the old one."""
    replica: Replica = field(init=False)
    """Set before anything but :attr:`head` reads it."""

    def __post_init__(self) -> None:
        self.me = self.transport.peer_id
        self.silence = self.manifest.round.silence
        self._outer_steps = self.manifest.outer_steps
        self._reasoned = False, False
        """Whether the state was last told with a reason, and whether that was a quorum."""
        self.replica = None  # type: ignore[assignment]
        self.base_since = self.transport.now()
        """When this peer came to its head."""
        self._stepped = (-1, self.base_since)
        """The outer step of the head, and when this peer came to that."""

    @property
    def head(self) -> Head:
        """The newest commit that this peer has applied."""
        return self.replica.position.head if self.replica is not None else GENESIS

    @property
    def finished(self) -> bool:
        """Whether the run's budget of outer steps is used up at this head."""
        return self.head.outer_step >= self._outer_steps

    @property
    def winding_up(self) -> bool:
        """Whether all inner steps are done, and what is left of them is averaged, fragment after fragment."""
        return self.head.outer_step >= self.manifest.regular_steps and not self.finished

    @property
    def next_round(self) -> int:
        """The number of the next round to be called. Where as many came to nothing on this head as there are numbers,
        or somebody has called for the last of them at once, it is that one again: rosters differ by their calls."""
        return min(self.last_round + 1, self.head.round + MAX_ROUND_GAP)

    @property
    def fragment(self) -> int:
        """The fragment of the next round to be called."""
        at = self.flights.next(self.head)
        return self.layout.due(self.head.outer_step if at is None else at)

    @property
    def encoder(self) -> Encoder | None:
        return self.island.encoder if self.island is not None else None

    @property
    def lacks(self) -> str:
        """What this peer's island cannot train without, and waits for; empty where there is none."""
        return self.island.lacks if self.island is not None else ""

    def elapsed(self) -> float:
        """Seconds since this peer saw the last outer step, or began."""
        return self.transport.now() - self._stepped[1]

    def new_head(self) -> None:
        """The head has changed."""
        self.base_since = self.transport.now()
        if self.head.outer_step != self._stepped[0]:
            self._stepped = (self.head.outer_step, self.base_since)
        self.last_round = max([self.head.round, *(flight.round.seal.round for flight in self.flights)])
        self.elsewhere_until = float("-inf")

    def hear_round(self, message: Report | Heard) -> None:
        """Another tells of the last round that it knows."""
        if message.round <= self.last_round:
            return
        head = self.head
        if message.head == head and message.round <= head.round + MAX_ROUND_GAP // 2:
            self.last_round = message.round
            if self.elsewhere_until == float("-inf"):  # once a base: anybody can say so
                self.elsewhere_until = self.transport.now() + self._usual_round()

    def _usual_round(self) -> float:
        """Seconds that a round may take for its transfers over links like this peer's, as D has it. Not by what others
        state of theirs: whoever lies about a round could choose how long that is believed."""
        count, upload, download = self.manifest.round.max_group, self.rates.upload, self.rates.download
        members = [Member("?", bytes(16), 1, 0, 0, upload, download, True)] * count
        size = encoded_size(self.layout.wire(self.fragment, self.replica.rank), self.manifest.codec.name, members)
        return 4 * transfer_seconds(size, count, slowest_link(members))

    def set_state(self, state: State, reason: str = "") -> None:
        """Say what this peer does now, and why it does no more; told once, until the state, or that there is a reason,
        or that it is a quorum, is another."""
        changed, reasoned = state != self.state, (bool(reason), is_missing(reason))
        if changed or reasoned != self._reasoned:
            self.state, self._reasoned = state, reasoned
            self.events("state", state=state, **({"reason": reason} if reason else {}))
        if changed:
            self.directory.publish_soon()

    def refuse(self, peer: PeerId, reason: str, fault: Fault = Fault.HOSTILE) -> None:
        self.events.refuse(peer, reason, fault)
