"""Repeats a reducer's merge, and proves to others that its average is false.

A proof needs no state besides the chain's manifest. The reducer has signed the average, the roster id and the hash of
the contributions that it merged, so nobody can make a proof against it from other contributions or another roster.

Clipping rounds differently on each machine, and a codec can magnify that: ``int2`` turns a thousandth into a tenth.
The reducer therefore signs its coefficients too. The merge that they give must be close to the checker's own before it
is encoded, and must then encode to exactly the average's bytes. A stored proof can lack the coefficients
(``Ruleset.attests_coefficients``). Its decoded average is compared with the checker's merge, within the codec's error.
"""

import math
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec
import numpy as np
from blake3 import blake3

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.codecs import MAX_MAGNITUDE, MAX_WEIGHT, Codec, get_codec
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.radial import NORM_BYTES
from atoll.protocol.rules.attestation import coefficient_size, detach, inputs_digest
from atoll.protocol.rules.averaged_chunk import Averaged, check, index_of, largest_limit
from atoll.protocol.rules.commits import check_roster
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import MAX_MEMBERS, AnyRoster, decode, shorten_roster

from .aggregators import robust_aggregator
from .evidence import SUFFIX, split_coefficients, split_signed
from .inspection.magnitudes import Floats, Gauge, rms
from .notary import Notary

CODEC_LEEWAY = 1.25
"""An average without coefficients may be this many times as far from the repeated merge as the codec would put it."""
ROUNDING = 0.01
"""Two merges may differ by this share of their length or of the median contribution's, whichever is larger. Clipping
uses matrix products, whose rounding differs between machines and is magnified if the contributions are nearly equal."""
SMALL_GROUP = 9
"""With coefficients, the median contribution's length counts in full only up to this many contributors. Beyond that it
shrinks as the mean of unrelated contributions does, so that a reducer can move such a mean by at most 3 %."""
RADIAL_ROUNDING = 0.02
"""The share by which a coefficient of radial merging may differ. It scales only embeddings, which can be far shorter
than the directions in the same chunk, so a distance between two merges would not show it."""
CLIPPING_LEEWAY = 32
"""By how much rounding may change a byte in the record of clipping."""
_MEMBER_BYTES = 1024
"""An upper bound on what a member adds to an encoded roster."""


