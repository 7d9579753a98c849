"""Bookkeeping for the rounds that one peer has in flight, each for a different fragment.

It tracks the outer-step slot of each round, the peer's contribution to it, and how far training may run ahead. Nothing
here waits or sends. If the overlap is no longer than the gap between two rounds, only one round runs at a time, and its
slot is always the head's outer step.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum

import msgspec
import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base import waits
from atoll.protocol.base.errors import RoundVoid
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.overlap import left
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.round_slots import place, reach
from atoll.protocol.wire.control_messages import Ballot, Report
from atoll.protocol.wire.messages import Body, Commit, Head, better
from atoll.protocol.wire.transport import PeerId

from .device_encoder import Encoded
from .island import Snapshot
from .round import Round

CALLS = 64
"""How many joined invitations a peer remembers when several rounds can be in flight."""


class Brought:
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
    def of(self) -> Snapshot:
        """The counters at the freeze, relative to the island's current counters."""
        steps, tokens, units = (max(count, 0) for count in self._counts)
        return Snapshot(steps, tokens, units, self._of.leased, self._of.stopped)

    def lower(self, counted: Snapshot, share: float, of: Snapshot | None) -> None:
        """Rebase the counters after another commit subtracted ``share`` from the island's, which stood at
        ``counted``."""
        now = (counted.steps, counted.tokens, counted.units)
        since = (of.steps, of.tokens, of.units) if of is not None else (None, None, None)
        gone = [count - left(count, share, before) for count, before in zip(now, since, strict=True)]
        steps, tokens, units = (count - less for count, less in zip(self._counts, gone, strict=True))
        self._counts = (steps, tokens, units)


@dataclass(eq=False)
class Flight:
    """A running round, from the sealing of its roster until it is applied or aborted."""

    round: Round
    brought: Brought
    started: float
    ahead: bool
    """Whether the round averages a copy of the weights while training goes on."""
    paused: bool
    """Whether training is paused for the round."""
    landing: bool = False
    """Whether the round's result is being applied or undone."""
    grounded: bool = False
    """Whether the local weights were reset after the freeze, so that they no longer contain the contribution."""
    is_copied: bool = False
    """Whether training resumed before the commit could be applied, so that the round holds a copy of the weights."""
    commit: Commit | None = None
    void: RoundVoid | None = None
    task: asyncio.Task[None] | None = None

    @property
    def place(self) -> int:
        return self.round.place

    def end(self, reason: str) -> None:
        """Abort the round, unless its outcome is already known."""
        if not self.round.outcome.done():
            self.round.outcome.set_exception(RoundVoid(reason))


@dataclass(eq=False)
class Entering:
    """The contribution that a peer has frozen for an invitation whose roster is not sealed yet."""

    brought: Brought
    ahead: bool
    paused: bool
    grounded: bool = False


@dataclass(eq=False)
class Limbo:
    """An in-doubt round: it was aborted here, but others may still commit it and so average our contribution."""

    round: Round
    theta: NDArray[np.float32] | Encoded | None
    brought: Brought


class Answer(Enum):
    """How a peer responds to an invitation."""

    ENTER = "enter"
    WAIT = "wait"
    """The invitation builds on a commit that this peer is about to apply."""
    BUSY = "busy"
    """A round in flight already has that outer-step slot."""
    REFUSE = "refuse"


