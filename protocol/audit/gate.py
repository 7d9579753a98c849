"""A server's gate in a run with ``access.admit = "earned"``: it gives strangers their seats (docs/spec/seats.md).

The rules are in :mod:`atoll.protocol.membership.newcomers`. This module keeps what they need to know.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple

from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.membership.newcomers import (
    ABSENT_AFTER,
    Admissions,
    Admit,
    Lapse,
    Newcomer,
    Situation,
    Wait,
    expected_wait,
    has_wasted_admission,
    is_protected,
    may_enter,
    why_lapsed,
)
from atoll.protocol.membership.resting import RESTS_FOR, serve_resting
from atoll.protocol.membership.ticket_exchange import Waiting
from atoll.protocol.membership.waiting_line import UNKNOWN, WaitingLine, network_of
from atoll.protocol.rules.counting.work import work_of
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.messages import Body
from atoll.protocol.wire.ticket import Badge, Claim

from .auditor import REPORT_EVERY
from .keeper import AuditKeeper

LOOK_EVERY = 2.0
SETTLES_IN = 20.0
"""The seconds after its start, or that of a phase, in which a server admits nobody. It takes the run for empty then."""
LONGEST_WAIT = 365 * 86400.0
"""The most seconds that a stranger is told to expect. They follow from a figure of the auditor's."""
RECENT_ROUNDS = 2
"""A member trains if it has contributed to one of so many rounds."""
RETURNS_AFTER = 2 * ABSENT_AFTER
"""The seconds of absence after which a newcomer's times start again. Nobody has wanted its seat meanwhile."""
AUDITOR_SILENT_AFTER = 3 * REPORT_EVERY


class Attendance(NamedTuple):
    """What a server sees of the run."""

    nodes: Collection[str]
    """The peers whose records say that they train or are about to."""
    newest: Body | None
    """The commit at its head."""
    observers: Collection[str] = ()
    """The peers that only follow the run. While one starts or catches up, its record is that of a joining node."""


class _Contribution(NamedTuple):
    tokens: int
    at: float
    round: float


@dataclass
class _Admission:
    """A newcomer's seat, since this server has learned of it, or since its holder has rested or been away."""

    badge: Badge
    since: float
    round: float
    heard_at: float
    rests_until: float = -math.inf


