"""Turns what the auditor finds into signed records: passes, credit, names, and reducers that withhold evidence."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import encode

from .collection import Delivery
from .findings import (
    CLEAR_RATE,
    DOUBTED_AT,
    GENERAL,
    HIGHEST_RATE,
    LOWEST_RATE,
    MOST_EVIDENCE,
    NAMED_AT,
    SPECIFIC,
    TESTS,
    Count,
    Findings,
    honest_rate_of,
)
from .keeper import AuditKeeper
from .records import WITHHELD_LIMIT, Cause, FailedAudit, ShortRecord, TrackRecord, in_full

FILE = "findings"
MAX_FINDINGS = 4096
"""The most members whose findings are remembered. Those that were examined longest ago are dropped."""
SHOWN_FAILURES = 3
NEW_CHECKS = 8
"""The checks for which a member without a pass counts as a newcomer."""
ANOTHER_CHANCE = 16
"""The fetches after which the reducers that have withheld their evidence may get a partition again."""


class Examined(NamedTuple):
    """One member in a spot check."""

    peer: str
    counts: tuple[Count, Count]
    load: float
    """See :attr:`.findings.Findings.load`."""
    counted: int
    """Its tokens in the checked commit."""
    credited: int
    """Those in all commits up to that one."""


class Judge:
    """Keeps the findings, also across restarts. It logs the event ``audit`` for each member that has been examined.

    Args:
        keeper: Stores the findings and publishes the records.
        joined_at: Returns an outer step before a member's first work.
    """

    def __init__(self, keeper: AuditKeeper, joined_at: Callable[[str], int]) -> None:
        self._keeper = keeper
        self._joined_at = joined_at
        self._transport = keeper.gossip.transport
        self._events = keeper.gossip.events
        self._fetches = 0
        self._findings: dict[str, Findings] = {}
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            self._findings = msgspec.msgpack.decode(keeper.read(FILE), type=dict[str, Findings])

    def findings_of(self, peer: str, manifest: Manifest) -> Findings:
        """Return a member's findings. New ones start from its record, which an earlier auditor may have signed."""
        findings = self._findings.pop(peer, None)
        if findings is None or findings.phase < manifest.audit.pardons.get(peer, 0):
            record = self._record_of(peer)
            tokens = record.checked_tokens if findings is None else findings.tokens
            findings = Findings(manifest.phase, tokens)
            for tally in findings.tallies:
                tally.claimed = tokens
                tally.done = record.credited(tokens)
        self._findings[peer] = findings
        if len(self._findings) > MAX_FINDINGS:
            del self._findings[next(iter(self._findings))]
        return findings

    def is_named(self, peer: str) -> bool:
        record = self._keeper.records().get(peer)
        return record is not None and record.is_named

    def is_new(self, peer: str) -> bool:
        checks = self._findings[peer].checks if peer in self._findings else 0
        return peer != self._transport.peer_id and not self._record_of(peer).passed and checks < NEW_CHECKS

    def is_urgent(self, peer: str) -> bool:
        """Return whether a member waits for its first pass, or is in doubt."""
        findings = self._findings.get(peer)
        is_doubted = findings is not None and findings.is_doubted
        return not self.is_named(peer) and (is_doubted or self.is_new(peer))

    async def note_statements(self, manifest: Manifest, outer_step: int, faults: Mapping[str, Cause | None]) -> None:
        """Note what is false in the statement of each contributor to a commit. That needs no probe."""
        changed = []
        for peer, cause in faults.items():
            if cause is None and peer in self._findings:
                findings = self._findings[peer]
                findings.false_statements = max(findings.false_statements - MOST_EVIDENCE / 2, 0.0)
            elif cause is not None and peer != self._transport.peer_id and not self.is_named(peer):
                findings = self.findings_of(peer, manifest)
                findings.phase = manifest.phase
                findings.false_statements += MOST_EVIDENCE
                _note_failure(findings, FailedAudit(manifest.phase, outer_step, cause))
                cost = {"score": 0.0, "level": 0.0, "tokens": 0, "seconds": 0.0}
                self._events("audit", peer=peer, outer_step=outer_step, outcome="failed", test=cause, **cost)
                if findings.false_statements >= NAMED_AT:
                    record = self._record_of(peer)
                    kept = record.credited(record.checked_tokens)
                    changed.append(replace(in_full(record), checked_tokens=kept, failed=tuple(findings.failures)))
        if changed:
            await self._keeper.publish(changed)
            await self._save()

    async def note_check(
        self, manifest: Manifest, outer_step: int, examined: Sequence[Examined], probes: int, seconds: float
    ) -> None:
        """Weigh a spot check that has probed so many rows, and publish what follows from it."""
        checked = [self.findings_of(member.peer, manifest) for member in examined]
        for member, findings in zip(examined, checked, strict=True):
            findings.note_counts(member.counts, member.load)
        is_clear = any(honest_rate_of(findings, SPECIFIC, checked) <= CLEAR_RATE for findings in checked)
        has_controls = any(member.counts[SPECIFIC].probes for member in examined)
        deciding = SPECIFIC if is_clear and has_controls else GENERAL
        changed = []
        outcomes = []
        for member, findings in zip(examined, checked, strict=True):
            if member.peer == self._transport.peer_id or self.is_named(member.peer):
                continue
            rates = [honest_rate_of(findings, test, checked) for test in TESTS]
            findings.phase = manifest.phase
            outcome, score = weigh(findings, member, outer_step, rates, deciding)
            outcomes.append(outcome)
            record = self._next_record(member, findings, outer_step, has_passed=outcome == "passed")
            if record != self._record_of(member.peer):
                changed.append(record)
            self._events(
                "audit",
                peer=member.peer,
                outer_step=outer_step,
                outcome=outcome,
                test="replay",
                score=round(score, 3),
                level=1.0,
                share=round(findings.share, 3),
                rows=member.counts[GENERAL].probes,
                missed=[count.missed for count in member.counts],
                tolerated=[round(rate, 3) for rate in rates],
                tokens=member.counts[GENERAL].probes * manifest.tokens_per_unit,
                seconds=round(seconds, 1),
            )
        before = self._keeper.activity
        verdicts = len(outcomes) - outcomes.count("skipped")
        activity = replace(
            before,
            audits=before.audits + verdicts,
            skipped=before.skipped + outcomes.count("skipped"),
            tokens=before.tokens + probes * manifest.tokens_per_unit,
            seconds=seconds,
            obstacle="",
            audited_at=int(self._transport.wall()) if verdicts else before.audited_at,
        )
        await self._keeper.publish([*changed, activity])
        await self._save()

    def _next_record(self, member: Examined, findings: Findings, outer_step: int, *, has_passed: bool) -> TrackRecord:
        record = in_full(self._record_of(member.peer))
        if findings.suspicion >= NAMED_AT:
            kept = round(findings.share * member.credited)
            return replace(record, checked_tokens=kept, failed=tuple(findings.failures))
        if has_passed:
            return replace(record, passed=record.passed + 1, checked_tokens=member.credited, checked_step=outer_step)
        if findings.is_short:
            return ShortRecord(**asdict(record), share=round(findings.share, 2), phase=findings.phase)
        return record

    async def note_delivery(self, delivery: Delivery) -> None:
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

    def _record_of(self, peer: str) -> TrackRecord:
        record = self._keeper.records().get(peer)
        if record is not None:  # An earlier auditor's counts may be so high that one more would not be valid.
            return replace(record, passed=min(record.passed, 2**32), withheld=min(record.withheld, WITHHELD_LIMIT))
        return TrackRecord(peer, checked_step=self._joined_at(peer))

    async def _save(self) -> None:
        await self._keeper.write(FILE, lambda: encode(self._findings))


