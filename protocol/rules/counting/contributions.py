"""Which members' contributions the chunks of a commit include. This is consensus."""

from collections.abc import Sequence

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.wire.messages import Body, ChunkEntry, Roster


def bitmap(indices: Sequence[int], members: int) -> bytes:
    """Encode roster indices as a bitmap, least significant bit first."""
    bits = bytearray((members + 7) // 8)
    for index in indices:
        bits[index >> 3] |= 1 << (index & 7)
    return bytes(bits)


def members_in(contributors: bytes, members: int) -> list[int]:
    """Decode a :func:`bitmap` into roster indices.

    Raises:
        PeerMisbehaved: The bitmap has the wrong length, or a bit beyond the roster is set.
    """
    value = int.from_bytes(contributors, "little")
    if len(contributors) != (members + 7) // 8 or value >> members:
        raise PeerMisbehaved(f"a bitmap of {len(contributors)} bytes does not fit {members} members")
    return [i for i in range(members) if value >> i & 1]


def included_in(body: Body) -> set[int]:
    """Return the roster indices of the members whose contribution is in at least one chunk of a commit."""
    roster_size = len(body.roster.members)
    distinct_bitmaps = {entry.contributors for entry in body.chunks}
    return {number for bits in distinct_bitmaps for number in members_in(bits, roster_size)}


def contributed(roster: Roster, chunks: Sequence[ChunkEntry], layout: ChunkLayout) -> list[float]:
    """Return, for each member, the fraction (0 to 1) of the fragment's elements that include its contribution."""
    fragment_size = layout.fragment(roster.fragment).parameters
    return [count / fragment_size for count in elements_of(roster, chunks, layout)]


def averaged_of(roster: Roster, chunks: Sequence[ChunkEntry], layout: ChunkLayout) -> list[int]:
    """Return the number of tokens that a commit averages for each member.

    This is the member's stated tokens (``weight``) times the fraction of the whole model that includes its
    contribution. A token that takes part in the rounds of all fragments therefore counts once.
    """
    shares = [count / layout.parameters for count in elements_of(roster, chunks, layout)]
    return [int(member.weight * share) for member, share in zip(roster.members, shares, strict=True)]


def averaged_tokens(roster: Roster, chunks: Sequence[ChunkEntry], layout: ChunkLayout) -> int:
    """Return the number of tokens that a commit averages, summed over all members."""
    return sum(averaged_of(roster, chunks, layout))


def elements_of(roster: Roster, chunks: Sequence[ChunkEntry], layout: ChunkLayout) -> list[int]:
    """Return, for each member, the number of the fragment's elements that include its contribution."""
    fragment = layout.fragment(roster.fragment)
    elements = [0] * len(roster.members)
    for index, entry in enumerate(chunks):
        size = fragment.size(index)
        for member in members_in(entry.contributors, len(roster.members)):
            elements[member] += size
    return elements
