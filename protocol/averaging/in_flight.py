"""Bookkeeping for the rounds that one peer has in flight, each for a different fragment.

It tracks the outer-step slot of each round, the peer's contribution to it, and how far training may run ahead. Nothing
here waits or sends. If the overlap is no longer than the gap between two rounds, only one round runs at a time, and its
slot is always the head's outer step.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum

import msgspec
import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base import waits
from atoll.protocol.base.errors import RoundAborted
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.overlap import left
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.round_slots import reach, slot_after
from atoll.protocol.wire.control_messages import Ballot, Report
from atoll.protocol.wire.messages import Body, Commit, Head, better
from atoll.protocol.wire.transport import PeerId

from .device_encoder import Encoded
from .round import Round
from .snapshot import Snapshot

CALLS = 64
"""How many joined invitations a peer remembers when several rounds can be in flight."""


class FrozenCounters:
    """The counters of the contribution that a peer froze for a roster.

    Args:
        of: The island's counters at the freeze.
        total: The same counters as they count for the fragment (:meth:`.accounts.Accounts.total`).
    """

    def __init__(self, of: Snapshot, total: tuple[int, int, int]) -> None:
        self._of = of
        self._counts = (of.steps, of.tokens, of.units)
        self.total = total

    @property
    def steps(self) -> int:
        """The inner steps at the freeze, relative to the island's current counters.

        The value is negative if a later freeze has been averaged since.
        """
        return self._counts[0]

    @property
    def snapshot(self) -> Snapshot:
        """The counters at the freeze, relative to the island's current counters."""
        steps, tokens, units = (max(count, 0) for count in self._counts)
        return Snapshot(steps, tokens, units, self._of.leased, self._of.stopped)

    def rebase(self, counted: Snapshot, share: float, of: Snapshot | None) -> None:
        """Rebase the counters after another commit subtracted ``share`` from the island's, which stood at
        ``counted``."""
        now = (counted.steps, counted.tokens, counted.units)
        at_freeze = (of.steps, of.tokens, of.units) if of is not None else (None, None, None)
        spent = [count - left(count, share, frozen) for count, frozen in zip(now, at_freeze, strict=True)]
        steps, tokens, units = (count - less for count, less in zip(self._counts, spent, strict=True))
        self._counts = (steps, tokens, units)


@dataclass(eq=False)
class Flight:
    """A running round, from the signing of its roster until it is applied or aborted."""

    round: Round
    counters: FrozenCounters
    started: float
    ahead: bool
    """Whether the round averages a copy of the weights while training goes on."""
    paused: bool
    """Whether training is paused for the round."""
    is_finishing: bool = False
    """Whether the round's result is being applied or undone."""
    was_reset: bool = False
    """Whether the local weights were reset after the freeze, so that they no longer contain the contribution."""
    is_copied: bool = False
    """Whether training resumed before the commit could be applied, so that the round holds a copy of the weights."""
    commit: Commit | None = None
    abort_error: RoundAborted | None = None
    task: asyncio.Task[None] | None = None

    @property
    def slot(self) -> int:
        return self.round.slot

    def end(self, reason: str) -> None:
        """Abort the round, unless its outcome is already known."""
        self.round.state.abort(reason)


@dataclass(eq=False)
class PendingContribution:
    """The contribution that a peer has frozen for an invitation whose roster is not signed yet."""

    counters: FrozenCounters
    ahead: bool
    paused: bool
    was_reset: bool = False


@dataclass(eq=False)
class InDoubtRound:
    """An in-doubt round: it was aborted here, but others may still commit it and so average our contribution."""

    round: Round
    theta: NDArray[np.float32] | Encoded | None
    counters: FrozenCounters


class Answer(Enum):
    """How a peer responds to an invitation."""

    ENTER = "enter"
    WAIT = "wait"
    """The invitation builds on a commit that this peer is about to apply."""
    BUSY = "busy"
    """A round in flight already has that outer-step slot."""
    REFUSE = "refuse"