def weigh(
    findings: Findings, member: Examined, outer_step: int, rates: Sequence[float], deciding: int
) -> tuple[str, float]:
    """Add a check to a member's findings, and return its outcome and the share of the work that it has found."""
    # A check stands for all work since the last one. Otherwise a cheat could train only while it is watched.
    tokens = max(member.credited - findings.tokens, member.counted)
    findings.tokens = member.credited
    evidence = [findings.weigh(test, member.counts[test], rates[test], tokens) for test in TESTS]
    passing_rate = min(rates[SPECIFIC], HIGHEST_RATE) if deciding == SPECIFIC else LOWEST_RATE
    has_passed = findings.try_to_pass(member.counts[deciding], passing_rate)
    test = evidence.index(max(evidence)) if max(evidence) > 0 else deciding
    score = min(max(member.counts[test].share(rates[test]), 0.0), 1.0)
    if max(evidence) > 0:
        _note_failure(findings, FailedAudit(findings.phase, outer_step, "replay", score, 1.0))
    if max(evidence) >= DOUBTED_AT or findings.suspicion >= NAMED_AT:
        return "failed", score
    return "passed" if has_passed else "skipped", score


def _note_failure(findings: Findings, failure: FailedAudit) -> None:
    findings.failures = [*findings.failures, failure][-SHOWN_FAILURES:]
