"""The byte format of an averaged chunk. Commits refer to these bytes by hash, and peers store and serve them as is.

This is consensus, apart from :func:`outsized_in`, which only informs.

The header is big-endian: version (u8, 1), bitmap length (u8), chunk index (u32) and sum of weights (u64). It is
followed by the contributor bitmap and by the mean, encoded with the run's codec for averages (the union codec if
contributions are sparse). A chunk without contributors has no bit set, weight 0 and no payload.

With radial merging (:mod:`atoll.protocol.diloco.radial`) the version is 2, and norms are stored between the bitmap and
the payload as little-endian float32: for each tensor piece, one norm per contributor in roster order.

With robust merging (:mod:`atoll.protocol.diloco.robust`) the version is higher by 2, and one byte per contributor
follows the bitmap directly. It states how much of that contribution was clipped away, in 255ths.

With ``Merging.checked`` the version is higher by 4 more, and the chunk ends with its reducer's attestation
(:mod:`.attestation`).
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.codecs import Codec, averages_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.radial import NORM_BYTES, outsized, read
from atoll.protocol.wire.messages import MAX_HELPERS, Body, Helper, Member

from .attestation import OVERHEAD, Attestation, Mark, detach, idleness
from .counting.contributions import members_in

VERSION = 1
WITH_NORMS = 2
"""The version with radial merging."""
WITH_CLIPPING = 2
"""What robust merging adds to the version."""
ATTESTED = 4
"""What an attestation adds to the version."""
_HEADER = struct.Struct(">BBIQ")


@dataclass(frozen=True)
class Averaged:
    """A parsed averaged chunk: its header fields and a view of its payload."""

    index: int
    contributors: bytes
    weight: int
    payload: memoryview
    norms: NDArray[np.float32]
    """The norms, with shape (tensor pieces, contributors). Empty if the chunk has none."""
    clipped: bytes | None = None
    """For each contributor, how much was clipped away, in 255ths. None unless merging is robust."""
    attestation: Attestation | None = None


def pack(
    index: int,
    contributors: bytes,
    weight: int,
    payload: bytes | bytearray | memoryview,
    norms: bytes | None = None,
    clipped: bytes | None = None,
) -> bytes:
    """Serialise an averaged chunk. ``norms`` is only for radial merging, and ``clipped`` only for robust merging."""
    version = _version_of(has_norms=norms is not None, has_clipping=clipped is not None)
    header = _HEADER.pack(version, len(contributors), index, weight)
    return b"".join((header, contributors, clipped or b"", norms or b"", payload))


def _version_of(*, has_norms: bool, has_clipping: bool) -> int:
    """Return the version of a chunk without an attestation."""
    version = WITH_NORMS if has_norms else VERSION
    return version + WITH_CLIPPING if has_clipping else version


def unpack(data: bytes, pieces: int | None = None, robust: bool = False) -> Averaged:
    """Parse an averaged chunk.

    Args:
        data: The serialised chunk.
        pieces: Number of tensor pieces that have norms in this chunk, or None if the run uses no norms.
        robust: Whether the run uses robust merging.

    Raises:
        PeerMisbehaved: The chunk is too short, has the wrong version or contains an invalid norm.
    """
    index = index_of(data)
    version, bitmap_size, _, weight = _HEADER.unpack_from(data)

    payload_end = len(data)
    attestation: Attestation | None = None
    if robust and version > ATTESTED:
        version -= ATTESTED
        payload_end, attestation = detach(data)

    bitmap_end = _HEADER.size + bitmap_size
    contributors = data[_HEADER.size : bitmap_end]
    contributor_count = int.from_bytes(contributors, "little").bit_count()

    norms_start = bitmap_end
    clipped: bytes | None = None
    if robust:
        norms_start += contributor_count
        clipped = data[bitmap_end:norms_start]

    norm_count = (pieces or 0) * contributor_count
    payload_start = norms_start + NORM_BYTES * norm_count
    if version != _version_of(has_norms=pieces is not None, has_clipping=robust) or payload_end < payload_start:
        raise PeerMisbehaved(f"an averaged chunk of version {version} and {len(data)} bytes")
    norms = np.empty((pieces or 0, 0), np.float32)
    if norm_count:
        norms = read(memoryview(data)[norms_start:payload_start]).reshape(len(norms), -1)
    payload = memoryview(data)[payload_start:payload_end]
    return Averaged(index, contributors, weight, payload, norms, clipped, attestation)


def index_of(data: bytes) -> int:
    """Return the index that an averaged chunk states. Raises :class:`PeerMisbehaved` if it has no header."""
    if len(data) < _HEADER.size:
        raise PeerMisbehaved(f"an averaged chunk of {len(data)} bytes")
    _, _, index, _ = _HEADER.unpack_from(data)
    return int(index)


def is_empty(data: bytes) -> bool:
    """Return whether a valid averaged chunk has no contributors."""
    _, _, _, weight = _HEADER.unpack_from(data)
    return not weight


def includes(data: bytes, member: int) -> bool:
    """Return whether a member of the roster has contributed to a valid averaged chunk."""
    byte, bit = divmod(member, 8)  # The least significant bit comes first.
    return bool(data[_HEADER.size + byte] >> bit & 1)


def size_limit(codec: Codec, elements: int, members: int, merging: Merging) -> int:
    """Return the maximum size in bytes of an averaged chunk with ``elements`` values."""
    bitmap = (members + 7) // 8
    clipped = members if merging.robust else 0
    norms = NORM_BYTES * members * merging.most_norms
    payload = averages_codec(codec.name).average_size(elements, members)
    trailer = OVERHEAD + members if merging.checked else 0
    return _HEADER.size + bitmap + clipped + norms + payload + trailer


def largest_limit(codec: Codec, wire: ChunkLayout, members: int, merging: Merging) -> int:
    """Return the maximum size in bytes of any averaged chunk of a layout, in a run with ``codec``."""
    return max(size_limit(own, elements, members, merging) for own, elements in wire.longest(codec))


def hash_chunk(data: bytes) -> bytes:
    """Return the hash by which a commit refers to an averaged chunk."""
    return blake3(data).digest()


def check_all(
    body: Body, chunks: Sequence[bytes], layout: ChunkLayout, codec: Codec, merging: Merging
) -> list[Averaged]:
    """Validate all averaged chunks of a commit body, so that none of them can fail to decode later.

    Matching hashes are not enough: they only prove that somebody signed for these bytes.

    Raises:
        PeerMisbehaved: A chunk is invalid or does not match the body.
    """
    if len(chunks) != len(body.chunks):
        raise PeerMisbehaved(f"{len(chunks)} chunks for a body of {len(body.chunks)}")
    wire = layout.wire(body.fragment, body.roster.rank)
    merging = merging.of(body.fragment)
    averages = []
    for index, (data, entry) in enumerate(zip(chunks, body.chunks, strict=True)):
        averaged = check(data, index, body.roster.members, wire.codec_of(index, codec), wire.size(index), merging)
        if averaged.contributors != entry.contributors:
            raise PeerMisbehaved(f"chunk {index} has other contributors than its commit says")
        if averaged.attestation is not None and averaged.attestation.reducer >= len(body.roster.peers):
            raise PeerMisbehaved(f"averaged chunk {index} has an invalid attestation")
        averages.append(averaged)
    members = len(body.roster.members)
    if merging.robust and body.clipped != clipping_of(averages, members, layout.fragment(body.fragment)):
        raise PeerMisbehaved("a commit whose record of clipping does not follow from its chunks")
    if body.idle != idleness_of(averages, members, body.roster.helpers):
        raise PeerMisbehaved("a commit whose record of free riders does not follow from its chunks")
    return averages


def idleness_of(averages: Sequence[Averaged], members: int, helpers: Sequence[Helper] = ()) -> bytes:
    """Return a commit's record of free riders (:func:`.attestation.idleness`)."""
    attested = []
    for averaged in averages:
        if averaged.attestation and averaged.attestation.marks:
            attested.append((averaged.attestation, members_in(averaged.contributors, members)))
    vouched = [number for number, helper in enumerate(helpers, members) if helper.is_vouched]
    return idleness(attested, members, vouched)


