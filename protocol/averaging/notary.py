"""Signs and verifies the contributions and averages of one round (:mod:`atoll.protocol.rules.attestation`)."""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from blake3 import blake3

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.attestation import (
    Attestation,
    Mark,
    average_bytes,
    coefficient_size,
    contribution_bytes,
    detach,
    expected_members,
    inputs_digest,
)
from atoll.protocol.rules.averaged_chunk import ATTESTED, pack
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Roster, hash_of
from atoll.protocol.wire.transport import PeerId

from .evidence import Shelf
from .inspection.free_riding import marks_of
from .inspection.magnitudes import Gauge


class _Signed(NamedTuple):
    """A contribution to one chunk, with its hash and its member's signature."""

    data: BytesLike
    digest: bytes
    signature: bytes


class Notary:
    """The signatures of one roster. Its methods are thread-safe, and hash a chunk only once."""

    def __init__(self, manifest: Manifest, roster: Roster, signer: Signer) -> None:
        self.roster = roster
        self.gauge = Gauge(manifest, roster)
        self.expected = expected_members(roster)
        self.coefficient_size = coefficient_size(manifest.ruleset)
        """The bytes of an attested coefficient, or 0 in a run whose reducers attest none."""
        self._fewest = manifest.round.contributors
        self._roster_id = hash_of(roster)
        self._signer = signer

    def is_enough(self, inside: Collection[int]) -> bool:
        """Return whether a chunk may have these contributors: none, or so many that clipping has an honest majority."""
        if not inside:
            return True
        # A slow member is not expected, but counts towards the total where it has contributed.
        two_thirds = 2 * len(self.expected.union(inside)) / 3
        return len(inside) >= max(two_thirds, self._fewest)

    def sign(self, index: int, digest: bytes) -> bytes:
        """Sign this peer's contribution to a chunk, given its hash."""
        return self._signer.sign(contribution_bytes(self._roster_id, index, digest))

    def is_signed(self, member: int, index: int, digest: bytes, signature: bytes) -> bool:
        """Return whether a member has signed a contribution with this hash."""
        message = contribution_bytes(self._roster_id, index, digest)
        return self._signer.verify(PeerId(self.roster.members[member].peer), message, signature)

    def attest(self, average: bytes, reducer: int, inputs: bytes, marks: bytes = b"") -> tuple[bytes, bytes]:
        """Add this peer's attestation to an averaged chunk, and return the result with its hash."""
        version = bytes([average[0] + ATTESTED])
        rest = memoryview(average)[1:]
        hashed = blake3(version).update(rest)
        signature = self._signer.sign(average_bytes(self._roster_id, hashed.digest(), inputs, marks))
        trailer = Attestation(reducer, inputs, marks, signature).trailer()
        return b"".join((version, rest, trailer)), hashed.update(trailer).digest()

    def verify(self, data: bytes, sender: PeerId | None = None) -> bytes:
        """Verify the attestation of an averaged chunk, and return the chunk's hash.

        Raises:
            PeerMisbehaved: No reducer has attested the chunk, or another one than ``sender``.
        """
        if not data or data[0] <= ATTESTED:
            raise PeerMisbehaved("an average without an attestation", sender)
        start, attestation = detach(data)
        view = memoryview(data)
        hashed = blake3(view[:start])
        message = average_bytes(self._roster_id, hashed.digest(), attestation.inputs, attestation.marks)
        peers = self.roster.peers
        peer = PeerId(peers[attestation.reducer]) if attestation.reducer < len(peers) else None
        if peer is None or sender not in (None, peer) or not self._signer.verify(peer, message, attestation.signature):
            raise PeerMisbehaved("an average that its reducer has not signed", sender)
        return hashed.update(view[start:]).digest()


class Attester:
    """Keeps the signed contributions to one partition, and attests its averages. Its methods are CPU-heavy.

    Args:
        notary: The round's signatures.
        me: The reducer's index in the roster.
        shelf: Where the contributions go once they are merged.
        examined: The chunks in which to look for free riders.
        previous: Returns a chunk of the fragment's last commit, or None.
    """

    def __init__(
        self, notary: Notary, me: int, shelf: Shelf, examined: Collection[int], previous: Callable[[int], bytes | None]
    ) -> None:
        self._notary = notary
        self._me = me
        self._shelf = shelf
        self._examined = examined
        self._previous = previous
        self._held: dict[int, dict[int, _Signed]] = {}
        """Per chunk, each member's contribution, in the order of arrival."""

    def take(self, member: int, index: int, payload: BytesLike, digest: bytes | None, signature: bytes) -> BytesLike:
        """Keep a contribution and return its bytes. Raises :class:`PeerMisbehaved` if its signature is invalid."""
        data = bytes(payload) if member == self._me else payload  # Only its own is in a buffer that is used again.
        digest = digest or blake3(data).digest()
        if member == self._me:
            signature = self._notary.sign(index, digest)
        elif not self._notary.is_signed(member, index, digest, signature):
            raise PeerMisbehaved(f"a contribution to chunk {index} that its member has not signed")
        self._held.setdefault(index, {})[member] = _Signed(data, digest, signature)
        return data

    def is_enough(self, inside: Collection[int]) -> bool:
        """Return whether a chunk with these contributors is averaged, rather than left empty."""
        return self._notary.is_enough(inside)

    def attest(
        self, index: int, inside: Sequence[int], average: bytes, coefficients: bytes = b""
    ) -> tuple[bytes, bytes]:
        """Return the attested form of an averaged chunk that was merged with these ``coefficients``, and its hash.

        An average of too few members is replaced by an empty one, so they keep their work for the next round.
        """
        gauge = self._notary.gauge
        held = self._held.pop(index, {})
        if not self._notary.is_enough(inside):
            inside = []
            norms = None if gauge.merging.part is None else b""
            average = pack(index, bitmap(inside, len(gauge.members)), 0, b"", norms, b"")
        marks = b""
        if index in self._examined:
            # Of two equal contributions the later is the copy, and the reducer's own counts as the first.
            order = [member for member in held if member in inside]
            order.sort(key=lambda member: member != self._me)
            arrived = {member: held[member].data for member in order}
            judged = marks_of(gauge, index, arrived, self._previous(index))
            marks = bytes(judged.get(member, Mark.UNJUDGED) for member in inside)
        merged = [held[member] for member in inside]
        attested = coefficients[: self._notary.coefficient_size * len(inside)]
        inputs = inputs_digest([(signed.digest, signed.signature) for signed in merged], attested)
        average, digest = self._notary.attest(average, self._me, inputs, marks)
        self._shelf.put(digest, [(signed.data, signed.signature) for signed in merged], attested)
        return average, digest

    def clear(self) -> None:
        self._held.clear()
