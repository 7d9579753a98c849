"""Reads the files that a node writes with ``--keep-contributions``."""

from dataclasses import dataclass, field
from pathlib import Path

from atoll.node.runtime.contribution_log import AVERAGED, MAGIC, RECORD, SENT, STATED, Stated
from atoll.protocol.wire.messages import decode

_HASH = 32


@dataclass
class Kept:
    """The contents of one audit file."""

    stated: Stated
    sent: dict[int, list[bytes]] = field(default_factory=dict)
    """Maps a chunk index to each version of the node's contribution to it."""
    averaged: dict[bytes, list[int]] = field(default_factory=dict)
    """Maps an averaged chunk's hash to the roster indices of its contributors, in the order of summation."""


def read(path: Path) -> Kept | None:
    """Read an audit file, or return None if its writer died before the first record.

    A truncated last record is ignored, because its data was never sent.

    Raises:
        ValueError: The file is not an audit file.
    """
    data = path.read_bytes()
    if not MAGIC.startswith(data[: len(MAGIC)]):
        raise ValueError(f"{path} is not a file of kept contributions")
    found, at = None, len(MAGIC)
    while at + RECORD.size <= len(data):
        kind, index, length = RECORD.unpack_from(data, at)
        at += RECORD.size
        body = data[at : at + length]
        at += length
        if len(body) < length:
            break
        if kind == STATED:
            found = Kept(decode(body, Stated))
        elif found is not None and kind == SENT:
            found.sent.setdefault(index, []).append(body)
        elif found is not None and kind == AVERAGED:
            found.averaged[body[:_HASH]] = list(body[_HASH:])
    return found
