"""The records with which an owner steers a live run: transitions and announcements (docs/spec/phases.md).

This module defines their encoding and signatures. :mod:`atoll.protocol.rules.phases` decides which ones are valid.
"""

from typing import Annotated, Literal, NamedTuple

import msgspec
from blake3 import blake3

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.printable import UNPRINTABLE

from .anchor import Verifier
from .cursor import Cursor
from .delegation import Grant, may_pause
from .identity import Signer
from .messages import Commit, Digest, Head, Natural, Peer, decode, encode
from .transport import PeerId

MAX_SIGNED = 1 << 20
"""The maximum size of a signed record in bytes."""
MAX_TRANSITIONS = 4096
MAX_MESSAGE = 1000
"""The most characters in an announcement or in the reason for a transition."""

Kind = Literal["set", "extend", "rewind", "resume", "pause", "stop"]
Message = Annotated[str, msgspec.Meta(max_length=MAX_MESSAGE)]
Address = Annotated[str, msgspec.Meta(max_length=512)]


class Base(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The state from which one chain of the next phase starts."""

    chain: Digest
    """The run id of the chain that contains the commit."""
    head: Head
    """The commit, or that chain's ``Manifest.start.head`` for the state before its first commit."""
    digest: Digest
    """The digest of the state after the commit."""
    tokens: Natural
    """The tokens that have been averaged into that state."""
    cursor: Natural | Cursor
    """The first sample unit that the next phase leases, or the allotments with which it continues."""


class Transition(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="transition"):
    """The step from one phase of a run to the next."""

    run: Digest
    number: Annotated[int, msgspec.Meta(ge=1, le=MAX_TRANSITIONS)]
    previous: Digest
    """The id of the phase that this one follows. The first phase's is the run id."""
    time: Natural
    """The Unix time of signing."""
    kind: Kind
    bases: Annotated[tuple[Base, ...], msgspec.Meta(min_length=1, max_length=32)]
    """One for each of ``Manifest.chains``."""
    manifest: str
    """The next phase's settings as TOML. It is empty for ``pause`` and ``stop``."""
    bootstrap: Annotated[tuple[Address, ...], msgspec.Meta(max_length=16)]
    """Multiaddresses, ending in ``/p2p/ID``, of bootstrap peers beside those in the run address."""
    reason: Message


_DIGIT = rf"([0-9]|[^\x00-\x7f{UNPRINTABLE}])"
"""An announcement in a phase log of atoll 0.7.0 or earlier can hold the digits of any script."""


class Announcement(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="announcement"):
    """A message from the owner to all volunteers. It changes no chain."""

    run: Digest
    time: Natural
    text: Message
    min_version: Annotated[str, msgspec.Meta(max_length=32, pattern=rf"^({_DIGIT}+(\.{_DIGIT}+)*)?\Z")] = ""
    """The oldest release of atoll that the owner asks for, or empty."""


class Ending(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="ending"):
    """The last commit of a chain, which shows a newcomer that it has finished. Only the commit's roster signs it."""

    commit: Commit


class Tuned(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="tuned"):
    """A transition that a server has signed under the permission in the run's ``[tuning]`` (docs/spec/tuning.md)."""

    transition: Transition
    server: Peer
    consent: Commit | None = None
    """The body of the base commit, with its members' consent in place of votes. A mere proposal has none."""


Content = Transition | Announcement | Ending | Tuned


class _Signed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    content: Content
    grant: Grant | None
    signature: Annotated[bytes, msgspec.Meta(max_length=64)]


class Opened(NamedTuple):
    """A record whose signature has been verified."""

    id: bytes
    content: Content
    delegate: str
    """The peer that signed under a delegation, or empty."""


def _signed_bytes(content: Content, given: Grant | None) -> bytes:
    return b"atoll steering 1\0" + encode(content) + encode(given)


def sign_transition(content: Transition | Announcement, signer: Signer, given: Grant | None = None) -> bytes:
    """Sign and encode a record, with the owner's key or with a delegate's key and its grant."""
    return encode(_Signed(content, given, signer.sign(_signed_bytes(content, given))))


def grant_of(encoded: bytes) -> Grant | None:
    """Return the grant under which a verified record was signed, if there is one."""
    return decode(encoded, _Signed).grant


def _tuned_bytes(tuned: Tuned) -> bytes:
    """The consent is left out, so that the id does not depend on which members have given it."""
    return b"atoll tuning 1\0" + encode(tuned.transition) + encode(tuned.server)


def sign_proposal(transition: Transition, server: Signer) -> bytes:
    """Sign and encode a server's transition, which still needs the members' consent."""
    tuned = Tuned(transition, server.peer_id)
    return encode(_Signed(tuned, None, server.sign(_tuned_bytes(tuned))))


def with_consent(proposal: bytes, consent: Commit) -> bytes:
    """Return the complete record for a result of :func:`sign_proposal`."""
    encoded = decode(proposal, _Signed)
    assert isinstance(encoded.content, Tuned)
    return encode(_Signed(msgspec.structs.replace(encoded.content, consent=consent), None, encoded.signature))


def sign_ending(commit: Commit) -> bytes:
    """Encode the last commit of a chain as a record."""
    return encode(_Signed(Ending(commit), None, b""))


def ending_id(chain: bytes) -> bytes:
    """Return the id of a chain's ending. It is the same for all commits, because one of them is enough."""
    return blake3(b"atoll ending 1\0" + chain).digest()


def open_signed(data: bytes, verifier: Verifier, run_id: bytes, owner: str, sender: str | None = None) -> Opened:
    """Decode a record and verify its signature.

    The caller verifies the commit of an :class:`Ending`, and the permission and the consent of a :class:`Tuned`.

    Raises:
        PeerMisbehaved: The record is too long, malformed or not canonical, belongs to another run, or was signed by
            neither the owner nor a delegate that may sign it. The error blames ``sender``.
    """
    if len(data) > MAX_SIGNED:
        raise PeerMisbehaved(f"a record of {len(data)} bytes, {MAX_SIGNED} are allowed", sender)
    encoded = decode(data, _Signed, sender)
    content, given = encoded.content, encoded.grant
    if encode(encoded) != data:
        raise PeerMisbehaved("a record that is not in canonical form", sender)
    if isinstance(content, Ending):
        return Opened(ending_id(content.commit.body.run), content, "")
    run = content.transition.run if isinstance(content, Tuned) else content.run
    if run != run_id:
        raise PeerMisbehaved(f"a record of another run ({run.hex()[:12]}…)", sender)
    if isinstance(content, Tuned):
        signed = _tuned_bytes(content)
        if given is not None or content.transition.kind != "set":
            raise PeerMisbehaved("a server's permission to tune allows only new settings", sender)
        if not verifier.verify(PeerId(content.server), signed, encoded.signature):
            raise PeerMisbehaved("a record that the server did not sign", sender)
        return Opened(blake3(signed).digest(), content, content.server)
    if given is not None:
        if not isinstance(content, Transition) or content.kind != "pause":
            raise PeerMisbehaved("a delegate may sign only a pause", sender)
        if given.delegation.run != run_id or not may_pause(given, verifier, owner):
            raise PeerMisbehaved("a pause under a delegation that does not allow it", sender)
        if not given.delegation.issued <= content.time <= given.delegation.expires:
            raise PeerMisbehaved("a pause that is dated outside its delegation", sender)
    delegate, signed = "" if given is None else given.delegation.delegate, _signed_bytes(content, given)
    if not owner or not verifier.verify(PeerId(delegate or owner), signed, encoded.signature):
        raise PeerMisbehaved(f"a record that {'the delegate' if delegate else 'the owner'} did not sign", sender)
    return Opened(blake3(signed).digest(), content, delegate)
