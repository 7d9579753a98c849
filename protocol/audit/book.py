"""The auditor's records that one peer holds, and what follows from them in the run's newest phase."""

import contextlib
from collections.abc import Iterable
from pathlib import Path

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.anchor import Verifier
from atoll.protocol.wire.messages import encode

from .records import Activity, ShareRecord, Signed, TrackRecord, in_full

FOLDER = "audits"
FILE = "records"
MAX_NAMED = 4096
"""The most peers that are remembered with less credit. A forgotten one gains no more than a new identity would."""
MAX_OTHERS = 10_000
"""The most further records. Of both kinds, those that were signed longest ago are dropped first."""


def auditor_of(phase: Phase) -> str:
    """Return the peer whose records count: the phase's auditor, or else the last one before it, if there was any."""
    earlier: Phase | None = phase
    while earlier is not None and not earlier.manifest.audit.auditor:
        earlier = earlier.previous
    return "" if earlier is None else earlier.manifest.audit.auditor


class AuditBook:
    """The newest record about each peer. Those of an earlier auditor stay until the present one replaces them."""

    def __init__(self) -> None:
        self._signed: dict[str, Signed] = {}
        """By subject, in the order in which they were added."""

    @classmethod
    def read(cls, folder: Path) -> AuditBook:
        """Read the book of a state folder, which may be in use. It is empty if there is none."""
        book = cls()
        with contextlib.suppress(OSError):
            book.load((folder / FOLDER / FILE).read_bytes())
        return book

    def load(self, data: bytes) -> None:
        """Take the result of :meth:`dump`. If it is damaged, the servers supply the records again."""
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            self._signed = {signed.subject: signed for signed in msgspec.msgpack.decode(data, type=list[Signed])}

    def dump(self) -> bytes:
        return encode(self.all())

    # --- exchanging records

    def all(self) -> list[Signed]:
        return list(self._signed.values())

    def serial_of(self, auditor: str) -> int:
        """Return the highest serial of an auditor's records, or 0."""
        return max((signed.serial for signed in self._signed.values() if signed.auditor == auditor), default=0)

    def after(self, auditor: str, serial: int) -> list[Signed]:
        """Return an auditor's records with a higher serial, in their order."""
        later = [signed for signed in self._signed.values() if signed.auditor == auditor and signed.serial > serial]
        return sorted(later, key=lambda signed: signed.serial)

    def add(self, records: Iterable[Signed], phase: Phase, verifier: Verifier) -> bool:
        """Add the records of the phase's auditor, and return whether any was news. Those of others are ignored.

        Raises:
            PeerMisbehaved: A signature is false. The records before it have been added.
        """
        auditor = auditor_of(phase)
        has_news = False
        try:
            for signed in records:
                known = self._signed.get(signed.subject)
                is_old = known is not None and known.auditor == auditor and known.serial >= signed.serial
                if signed.auditor != auditor or is_old:
                    continue
                if not signed.is_genuine(phase.first.run_id, verifier):
                    raise PeerMisbehaved("a record that the run's auditor has not signed")
                self._signed.pop(signed.subject, None)
                self._signed[signed.subject] = signed
                has_news = True
        finally:
            if has_news:
                self._drop_oldest()
        return has_news

    def _drop_oldest(self) -> None:
        members = [signed.record for signed in self._signed.values() if isinstance(signed.record, TrackRecord)]
        named = [record for record in members if record.can_be_pardoned]
        others = [record for record in members if not record.can_be_pardoned]
        for record in [*named[:-MAX_NAMED], *others[:-MAX_OTHERS]]:
            del self._signed[record.peer]

    # --- what follows from them

    def records(self, phase: Phase) -> dict[str, TrackRecord]:
        """Return each peer's record, without the failures and the share that do not count in this phase.

        Those are the pardoned ones, and those that are dated after the last phase in which their signer audits. A
        failure in phase 1,000,000 would otherwise outlast every pardon.
        """
        pardons = phase.manifest.audit.pardons
        last_phases = {earlier.manifest.audit.auditor: earlier.number for earlier in phase.line}
        records = {}
        for peer, signed in self._signed.items():
            record = signed.record
            if isinstance(record, TrackRecord):
                counting = range(pardons.get(peer, 0), last_phases.get(signed.auditor, -1) + 1)
                is_void = record.is_named and record.failed[-1].phase not in counting
                is_void |= isinstance(record, ShareRecord) and record.phase not in counting
                records[peer] = in_full(record) if is_void else record
        return records

    def removed(self, phase: Phase) -> dict[str, TrackRecord]:
        """Return the records of the members that may not take part. The owner's machines are never among them."""
        manifest = phase.manifest
        if not manifest.removes_failed:
            return {}
        spared = {manifest.owner, manifest.audit.auditor}
        return {peer: record for peer, record in self.records(phase).items() if record.is_named and peer not in spared}

    def activity(self, phase: Phase) -> Activity:
        """Return the report of a phase's auditor on its own work. A predecessor's report does not count."""
        report = self._report(phase)
        return report.record if report is not None and isinstance(report.record, Activity) else Activity()

    def active_at(self, phase: Phase) -> float | None:
        """Return the Unix time of :meth:`activity` on the auditor's clock, or None if it has not reported."""
        report = self._report(phase)
        return None if report is None else report.serial / 1000

    def _report(self, phase: Phase) -> Signed | None:
        report = self._signed.get("")
        return report if report is not None and report.auditor == auditor_of(phase) else None