class Flights:
    """A peer's rounds in flight, in the order in which they were signed, and its in-doubt rounds."""

    def __init__(self, manifest: Manifest, layout: ChunkLayout) -> None:
        self._manifest = manifest
        self._layout = layout
        self._all: list[Flight] = []
        self.width = manifest.round.in_flight
        """The maximum number of rounds in flight."""
        self.lookahead = max(self.width, 2)
        """How many commits beyond the head may arrive before the first of them has been applied."""
        self._recent_heads: deque[Head] = deque(maxlen=self.width)
        """This peer's latest heads, including the current one. Invitations that build on them are still valid."""
        self.pending: PendingContribution | None = None
        self.in_doubt: list[InDoubtRound] = []
        self.helped: dict[bytes, Round] = {}
        """The rounds in which this peer is a helper, by roster id, until it has applied a commit in their slot."""
        self._sent = 0
        self._received = 0
        """The bytes of the rounds that have been removed."""

    def __iter__(self) -> Iterator[Flight]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    @property
    def is_concurrent(self) -> bool:
        """Whether more than one round may be in flight."""
        return self.width > 1

    @property
    def busy(self) -> bool:
        """Whether a round needs this peer's bandwidth."""
        is_helping = any(not current.outcome.done() for current in self.helped.values())
        if is_helping:
            return True
        if not self.is_concurrent:
            return bool(self._all)
        # A round that has all its averages may wait long for its turn to vote, and leaves the link idle.
        return any(flight.round.reducing for flight in self._all)

    def add(self, flight: Flight) -> None:
        self._all.append(flight)

    def remove(self, flight: Flight) -> None:
        if flight in self._all:
            self._all.remove(flight)
            sent, received = flight.round.carried
            self._sent += sent
            self._received += received

    def carried(self) -> tuple[int, int]:
        """Return the bytes sent and received by all rounds so far."""
        counts = [(self._sent, self._received), *(flight.round.carried for flight in self._all)]
        return sum(sent for sent, _ in counts), sum(received for _, received in counts)

    def has(self, peer: PeerId) -> bool:
        """Return whether ``peer`` takes part in one of our rounds in flight."""
        return any(peer in current.peers for current in self._rounds())

    def _rounds(self) -> list[Round]:
        return [*(flight.round for flight in self._all), *self.helped.values()]

    def of(self, roster_id: bytes) -> Flight | None:
        """Return the round in flight with this roster id, if any."""
        return next((flight for flight in self._all if flight.round.roster_id == roster_id), None)

    def at(self, place: int) -> Flight | None:
        """Return the round in flight for this outer-step slot, if any."""
        return next((flight for flight in self._all if flight.slot == place), None)

    def next(self, head: Head) -> int | None:
        """Return the outer-step slot of the next round to start, or None if no more rounds may be in flight."""
        if not self.is_concurrent:
            return head.outer_step
        places = range(head.outer_step, head.outer_step + reach(head.outer_step, self._manifest))
        taken = {flight.slot for flight in self._all}
        return next((at for at in places if at not in taken), None)

    def ready_to_finish(self, head: Head) -> Flight | None:
        """Return a round that is ready to be finished: it was aborted, or its commit builds on ``head``."""
        for flight in self._all:
            if flight.abort_error is not None:
                return flight
            if flight.commit is not None and flight.commit.body.parent == head.id:
                return flight
        return None

    def superseded(self, head: Head, reached: Callable[[float], bool]) -> list[Flight]:
        """Return the rounds that can no longer be applied.

        Either another commit took their slot, or their deadline has passed and their commit is on another fork than
        ``head``. ``reached`` tells whether a given time has come.
        """

        def is_lost(flight: Flight) -> bool:
            if flight.slot < head.outer_step:
                return True
            if flight.commit is None:
                return False
            body = flight.commit.body
            # A higher commit may still be waiting for the commits of earlier slots.
            is_on_other_fork = body.parent != head.id and body.height <= head.height + 1
            return is_on_other_fork and reached(flight.round.state.ends)

        return [flight for flight in self._all if is_lost(flight)]

    def until(self) -> int | None:
        """Return the island's step count at which training must wait for a round in flight, or None for no limit.

        Training may run ``round.overlap`` steps ahead of the oldest freeze.
        """
        frozen_at: list[int] = []
        for flight in self._all:
            if flight.ahead and not flight.was_reset and not flight.is_finishing:
                frozen_at.append(flight.counters.steps)
        if self.pending is not None and self.pending.ahead and not self.pending.was_reset:
            frozen_at.append(self.pending.counters.steps)
        return min(frozen_at) + self._manifest.round.overlap if frozen_at else None

    def rebase(self, counted: Snapshot, share: float, of: Snapshot | None) -> None:
        """Rebase the counters of all contributions after a commit. See :meth:`FrozenCounters.rebase`."""
        for flight in self._all:
            flight.counters.rebase(counted, share, of)
        if self.pending is not None:
            self.pending.counters.rebase(counted, share, of)
        for undecided in self.in_doubt:
            undecided.counters.rebase(counted, share, of)

    def note_weights_reset(self) -> None:
        """Record that the local weights were reset, so no commit may subtract a frozen contribution from them."""
        for undecided in self.in_doubt:
            undecided.theta = None
        for flight in self._all:
            flight.was_reset = True
        if self.pending is not None:
            self.pending.was_reset = True

    def wanted(self) -> int:
        """Return the sample units that the rounds in flight will lease to this peer if they commit."""
        own_entries = [flight.round.roster.members[flight.round.me] for flight in self._all]
        return sum(min(entry.want, self._manifest.round.max_lease) for entry in own_entries)

    def read(self, peer: PeerId, report: Report) -> Report:
        """Correct a report that was sent before its sender learned of a round that it is in.

        Its ``ready`` flag refers to that round, so it must not trigger the next one.
        """
        if not self.is_concurrent or not report.ready:
            return report
        for flight in self._all:
            if peer in flight.round.peers and report.round < flight.round.roster.round:
                eta = self._manifest.round.inner_steps / self._layout.fragments * report.step_time
                return msgspec.structs.replace(report, ready=False, eta=eta)
        return report

    def earliest_deadline(self, at: int, silence: float) -> float:
        """Return the earliest deadline for a round that is signed now for slot ``at``.

        The round can only be signed after the rounds before it. Each of those ends by its own signed deadline, and each
        slot in between takes a little time. Extensions of their deadlines are ignored on purpose: with back-to-back
        rounds, deadlines derived from extended deadlines would grow without bound.
        """
        latest = float("-inf")
        for flight in self._all:
            if flight.slot < at:
                roster_end = flight.round.state.started + flight.round.state.times.deadline
                slots_between = min(at - flight.slot, self.width - 1)
                latest = max(latest, roster_end + waits.VOTE(silence) * slots_between)
        return latest

    def ahead(self, body: Body, head: Head) -> bool:
        """Return whether ``body`` could belong to a round after the next one, whose commit may be on its way.

        Its height is then above the next commit's, but not so high that this peer has to catch up. If nodes train
        through rounds, a round for leases can commit while this peer still fetches the averages of the last one.
        """
        return head.height + 1 < body.height <= head.height + self.lookahead

    # --- in-doubt rounds

    def in_doubt_of(self, roster_id: bytes) -> InDoubtRound | None:
        """Return the in-doubt round with this roster id, if any."""
        return next((undecided for undecided in self.in_doubt if undecided.round.roster_id == roster_id), None)

    def seen(self) -> list[Ballot]:
        """Return the ballots of in-doubt rounds, which this peer shows when it joins a round."""
        ballots = [ballot for undecided in self.in_doubt for ballot in undecided.round.ballots()]
        return ballots[:8]  # A join message holds no more.

    def recent(self, digest: bytes) -> bytes | None:
        """Return an averaged chunk that is not logged yet, from a running or in-doubt round, or None."""
        for current in [*self._rounds(), *(undecided.round for undecided in self.in_doubt)]:
            if digest in current.state.averages.held:
                return current.state.averages.held[digest]
        return None

    # --- the chain

    def new_head(self, head: Head) -> None:
        """Drop the in-doubt rounds whose slot the new head has passed. Those for later slots may still commit."""
        if self.is_concurrent:
            self.keep_in_doubt([undecided for undecided in self.in_doubt if undecided.round.slot >= head.outer_step])
        else:
            self.keep_in_doubt([])

    def keep_in_doubt(self, kept: list[InDoubtRound]) -> None:
        """Replace the list of in-doubt rounds, and free the memory of those that are no longer in it."""
        for undecided in self.in_doubt:
            if undecided not in kept:
                undecided.round.release()
        self.in_doubt = kept

    # --- invitations

    def note_head(self, head: Head) -> None:
        """Record that this peer applied one more commit."""
        self._recent_heads.append(head)

    def note_chain_switch(self, head: Head) -> None:
        """Record that this peer switched to another chain."""
        self._recent_heads.clear()
        self._recent_heads.append(head)

    def knows(self, base: Head, head: Head) -> bool:
        """Return whether ``base`` is the head or, with several rounds in flight, a recent head."""
        return base == head or (self.is_concurrent and base in self._recent_heads)

    def answer(self, base: Head, fragment: int, head: Head) -> Answer:
        """Decide how to respond to an invitation for a valid ``fragment`` that builds on ``base``."""
        if not self.knows(base, head):
            return Answer.WAIT if self.is_concurrent and better(base, head) else Answer.REFUSE
        at = slot_after(base, fragment, self._layout)
        if at < head.outer_step:
            return Answer.REFUSE
        return Answer.BUSY if self.at(at) is not None else Answer.ENTER
