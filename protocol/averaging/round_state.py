"""What the parts of one round share: its roster and times, the averages so far, and the outcome."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import Fault, RoundAborted
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.membership.messenger import Messenger
from atoll.protocol.rules.cost import Relay
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.round_slots import slot_of
from atoll.protocol.rules.round_times import times_of
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Body, Commit, Partition, Roster
from atoll.protocol.wire.transport import PeerId, Transport

from .checks import Checks
from .contribution import AuditHook, Contribution
from .device_encoder import Encoded
from .link_meter import LinkMeter
from .reducing.averages import Averages
from .reducing.presence import Presence
from .replica import Replica


@dataclass
class RoundServices:
    """The services of a peer that a round uses."""

    transport: Transport
    messenger: Messenger
    signer: Signer
    manifest: Manifest
    replica: Replica
    events: Events
    fetch: Callable[[Body, list[PeerId], Callable[[bytes], bytes | None], dict[PeerId, float]], Awaitable[list[bytes]]]
    """Fetches a body's averaged chunks from several peers; see :meth:`.sync.fetcher.Fetcher.chunks`."""
    everyone: Callable[[], Iterable[PeerId]]
    """Returns the peers besides the roster that are told of a commit."""
    obsolete: Callable[[], bool]
    """Returns whether a better head than the round's base is known, in which case this peer does not sign."""
    spawn_cleanup: Callable[[Coroutine[Any, Any, None]], object] = asyncio.ensure_future
    """Runs the clean-up that remains after a commit, which takes a few seconds at most."""
    carried: Callable[[], tuple[int, int]] | None = None
    """Returns the bytes sent and received by all of this peer's rounds. None if only one round runs at a time."""
    witness: AuditHook | None = None
    """An audit hook that is told what this peer sends and averages in this round."""
    checks: Checks | None = None
    """The evidence and the known liars, which outlast a round. A run with ``round.robust`` needs it."""
    previous: Callable[[int], bytes | None] = field(default=lambda index: None)
    """Returns a chunk of the last commit of the round's fragment, if it is known. It is called from any thread."""
    relay: Relay = field(default_factory=Relay)
    usual: float = math.inf
    """The usual seconds between two rounds, which limit how far stated rates can stretch this one."""
    window: float = 0.0
    """The seconds for which the round can wait for a link of unknown speed, because nobody stops training for it."""

    @property
    def layout(self) -> ChunkLayout:
        return self.replica.layout


def chunks_of(partition: Partition) -> range:
    """Return the indices of a partition's chunks."""
    return range(partition.first, partition.first + partition.count)


@dataclass
class Faults:
    """The reducers that have failed in a round."""

    failed: dict[PeerId, None] = field(default_factory=dict)
    """Those that were replaced or have lied, whoever says so. They get no further partition on this base."""
    observed: dict[PeerId, None] = field(default_factory=dict)
    """Those that this peer itself saw stall or violate the protocol."""
    spoilers: list[PeerId] = field(default_factory=list)
    """Those that left chunks empty although enough contributors were there."""
    distrusted: set[int] = field(default_factory=set)
    """The indices of those from which this peer expects nothing more, after a violation or a failed check."""


