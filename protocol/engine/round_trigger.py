"""Decides when a round is due, which peers to wait for, and whether this peer should coordinate it."""

from __future__ import annotations

import math
from enum import Enum

from atoll.protocol.base import waits
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.membership.directory import PUBLISH_EVERY, READ_EVERY
from atoll.protocol.rules.pace import Slack, window_of
from atoll.protocol.rules.stages import StageSchedule
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import MAX_ROUND_GAP, Head, better
from atoll.protocol.wire.transport import PeerId

from .conduct.penalties import Role
from .conduct.roster_review import omits_most
from .context import Context
from .head_tracker import HeadTracker
from .island_control import IslandControl
from .leader_election import LeaderElection
from .peer_progress import PeerProgress

ALONE, LOOKING = waits.ALONE.times, waits.LOOKING.times  # The released names.
LATE_COMMITS = 2
"""The most commits by which a peer that is waited for may seem to be behind. Its record can be a commit old."""
CATCHING_UP = 8
"""The same where nodes train through rounds. If rounds follow each other at once, a slow downlink gains on the run only
while they wait for it."""
LATE_MARGIN = 1.5
"""The wait for such a peer, as a multiple of the time in which its downlink must carry a commit. Its requests and its
report take time too."""
LONGEST_TRANSFER = 3
"""The most that a round's duration counts for in the wait for such a peer, in ideal transfers. The rest was a fault."""
MEETING = PUBLISH_EVERY + 2 * READ_EVERY[1]
"""Extra seconds that a peer without state waits before it restarts a run that others say exists. This gives peers
behind NAT time to read its record and connect to it."""


class Due(Enum):
    """The kind of round to start: a regular one, or one that only grants leases."""

    ROUND = "round"
    LEASES = "leases"


