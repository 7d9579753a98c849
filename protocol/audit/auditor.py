"""The auditor: decides when to audit and whom, and turns the verdicts into signed records.

It only reads what its peer has applied, in tasks of its own, so no round ever waits for it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from atoll.protocol.base.aio import Tasks, Wakeup
from atoll.protocol.base.printable import printable
from atoll.protocol.engine.peer import Peer
from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.rules.commits import position_of
from atoll.protocol.rules.counting.work import work_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.rules.statements import units_in
from atoll.protocol.wire.messages import Body, Head

from .allowance import Allowance
from .collection import Collector, Delivery, Start, copy_start
from .keeper import AuditKeeper
from .records import WITHHELD_LIMIT, Activity, Cause, FailedAudit, TrackRecord
from .replay import Calibration, Replay, Verdict, can_judge, thinned
from .samples import SampleBook
from .trainer import OpenTrainer

FAILURES = 3
"""The failed audits for which a member is named. They are of different rounds."""
REMEMBERED = 5
"""The number of a member's last verdicts among which those are counted."""
INVITED_PASSES = 8
"""The passes with which an invited member starts where seats are earned, so that the audits go to the strangers."""
MAX_PASSES = 64
"""The most passes that make a member's next audit less likely. A stolen predecessor may have signed any number."""
REPEATS = 5
"""The attempts without a verdict after which a member that has failed must be drawn like any other."""
ANOTHER_CHANCE = 16
"""The fetches after which the reducers that have withheld their evidence may get a partition again."""
LARGEST_SCREEN = 0.4
"""A claim is screened first if the usual member's samples are at most this share of its own."""
SMALLEST_SCREEN = 0.125
MAX_DOUBTED = 1024
"""The most members whose unconfirmed failures are remembered."""
REPORT_EVERY = 300.0
"""The most seconds between two reports of the auditor's activity."""
RETRY = (30.0, 1800.0)
"""The shortest and the longest pause, in seconds, after an audit has ended with an error."""

Credited = Callable[[Manifest, Body], Awaitable[Mapping[str, int]]]
"""Returns the tokens of each contributor to a chain's commit and its ancestors."""


class _Round(NamedTuple):
    """A commit that has averaged a fragment."""

    body: Body
    base: Head
    """The head that it was applied to."""
    faults: dict[str, Cause]
    """What is false in each contributor's statement, if anything."""
    counted: dict[int, int]
    """The counted tokens of the members that have any, by roster index."""


@dataclass
class _Doubt:
    """What is remembered of a member that has failed one of its last audits."""

    verdicts: deque[FailedAudit | None] = field(default_factory=lambda: deque(maxlen=REMEMBERED))
    """None stands for a pass."""
    repeats: int = 0
    """How often it will still be chosen before the others."""


