"""Delegations, with which a run's owner lets another key sign anchors for a limited time (docs/spec/archive.md).

Peers that know only the owner's anchors would reject a delegated one, so it has its own encoding and stream protocol
and never appears in a peer record.
"""

import base64
from typing import Annotated, NamedTuple

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved

from .anchor import Anchor, Verifier, newer
from .identity import Signer
from .messages import Digest, Natural, Peer, Signature, decode, encode
from .transport import PeerId

MAX_DELEGATED = 640
"""The maximum size of a delegated anchor in bytes."""
SLACK = 120
"""The seconds by which a delegate's clock may be ahead of a reader's."""
PREFIX = "atoll-delegation:"
SignedDelegated = Annotated[bytes, msgspec.Meta(max_length=MAX_DELEGATED)]
"""A delegated anchor in wire format. Empty bytes mean that there is none."""


class Delegation(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The owner's statement that ``delegate`` may anchor commits of a run between two Unix times."""

    run: Digest
    delegate: Peer
    issued: Natural
    """A delegation replaces all that were issued before it."""
    expires: Natural


class Grant(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A delegation with the owner's signature."""

    delegation: Delegation
    signature: Signature


class _Signed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    grant: Grant
    anchor: Anchor
    signature: Signature


class Delegated(NamedTuple):
    """An anchor, and the delegation under which it was signed."""

    anchor: Anchor
    delegation: Delegation

    def replaces(self, other: Delegated | None) -> bool:
        """Return whether this replaces ``other``. The later delegation wins, and then the newer anchor."""
        if other is not None and self.delegation.issued != other.delegation.issued:
            return self.delegation.issued > other.delegation.issued
        return other is None or newer(self.anchor, other.anchor)

    def is_current(self, now: float) -> bool:
        """Return whether a peer may adopt this anchor at Unix time ``now``.

        An anchor that is numbered ahead of the clock would outrank the owner's next one.
        """
        return self.anchor.number - SLACK <= now <= self.delegation.expires


def _delegation_bytes(delegation: Delegation, pausing: bool = False) -> bytes:
    return (b"atoll pausing delegation 1\0" if pausing else b"atoll delegation 1\0") + encode(delegation)


def _anchor_bytes(delegation: Delegation, anchor: Anchor) -> bytes:
    return b"atoll delegated anchor 1\0" + encode(delegation) + encode(anchor)


def grant(delegation: Delegation, owner: Signer, *, pausing: bool = False) -> Grant:
    """Sign a delegation with the owner's key. With ``pausing``, the delegate may also pause the run."""
    return Grant(delegation, owner.sign(_delegation_bytes(delegation, pausing)))


def may_pause(given: Grant, verifier: Verifier, owner: str) -> bool:
    """Return whether ``owner`` signed this delegation with ``pausing``."""
    return bool(owner) and verifier.verify(PeerId(owner), _delegation_bytes(given.delegation, True), given.signature)


def check_grant(given: Grant, verifier: Verifier, run_id: bytes, owner: str, sender: str | None = None) -> None:
    """Raise :class:`PeerMisbehaved`, blaming ``sender``, unless ``owner`` signed this delegation for this run."""
    if given.delegation.run != run_id:
        raise PeerMisbehaved(f"a delegation of another run ({given.delegation.run.hex()[:12]}…)", sender)
    is_signed = owner and verifier.verify(PeerId(owner), _delegation_bytes(given.delegation), given.signature)
    if not (is_signed or may_pause(given, verifier, owner)):
        raise PeerMisbehaved("a delegation that the run's owner did not sign", sender)


def grant_to_text(given: Grant) -> str:
    """Return a signed delegation as one line of text."""
    return PREFIX + base64.urlsafe_b64encode(encode(given)).decode().rstrip("=")


def grant_from_text(text: str) -> Grant:
    """Parse :func:`grant_to_text` without checking the signature. Raises :class:`PeerMisbehaved` if it is malformed."""
    packed = "".join(text.split())
    try:
        if not packed.startswith(PREFIX) or len(packed) > 2 * MAX_DELEGATED:
            raise ValueError(packed)
        return decode(base64.urlsafe_b64decode(packed.removeprefix(PREFIX) + "=="), Grant)
    except ValueError, PeerMisbehaved:
        raise PeerMisbehaved("text that is not a complete delegation") from None


def sign_delegated(anchor: Anchor, given: Grant, delegate: Signer) -> bytes:
    """Sign and encode an anchor with a delegated key."""
    return encode(_Signed(given, anchor, delegate.sign(_anchor_bytes(given.delegation, anchor))))


def peek_delegated(data: bytes, sender: str | None = None) -> Delegated:
    """Decode a delegated anchor without checking signatures. Raises :class:`PeerMisbehaved` if it is malformed."""
    signed = _parse(data, sender)
    return Delegated(signed.anchor, signed.grant.delegation)


def open_delegated(
    data: bytes, verifier: Verifier, run_id: bytes, owner: str, sender: str | None = None, whole: bytes | None = None
) -> Delegated:
    """Decode and verify a delegated anchor. The caller checks :meth:`Delegated.is_current`.

    If ``run_id`` is that of a pipeline stage, ``whole`` is the id of its run, which the delegation names.

    Raises:
        PeerMisbehaved: The anchor is malformed, belongs to another run, names no commit, is numbered outside its
            delegation, or has a bad signature. The error blames ``sender``.
    """
    signed = _parse(data, sender)
    anchor, delegation = signed.anchor, signed.grant.delegation
    check_grant(signed.grant, verifier, whole or run_id, owner, sender)
    if anchor.run != run_id or anchor.head.height < 1:
        raise PeerMisbehaved("a delegated anchor that specifies no commit of this run", sender)
    if not delegation.issued <= anchor.number <= delegation.expires:
        raise PeerMisbehaved("an anchor that is numbered outside its delegation", sender)
    if not verifier.verify(PeerId(delegation.delegate), _anchor_bytes(delegation, anchor), signed.signature):
        raise PeerMisbehaved("an anchor that the delegate did not sign", sender)
    return Delegated(anchor, delegation)


def _parse(data: bytes, sender: str | None) -> _Signed:
    if len(data) > MAX_DELEGATED:
        raise PeerMisbehaved(f"a delegated anchor of {len(data)} bytes, {MAX_DELEGATED} are allowed", sender)
    signed = decode(data, _Signed, sender)
    if encode(signed) != data:
        raise PeerMisbehaved("a delegated anchor that is not in canonical form", sender)
    return signed
