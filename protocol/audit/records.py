"""What an auditor signs: one record for each member that it has judged, and one about its own work."""

from typing import Annotated, Literal

import msgspec

from atoll.protocol.wire.anchor import Verifier
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Natural, Peer, Ratio, Signature, encode
from atoll.protocol.wire.transport import PeerId

MAX_FAILED = 4
"""The most failed audits in a record."""
PASSES_FOR_TRUST = 3
"""The passes that end a stranger's trial. With fewer, a cheat gains new identities faster than it loses old ones."""
WITHHELD_LIMIT = 3
"""A reducer that has withheld its evidence in so many audits in a row gets no more partitions."""

Score = Annotated[float, msgspec.Meta(ge=-2, le=2)]
Cause = Literal["replay", "foreign", "repeated", "tokens"]
CAUSES: dict[Cause, str] = {
    "replay": "its update does not show the samples that it states",
    "foreign": "it states samples that were not leased to it",
    "repeated": "it states samples for which it has been credited before",
    "tokens": "it claims more tokens than its stated samples hold",
}
"""``replay`` is the cause of a failed spot check. The name is signed, and stored in audit books."""


class FailedAudit(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The figures of one failed audit."""

    phase: Natural
    outer_step: Natural
    cause: Cause
    score: Score = 0.0
    """The share of the claimed work that was found, or 0 for a false statement. Books of atoll 0.9.0 hold a cosine."""
    level: Score = 0.0
    """The score of honest work."""

    def __str__(self) -> str:
        text = f"at outer step {self.outer_step}, {CAUSES[self.cause]}"
        if self.cause != "replay":
            return text
        return f"{text} (a score of {self.score:.2f}, where honest work gets {self.level:.2f})"


class TrackRecord(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="member"):
    """What the audits of a run have found about one peer."""

    peer: Peer
    passed: Natural = 0
    """The audits that it has passed. A stranger starts again at 0 if its trust expires."""
    checked_tokens: Natural = 0
    """The tokens that it keeps if it is named: those that it has trained, as far as the audits show."""
    checked_step: Natural = 0
    """The outer step of its last pass, or else one before its first work. A rewind to it undoes all doubtful work."""
    failed: Annotated[tuple[FailedAudit, ...], msgspec.Meta(max_length=MAX_FAILED)] = ()
    """The audits for which it is named, oldest first. A failure that was not confirmed is never published."""
    withheld: Natural = 0
    """The audits in a row in which it has not delivered the evidence that it held as a reducer."""

    @property
    def is_named(self) -> bool:
        """Whether it has kept failing."""
        return bool(self.failed)

    @property
    def has_lost_credit(self) -> bool:
        """Whether it is named, or credited only with a share of its work because it keeps failing."""
        return self.is_named or isinstance(self, ShortRecord)

    @property
    def can_be_pardoned(self) -> bool:
        """Whether a pardon would give it credit."""
        return self.is_named or isinstance(self, ShareRecord)

    @property
    def is_trusted(self) -> bool:
        """Whether a stranger with this record is no newcomer."""
        return self.passed >= PASSES_FOR_TRUST and not self.has_lost_credit

    @property
    def is_withholding(self) -> bool:
        return self.withheld >= WITHHELD_LIMIT

    def credited(self, tokens: int) -> int:
        """Return how many of the tokens that commits have counted for this peer are credited to it."""
        return min(tokens, self.checked_tokens) if self.is_named else tokens


class ShortRecord(TrackRecord, frozen=True, tag="short"):
    """The record of an invited member whose work keeps being missed. It loses credit, but is not removed.

    A book that atoll 0.10.0 has stored can hold one for any member.
    """

    share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
    """The share of all its tokens for which it is credited. Those up to its last pass count in full."""
    phase: Natural = 0
    """The phase of that finding. A later pardon voids it."""

    def credited(self, tokens: int) -> int:
        return min(super().credited(tokens), round(self.share * tokens))

    def describe(self) -> str:
        """Return the finding as the rest of a sentence about the member."""
        since = f" since its last pass at outer step {self.checked_step:,}" if self.passed else ", and has passed none"
        return (
            f"has kept failing its audits{since}. Until it passes, it is credited with {self.share:.0%} of its tokens"
        )


class UnconfirmedRecord(TrackRecord, frozen=True, tag="unconfirmed"):
    """The record of a member that claims far more than the others, while its audits find about as much as theirs.

    It accuses nobody, so the member keeps its trust and its place.
    """

    share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
    """The share of all its tokens for which it is credited."""
    phase: Natural = 0
    """The phase of its last look. A later pardon voids the share."""
    tokens: Natural = 0
    """Those that were withheld at that look. The run's budget has counted them."""

    def credited(self, tokens: int) -> int:
        return min(super().credited(tokens), round(self.share * tokens))

    def describe(self) -> str:
        """Return the finding as the rest of a sentence about the member."""
        return (
            "claims far more work than the other nodes, and the audits have not found it. Until they do, it is "
            f"credited at the others' level, with {self.share:.0%} of its tokens"
        )


ShareRecord = ShortRecord | UnconfirmedRecord
"""The records that credit a member with a share of its tokens."""


def in_full(record: TrackRecord) -> TrackRecord:
    """Return a record without its failures and its share."""
    return TrackRecord(record.peer, record.passed, record.checked_tokens, record.checked_step, (), record.withheld)


class Activity(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="auditor"):
    """The auditor's report on its own work. It is renewed after each audit, and every few minutes between them."""

    audits: Natural = 0
    """The checks of a member that have ended with a pass or a failure."""
    skipped: Natural = 0
    """Those that have ended without either."""
    tokens: Natural = 0
    """The tokens of the rows that it has probed for all of them."""
    seconds: Ratio = 0.0
    """The duration of the last spot check, which covers several members."""
    obstacle: Annotated[str, msgspec.Meta(max_length=300)] = ""
    """Why the last attempt has failed, or an empty string. Pass it through ``printable`` before showing it."""
    audited_at: Natural = 0
    """The Unix time at which the last audit with a verdict has ended, or 0."""


class Signed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A record with its auditor's signature. Of two about the same peer, the one with the higher serial counts."""

    record: TrackRecord | ShortRecord | UnconfirmedRecord | Activity
    auditor: Peer
    serial: Natural
    """The Unix time of signing in milliseconds, raised if necessary so that each record has a higher one."""
    signature: Signature

    @property
    def subject(self) -> str:
        """The peer that the record is about, or an empty string for the auditor's activity."""
        return self.record.peer if isinstance(self.record, TrackRecord) else ""

    def is_genuine(self, run_id: bytes, verifier: Verifier) -> bool:
        return verifier.verify(PeerId(self.auditor), _signed_bytes(run_id, self.record, self.serial), self.signature)


def sign_record(run_id: bytes, record: TrackRecord | Activity, serial: int, auditor: Signer) -> Signed:
    """Sign a record for the run whose address has this id."""
    return Signed(record, auditor.peer_id, serial, auditor.sign(_signed_bytes(run_id, record, serial)))


def _signed_bytes(run_id: bytes, record: TrackRecord | Activity, serial: int) -> bytes:
    return b"atoll audit 1\0" + run_id + encode((record, serial))