def clipping_of(averages: Sequence[Averaged], members: int, part: ChunkLayout) -> bytes:
    """Return a commit's record of clipping, with one byte for each roster member.

    The byte is the mean of the member's bytes in the chunks that include it, weighted by the chunks' elements in the
    fragment ``part`` and rounded down. It is 0 for a member that is in no chunk.

    Chunks of buffers count only for a member that is in no other chunk. Honest buffers take no training, and would hide
    that its parameters were rejected.
    """
    of_parameters = _mean_clipping([each for each in averages if not part.holds_buffers(each.index)], members, part)
    of_buffers = _mean_clipping([each for each in averages if part.holds_buffers(each.index)], members, part)
    means = of_buffers | of_parameters
    return bytes(means.get(member, 0) for member in range(members))


def _mean_clipping(averages: Sequence[Averaged], members: int, part: ChunkLayout) -> dict[int, int]:
    """Return the weighted mean of the clipping bytes of each member that is in one of these chunks."""
    sums = [0] * members
    elements = [0] * members
    for averaged in averages:
        size = part.size(averaged.index)
        for member, clipped in zip(members_in(averaged.contributors, members), averaged.clipped or b"", strict=False):
            sums[member] += size * clipped
            elements[member] += size
    return {member: sums[member] // count for member, count in enumerate(elements) if count}


def outsized_in(body: Body, averages: Sequence[Averaged]) -> dict[int, float]:
    """Find the roster members whose norms were so large that they counted for less in the average.

    See :func:`atoll.protocol.diloco.radial.outsized`.

    Returns:
        For each such member's roster index, the highest ratio of its norm to the largest norm of the others.
    """
    members = body.roster.members
    ratios: dict[int, float] = {}
    for averaged in averages:
        contributors = members_in(averaged.contributors, len(members))
        steps = [members[number].steps for number in contributors]
        for norms in averaged.norms:
            for place, ratio in outsized(list(map(float, norms)), steps).items():
                member = contributors[place]
                ratios[member] = max(ratios.get(member, 0.0), ratio)
    return ratios


def check(
    data: bytes, index: int, members: Sequence[Member], codec: Codec, elements: int, merging: Merging
) -> Averaged:
    """Validate an averaged chunk's index, contributors, weight and norms, and that it decodes to finite numbers.

    Args:
        data: The serialised chunk.
        index: The expected chunk index.
        members: The round's roster.
        codec: The codec of the contributions to this chunk.
        elements: Number of values in the chunk (see :meth:`atoll.protocol.diloco.layout.ChunkLayout.wire`).
        merging: The merge rule of the chunk's fragment.

    Raises:
        PeerMisbehaved: The chunk is invalid.
    """
    chunk = unpack(data, merging.pieces(index), merging.robust)
    if chunk.index != index:
        raise PeerMisbehaved(f"averaged chunk {chunk.index} where chunk {index} was expected")
    contributors = members_in(chunk.contributors, len(members))
    weight = merging.total(members, contributors)
    if weight != chunk.weight or any(members[number].weight == 0 for number in contributors):
        raise PeerMisbehaved(f"averaged chunk {index} states weight {chunk.weight}, its contributors have {weight}")
    attestation = chunk.attestation
    if attestation is not None:
        marks = attestation.marks
        are_marks_valid = len(marks) in (0, len(contributors)) and max(marks, default=0) <= max(Mark)
        if not (merging.checked and attestation.reducer < len(members) + MAX_HELPERS and are_marks_valid):
            raise PeerMisbehaved(f"averaged chunk {index} has an invalid attestation")
    if contributors:
        averages_codec(codec.name).validate(chunk.payload, elements, len(contributors))
    elif len(chunk.payload):
        raise PeerMisbehaved(f"averaged chunk {index} has a payload and no contributors")
    return chunk