class RoundTrigger:
    """Decides from the peers' reports whether this peer should start a round now."""

    def __init__(
        self,
        core: Context,
        heads: HeadTracker,
        succession: LeaderElection,
        reports: PeerProgress,
        training: IslandControl,
    ) -> None:
        self._context = core
        self._head_tracker = heads
        self._election = succession
        self._peer_progress = reports
        self._island_control = training
        self._transport = core.transport
        self._me = core.me
        self._rules = core.manifest.round
        self._schedule = core.manifest.schedule
        self._by_tokens = self._rules.by == "tokens"
        self._messenger = core.messenger
        self._directory = core.directory
        self._flights = core.flights
        self._silence = core.silence
        self._reached = core.agenda.reached
        self.quorum_since: float | None = None
        """The time since which a quorum has been ready on this base."""
        self._starved_since: float | None = None
        """If the quorum counts only peers with tokens, the time since which a lease-only round has been due. No regular
        round may be able to replace it."""
        self.alone_since = core.transport.now()
        """The time since which no other peer has been live at our head."""
        self._elsewhere_since: float | None = None
        """The time since which others have been known to have a head while this peer has none."""
        self.rests_until = float("-inf")
        """The earliest time of our next invitation. The pause after a failed one protects the other peers and the
        log."""
        self._transfer_seconds = 0.0
        """The duration of the last round that averaged with this peer."""
        self._asked_at = float("-inf")
        """When this peer last asked the late peers for a sign of life."""
        self._narrow: tuple[Head, set[PeerId], float] | None = None
        """While a due round would omit most peers: its base, the peers seen on it, and when the last became ready."""
        self._fruitless = 0
        """The number of our invitations on this base that led to no commit."""
        self._patience: dict[PeerId, tuple[int, float]] = {}
        """Per peer, the lease rounds started for it since it last contributed, and the earliest time of the next."""

    def note_readiness(self, report: Report) -> None:
        """Wake the main loop if a report, ours or another peer's, may make a round due."""
        # Once a quorum is ready, the others' remaining time decides when the grace period ends.
        waiting = self.quorum_since is not None or report.ready or not (report.leased or report.tokens)
        if (waiting or self._by_tokens) and report.head == self._context.head:
            self._context.agenda.wake.set()

    def _leads(self, live: dict[PeerId, Report]) -> bool:
        """Return whether we should coordinate, because all candidates ahead of us have been silent or elsewhere too
        long."""
        now = self._transport.now()
        for peer in self._election.ordered():
            if peer == self._me:
                return True
            if peer in self._head_tracker.doubts:
                continue  # The peer claims another head that could not be verified.
            if self._election.lags(peer):
                continue
            known = self._directory.known.get(peer)
            since = max(self._context.base_since, known.since if known is not None else 0.0, self._messenger.epoch)
            here = self._head_tracker.is_here(peer) and not self._reached(self._peer_progress.gone_at(peer, since))
            if here or not (self._messenger.failing(peer) or self._reached(since + self._silence)):
                # The order must not block anyone: if a live candidate ahead of us stays idle this long, we take over.
                starved = now if self._starved_since is None else max(self._starved_since, self._context.base_since)
                ready = self.quorum_since if self.quorum_since is not None else starved
                ready = max(ready, self._context.elsewhere_until)
                if not self._context.penalties.has(peer, Role.CANDIDATE):
                    return self._reached(ready + waits.TAKE_OVER(self._silence) + self._grace(live))
                if not self._reached(ready + waits.LATENCY(self._silence)):
                    return False
        return True

    def _grace(self, live: dict[PeerId, Report]) -> float:
        """Return the grace period in seconds: how long a coordinator waits for late peers, as a share of a round's
        steps."""
        return (
            self._rules.grace
            * (self._island_control.accounts.inner_steps / self._context.layout.fragments)
            * self._step(live)
        )

    def slack(self) -> Slack:
        """Return the seconds of training between two rounds and during one, at the usual speed of the live peers."""
        rules, step = self._rules, self._step(self._peer_progress.live())
        steps = self._island_control.accounts.inner_steps / rules.fragments
        interval = self._schedule.seconds if rules.by == "time" else steps * step
        window = 0.0
        if self._context.manifest.trains_through:
            # A slow member's first chunk leaves only when its stream has opened.
            window = window_of(interval, rules.fragments) + waits.LATENCY(self._silence)
        return Slack(interval, min(rules.overlap, steps) * step, window)

    def _step(self, live: dict[PeerId, Report]) -> float:
        """Return the usual seconds of an inner step, or 0 if nobody has reported one."""
        times = sorted([report.step_time for report in live.values() if report.step_time > 0])
        if not times:
            return 0.0
        # Use the lower median, capped at four times our own step time, so that no peer can stretch it by lying.
        own = live[self._me].step_time
        pace = times[(len(times) - 1) // 2]
        return min(pace, 4 * own) if own else pace

    def due(self) -> Due | None:
        """Return the kind of round that this peer should start now, or None."""
        head, flights = self._context.head, self._flights
        gap = self._context.last_round - head.round
        if flights and (flights.next(head) is None or gap >= MAX_ROUND_GAP // 2):
            return None  # Wait until a round in flight has finished.
        live = self._peer_progress.live()
        due = self._of_all(live)
        return due if due is not None and self._leads(live) else None

    def looks_for_the_run(self) -> bool:
        """Return whether this peer has no head and recently learned that others have one.

        It must then neither start nor join a round, which would fork the run at its beginning.
        """
        if self._context.head != self._context.genesis or not self._directory.runs():
            self._elsewhere_since = None
            return False
        if self._elsewhere_since is None:
            self._elsewhere_since = self._transport.now()
        return not self._reached(self._elsewhere_since + waits.LOOKING(self._silence) + MEETING)

    def _of_all(self, everyone: dict[PeerId, Report]) -> Due | None:
        """Return the kind of round that the coordinator, whoever that is, should start now.

        A regular round is due when a quorum of live peers is ready and the grace period is over. A lease-only round is
        due when a peer has no samples and no regular round is imminent.
        """
        rules, now = self._rules, self._transport.now()
        head, flights = self._context.head, self._flights
        starved_since, self._starved_since = self._starved_since, None
        if self.looks_for_the_run():
            return None
        # A peer that ignores invitations makes no round due, whatever it reports, unless there is no quorum without it.
        failed = self._context.penalties.of(Role.MEMBER)
        live = {peer: report for peer, report in everyone.items() if peer not in failed}
        if len(live) < rules.quorum:
            live = everyone
        if len(live) > 1:
            self.in_company()
        else:
            # If others claim a better head, give catching up more time, because a commit made alone would be a fork.
            patience = (
                waits.LOOKING if self._head_tracker.ahead or self._head_tracker.looking is not None else waits.ALONE
            )
            if not self._reached(self.alone_since + patience(self._silence)):
                return None
        if len(live) < rules.quorum:
            self.quorum_since = None
            return None
        rosters, manifest = self._election.rosters, self._context.manifest
        if len(live) > rules.max_group and manifest.protocol >= 5:
            seated = {peer: live[peer] for peer in rosters.in_turn(live, self._context.fragment)[: rules.max_group]}
            if not (manifest.has_seats or flights) and self._are_newcomers_many(live, now):
                return Due.LEASES
            # Only the tokens that the round will average make it due.
            live, working = seated if manifest.has_seats else live, seated
        else:
            working = live
        working = {peer: report for peer, report in working.items() if report.leased or report.tokens}
        trainers = rosters.counted(working)
        wait, elapsed = 0.0, self._context.elapsed()
        if trainers:
            arriving = list(map(rosters.arriving, working, trainers))
            wait = rosters.schedule.wait(arriving, outer_step=head.outer_step, elapsed=elapsed)
        if wait > 0:
            self.quorum_since = None
            if rules.by != "steps":  # With steps, a report announces readiness, so no timer is needed.
                self._reached(now + max(wait, waits.SHORTEST_ETA(self._silence)))
            beyond = {peer for peer, one in zip(working, trainers, strict=True) if one.tokens < live[peer].tokens}
            without = [
                peer for peer, report in live.items()
                if not report.leased and self.may_call_for(peer, now) and not (rules.nodes and peer in beyond)
            ]  # fmt: skip
            # Lease rounds are cheap, but a peer that claims to have no samples must not trigger them back to back.
            near = wait <= waits.IMMINENT(self._silence) or not self._reached(
                self._context.base_since + waits.LEASE_CALL(self._silence)
            )
            near = near or len(flights) > 0
            if not without or near:
                return None
            if wait == math.inf and (isinstance(self._schedule, StageSchedule) or rules.contributors > 1):
                self._starved_since = now if starved_since is None else starved_since
            return Due.LEASES
        if trainers and (self._awaits_majority(everyone) or self._awaits_late_peers(everyone)):
            self.quorum_since = None
            return None
        if self.quorum_since is None:
            self.quorum_since = now
        if not trainers and flights:
            return None
        if not trainers:
            # Nobody has samples yet. Wait briefly for peers that are just starting.
            if not self._reached(self.quorum_since + waits.BRIEF(self._silence)):
                return None
            return Due.LEASES if self._needs_leases_first(live) else Due.ROUND
        over = self.quorum_since + self._grace(everyone)
        late = [
            peer for peer, report in live.items()
            if (report.leased or report.tokens) and not report.ready and (report.eta or over - now) <= over - now
        ]  # fmt: skip
        for peer in late:
            if peer in self._peer_progress.heard:  # Our own report is not in ``heard``, and never expires.
                self._reached(self._peer_progress.gone_at(peer, self._peer_progress.heard[peer][1]))
        if late and not self._reached(over):
            return None
        return Due.LEASES if self._needs_leases_first(live) else Due.ROUND

    def _needs_leases_first(self, live: dict[PeerId, Report]) -> bool:
        """Return whether a peer would sit through the due round without samples, which come only with its commit.

        A round for leases takes no transfer time, and the others train meanwhile.
        """
        manifest = self._context.manifest
        if not manifest.is_elastic or self._flights:
            return False
        if self._context.head.outer_step + self._rules.fragments >= manifest.regular_steps > self._rules.fragments:
            return False  # Near the end, peers run out of samples because the budget does.
        if self._fruitless:
            return False  # Calls on this base have failed, and the regular round must not wait for more of them.
        now = self._transport.now()
        return any(not report.leased and self.may_call_for(peer, now) for peer, report in live.items())

    def _awaits_majority(self, live: dict[PeerId, Report]) -> bool:
        """Return whether a due round would omit so many peers that its members would still object to it."""
        bringing = {peer for peer, report in live.items() if report.tokens}
        if not omits_most(self._context, bringing, live.keys() - bringing):
            return False
        self._reached(self._transport.now() + waits.QUICK_POLL(self._silence))
        return not self.is_overdue()

    def is_overdue(self) -> bool:
        """Return whether every ready peer has waited so long on this base that it accepts any roster.

        The wait starts with the first call of this method on a base, and again when a further peer has become ready.
        """
        ready = {peer for peer, report in self._peer_progress.live().items() if report.ready}
        head, now = self._context.head, self._transport.now()
        base, seen, since = self._narrow or (None, set(), now)
        if base != head:
            seen, since = ready, now
        elif not ready <= seen:
            seen, since = seen | ready, now
        self._narrow = head, seen, since
        return self._reached(since + waits.AFTER_OBJECTION(self._silence))

    def idle_before(self, coordinator: PeerId) -> list[PeerId]:
        """Return the candidates ahead of ``coordinator`` that have let a due round wait.

        A ready peer knows that a round is due only if steps or time decide. By tokens, it needs the others' reports.
        """
        is_due = self.quorum_since is not None and self._transport.now() > self.quorum_since + waits.OVERLOOKED(
            self._silence
        )
        return self._election.idle_before(coordinator) if is_due or not self._by_tokens else []

    def _awaits_late_peers(self, live: dict[PeerId, Report]) -> bool:
        """Return whether a due round should wait for peers that are still downloading the last commit.

        A peer that misses a round can fetch its averages only after the commit. If the next round follows at once, it
        misses that one too, and so on for ever. The others train meanwhile. A downlink that can follow the run carries
        a commit in the planned time between two rounds, or in the time that a round takes if that is longer.
        It gets half as much again, and nobody can delay a round for longer.
        """
        core, head = self._context, self._context.head
        if self._flights.several or not self._rules.nodes or len(live) >= self._rules.max_group:
            return False
        behind = CATCHING_UP if core.manifest.trains_through else LATE_COMMITS
        late = [
            peer
            for peer in self._directory.recent(self._messenger.unreachable())
            if (claimed := self._head_tracker.claimed.get(peer)) is not None
            and peer not in live
            and not self._messenger.failing(peer)
            and self._messenger.silent_for(peer, core.base_since) <= self._silence
            and claimed.height >= head.height - behind
            and better(head, claimed)  # A peer on a lighter fork is about to follow too, however long that fork is.
        ]
        if not late:
            return False
        now = self._transport.now()
        if now > self._asked_at + waits.KEEP_ALIVE(self._silence):
            # At its own head it reports to other candidates, but it answers a report if it is alive.
            self._asked_at = now
            self._messenger.post_all(late, live[self._me])
        # A late peer's arrival does not always wake the main loop.
        self._reached(now + waits.QUICK_POLL(self._silence))
        longest = self.slack().interval
        if core.manifest.trains_through:
            longest = LATE_MARGIN * max(longest, self._transfer_seconds)
        if not (core.rosters.can_wait or core.winding_up):  # What the others train meanwhile would exceed the budget.
            longest = min(longest, waits.BRIEF(self._silence))
        return not self._reached(core.base_since + longest)

    def note_round(self, seconds: float, ideal: float) -> None:
        """Record how long a round that averaged has taken, and its ``ideal`` transfer time."""
        self._transfer_seconds = min(seconds, LONGEST_TRANSFER * ideal)

    def _are_newcomers_many(self, live: dict[PeerId, Report], now: float) -> bool:
        """Return whether more peers wait for their first samples than a regular round has room for."""
        idle = sum(not (one.leased or one.tokens) and self.may_call_for(peer, now) for peer, one in live.items())
        return idle > max(self._rules.max_group // 8, 1)

    async def stand_back(self, error: ResourceError) -> None:
        """Let other peers coordinate while our dead or hung island restarts."""
        self._context.events("warning", message=f"the island did not freeze: {error}")
        self.rests_until = self._transport.now() + self._silence
        await self._island_control.thaw(
            self._context.fragment
        )  # The island remembers this request for its next incarnation.

    def rest(self, now: float) -> None:
        """Set the pause before our next invitation, in case the current one fails."""
        # The random part breaks ties between two peers that yield to each other. The pause doubles after each failure,
        # because peers with different views may otherwise keep inviting at the same time.
        rest = self._silence * 2 ** min(self._fruitless, 5)
        self.rests_until = now + rest * (0.1 + 0.1 * self._transport.random.random())
        self._fruitless += 1

    def call_at_once(self) -> None:
        """Cancel the pause, because our invitation led to a round."""
        self.rests_until = float("-inf")

    def in_company(self) -> None:
        """Record that other peers are present now."""
        self.alone_since = self._transport.now()

    def held_up(self) -> None:
        """Restart all timers after a process stall, because this peer observed nothing during it."""
        self.quorum_since = self._narrow = None
        self.in_company()
        if self._elsewhere_since is not None:
            self._elsewhere_since = self._transport.now()

    def may_call_for(self, peer: PeerId, now: float) -> bool:
        """Return whether a peer that reports no samples may be invited now just to get a lease."""
        return self._reached(self._patience.get(peer, (0, now))[1])

    def called_for(self, peer: PeerId, now: float) -> None:
        """Record that a peer was invited just to get a lease, which doubles the wait before the next time."""
        count = self._patience.get(peer, (0, 0.0))[0] + 1
        self._patience[peer] = (count, now + self._silence * 2 ** min(count, 10))

    def contributed(self, peer: PeerId) -> None:
        """Reset a peer's lease backoff, because it contributed to a commit."""
        self._patience.pop(peer, None)

    def next_place(self) -> None:
        """Reset the timers, because the next round is for another outer-step slot."""
        self.quorum_since = None
        self._fruitless = 0
        # A pause that has grown with failed calls must not delay the next round, which this peer may have to call.
        self.rests_until = min(self.rests_until, self._transport.now() + waits.BRIEF(self._silence))

    def forget(self, peer: PeerId) -> None:
        self._patience.pop(peer, None)


Timing = RoundTrigger  # The released name.
