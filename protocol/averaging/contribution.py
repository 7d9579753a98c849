"""The interface through which a round reads this peer's contribution, and an audit hook that observes it.

A :class:`Contribution` encodes one chunk at a time, when that chunk is needed. An optional :class:`AuditHook` is told
what this peer sent and how it computed its averages, so that a round can be checked afterwards. The protocol does not
depend on it. Averages are float32 sums in order of arrival (docs/spec/protocol.md, Averaged chunks), so the hook is
also told that order.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.wire.messages import Roster


class Contribution(Protocol):
    """Returns the encoded bytes of a chunk, identical on every call. CPU-heavy, and called from any thread."""

    def __call__(self, index: int, out: bytearray | None = None, /) -> BytesLike:
        """Encode chunk ``index``.

        Args:
            index: The chunk's index in the fragment.
            out: An optional buffer of at least ``Codec.encoded_size`` bytes. The result may be a view of it, which is
                valid until the buffer is passed again.
        """


class AuditHook(Protocol):
    """An audit hook for one roster. It is called from any thread, must not raise, and must not keep a payload's
    buffer."""

    def sent(self, index: int, payload: BytesLike) -> None:
        """Called before this peer sends its contribution to a chunk, or adds it as the chunk's reducer.

        It is called again for the same chunk if the reducer is replaced.
        """

    def averaged(self, index: int, order: Sequence[int], digest: bytes) -> None:
        """Called before this peer sends its average of a chunk.

        Args:
            index: The chunk's index in the fragment.
            order: The roster indices of the contributors, in the order in which they were added.
            digest: The hash by which a commit refers to the average.
        """


Witnesses = Callable[[Roster, bytes, int, int, int], AuditHook]
"""A factory for the audit hook of a roster. It takes the roster, its id, this peer's index in the roster, and the
inner steps and tokens that this peer counted at the freeze."""


def watched(contribution: Contribution, witness: AuditHook) -> Contribution:
    """Wrap a contribution so that ``witness`` sees each chunk before it is returned."""

    def payload(index: int, out: bytearray | None = None) -> BytesLike:
        data = contribution(index, out)
        witness.sent(index, data)
        return data

    return payload
