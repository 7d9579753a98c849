"""What the auditor's records say about a run, in the form that the page, ``atoll status`` and ``verify`` share."""

import msgspec

from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.records import Activity, TrackRecord
from atoll.protocol.membership.newcomers import Admissions
from atoll.protocol.rules.phases import Phase
from atoll.protocol.watch.messages import public_reason


class Audits(msgspec.Struct, frozen=True):
    """The audits of a run, as they count in its newest phase."""

    auditor: str = ""
    obstacle: str = ""
    """What the run has that keeps it from being audited, or an empty string."""
    removes: bool = False
    """Whether members that keep failing are removed."""
    is_known: bool = True
    """False if the run has or had an auditor, whose records could not be fetched."""
    records: dict[str, TrackRecord] = {}
    """By peer id. Those of an earlier auditor stay, also if nobody audits now."""
    removed: frozenset[str] = frozenset()
    named_at: dict[str, float] = {}
    """For each named member, the Unix time at which its record was signed."""
    activity: Activity = Activity()
    """Its obstacle is fit for a public page."""
    active_at: float | None = None
    """The Unix time of the present auditor's last report, if it has made one."""
    seats: Admissions | None = None
    """Only a server knows them, in a run whose seats are earned."""

    @property
    def is_used(self) -> bool:
        """Whether members can have passed audits."""
        return self.is_known and bool(self.auditor or self.records)

    def passed(self, peer: str) -> int | None:
        """Return the number of audits that a peer has passed, or None if the run has none that are known."""
        if not self.is_used:
            return None
        return self.records[peer].passed if peer in self.records else 0

    def credited(self, peer: str, tokens: int) -> int:
        """Return how many of the tokens that commits have counted for a peer are credited to it."""
        return self.records[peer].credited(tokens) if peer in self.records else tokens


def audits_of(book: AuditBook, phase: Phase, *, is_known: bool = True, seats: Admissions | None = None) -> Audits:
    """Return what a book says in the run's newest phase."""
    manifest = phase.manifest
    records = book.records(phase)
    named = {peer for peer, record in records.items() if record.is_named}
    activity = book.activity(phase)
    obstacle = public_reason(activity.obstacle) if manifest.audit.auditor else ""
    return Audits(
        auditor=manifest.audit.auditor,
        obstacle=manifest.audit_obstacle,
        removes=manifest.removes_failed,
        is_known=is_known,
        records=records,
        removed=frozenset(book.removed(phase)),
        named_at={signed.subject: signed.serial / 1000 for signed in book.all() if signed.subject in named},
        activity=msgspec.structs.replace(activity, obstacle=obstacle),
        active_at=book.active_at(phase) if manifest.audit.auditor else None,
        seats=seats,
    )