class Proof(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """An attested average and the frames of evidence that refute it. They are left out if it is invalid in itself."""

    roster: AnyRoster
    average: bytes
    contributions: Annotated[list[bytes], msgspec.Meta(max_length=MAX_MEMBERS)]

    def __post_init__(self) -> None:
        shorten_roster(self)


class Lie(NamedTuple):
    """What a proof shows."""

    peer: str
    round: int
    outer_step: int
    """The outer step of the head on which the round was called."""
    reason: str


class Attested(NamedTuple):
    """The inputs of an averaged chunk, in roster order."""

    contributions: list[memoryview]
    coefficients: bytes
    """They are empty in a stored chain that attests none."""


def signed_limit(codec: Codec, elements: int, merging: Merging) -> int:
    """Return the most bytes of a signed contribution to a chunk of ``elements`` values."""
    return NORM_BYTES * merging.most_norms + codec.encoded_size(elements) + SUFFIX


def proof_limit(chain: Manifest) -> int:
    """Return the most bytes of an encoded proof in a chain."""
    codec = get_codec(chain.codec.format)
    members = chain.round.max_group
    signed = max(signed_limit(own, elements, chain.merging) for own, elements in chain.layout.longest(codec))
    per_member = signed + coefficient_size(chain.ruleset) + _MEMBER_BYTES
    return largest_limit(codec, chain.layout, members, chain.merging) + (members + 1) * per_member


def open_proof(data: bytes, chain: Manifest, verifier: Signer) -> Lie:
    """Verify an encoded proof. CPU-heavy.

    Raises:
        PeerMisbehaved: The bytes do not prove that a reducer of this chain has lied.
    """
    if not chain.ruleset.is_checked:
        raise PeerMisbehaved("a proof for a chain whose reducers attest nothing")
    if len(data) > proof_limit(chain):
        raise PeerMisbehaved(f"a proof of {len(data)} bytes, where {proof_limit(chain)} are allowed")
    proof = decode(data, Proof)
    try:
        check_roster(proof.roster, chain, chain.layout)
    except PeerMisbehaved as error:  # The sender is to blame, and not the coordinator that the roster names.
        raise PeerMisbehaved(f"a proof with an invalid roster: {error}") from None
    notary = Notary(chain, proof.roster, verifier)
    notary.verify(proof.average)
    lie = find_lie(notary, proof.average, proof.contributions)
    if lie is None:
        raise PeerMisbehaved("a proof of an average that is correct")
    return lie


def find_lie(notary: Notary, data: bytes, signed: Sequence[bytes]) -> Lie | None:
    """Check an averaged chunk, whose attestation has been verified, against its frames of evidence. CPU-heavy.

    Raises:
        PeerMisbehaved: These are not the contributions that the reducer has attested, so they show nothing.
    """
    roster = notary.roster
    gauge = notary.gauge
    index = index_of(data)
    _, attestation = detach(data)

    def lie(reason: str) -> Lie:
        return Lie(roster.peers[attestation.reducer], roster.round, roster.base.outer_step, f"chunk {index} {reason}")

    if index >= gauge.layout.count:
        return lie("is not in the fragment")
    codec = gauge.layout.codec_of(index, gauge.codec)
    try:
        averaged = check(data, index, roster.members, codec, gauge.layout.size(index), gauge.merging)
    except PeerMisbehaved:
        return lie("is malformed")
    inside = gauge.inside(averaged)
    if not inside:
        return None
    if not notary.is_enough(inside):
        return lie(f"includes only {len(inside)} of {len(notary.expected)} members")

    attested = attested_contributions(notary, data, signed)
    if attested is None:
        return lie("has a contribution that its member did not sign")
    reason = _difference(gauge, averaged, attested.contributions, attested.coefficients)
    return None if reason is None else lie(reason)


def attested_contributions(notary: Notary, data: bytes, signed: Sequence[bytes]) -> Attested | None:
    """Return what a well-formed average was merged from, or None if a member has not signed its part. CPU-heavy.

    Raises:
        PeerMisbehaved: The frames of evidence are not those that the reducer has attested.
    """
    index = index_of(data)
    _, attestation = detach(data)
    frames, coefficients = split_coefficients(signed, notary.coefficient_size)
    contributions = [split_signed(frame) for frame in frames]
    inputs = [(blake3(payload).digest(), signature) for payload, signature in contributions]
    if inputs_digest(inputs, coefficients) != attestation.inputs:
        raise PeerMisbehaved(f"other contributions to chunk {index} than its reducer has attested")
    if not _are_signed(notary, index, notary.gauge.inside(notary.gauge.unpack(index, data)), inputs):
        return None
    return Attested([payload for payload, _ in contributions], coefficients)


def _are_signed(notary: Notary, index: int, inside: Sequence[int], inputs: Sequence[tuple[bytes, bytes]]) -> bool:
    """Return whether ``inputs`` has a hash and a valid signature for each of the members ``inside``."""
    if len(inputs) != len(inside):
        return False
    return all(
        notary.is_signed(member, index, digest, signature)
        for member, (digest, signature) in zip(inside, inputs, strict=True)
    )


def _difference(gauge: Gauge, averaged: Averaged, contributions: list[memoryview], coefficients: bytes) -> str | None:
    """Merge the contributions, and return how the average differs from the result, or None if it does not.

    ``coefficients`` are those that the reducer has attested. They are empty in a stored chain that attests none.
    """
    index = averaged.index
    inside = gauge.inside(averaged)
    merger = robust_aggregator(gauge.merging, gauge.layout.codec_of(index, gauge.codec), gauge.layout, gauge.members)
    try:
        for member, data in zip(inside, contributions, strict=True):
            merger.add(member, index, data)
    except PeerMisbehaved:
        return "has an invalid contribution"
    merged = merger.finish(index, inside)
    assert merged.values is not None
    exact = _encodable(merged.values)
    if not coefficients:
        is_false = _is_too_far(gauge, averaged, exact, contributions)
    elif coefficients == merged.coefficients:
        is_false = not _is_encoding_of(gauge, averaged, exact)
    else:
        # Clipping uses matrix products, which round differently between machines, so coefficients may differ a little.
        # The combination of the stated ones has the same bits everywhere, and the payload must be its encoding.
        stated = np.frombuffer(coefficients, "<f4")
        if not _are_valid(stated):
            return "has an invalid coefficient"
        combined = _encodable(merger.combine(index, inside, contributions, stated))
        if gauge.merging.part is None:
            median_share = min(math.sqrt(SMALL_GROUP / len(inside)), 1)
            is_reweighted = _exceeds_rounding(rms(combined - exact), gauge, index, exact, contributions, median_share)
        else:
            own = np.frombuffer(merged.coefficients, "<f4")
            is_reweighted = not np.allclose(stated, own, rtol=RADIAL_ROUNDING, atol=2.0**-126)
        if is_reweighted:
            return "weights its contributions wrongly"
        is_false = not _is_encoding_of(gauge, averaged, combined)
    if is_false:
        return "is not the merge of its contributions"
    norms = np.frombuffer(merged.norms or b"", "<f4")
    if not np.allclose(averaged.norms.ravel(), norms, rtol=ROUNDING, atol=0):
        return "states other norms than its contributions"
    pairs = zip(averaged.clipped or b"", merged.clipped or b"", strict=True)
    if any(abs(stated - repeated) > CLIPPING_LEEWAY for stated, repeated in pairs):
        return "misstates how much was clipped"
    return None


def _are_valid(coefficients: Floats) -> bool:
    """Return whether all coefficients are weights that a codec accepts, which NaN is not."""
    return all(0 <= coefficient <= MAX_WEIGHT for coefficient in coefficients.tolist())


def _encodable(values: Floats) -> Floats:
    """Limit ``values`` in place to the range of the codecs, as a reducer does."""
    return np.clip(values, -MAX_MAGNITUDE, MAX_MAGNITUDE, out=values)


def _is_encoding_of(gauge: Gauge, averaged: Averaged, values: Floats) -> bool:
    return gauge.layout.codec_of(averaged.index, gauge.averages).encode(values) == averaged.payload


def _is_too_far(gauge: Gauge, averaged: Averaged, exact: Floats, contributions: list[memoryview]) -> bool:
    """Return whether an average is farther from the ``exact`` merge than the codec and rounding can explain."""
    index = averaged.index
    encoded = gauge.layout.codec_of(index, gauge.averages).encode(exact)
    if encoded == averaged.payload:  # Equal kernels give equal bytes.
        return False
    distance = rms(gauge.decode_average(index, averaged.payload) - exact)
    codec_error = rms(gauge.decode_average(index, encoded) - exact)
    return _exceeds_rounding(distance - CODEC_LEEWAY * codec_error, gauge, index, exact, contributions)


def _exceeds_rounding(
    distance: float, gauge: Gauge, index: int, exact: Floats, contributions: list[memoryview], median_share: float = 1.0
) -> bool:
    """Return whether rounding cannot explain a root mean square ``distance`` from the ``exact`` merge."""
    if distance > ROUNDING * rms(exact):
        # Only now is it worth decoding the contributions, whose median length may allow more.
        sizes = [gauge.of_contribution(index, data)[0] for data in contributions]
        return bool(distance > ROUNDING * median_share * np.median(sizes))
    return False
