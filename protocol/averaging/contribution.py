"""A contribution as it is sent: chunk by chunk, each encoded when it is its turn.

What a round tells whoever wants to judge it afterwards: what this peer sent, and how a reducer came to its averages.

Nothing of the protocol depends on it, and without a witness nothing is told. Averages are float32 sums in the order in
which contributions came (docs/protocol.md, Averaged chunks), so that order is part of what a judge needs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.wire.messages import Seal


class Contribution(Protocol):
    """Gives the bytes of a chunk, the same ones each time; CPU-heavy, called from any thread."""

    def __call__(self, index: int, out: bytearray | None = None, /) -> BytesLike:
        """out: memory of at least :meth:`.codecs.Codec.encoded_size` bytes, to be used instead of fresh memory. What is
        returned may be a view of it, and is valid until ``out`` is given again."""


class Witness(Protocol):
    """Of one roster. Called from any thread; what it does must not fail, nor keep the memory of a payload."""

    def sent(self, index: int, payload: BytesLike) -> None:
        """This peer is about to send that contribution to a chunk, or to add it as the chunk's reducer; again, where
        the reducer is replaced."""

    def averaged(self, index: int, order: Sequence[int], digest: bytes) -> None:
        """This peer is about to send its average of a chunk, of the contributions of these members, by number, in the
        order in which they were added. digest: what a commit names it by."""


Witnesses = Callable[[Seal, bytes, int, int, int], Witness]
"""Makes one for a roster: its seal and id, this peer's number in it, and the inner steps and the tokens that it counted
at the freeze."""


def watched(contribution: Contribution, witness: Witness) -> Contribution:
    """The same, of which each chunk is told before it is given."""

    def payload(index: int, out: bytearray | None = None) -> BytesLike:
        data = contribution(index, out)
        witness.sent(index, data)
        return data

    return payload
