"""What reducers attest in a run with ``round.robust``, and what follows from it (docs/spec/protocol.md, Checks).

A member signs each contribution. A reducer signs each average together with the hash of the signed contributions that
it merged, and appends this :class:`Attestation` to the averaged chunk. Anybody who has those contributions can then
repeat the merge, and show to others that the average is false. The hash also covers the coefficient
that the reducer gave each contribution, so the average can be recomputed byte for byte. All of this is consensus.
"""

from collections import Counter
from collections.abc import Container, Iterable, Sequence
from enum import IntEnum
from typing import Annotated

import msgspec
from blake3 import blake3

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.messages import MAX_MEMBERS, Digest, Natural, Roster, Signature, decode, encode

from .cost import links_of
from .ruleset import Ruleset

OVERHEAD = 128
"""The most bytes that an attestation adds to an averaged chunk, apart from its marks."""
COEFFICIENT_BYTES = 4
"""A coefficient is a little-endian float32."""
SLOWER = 0.9
"""A slow member may be missing from a chunk if it states less than this share of the faster majority's upload."""


class Mark(IntEnum):
    """What a reducer found in one contribution."""

    UNJUDGED = 0
    WORK = 1
    ZERO = 2
    AVERAGE = 3
    """It repeats the previous average."""
    COPY = 4
    """It repeats a contribution that arrived earlier."""


class Attestation(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A reducer's signed statement about one averaged chunk."""

    reducer: Natural
    inputs: Digest
    """The result of :func:`inputs_digest` for the chunk's contributors."""
    marks: Annotated[bytes, msgspec.Meta(max_length=MAX_MEMBERS)]
    """One :class:`Mark` for each contributor, or empty if the reducer did not examine this chunk."""
    signature: Signature

    def trailer(self) -> bytes:
        """Return the bytes that end an attested chunk: the encoding, and its length as a uint16."""
        data = encode(self)
        return data + len(data).to_bytes(2, "big")


def detach(data: bytes) -> tuple[int, Attestation]:
    """Return where the trailer of an attested chunk starts, and its attestation. Raises :class:`PeerMisbehaved`."""
    start = len(data) - 2 - int.from_bytes(data[-2:], "big")
    if start < 0:
        raise PeerMisbehaved(f"an attested chunk of {len(data)} bytes")
    attestation = decode(data[start:-2], Attestation)
    if attestation.trailer() != data[start:]:
        raise PeerMisbehaved("an attestation that is not encoded canonically")
    return start, attestation


def contribution_bytes(roster_id: bytes, index: int, digest: bytes) -> bytes:
    """Return what a member signs for its contribution to a chunk. ``digest`` is the contribution's hash."""
    return b"atoll contribution 1\0" + roster_id + index.to_bytes(4, "big") + digest


def average_bytes(roster_id: bytes, digest: bytes, inputs: bytes, marks: bytes) -> bytes:
    """Return what a reducer signs. ``digest`` is the hash of the averaged chunk up to its trailer."""
    return b"atoll average 1\0" + roster_id + digest + inputs + marks


def inputs_digest(signed: Iterable[tuple[bytes, bytes]], coefficients: bytes = b"") -> bytes:
    """Hash the hashes and signatures of a chunk's contributions and any attested coefficients, all in roster order."""
    return blake3(encode(list(signed)) + coefficients).digest()


def coefficient_size(ruleset: Ruleset) -> int:
    """Return the bytes in which a reducer attests each contribution's coefficient, or 0 if it attests none."""
    return COEFFICIENT_BYTES if ruleset.attests_coefficients else 0


def expected_members(roster: Roster) -> frozenset[int]:
    """Return the members whose contributions every chunk is expected to include.

    These are the members with weight, except those that have a portion and state a slow upload. The coordinator's word
    is not enough, or it could list honest members as slow until its accomplices were the majority of a chunk.
    """
    with_weight = frozenset(number for number, member in enumerate(roster.members) if member.weight)
    if roster.pace is None:
        return with_weight
    uploads = [link.upload for link in links_of(roster.members)]
    # The slower of two members is compared with the other one, and not with itself.
    majority_upload = sorted(uploads, reverse=True)[len(uploads) // 2 if len(uploads) > 2 else 0]
    chunks = sum(part.count for part in roster.parts)
    excused: set[int] = set()
    for member, portion in roster.slow.items():
        if portion < chunks and uploads[member] < SLOWER * majority_upload:
            excused.add(member)
    return with_weight - excused


def idleness(
    attested: Iterable[tuple[Attestation, Sequence[int]]], members: int, vouched: Container[int] = ()
) -> bytes:
    """Return a commit's record of free riders: a :class:`Mark` or 0 for each member, or nothing if all are 0.

    Nobody can check a mark, so a member counts as idle only if more than a third of the roster says so.

    Args:
        attested: The attestation and the contributors of each chunk.
        members: The size of the roster.
        vouched: The helpers that count as so many members, because they may be the only reducers.
    """
    # For each member, the marks that each other reducer has given it.
    marks: list[dict[int, list[int]]] = [{} for _ in range(members)]
    for attestation, contributors in attested:
        for member, mark in zip(contributors, attestation.marks, strict=False):
            if mark != Mark.UNJUDGED and member != attestation.reducer:
                marks[member].setdefault(attestation.reducer, []).append(mark)

    record = bytearray()
    for marks_by_reducer in marks:
        reports: list[int] = []
        for reducer, given in marks_by_reducer.items():
            votes = members // 3 + 1 if reducer in vouched else 1
            reports += [_prevailing_mark(given)] * votes
        record.append(_verdict(reports, members))
    return bytes(record) if any(record) else b""


def _prevailing_mark(marks: list[int]) -> int:
    """Return the most frequent idle mark if most marks are idle, the lowest on a tie, and otherwise ``WORK``."""
    idle = sorted(mark for mark in marks if mark != Mark.WORK)
    if 2 * len(idle) <= len(marks):
        return Mark.WORK
    mark, _ = Counter(idle).most_common(1)[0]
    return mark


def _verdict(reports: list[int], members: int) -> int:
    """Return a member's byte in the record, given the prevailing mark of each reducer that has judged it."""
    idle = [report for report in reports if report != Mark.WORK]
    if 3 * len(idle) <= members:
        return 0
    mark = _prevailing_mark(idle)
    # Two identities that share one contribution each arrive second at only half of the reducers. Only the other marks
    # therefore need more than two thirds of the reports.
    if mark == Mark.COPY or 3 * len(idle) > 2 * len(reports):
        return mark
    return 0