class Flights:
    """A peer's rounds in flight, in the order in which they were sealed, and its in-doubt rounds."""

    def __init__(self, manifest: Manifest, layout: ChunkLayout) -> None:
        self._manifest = manifest
        self._layout = layout
        self._all: list[Flight] = []
        self.width = manifest.round.in_flight
        """The maximum number of rounds in flight."""
        self._behind: deque[Head] = deque(maxlen=self.width)
        """This peer's latest heads, including the current one. Invitations that build on them are still valid."""
        self.entering: Entering | None = None
        self.limbo: list[Limbo] = []
        self.helped: dict[bytes, Round] = {}
        """The rounds in which this peer is a helper, by roster id, until it has applied a commit in their slot."""
        self._carried = (0, 0)

    def __iter__(self) -> Iterator[Flight]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    @property
    def several(self) -> bool:
        """Whether more than one round may be in flight."""
        return self.width > 1

    @property
    def busy(self) -> bool:
        """Whether a round needs this peer's bandwidth."""
        is_helping = any(not current.outcome.done() for current in self.helped.values())
        return is_helping or any(not self.several or flight.round.reducing for flight in self._all)

    def add(self, flight: Flight) -> None:
        self._all.append(flight)

    def remove(self, flight: Flight) -> None:
        if flight in self._all:
            self._all.remove(flight)
            sent, received = flight.round.carried
            self._carried = (self._carried[0] + sent, self._carried[1] + received)

    def carried(self) -> tuple[int, int]:
        """Return the bytes sent and received by all rounds so far."""
        counts = [self._carried, *(flight.round.carried for flight in self._all)]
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
        return next((flight for flight in self._all if flight.place == place), None)

    def next(self, head: Head) -> int | None:
        """Return the outer-step slot of the next round to start, or None if no more rounds may be in flight."""
        if not self.several:
            return head.outer_step
        places = range(head.outer_step, head.outer_step + reach(head.outer_step, self._manifest))
        taken = {flight.place for flight in self._all}
        return next((at for at in places if at not in taken), None)

    def landing(self, head: Head) -> Flight | None:
        """Return a round that is ready to be finished: it was aborted, or its commit builds on ``head``."""
        return next(
            (f for f in self._all if f.void is not None or (f.commit is not None and f.commit.body.parent == head.id)),
            None,
        )

    def lost(self, head: Head, reached: Callable[[float], bool]) -> list[Flight]:
        """Return the rounds that can no longer be applied.

        Either another commit took their slot, or their deadline has passed and their commit is on another fork than
        ``head``. ``reached`` tells whether a given time has come.
        """

        def beside(flight: Flight) -> bool:
            body = flight.commit.body if flight.commit is not None else None
            strays = body is not None and body.parent != head.id and body.height <= head.height + 1
            return strays and reached(flight.round.ends)

        return [flight for flight in self._all if flight.place < head.outer_step or beside(flight)]

    def until(self) -> int | None:
        """Return the island's step count at which training must wait for a round in flight, or None for no limit."""
        marks = [f.brought.steps for f in self._all if f.ahead and not (f.grounded or f.landing)]
        if self.entering is not None and self.entering.ahead and not self.entering.grounded:
            marks.append(self.entering.brought.steps)
        return min(marks) + self._manifest.round.overlap if marks else None

    def lower(self, counted: Snapshot, share: float, of: Snapshot | None) -> None:
        """Rebase the counters of all contributions after a commit. See :meth:`Brought.lower`."""
        for flight in self._all:
            flight.brought.lower(counted, share, of)
        if self.entering is not None:
            self.entering.brought.lower(counted, share, of)
        for limbo in self.limbo:
            limbo.brought.lower(counted, share, of)

    def ground(self) -> None:
        """Record that the local weights were reset, so no commit may subtract a frozen contribution from them."""
        for limbo in self.limbo:
            limbo.theta = None
        for flight in self._all:
            flight.grounded = True
        if self.entering is not None:
            self.entering.grounded = True

    def wanted(self) -> int:
        """Return the sample units that the rounds in flight will lease to this peer if they commit."""
        most, rounds = self._manifest.round.max_lease, (flight.round for flight in self._all)
        return sum(min(current.seal.members[current.me].want, most) for current in rounds)

    def read(self, peer: PeerId, report: Report) -> Report:
        """Correct a report that was sent before its sender learned of a round that it is in.

        Its ``ready`` flag refers to that round, so it must not trigger the next one.
        """
        for flight in self._all if self.several else ():
            if report.ready and peer in flight.round.peers and report.round < flight.round.seal.round:
                eta = self._manifest.round.inner_steps / self._layout.fragments * report.step_time
                return msgspec.structs.replace(report, ready=False, eta=eta)
        return report

    def patience(self, at: int, silence: float) -> float:
        """Return the earliest deadline for a round that is sealed now for slot ``at``.

        The round can only be signed after the rounds before it. Each of those ends by its own sealed deadline, and each
        slot in between takes a little time. Extensions of their deadlines are ignored on purpose: with back-to-back
        rounds, deadlines derived from extended deadlines would grow without bound.
        """
        return max(
            (
                flight.round.started + flight.round.times.deadline
                + waits.VOTE(silence) * min(at - flight.place, self.width - 1)
                for flight in self._all
                if flight.place < at
            ),
            default=float("-inf"),
        )  # fmt: skip

    def ahead(self, body: Body, head: Head) -> bool:
        """Return whether ``body`` could belong to a round in flight after the next one.

        Its height is then above the next commit's, but not so high that this peer has to catch up.
        """
        return self.several and head.height + 1 < body.height <= head.height + self.width

    # --- in-doubt rounds

    def limbo_of(self, roster_id: bytes) -> Limbo | None:
        """Return the in-doubt round with this roster id, if any."""
        return next((limbo for limbo in self.limbo if limbo.round.roster_id == roster_id), None)

    def seen(self) -> list[Ballot]:
        """Return the ballots of in-doubt rounds, which this peer shows when it joins a round."""
        return [ballot for limbo in self.limbo for ballot in limbo.round.ballots()][:8]

    def recent(self, digest: bytes) -> bytes | None:
        """Return an averaged chunk that is not logged yet, from a running or in-doubt round, or None."""
        for current in [*self._rounds(), *(limbo.round for limbo in self.limbo)]:
            if digest in current.held:
                return current.held[digest]
        return None

    # --- the chain

    def new_head(self, head: Head) -> None:
        """Drop the in-doubt rounds whose slot the new head has passed. Those for later slots may still commit."""
        later = head.outer_step if self.several else float("inf")
        self.keep_in_doubt([limbo for limbo in self.limbo if limbo.round.place >= later])

    def keep_in_doubt(self, kept: list[Limbo]) -> None:
        """Replace the list of in-doubt rounds, and free the memory of those that are no longer in it."""
        for limbo in self.limbo:
            if limbo not in kept:
                limbo.round.release()
        self.limbo = kept

    # --- invitations

    def pass_head(self, head: Head) -> None:
        """Record that this peer applied one more commit."""
        self._behind.append(head)

    def leave(self, head: Head) -> None:
        """Record that this peer switched to another chain."""
        self._behind.clear()
        self._behind.append(head)

    def knows(self, base: Head, head: Head) -> bool:
        """Return whether ``base`` is the head or, with several rounds in flight, a recent head."""
        return base == head or (self.several and base in self._behind)

    def answer(self, base: Head, fragment: int, head: Head) -> Answer:
        """Decide how to respond to an invitation for a valid ``fragment`` that builds on ``base``."""
        if not self.knows(base, head):
            return Answer.WAIT if self.several and better(base, head) else Answer.REFUSE
        at = place(base, fragment, self._layout)
        if at < head.outer_step:
            return Answer.REFUSE
        return Answer.BUSY if self.at(at) is not None else Answer.ENTER