class RoundState:
    """The state that is given to each part of a round. See :class:`.round.Round` for the arguments.

    Members and reducers are named by their index in :attr:`peers`.
    """

    def __init__(
        self,
        services: RoundServices,
        roster: Roster,
        signature: bytes,
        roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:
        self.services = services
        self.roster = roster
        self.signature = signature
        self.roster_id = roster_id
        self.peers = list(map(PeerId, roster.peers))
        """The members, followed by the helpers."""
        self.members = self.peers[: len(roster.members)]
        self.me = self.peers.index(services.transport.peer_id)
        self.is_helper = self.me >= len(roster.members)
        self.slow = roster.slow
        """The portion of each slow member, in chunks."""
        self.is_paced = services.manifest.round.pace == "majority"
        """Whether the round does not wait for a slow minority, in which case members measure their links."""
        self.theta = theta if theta is not None and roster.members[self.me].weight else None
        self.wire = services.layout.wire(roster.fragment, roster.rank)
        """The layout of the fragment's chunks on the wire."""
        self.merging = services.manifest.merging.of(roster.fragment)
        self.slot = slot_of(roster, services.layout)
        """The round's outer-step slot: the outer step of the head that its commit must build on."""

        self.silence = services.manifest.round.silence
        self.started = self.now()
        self.times = times_of(roster, services.manifest, services.relay, services.usual)
        self.ends = self.started + self.times.deadline

        self.presence = Presence(roster, self.me, services.manifest, services.messenger, self.started)
        self.meter = LinkMeter(roster, self.me, self.silence, self.times.ideal + self.times.spare)
        self.averages = Averages(sum(partition.count for partition in roster.parts), self.started)
        self.faults = Faults()
        self.reassigned: set[Partition] = set()
        """The partitions that a leader has reassigned, including those that a later generation has overruled."""
        self.outcome: asyncio.Future[Commit] = asyncio.get_running_loop().create_future()
        self.is_over = False
        """Whether the round is ending or has ended. Votes are then still counted, but no new work starts."""
        self.changed = Wakeup()
        self.tasks: dict[asyncio.Task[None], None] = {}
        self._contribution: Contribution | None = None

    def now(self) -> float:
        return self.services.transport.now()

    def after_stall(self, time: float) -> float:
        """Return ``time``, or the end of a later stall of this process. No wait counts from before that."""
        return max(time, self.services.messenger.epoch)

    @property
    def reducing(self) -> bool:
        """Whether any averaged chunk is still missing."""
        return None in self.averages.chunks

    @property
    def has_commit(self) -> bool:
        """Whether a commit of this roster is known, even if its chunks have not all arrived."""
        outcome = self.outcome
        return outcome.done() and not outcome.cancelled() and outcome.exception() is None

    def abort(self, reason: str) -> None:
        """Abort the round, unless its outcome is already known."""
        if not self.outcome.done():
            self.outcome.set_exception(RoundAborted(reason))

    def leader(self) -> int:
        """Return the current leader: the first live member in the leader order that has failed no check."""
        return self.presence.leader()

    def is_trusted(self, reducer: int) -> bool:
        """Return whether a reducer is alive, and has neither violated the protocol nor failed a check here."""
        return self.presence.is_alive(reducer) and reducer not in self.faults.distrusted

    def awaited_contributors(self) -> list[int]:
        """Return the members that have work and are not slow. Every reducer waits for them."""
        return [
            number for number, member in enumerate(self.roster.members) if member.weight and number not in self.slow
        ]

    def is_mostly_empty(self, are_empty: Sequence[bool]) -> bool:
        """Return whether a commit with these chunks would use up an outer step for too little."""
        if not self.awaited_contributors():
            return False  # Only slow members have work, and their portions leave the other chunks empty.
        return 2 * sum(are_empty) > len(are_empty)

    def contribution(self) -> Contribution | None:
        """Return this member's contribution, or None if it has none."""
        if self._contribution is None and self.theta is not None:
            self._contribution = self.services.replica.sender(self.theta, self.roster.fragment)
        return self._contribution

    def release(self) -> None:
        """Free the averages and the contribution."""
        self.averages.held.clear()
        self.theta = None
        self._contribution = None

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that ends with the round. If it fails, its error ends the round."""
        task = asyncio.get_running_loop().create_task(work)
        self.tasks[task] = None
        task.add_done_callback(self._reap)
        return task

    def _reap(self, task: asyncio.Task[None]) -> None:
        self.tasks.pop(task, None)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None and not self.outcome.done():
            self.outcome.set_exception(error)

    def log_refusal(self, member: int, reason: str, fault: Fault = Fault.HOSTILE) -> None:
        """Log that the round goes on without a member. A ``LOCAL`` fault is this peer's own, and blames nobody."""
        peer = self.peers[member]
        # A member that could not reach this peer gives it up for the round, and so looks as if it were gone itself.
        was_cut_off = self.services.transport.restored_at() > self.started - self.silence
        if fault is Fault.LOCAL or (fault is Fault.GONE and was_cut_off):
            self.services.events("warning", message=f"the round goes on without {peer}: {reason}")
        else:
            self.services.events("refused", peer=peer, reason=reason, fault=fault.value, round=self.roster.round)