class Auditor:
    """Audits the members of every phase that names this peer. One object serves all phases of a process.

    It logs the event ``audit`` for each member that it has examined.

    Args:
        keeper: Stores and publishes the records.
        open_trainer: Provides the trainer for an audit.
        credited: Counts the members' tokens.
    """

    def __init__(self, keeper: AuditKeeper, open_trainer: OpenTrainer, credited: Credited) -> None:
        self._keeper = keeper
        self._open_trainer = open_trainer
        self._credited = credited
        self._transport = keeper.gossip.transport
        self._events = keeper.gossip.events
        self._random = np.random.default_rng(list(self._transport.nonce()))
        self._allowance = Allowance(self._random)
        self._calibration = Calibration()
        self._doubted: dict[str, _Doubt] = {}
        self._fetches = 0
        self._rounds: deque[_Round] = deque(maxlen=1)
        self._samples: SampleBook | None = None
        self._changed = Wakeup()

    @contextlib.asynccontextmanager
    async def attending(self, peer: Peer) -> AsyncIterator[None]:
        """Wrap ``peer.run()``, and audit meanwhile if its manifest names this peer."""
        tasks = Tasks()
        if peer.manifest.audit.auditor == self._transport.peer_id:
            self._calibration = Calibration()  # Other settings give another level.
            self._rounds.clear()
            for work in self._follow(peer), self._audit_rounds(peer), self._keep_reporting():
                tasks.spawn(work, name="auditor").add_done_callback(self._report_defect)
        try:
            yield
        finally:
            await tasks.end()

    def _report_defect(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self._events("warning", message=f"the audits have stopped until the next start: {task.exception()!r}")

    # --- following the chain

    async def _follow(self, peer: Peer) -> None:
        """Read each commit that the peer applies. After a fork or a gap in its log, start again from its head."""
        position: Position | None = None
        while True:
            await asyncio.sleep(peer.manifest.round.silence / 20)
            if peer.replica is None or peer.is_applying or (position is not None and position.head == peer.head):
                continue
            newest = peer.replica.position
            bodies = None if position is None else await self._transport.offload(_between, peer, position, newest)
            if position is None or bodies is None:
                self._samples = SampleBook(peer.manifest, newest)
                self._allowance.begin(peer.manifest, newest.head.outer_step)
            else:
                self._read(peer.manifest, position, bodies)
            position = newest
            self._changed.pulse()

    def _read(self, manifest: Manifest, position: Position, bodies: list[tuple[bytes, Body]]) -> None:
        assert self._samples is not None
        for commit_id, body in bodies:
            faults = self._samples.add(body)
            if body.chunks:
                counted = {number: work.counted for number, work in enumerate(work_of(body, manifest)) if work.counted}
                self._rounds.append(_Round(body, position.head, faults, counted))
                has_waiting = manifest.access.admit == "earned" and self._keeper.waiting > 0
                self._allowance.earn(manifest, body, has_waiting=has_waiting)
            position = position_of(body, commit_id)

    # --- auditing

    async def _audit_rounds(self, peer: Peer) -> None:
        pause = RETRY[0]
        while not peer.finished:
            if not (self._is_due(peer) and self._keeper.has_asked):
                await self._changed.wait(peer.manifest.round.silence)
                continue
            try:
                await self._audit_next_round(peer)
            except Exception as error:  # Members choose the input, so none of it may end the audits for good.
                obstacle = printable(str(error) or type(error).__name__)[:300]
                if obstacle != self._keeper.activity.obstacle:
                    self._events("warning", message=f"an audit could not be done, and is tried again: {obstacle}")
                await self._keeper.publish([replace(self._keeper.activity, obstacle=obstacle)])
                await self._wait_for_retry(pause)
                pause = min(2 * pause, RETRY[1])
            else:
                pause = RETRY[0]

    async def _wait_for_retry(self, pause: float) -> None:
        """Wait ``pause`` seconds, or until more members contribute. The quorum may then do without an auditing node."""

        def contributors() -> int:
            return len(self._rounds[-1].counted) if self._rounds else 0

        before = contributors()
        ends = self._transport.now() + pause
        while contributors() <= before and self._transport.now() < ends:
            await self._changed.wait(ends - self._transport.now())

    def _is_due(self, peer: Peer) -> bool:
        if self._samples is None or peer.replica is None or peer.is_applying or peer.is_behind:
            return False
        return self._allowance.allows_audit or any(self._needs_repeat(last) for last in self._rounds)

    def _needs_repeat(self, last: _Round) -> bool:
        """Return whether a member of a round has made a false statement or failed its last audit, and is not named."""
        return any(self._is_doubted(last.body.seal.members[number].peer, last) for number in last.counted)

    def _is_doubted(self, peer: str, last: _Round) -> bool:
        has_just_failed = peer in self._doubted and self._doubted[peer].repeats > 0
        return self._may_audit(peer) and (has_just_failed or peer in last.faults)

    def _may_audit(self, peer: str) -> bool:
        return peer != self._transport.peer_id and not self._record_of(peer).is_named

    async def _audit_next_round(self, peer: Peer) -> None:
        """Keep the present weights, wait for the commit that builds on them, and audit one of its members."""
        head = peer.head
        start = await self._transport.offload_writing(copy_start, peer, self._random)
        if peer.is_applying or peer.head != head:
            return
        while peer.head.outer_step == head.outer_step or peer.is_applying:
            await self._changed.wait(peer.manifest.round.silence)
        if not self._rounds or self._rounds[-1].body.outer_step <= head.outer_step:
            await self._changed.wait(peer.manifest.round.silence)  # The commit has not been read yet.
        audited = next((last for last in self._rounds if last.base.outer_step == head.outer_step), None)
        if audited is None or not await self._transport.offload(_descends, peer, audited.base, head):
            return  # The peer has gone over to another fork, or is further already.
        began = self._transport.now()
        delivery = await Collector(peer, audited.body, start.windows).collect()
        await self._note_delivery(delivery)
        number = self._choose(peer.manifest, audited, start)
        self._use_repeats(audited, start, number)
        if number is not None:
            await self._audit(peer.manifest, audited, start, number, began)
        elif self._allowance.allows_audit:  # Otherwise a doubted member could run up a debt that ends all audits.
            self._allowance.spend_on_fetch(peer.manifest, audited.body)

    def _use_repeats(self, audited: _Round, start: Start, chosen: int | None) -> None:
        """Count an attempt, so that a doubted member that cannot be judged does not keep the auditor to itself."""
        for number in audited.counted:
            doubt = self._doubted.get(audited.body.seal.members[number].peer)
            if doubt is not None and (number == chosen or not can_judge(number, start)):
                doubt.repeats -= 1

    def _choose(self, manifest: Manifest, audited: _Round, start: Start) -> int | None:
        """Return the member to audit: a doubted one, or else any, by its tokens divided by 1 + its passed audits."""
        members = audited.body.seal.members
        weights = {
            number: tokens / (1 + self._passes_of(members[number].peer, manifest))
            for number, tokens in audited.counted.items()
            if self._may_audit(members[number].peer) and can_judge(number, start)
        }
        doubted = {n: weight for n, weight in weights.items() if self._is_doubted(members[n].peer, audited)}
        weights = doubted or (weights if self._allowance.allows_audit else {})
        if not weights:
            return None
        chances = np.array(list(weights.values()))
        return int(self._random.choice(list(weights), p=chances / chances.sum()))

    def _passes_of(self, peer: str, manifest: Manifest) -> int:
        passes = min(self._record_of(peer).passed, MAX_PASSES)
        admission = self._transport.admission
        if manifest.access.admit == "earned" and isinstance(admission, TicketAdmission) and admission.is_invited(peer):
            return passes + INVITED_PASSES
        return passes

    async def _audit(self, manifest: Manifest, audited: _Round, start: Start, number: int, began: float) -> None:
        body = audited.body
        member = body.seal.members[number]
        credited = (await self._credited(manifest, body)).get(member.peer, 0)
        cause = audited.faults.get(member.peer, "replay")
        verdict = Verdict("failed")
        tokens = 0
        if cause == "replay":
            verdict, tokens = await self._replay(manifest, body, start, number)
        seconds = self._transport.now() - began
        self._events(
            "audit",
            peer=member.peer,
            outer_step=body.outer_step,
            outcome=verdict.outcome,
            test=cause,
            score=round(verdict.score, 3),
            level=round(verdict.level, 3),
            tokens=tokens,
            seconds=round(seconds, 1),
        )
        failure = FailedAudit(manifest.phase, body.outer_step, cause, verdict.score, verdict.level)
        before = self._record_of(member.peer)
        record = before
        if verdict.outcome == "passed":
            self._note_verdict(member.peer, None)
            record = replace(before, passed=before.passed + 1, checked_tokens=credited, checked_step=body.outer_step)
        elif verdict.outcome == "failed":
            self._allowance.grant_after_failure(manifest, body)
            record = replace(before, failed=self._note_verdict(member.peer, failure))
        changed = [record] if record != before else []
        activity = _counted(self._keeper.activity, verdict, tokens, seconds, self._transport.wall())
        await self._keeper.publish([*changed, activity])

    async def _replay(self, manifest: Manifest, body: Body, start: Start, number: int) -> tuple[Verdict, int]:
        """Repeat a member's round, and return the verdict and the tokens that this took."""
        member = body.seal.members[number]
        assert member.trained is not None
        failures = sum(earlier is not None for earlier in self._doubted.get(member.peer, _Doubt()).verdicts)
        is_decisive = failures >= FAILURES - 1
        units = units_in(member.trained.spans)
        usual = median_low(units_in(one.trained.spans) for one in body.seal.members if one.weight and one.trained)
        part = thinned(member.trained, min(max(usual / units, SMALLEST_SCREEN), 1.0), self._random)
        share = units_in(part.spans) / units
        screen = Replay(manifest, self._transport, start, number, part, self._random)
        whole = Replay(manifest, self._transport, start, number, member.trained, self._random)
        verdict = None
        try:
            async with self._open_trainer() as trainer:
                if share <= LARGEST_SCREEN:
                    verdict = await screen.screen(trainer, self._calibration, share, is_decisive=is_decisive)
                verdict = verdict or await whole.judge(trainer, self._calibration, is_decisive=is_decisive)
        finally:
            tokens = (screen.units + whole.units) * manifest.tokens_per_unit
            self._allowance.spend(tokens)
        return verdict, tokens

    # --- records

    def _record_of(self, peer: str) -> TrackRecord:
        record = self._keeper.records().get(peer)
        if record is not None:  # An earlier auditor's counts may be so high that one more would not be valid.
            return replace(record, passed=min(record.passed, 2**32), withheld=min(record.withheld, WITHHELD_LIMIT))
        return TrackRecord(peer, checked_step=0 if self._samples is None else self._samples.joined_at(peer))

    def _note_verdict(self, peer: str, failure: FailedAudit | None) -> tuple[FailedAudit, ...]:
        """Remember a member's failure or pass, and return the failures for which it is now named, if any."""
        verdicts = self._doubted.pop(peer, _Doubt()).verdicts
        verdicts.append(failure)
        failures = tuple(verdict for verdict in verdicts if verdict is not None)
        if len(failures) >= FAILURES:
            return failures
        if failures:
            self._doubted[peer] = _Doubt(verdicts, repeats=0 if failure is None else REPEATS)
        if len(self._doubted) > MAX_DOUBTED:
            del self._doubted[next(iter(self._doubted))]
        return ()

    async def _note_delivery(self, delivery: Delivery) -> None:
        records = [self._record_of(peer) for peer in sorted(delivery.delivered | delivery.withheld)]
        changed = [
            replace(record, withheld=record.withheld + 1 if record.peer in delivery.withheld else 0)
            for record in records
            if record.withheld or record.peer in delivery.withheld
        ]
        if changed:
            await self._keeper.publish(changed)
        self._fetches += 1
        if self._fetches % ANOTHER_CHANCE == 0:
            # Without a partition they are never asked again, and the fault may have been the auditor's own link.
            barred = [record for record in self._keeper.records().values() if record.is_withholding]
            await self._keeper.publish([replace(record, withheld=WITHHELD_LIMIT - 1) for record in barred])

    async def _keep_reporting(self) -> None:
        """Sign the records of earlier auditors, so that newcomers get them too. Then show that this one is alive."""
        while not self._keeper.has_asked:  # noqa: ASYNC110 - a server may be down for long
            await asyncio.sleep(1.0)
        inherited = {signed.subject for signed in self._keeper.book.all() if signed.auditor != self._transport.peer_id}
        await self._keeper.publish([record for peer, record in self._keeper.records().items() if peer in inherited])
        while True:
            await self._keeper.publish([self._keeper.activity])
            await asyncio.sleep(REPORT_EVERY)


def _counted(activity: Activity, verdict: Verdict, tokens: int, seconds: float, now: float) -> Activity:
    """Return the auditor's activity with one more audit, which has ended at the Unix time ``now``."""
    if verdict.outcome == "skipped":
        activity = replace(activity, skipped=activity.skipped + 1)
    else:
        activity = replace(activity, audits=activity.audits + 1, audited_at=int(now))
    return replace(activity, tokens=activity.tokens + tokens, seconds=seconds, obstacle="")


def _between(peer: Peer, before: Position, after: Position) -> list[tuple[bytes, Body]] | None:
    """Return the ids and bodies of the commits from one position to another, or None if the log has no such path."""
    entries = peer.store.chain(after.head.id, before.head.height + 1)
    if not entries or entries[0].parent != before.head.id:
        return None
    commits = [(entry.id, peer.store.commit(entry.id)) for entry in entries]
    found = [(commit_id, commit.body) for commit_id, commit in commits if commit is not None]
    return found if len(found) == len(entries) else None


def _descends(peer: Peer, later: Head, head: Head) -> bool:
    """Return whether ``later`` is ``head``, or follows from it by logged commits."""
    entries = peer.store.chain(later.id, head.height + 1)
    return later == head or (bool(entries) and entries[0].parent == head.id)
