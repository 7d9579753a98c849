"""Sends this peer's progress to the likely coordinators, and explains to the user why it is waiting."""

from __future__ import annotations

import asyncio
import math

from atoll.protocol.base import waits
from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.event_log import missing as below_quorum
from atoll.protocol.base.event_log import quorum_remedy
from atoll.protocol.diloco.round_schedule import PAUSED
from atoll.protocol.storage.store import LOST
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import GENESIS, Head, better
from atoll.protocol.wire.peer_records import State

from .context import Context
from .head_tracker import HeadTracker
from .leader_election import LeaderElection
from .peer_progress import PeerProgress
from .round_trigger import RoundTrigger

REPORT_EVERY = 2.0
"""The seconds between two reports to the first candidate."""
TRAINS: tuple[State, ...] = ("training", "waiting", "starting")
"""The states of a peer that is in no round. Which one applies depends on its island."""
FIRST = 3
"""The number of candidates that receive reports."""
PATIENCE = waits.ADVICE.times  # The released name.


class ProgressReporter:
    """Sends this peer's reports, and keeps its displayed state up to date."""

    def __init__(
        self, core: Context, heads: HeadTracker, reports: PeerProgress, succession: LeaderElection, timing: RoundTrigger
    ) -> None:
        self._context = core
        self._head_tracker = heads
        self._peer_progress = reports
        self._election = succession
        self._trigger = timing
        self._transport = core.transport
        self._me = core.me
        self._manifest = core.manifest
        self._messenger = core.messenger
        self._flights = core.flights
        self._events = core.events
        self._silence = core.silence
        self.soon = Wakeup()
        """Set this to send a report early, after a change that others should know about."""
        self._lacking: float | None = None
        """The time since which a state that this peer once had, or was shown, has been missing. None if none is."""
        self._patience = waits.ADVICE(core.silence)
        self._idle_since: float | None = None
        """The time since which this peer has had no samples, across commits. None while it has some."""
        self._told_all_at = float("-inf")
        self._short_since: float | None = None
        """The time since which the quorum has been missing, or infinity once the user has been told what to do."""
        self._warned_of = GENESIS
        """The last head for which this peer warned that it cannot serve newcomers."""

    async def run(self) -> None:
        """Report progress to the first candidate periodically and after every important change.

        The next two candidates get every second report, since they only need to know who is alive if the first dies. An
        observer sends no reports. It only warns if it is the last peer with a state that it cannot serve.
        """
        while self._context.island is None:
            await asyncio.sleep(self._silence)
            self._say_what_it_alone_has()
        told: tuple[Head, bool, int | None, bool] | None = None
        told_at, beat = float("-inf"), 0
        every = min(REPORT_EVERY, waits.REPORT(self._silence))
        while True:
            self.soon.clear()
            if self._context.lacks and not self._context.finished:
                # Follow the run like an observer, so that nobody counts on this peer or waits for it.
                self._say_what_is_lacking(self._transport.now())
                self._say_that_it_waits()
                self._say_what_it_alone_has()
                self._election.ready_since = told = None
                await self.soon.wait(every)
                continue
            report = self._peer_progress.own()
            now = self._transport.now()
            self._election.ready_since = (self._election.ready_since or now) if report.ready else None
            self._idle_since = None if report.leased else (self._idle_since or now)
            self._trigger.note_readiness(report)
            self._say_what_is_lacking(now)
            self._say_whether_it_trains(report)
            saying = report.head, report.ready, self._flights.next(self._context.head), self._context.moving
            news = saying != told
            if news or now >= told_at + every:
                ordered = self._election.ordered()
                beat = 0 if news else beat + 1
                # After a long wait, report more widely, because peers may disagree on the leader order.
                patient = self._context.finished or self._election.waited_long() or self._overlooked(now)
                count = 1 if beat % 2 else FIRST
                others = [peer for peer in ordered[: count + 1] if peer != self._me][:count]
                if patient:
                    others = self._election.contacts(FIRST + 1)
                if self._context.finished and self._context.is_crowded:  # Those in contact wait for this peer's head.
                    others = list(dict.fromkeys([*others, *self._context.audience()]))
                self._messenger.post_all(others, report)
                told, told_at = saying, now
                if patient:
                    self._told_all_at = now
            # Wake when the next report is due, or when this peer will be ready, whichever is first.
            pause = max(told_at + every - self._transport.now(), 0.01)
            if not report.ready and report.leased:
                pause = min(pause, max(report.eta, waits.SHORTEST_ETA(self._silence)))
            await self.soon.wait(pause)

    def _overlooked(self, now: float) -> bool:
        """Return whether this peer has been ready, or without samples, for so long that no coordinator seems to know.

        After a network partition, a peer may still consider all real candidates unreachable. It then reports to peers
        that do not lead, until somebody contacts it.
        """
        ready_since = self._election.ready_since
        since = self._idle_since if ready_since is None else ready_since
        if since is None:
            return False
        long = waits.OVERLOOKED(self._silence)
        if ready_since is None and now - self._context.base_since > long:
            return True
        # With several groups most peers are waiting for their turn, and each one's traffic must not grow with the
        # swarm.
        groups = math.ceil(len(self._election.ordered()) / self._manifest.round.max_group)
        return now - since > groups * long and now - self._told_all_at >= (groups - 1) * long

    def _say_that_it_waits(self) -> None:
        """Switch to the ``starting`` state while the island waits for a resource, so that others do not count on us."""
        if self._context.state in TRAINS and not (self._flights and not self._flights.several):
            self._context.set_state("starting", f"the trainer waits for {self._context.lacks}")

    def _say_whether_it_trains(self, report: Report) -> None:
        """Set the state to ``training`` or ``waiting``, with a reason. A peer without samples must not appear to
        train."""
        if self._context.state not in TRAINS or (self._flights and not self._flights.several):
            return
        missing, since = "", self._transport.now() - self._context.base_since
        if since > self._silence:
            quorum, here = self._manifest.round.quorum, self._here()
            missing = below_quorum(here, quorum) if here < quorum else ""
            if missing:
                self._say_what_it_cannot_give()
            self._say_how_to_get_a_quorum(here)
            if self._head_tracker.owes():
                missing = f"for {self._lacked()}, from a peer that has it"
        if report.leased:
            self._context.set_state("training", missing)
        elif since > self._silence:
            self._context.set_state("waiting", missing or "for a round")

    def _say_how_to_get_a_quorum(self, here: int) -> None:
        """Warn once if a run that expects many peers has had too few for a long time."""
        quorum, now = self._manifest.round.quorum, self._transport.now()
        if here >= quorum or quorum <= 2 or not self._manifest.access.steerable:
            self._short_since = None
        elif self._short_since is None:
            self._short_since = now
        elif now - self._short_since > waits.ADVICE(self._silence):
            self._short_since = math.inf
            remedy = quorum_remedy(here)
            message = f"nothing is committed, because only {below_quorum(here, quorum)}; start more nodes, or {remedy}"
            self._events("warning", message=message)

    def _say_what_it_alone_has(self) -> None:
        """If no other peer has our head, check that we can serve it.

        A peer that does not train makes no quorum, so the run can end with it once the others at its head are gone.
        """
        head, since = self._context.head, self._transport.now() - self._context.base_since
        if since > self._silence and all(better(head, other) for other in self._head_tracker.claimed.values()):
            self._say_what_it_cannot_give()

    def _say_what_it_cannot_give(self) -> None:
        """Warn once per head if a gap on our disk keeps newcomers from getting our state.

        Below the quorum no new checkpoint will close the gap. Only the user can decide to give up a state that exists
        only in this peer's memory.
        """
        store, head = self._context.store, self._context.head
        if head == self._warned_of or store.gives(head):
            return
        self._warned_of = head
        message = (
            f"this peer cannot give newcomers the state of round {head.round} because its disk lacks commits; start "
            "another peer that has that state"
        )
        kept = store.best()
        # Suggest a restart only if the next process would not wait for a head that the disk has lost.
        if store.gives(kept) and not store.prefers(store.seen, kept):
            message += f". If there is none, restart this one, which then goes back to round {kept.round}"
        self._events("warning", message=message)

    def _here(self) -> int:
        """Estimate how many peers, including this one, could form a round. The count stops at the quorum."""
        quorum = self._manifest.round.quorum
        here = 1 + self._context.directory.present(quorum - 1, self._messenger.unreachable())
        if here >= quorum and self._me in self._election.ordered()[:FIRST]:
            # Everyone reports to the first candidates, so for them a silent peer is gone. Other peers get few reports
            # even when they are not alone.
            live = list(self._peer_progress.live().values())
            if self._manifest.round.contributors > 1:
                live = [report for report in live if report.tokens or report.eta < PAUSED]
            here = min(here, len(live))
        return here

    def _lacked(self) -> str:
        owed = self._head_tracker.owed
        if owed == LOST and self._context.has_ended:
            return "the final state of the run, which has finished"
        if owed == GENESIS:
            shown = max(head.round for head in self._context.fetcher.shown.values())
            return f"the state of round {shown}, which it could not fetch"
        what = f"the state of round {owed.round}" if owed != LOST else "the state"
        return f"{what}, which this disk has lost"

    def _say_what_is_lacking(self, now: float) -> None:
        """Advise the user when no peer has had the missing state for a long time.

        A peer that has seen a head never restarts from the initial weights. If nobody has that state any more it waits
        for ever, so the user must decide.
        """
        if not self._head_tracker.owes() or self._context.has_ended:
            self._lacking, self._patience = None, waits.ADVICE(self._silence)
            return
        self._lacking = self._lacking if self._lacking is not None else now
        if now - self._lacking < self._patience or self._head_tracker.ahead or self._head_tracker.plan is not None:
            return
        self._patience *= 4
        heard = sum(
            self._messenger.silent_for(peer, float("-inf")) <= self._silence for peer in self._context.directory.known
        )
        anew = "stop all peers, delete the folder store/ in the state folder of each, and start them"
        if self._head_tracker.owed == GENESIS:
            anew = "restart the peers that show this warning"
            if not self._context.fetcher.is_progress_proven:
                anew += f", or wait until they give up after {waits.UNPROVEN_LOG(self._silence):.0f} s"
        self._events(
            "warning",
            message=f"nobody has {self._lacked()}: none of the {heard} peers in contact has offered it "
            f"for {now - self._lacking:.0f} s. This peer joins no round until a peer with that state or a "
            "better one appears, so start every peer that may have it. If all have lost it, the run must begin "
            f"again: {anew}",
        )


Reporting = ProgressReporter  # The released name.
