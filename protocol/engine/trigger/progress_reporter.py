"""Sends this peer's progress to the likely coordinators, and shows the user whether it trains or waits."""

import asyncio
import math

from atoll.protocol.base import waits
from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.event_log import missing as below_quorum
from atoll.protocol.diloco.round_schedule import PAUSED
from atoll.protocol.engine.heads.head_tracker import HeadTracker
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.peer_records import Record, State
from atoll.protocol.wire.transport import PeerId

from .leader_election import LeaderElection
from .peer_progress import PeerProgress
from .round_trigger import RoundTrigger
from .waiting_advice import WaitingAdvice

REPORT_EVERY = 2.0
"""The seconds between two regular reports to the first candidate. A short failure timeout lowers them."""
TRAINS: tuple[State, ...] = ("training", "waiting", "starting")
"""The states of a peer that is in no round. Which one applies depends on its island."""
FIRST = 3
"""The number of candidates that receive reports."""


class ProgressReporter:
    """Sends this peer's reports, and keeps its displayed state up to date."""

    def __init__(
        self,
        context: Context,
        head_tracker: HeadTracker,
        peer_progress: PeerProgress,
        election: LeaderElection,
        trigger: RoundTrigger,
    ) -> None:
        self._context = context
        self._head_tracker = head_tracker
        self._peer_progress = peer_progress
        self._election = election
        self._trigger = trigger
        self._transport = context.transport
        self._manifest = context.manifest
        self._messenger = context.messenger
        self._flights = context.flights
        self._silence = context.silence
        self.soon = Wakeup()
        """Set this to send a report early, after a change that others should know about."""
        self.seconds_to_round: float | None = None
        """The estimate in the last report of when this peer will have done its part of a round, if it has one."""
        self._advice = WaitingAdvice(context, head_tracker)
        self._idle_since: float | None = None
        """The time since which this peer has had no samples, across commits. None while it has some."""
        self._last_news: tuple[Head, bool, int | None, bool] | None = None
        """What the last report was based on. A change in any of it is reported at once."""
        self._repeats = 0
        """The reports since the last such change."""
        self._reported_at = float("-inf")
        self._reported_widely_at = float("-inf")

    async def run(self) -> None:
        """Report progress to the first candidates periodically and after every important change.

        An observer sends no reports. It only warns its user if it holds the last copy of a state and cannot serve it.
        """
        while self._context.island is None:
            await asyncio.sleep(self._silence)
            self._advice.check_last_copy()
        interval = min(REPORT_EVERY, waits.REPORT(self._silence))
        while True:
            self.soon.clear()
            if self._context.lacks and not self._context.finished:
                self._stay_silent()
                pause = interval
            else:
                pause = self._report(interval)
            await self.soon.wait(pause)

    # --- the reports

    def report_after_stall(self) -> None:
        """Report widely after a stall of this process, because the answers tell us the others' heads."""
        if self._context.island is not None:
            peers = self._election.contacts(FIRST + 1) if self._context.is_crowded else self._context.directory.known
            self._messenger.post_all(peers, self._peer_progress.own())

    def contact_if_it_cannot(self, peer: PeerId, record: Record) -> None:
        """Report to a peer whose new ``record`` shows that it is alive, but which cannot reach us behind our NAT.

        It may have restarted, and we may be the only peer that still has the run's state.
        """
        trains = self._context.island is not None and not self._context.lacks
        if record.reachable and not self._context.reachable and trains and self._messenger.failing(peer):
            self._messenger.post(peer, self._peer_progress.own())

    def _stay_silent(self) -> None:
        """Follow the run like an observer while the island lacks a resource, so that nobody waits for this peer."""
        self._advice.check_missing_state(self._transport.now())
        if self._is_between_rounds():
            self._context.set_state("starting", f"the trainer waits for {self._context.lacks}")
        self._advice.check_last_copy()
        self._election.ready_since = None
        self._last_news = None

    def _report(self, interval: float) -> float:
        """Report if there is news or ``interval`` seconds have passed. Return the seconds until the next look."""
        self._context.rosters.keep_pace(self._peer_progress.step_time_of)
        report = self._peer_progress.own()
        now = self._transport.now()
        self.seconds_to_round = report.eta if report.ready or (report.steps and 0 < report.eta < PAUSED) else None
        self._update_timers(report, now)
        self._trigger.note_readiness(report)
        self._advice.check_missing_state(now)
        self._update_state(report)
        news = (report.head, report.ready, self._flights.next(self._context.head), self._context.is_applying)
        has_news = news != self._last_news
        if has_news or now >= self._reported_at + interval:
            self._repeats = 0 if has_news else self._repeats + 1
            self._send(report, now)
            self._last_news = news
        # Wake when the next report is due, or when this peer will be ready, whichever is first.
        pause = max(self._reported_at + interval - self._transport.now(), 0.01)
        if not report.ready and report.leased:
            pause = min(pause, max(report.eta, waits.SHORTEST_ETA(self._silence)))
        return pause

    def _update_timers(self, report: Report, now: float) -> None:
        if not report.ready:
            self._election.ready_since = None
        elif not self._election.ready_since:
            self._election.ready_since = now
        if report.leased:
            self._idle_since = None
        elif not self._idle_since:
            self._idle_since = now

    def _send(self, report: Report, now: float) -> None:
        ordered = self._election.ordered()
        recipients: list[PeerId]
        if self._context.finished or self._election.waited_long() or self._seems_overlooked(now):
            # After a long wait, report more widely, because peers may disagree on the leader order.
            recipients = self._election.contacts(FIRST + 1)
            self._reported_widely_at = now
        else:
            # The next two candidates get every second report. They only need to know who is alive if the first dies.
            count = 1 if self._repeats % 2 else FIRST
            recipients = [peer for peer in ordered[: count + 1] if peer != self._context.me][:count]
        if self._context.finished and self._context.is_crowded:  # Also tell recent contacts, who await our last head.
            recipients = list(dict.fromkeys([*recipients, *self._context.audience()]))
        self._messenger.post_all(recipients, report)
        self._election.reported_to(recipients)
        self._reported_at = now

    def _seems_overlooked(self, now: float) -> bool:
        """Return whether this peer has been ready, or without samples, for so long that no coordinator seems to know.

        After a network partition, a peer may still consider all real candidates unreachable. It then reports to peers
        that do not lead, until somebody contacts it.
        """
        ready_since = self._election.ready_since
        waiting_since = self._idle_since if ready_since is None else ready_since
        if waiting_since is None:
            return False
        patience = waits.OVERLOOKED(self._silence)
        if ready_since is None and now - self._context.base_since > patience:
            return True  # It has no samples, and no commit has come for long.
        # If the peers fill several groups, most of them are waiting for their turn. The waits therefore grow with the
        # number of groups, so that a peer's traffic does not grow with the swarm.
        groups = math.ceil(len(self._election.ordered()) / self._manifest.round.max_group)
        has_missed_its_turn = now - waiting_since > groups * patience
        return has_missed_its_turn and now - self._reported_widely_at >= (groups - 1) * patience

    # --- the displayed state

    def _is_between_rounds(self) -> bool:
        """Return whether the state is ours to set. Otherwise it belongs to a round, or to catching up."""
        is_in_only_round = bool(self._flights) and not self._flights.is_concurrent
        return self._context.state in TRAINS and not is_in_only_round

    def _update_state(self, report: Report) -> None:
        """Set the state to ``training`` or ``waiting``. A peer without samples must not appear to train."""
        if not self._is_between_rounds():
            return
        is_head_old = self._transport.now() - self._context.base_since > self._silence
        reason = self._explain_wait() if is_head_old else ""
        if report.leased:
            self._context.set_state("training", reason)
        elif is_head_old:
            self._context.set_state("waiting", reason or "for a round")

    def _explain_wait(self) -> str:
        """Return why no round can take place, or an empty string, and advise the user if that lasts."""
        quorum = self._manifest.round.quorum
        present = self._peers_present()
        reason = ""
        if present < quorum:
            reason = below_quorum(present, quorum)
            self._advice.check_servable()
        self._advice.check_quorum(present)
        if self._head_tracker.needs_lost_state():
            reason = f"for {self._advice.missing_state()}, from a peer that has it"
        return reason

    def _peers_present(self) -> int:
        """Estimate how many peers, including this one, could form a round. The count stops at the quorum."""
        quorum = self._manifest.round.quorum
        present = 1 + self._context.directory.present(quorum - 1, self._messenger.unreachable())
        if present >= quorum and self._context.me in self._election.ordered()[:FIRST]:
            # We are among the first candidates, to which everyone reports, so count only the peers that have reported.
            # A later candidate cannot do that, because it gets few reports even when others are present.
            live = list(self._peer_progress.live().values())
            if self._manifest.round.contributors > 1:
                # The quorum counts contributions, which a paused peer without tokens cannot make.
                live = [report for report in live if report.tokens or report.eta < PAUSED]
            present = min(present, len(live))
        return present