class Gate:
    """Decides for ``admission`` which holders of a public ticket get a seat. It admits nobody until it runs.

    It logs the event ``seat`` when it gives or takes one.

    Args:
        admission: The server's admission.
        keeper: The server's audit records.
        look: Returns what the server sees now.
    """

    def __init__(
        self, admission: TicketAdmission, keeper: AuditKeeper, look: Callable[[], Awaitable[Attendance]]
    ) -> None:
        self._admission = admission
        self._keeper = keeper
        self._look = look
        self._transport = keeper.gossip.transport
        self._events = keeper.gossip.events
        self._line = WaitingLine()
        self._phase: Phase | None = None
        self._phase_since = math.inf
        self._attendance = Attendance((), None)
        self._seen_at: dict[str, float] = {}
        """When each node was last there, unless it has left. Pauses do not count as an absence."""
        self._round = 0.0
        """The rounds that this server has seen. Unlike the outer step, a rewind does not lower it."""
        self._committed_at: float | None = None
        self._round_seconds = 0.0
        self._contributions: dict[str, _Contribution] = {}
        """The latest of each newcomer, and of each member that trains."""
        self._admissions: dict[str, _Admission] = {}
        self._read_digest = b""
        """That of the ticket book from which the seats were read."""
        self._networks: dict[str, str] = {}
        """Where each stranger with a badge was first seen."""
        self._excused: set[str] = set()
        """The strangers that have wasted a seat before."""

    async def run(self) -> None:
        """Keep the gate until cancelled."""
        self._admission.gate = self
        await serve_resting(self._transport, self._note_rest)
        while True:
            self._note(await self._look())
            self._line.forget(self._transport.now())
            self._find_newcomers()
            self._revoke_named()
            self._penalise_removed()
            await asyncio.sleep(LOOK_EVERY)

    @property
    def seats(self) -> Admissions:
        situation = self._situation()
        return Admissions(
            trusted=len(situation.trusted),
            newcomers=len(situation.newcomers),
            waiting=len(self._line),
            is_protected=not situation.is_settled or is_protected(situation),
            has_auditor=situation.has_auditor,
        )

    # --- what the acceptor calls

    def hear(self, peer: str, origin: str) -> None:
        """Note that a stranger with a badge is there, at the IP address ``origin``."""
        if self._admission.admits(peer):
            self._networks.setdefault(peer, network_of(origin))
        now = self._transport.now()
        admission = self._admissions.get(peer)
        if admission is not None and now - admission.heard_at >= RETURNS_AFTER:
            self._admissions[peer] = _Admission(admission.badge, since=now, round=self._round, heard_at=now)
        elif admission is not None:
            admission.heard_at = now

    def _note_rest(self, peer: str) -> None:
        now = self._transport.now()
        if peer in self._admissions:
            self._admissions[peer] = _Admission(
                self._admissions[peer].badge, now, self._round, now, rests_until=now + RESTS_FOR
            )

    def ask(self, claim: Claim, origin: str) -> Waiting | None:
        """Return a stranger's place in line, or None if the caller must give it a seat before it awaits anything."""
        peer, now = claim.peer, self._transport.now()
        if self._is_named(peer):
            return Waiting(0, len(self._line), None, Wait.NAMED.value)
        if self._is_trusted(peer):
            return None  # Its seat lapsed while the verdict was on its way.
        self._line.ask(peer, network_of(origin), now)
        self._read_new_badges()
        verdict = may_enter(self._situation())
        if verdict in (Wait.FINISHED, Wait.STOPPED):
            return Waiting(
                0, len(self._line), None, verdict.value, "stopped" if verdict is Wait.STOPPED else "finished"
            )
        if not self._admission.is_first_granter(claim.ticket):
            return Waiting(0, len(self._line), None, Wait.ELSEWHERE.value)
        if verdict in (Wait.QUARTER, Wait.NO_AUDITOR):
            self._revoke_unused_admissions()
            verdict = may_enter(self._situation())
        has_penalties = verdict is not Admit.QUORUM
        order = self._line.order(now, with_penalties=has_penalties)
        if peer not in order:
            return Waiting(0, len(order), None, Wait.CROWD.value)
        place = order.index(peer) + 1
        barred_for = self._line.barred_for(peer, now) if has_penalties else 0.0
        if isinstance(verdict, Admit) and place == 1 and not barred_for:
            self._line.serve(peer, now)
            self._networks[peer] = network_of(origin)
            self._events("seat", peer=peer, held=True, reason=verdict.value)
            return None
        reason = verdict if isinstance(verdict, Wait) else Wait.TURN
        seconds = None
        if reason in (Wait.QUARTER, Wait.TURN):
            reason = Wait.NETWORK if barred_for else reason
            usual = expected_wait(place, self._round_seconds, self._keeper.activity.seconds)
            seconds = min(max(usual, barred_for), LONGEST_WAIT) or None
        return Waiting(place, len(order), seconds, reason.value)

    def _revoke_unused_admissions(self) -> None:
        for peer, admission in list(self._admissions.items()):
            if self._is_trusted(peer):
                continue  # The verdict has come since the seats were read.
            newcomer = self._newcomer(peer)
            lapse = why_lapsed(newcomer, has_auditor=self._has_auditor)
            if lapse is not None:
                self._revoke_admission(admission.badge, lapse)
                if has_wasted_admission(newcomer):
                    self._penalise_waste(peer)
        self._read_new_badges()

    def _revoke_named(self) -> None:
        """Take the seats of named strangers. Without an auditor nobody is removed, so they could all return at once."""
        for peer, admission in self._admissions.items():
            if self._is_named(peer):
                self._revoke_admission(admission.badge, Lapse.NAMED)
        self._read_new_badges()

    def _revoke_admission(self, badge: Badge, lapse: Lapse) -> None:
        self._admission.set_admission(badge, is_held=False)
        self._events("seat", peer=badge.claim.peer, held=False, reason=lapse.value)

    def _penalise_waste(self, peer: str) -> None:
        """Make a peer's network wait. The peer itself is spared once, because it may only need longer to download."""
        spared = None if peer in self._excused else peer
        self._excused.add(peer)
        self._line.penalise(self._networks.get(peer, UNKNOWN), self._transport.now(), spared=spared)

    # --- what the rules need

    def _note(self, attendance: Attendance) -> None:
        now = self._transport.now()
        phase = self._keeper.gossip.log.newest
        if phase is not self._phase or phase.state != "running":
            self._seen_at = dict.fromkeys(self._seen_at, now)
        recent = {peer: at for peer, at in self._seen_at.items() if now - at < ABSENT_AFTER}
        recent = {peer: at for peer, at in recent.items() if peer not in attendance.observers}
        self._seen_at = recent | dict.fromkeys(filter(self._admission.admits, attendance.nodes), now)
        if phase is not self._phase:
            self._phase, self._phase_since = phase, now
            self._committed_at = None
            self._admissions.clear()  # Nobody could contribute during a pause, so the newcomers' times start again.
        body = attendance.newest
        if body is not None and body.chunks and body != self._attendance.newest:
            fragments = phase.manifest.round.fragments
            self._round += 1 / fragments
            if self._committed_at is not None:
                self._round_seconds = fragments * (now - self._committed_at)
            self._committed_at = now
            for member, work in zip(body.roster.members, work_of(body, phase.manifest), strict=False):
                if work.counted:
                    self._contributions[member.peer] = _Contribution(work.allowed, now, self._round)
            kept = [peer for peer in self._contributions if peer in self._admissions or self._tokens_of(peer)]
            self._contributions = {peer: self._contributions[peer] for peer in kept}
        self._attendance = attendance

    def _read_new_badges(self) -> None:
        """Count a seat as soon as it is given. Passes and removals only make room, so they can wait for :meth:`run`."""
        if self._admission.book.digest != self._read_digest:
            self._find_newcomers()

    def _find_newcomers(self) -> None:
        """Read who holds a seat from the ticket book, which also has what other servers and earlier starts did."""
        now = self._transport.now()
        self._read_digest = self._admission.book.digest
        self._admissions = {
            peer: self._admissions.get(peer) or _Admission(badge, since=now, round=self._round, heard_at=now)
            for peer, badge in self._admission.book.strangers(self._admission.now()).items()
            if not self._is_trusted(peer) and self._admission.admits(peer)
        }
        for peer in self._admissions:
            self._line.serve(peer, now)

    def _penalise_removed(self) -> None:
        for peer in self._admission.dismissed & self._networks.keys():
            self._line.penalise(self._networks.pop(peer), self._transport.now())

    def _is_trusted(self, peer: str) -> bool:
        record = self._keeper.records().get(peer)
        return peer == self._auditor or (record is not None and record.is_trusted)

    def _is_named(self, peer: str) -> bool:
        record = self._keeper.records().get(peer)
        return peer != self._auditor and record is not None and record.is_named

    @property
    def _auditor(self) -> str:
        """The peer that the owner has chosen, and that therefore needs no audit."""
        return self._keeper.gossip.log.newest.manifest.audit.auditor

    @property
    def _has_auditor(self) -> bool:
        active_at = self._keeper.book.active_at(self._keeper.gossip.log.newest)
        if not self._auditor or active_at is None:
            return False
        return not self._keeper.activity.obstacle and self._transport.wall() - active_at < AUDITOR_SILENT_AFTER

    def _tokens_of(self, peer: str) -> int:
        latest = self._contributions.get(peer)
        return latest.tokens if latest is not None and self._round - latest.round < RECENT_ROUNDS else 0

    def _newcomer(self, peer: str) -> Newcomer:
        now, admission = self._transport.now(), self._admissions[peer]
        latest = self._contributions.get(peer, _Contribution(0, admission.since, admission.round))
        return Newcomer(
            tokens=self._tokens_of(peer),
            seated_for=now - admission.since,
            silent_for=now - max(admission.heard_at, latest.at),
            idle_for=now - max(admission.since, latest.at),
            idle_rounds=self._round - max(admission.round, latest.round),
            is_resting=now < admission.rests_until,
        )

    def _situation(self) -> Situation:
        phase = self._keeper.gossip.log.newest
        expected = [peer for peer in self._seen_at if peer not in self._admissions and self._admission.admits(peer)]
        there = set(self._attendance.nodes)
        trusted = [peer for peer in expected if peer in there]
        newest = self._attendance.newest
        return Situation(
            quorum=phase.manifest.round.quorum,
            trusted=[self._tokens_of(peer) for peer in trusted],
            newcomers=[self._newcomer(peer) for peer in self._admissions],
            returning=len(expected) - len(trusted),
            has_auditor=self._has_auditor,
            is_running=phase.state == "running",
            is_stopped=phase.state == "stopped",
            is_finished=newest is not None and newest.outer_step >= phase.manifest.outer_steps,
            is_settled=phase is self._phase and self._transport.now() - self._phase_since >= SETTLES_IN,
        )
