"""The owner's signed statement that a run follows earlier ones, for ``atoll node --follow`` (docs/spec/records.md).

A manifest has no date, so its signature alone cannot tell an owner's next run from an old or an unrelated one.
"""

import base64
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved

from .identity import Signer, verify
from .messages import Digest, Signature, decode, encode
from .transport import PeerId

FILE = "succession"
"""Where a server's state folder has it."""
PREFIX = "atoll-succession:"
MAX_EARLIER = 256
"""A node that was switched off for more runs than this does not follow."""
MAX_TEXT = 1 << 14


class Succession(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """States that ``run`` replaces the ``earlier`` runs, of which the one that it continues is last."""

    run: Digest
    earlier: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=MAX_EARLIER)]
    signature: Signature

    @classmethod
    def sign(cls, run: bytes, earlier: Sequence[bytes], owner: Signer) -> Succession:
        newest = tuple(earlier[-MAX_EARLIER:])
        return cls(run, newest, owner.sign(_signed_bytes(run, newest)))

    @classmethod
    def from_text(cls, text: str) -> Succession | None:
        """Parse :meth:`to_text` without checking the signature. Malformed text gives None."""
        packed = "".join(text.split())
        if not packed.startswith(PREFIX) or len(packed) > MAX_TEXT:
            return None
        try:
            return decode(base64.urlsafe_b64decode(packed.removeprefix(PREFIX) + "=="), cls)
        except ValueError, PeerMisbehaved:
            return None

    def to_text(self) -> str:
        return PREFIX + base64.urlsafe_b64encode(encode(self)).decode().rstrip("=")

    def is_signed_by(self, owner: str) -> bool:
        return verify(PeerId(owner), _signed_bytes(self.run, self.earlier), self.signature)


def read_succession(folder: Path, run: bytes, owner: str) -> Succession | None:
    """Return the statement in a server's folder, if it has one that ``owner`` has signed for ``run``."""
    try:
        with (folder / FILE).open("rb") as file:
            succession = Succession.from_text(file.read(2 * MAX_TEXT).decode("utf-8-sig"))
    except OSError, UnicodeDecodeError:
        return None
    if succession is None or succession.run != run or not succession.is_signed_by(owner):
        return None
    return succession


def _signed_bytes(run: bytes, earlier: Sequence[bytes]) -> bytes:
    return b"atoll succession 1\0" + run + b"".join(earlier)
