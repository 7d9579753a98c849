"""Anchors: commits that the run's owner has signed as part of the true chain (docs/spec/protocol.md).

Chain weight settles forks only among honest peers, because in an open run anyone with enough identities can build a
chain of any weight. Peers therefore prefer a chain that contains the newest known anchor to any chain that does not. An
anchor cannot halt a run: a chain without it stays in use until a peer offers one with it.

This module defines the record. :mod:`atoll.protocol.storage.anchor_proofs` stores it and
:mod:`atoll.protocol.sync.anchor_gossip` distributes it.
"""

from typing import Annotated
from typing import Protocol as Interface

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved

from .identity import Signer
from .messages import Digest, Head, Natural, Signature, better, decode, encode
from .transport import PeerId

MAX_ANCHOR = 256
"""The maximum size of a signed anchor in bytes."""
SignedAnchor = Annotated[bytes, msgspec.Meta(max_length=MAX_ANCHOR)]
"""A signed anchor in wire format. Empty bytes mean that there is no anchor."""


class Verifier(Interface):
    """An object that verifies signatures, such as any :class:`~atoll.protocol.wire.identity.Signer`."""

    def verify(self, peer: PeerId, message: bytes, signature: bytes) -> bool: ...


class Anchor(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The owner's statement that a commit belongs to the run's true chain."""

    run: Digest
    number: Natural
    """The sequence number. An anchor replaces all anchors with lower numbers."""
    head: Head
    """The anchored commit. Only its id is binding; the other fields quickly rule out chains that cannot contain it."""


class _Signed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    body: Annotated[bytes, msgspec.Meta(max_length=MAX_ANCHOR)]
    signature: Signature


def anchor_bytes(body: bytes) -> bytes:
    """Return the bytes that the owner signs for the encoded anchor ``body``."""
    return b"atoll anchor 1\0" + body


def sign_anchor(anchor: Anchor, owner: Signer) -> bytes:
    """Sign and encode an anchor in at most :data:`MAX_ANCHOR` bytes. Raises ValueError for the genesis head."""
    if anchor.head.height < 1:
        raise ValueError("there is no commit to anchor yet")
    body = encode(anchor)
    return encode(_Signed(body, owner.sign(anchor_bytes(body))))


def open_anchor(data: bytes, verifier: Verifier, run_id: bytes, owner: str, sender: str | None = None) -> Anchor:
    """Decode and verify a signed anchor.

    Raises:
        PeerMisbehaved: The anchor is too long, malformed or not canonical, belongs to another run, names no commit, or
            was not signed by ``owner``. The error blames ``sender``.
    """
    anchor, signed = _parse(data, sender)
    if anchor.run != run_id:
        raise PeerMisbehaved(f"an anchor of another run ({anchor.run.hex()[:12]}…)", sender)
    if anchor.head.height < 1:
        raise PeerMisbehaved("an anchor that specifies no commit", sender)
    if not owner or not verifier.verify(PeerId(owner), anchor_bytes(signed.body), signed.signature):
        raise PeerMisbehaved("an anchor that the run's owner did not sign", sender)
    return anchor


def peek(data: bytes, sender: str | None = None) -> Anchor:
    """Decode an anchor without checking its signature. Raises :class:`PeerMisbehaved` if it is malformed."""
    return _parse(data, sender)[0]


def _parse(data: bytes, sender: str | None) -> tuple[Anchor, _Signed]:
    if len(data) > MAX_ANCHOR:
        raise PeerMisbehaved(f"an anchor of {len(data)} bytes, {MAX_ANCHOR} are allowed", sender)
    signed = decode(data, _Signed, sender)
    anchor = decode(signed.body, Anchor, sender)
    if encode(signed) != data or encode(anchor) != signed.body:
        raise PeerMisbehaved("an anchor that is not in canonical form", sender)
    return anchor, signed


def newer(a: Anchor, b: Anchor | None) -> bool:
    """Return whether anchor ``a`` replaces ``b``, which it does if its number is higher.

    An owner should never reuse a number. If one does, the better head and then the greater encoding wins, so that all
    peers still agree.
    """
    if b is None or a.number != b.number:
        return b is None or a.number > b.number
    if better(a.head, b.head) or better(b.head, a.head):
        return better(a.head, b.head)
    return encode(a) > encode(b)


def could_hold(anchor: Anchor, head: Head) -> bool:
    """Return whether the chain that ends at ``head`` could contain the anchored commit, judging by id and height."""
    return head.id == anchor.head.id or head.height > anchor.head.height


def next_number(known: Anchor | None, now: float) -> int:
    """Return the number for the next anchor, given the newest ``known`` one and the Unix time ``now``.

    Numbers follow the clock, so an organiser who has lost the last anchor still signs a higher number. If the known
    number is ahead of the clock, it is incremented by one.
    """
    return max(int(now), known.number + 1 if known is not None else 1)
