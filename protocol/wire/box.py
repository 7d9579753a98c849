"""The proof that a node belongs to a box: a machine that runs one node for each of its GPUs (docs/spec/stages.md).

A box's id is the peer id of its first node, whose key signs a :class:`Pass` for every node. A pass counts only where
that node shows it itself. No peer can therefore join another's box, or draw another into its own.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Annotated

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved

from .identity import Signer, verify
from .messages import Member, Peer, Signature, decode, encode
from .passes import Passes
from .transport import PeerId

MAX_NODES = 64
"""The most nodes in a box."""
MAX_PASS = 160
"""The most bytes in an encoded pass."""
_PAIR = b"\x92"
"""The first byte of an array of two elements. An encoded badge begins differently."""


class Pass(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="pass"):
    """A box's statement that a peer is its node number ``index`` of ``size`` in one run."""

    box: Peer
    index: Annotated[int, msgspec.Meta(ge=0, lt=MAX_NODES)]
    size: Annotated[int, msgspec.Meta(ge=2, le=MAX_NODES)]
    signature: Signature


def _signed_bytes(run_id: bytes, peer: str, index: int, size: int) -> bytes:
    return b"atoll pass 1\0" + run_id + encode((peer, index, size))


def make_pass(run_id: bytes, key: Signer, peer: str, index: int, size: int) -> bytes:
    """Return the encoded pass of a node of the box that has this ``key``."""
    return encode(Pass(key.peer_id, index, size, key.sign(_signed_bytes(run_id, peer, index, size))))


@lru_cache(maxsize=8192)
def open_pass(run_id: bytes, peer: str, data: bytes) -> Pass | None:
    """Return the pass in ``data``, or None unless it is the canonical encoding of a genuine pass of ``peer``."""
    try:
        found = decode(data, Pass)
    except PeerMisbehaved:
        return None
    if encode(found) != data or found.index >= found.size or (found.index == 0) != (found.box == peer):
        return None
    is_genuine = verify(PeerId(found.box), _signed_bytes(run_id, peer, found.index, found.size), found.signature)
    return found if is_genuine else None


# --- in rosters


def with_pass(box_pass: bytes, badge: bytes) -> bytes:
    """Return :attr:`.messages.Member.badge` for a peer with this pass and this encoded badge. Either may be empty."""
    return encode((box_pass, badge)) if box_pass else badge


@lru_cache(maxsize=4096)
def split_pass(shown: bytes) -> tuple[bytes, bytes]:
    """Undo :func:`with_pass`. Anything that it cannot have returned counts as a badge without a pass."""
    try:
        pair = decode(shown, tuple[bytes, bytes]) if shown.startswith(_PAIR) else None
    except PeerMisbehaved:
        pair = None
    return pair if pair is not None and with_pass(*pair) == shown else (b"", shown)


def box_of_member(member: Member) -> str:
    """Return who gets the credit for a member of a sound roster: its box, or else the member itself."""
    box_pass = split_pass(member.badge)[0]
    return decode(box_pass, Pass).box if box_pass else member.peer


# --- for admission


def remember_box(passes: Passes, run_id: bytes, peer: str, data: bytes, admits: Callable[[PeerId], bool]) -> None:
    """Note the box of a peer that has itself shown the pass ``data``, if it is genuine and ``admits`` takes the box."""
    shown = open_pass(run_id, peer, data)
    if shown is None or shown.index == 0:  # The first node has the id of its box anyway.
        return
    is_box_inside_another = passes.box_of(shown.box) != shown.box
    if not is_box_inside_another and admits(PeerId(shown.box)):
        passes.add(peer, shown.box, shown.index)
