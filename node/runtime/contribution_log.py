"""What this node sent into each round and how it averaged its part, on disk: for whoever judges a run afterwards.

A developer's aid (``--keep-contributions N``): a node whose commits are to be judged by others must keep what it sent,
since a commit holds the averages alone. One file a roster, ``contributions/<round, 12 digits>-<16 hex digits of the
roster's id>-<end of the peer id>.kept``: "ATLKEPT1", then records, integers big-endian::

    kind u8, chunk u32, length u32, and so many bytes
    0 the first one: what the node had at the freeze (:class:`Stated`, MessagePack)
    1 a contribution to a chunk, as it travels, before it is sent; twice where a second version was
    2 an average of a chunk, before it is sent: the hash that a commit names it by, and a byte for each contributor, its
      number in the roster, in the order in which they were added

Each record is handed to the system in one piece, so that a killed process has written all that it has sent. It does not
wait for the disk: this is no protection against a power cut. The files of the last N rosters stay, older ones are
removed.
"""

from __future__ import annotations

import asyncio
import os
import struct
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from blake3 import blake3

from atoll.protocol.averaging.contribution import Witness
from atoll.protocol.base.digest import BytesLike
from atoll.protocol.wire.messages import Seal, decode, encode

FOLDER = "contributions"
SUFFIX = ".kept"
MAGIC = b"ATLKEPT1"
STATED, SENT, AVERAGED = 0, 1, 2
RECORD = struct.Struct(">BII")
_HASH = 32


class Stated(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What a node had frozen for a roster. steps, tokens: as its trainer had counted them, before any cap."""

    roster: bytes
    peer: str
    nonce: bytes
    steps: int
    tokens: int


class Contributions:
    """Makes the file of each roster that a node is in; called in the event loop.

    count: rosters of which the files stay. warn: told once when the disk does not take them; nothing is kept from
    then on.
    """

    def __init__(self, folder: Path, count: int, warn: Callable[[str], None]) -> None:
        self._folder = folder
        self._count = count
        self._warn = warn
        self._broken = False

    def __call__(self, seal: Seal, roster_id: bytes, me: int, steps: int, tokens: int) -> Witness:
        member = seal.members[me]
        name = f"{seal.round:012d}-{roster_id.hex()[:16]}-{member.peer[-12:]}{SUFFIX}"
        file = _File(self._folder / name, self._failed, asyncio.get_running_loop())
        if not self._broken:
            file.begin(Stated(roster_id, member.peer, member.nonce, steps, tokens))
            try:
                self._remove_old(name)
            except OSError as error:
                self._failed(error)
        return file

    def _remove_old(self, newest: str) -> None:
        """Those of later rounds first: they are of a chain that this peer has left."""
        others = [path for path in self._folder.glob(f"*{SUFFIX}") if path.name != newest]
        others.sort(key=lambda path: (path.name < newest, path.name))
        for path in others[: max(len(others) + 1 - self._count, 0)]:
            path.unlink(missing_ok=True)

    def _failed(self, error: OSError) -> None:
        if not self._broken:
            self._broken = True
            self._warn(f"contributions are not kept any more: {error}")


class _File:
    """A roster's file. Other threads write to it, and tell the event loop when that fails."""

    def __init__(self, path: Path, failed: Callable[[OSError], None], loop: asyncio.AbstractEventLoop) -> None:
        self._path = path
        self._failed = failed
        self._loop = loop
        self._guard = threading.Lock()
        self._written: dict[int, bytes] = {}
        """Of each chunk the hash of the version that was written last."""
        self._open = False

    def begin(self, stated: Stated) -> None:
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._path.write_bytes(MAGIC)
        except OSError as error:
            self._failed(error)
            return
        self._open = True
        self._write(STATED, 0, encode(stated))

    def sent(self, index: int, payload: BytesLike) -> None:
        data = bytes(payload)
        digest = blake3(data).digest()
        with self._guard:
            if self._written.get(index) != digest:
                self._written[index] = digest
                self._write(SENT, index, data)

    def averaged(self, index: int, order: Sequence[int], digest: bytes) -> None:
        with self._guard:
            self._write(AVERAGED, index, digest + bytes(order))

    def _write(self, kind: int, index: int, data: bytes) -> None:
        if not self._open:
            return
        try:
            target = os.open(self._path, os.O_WRONLY | os.O_APPEND)
            try:
                record = RECORD.pack(kind, index, len(data)) + data
                if os.write(target, record) < len(record):
                    raise OSError(f"{self._path} took a part of a record")
            finally:
                os.close(target)
        except OSError as error:
            self._open = False
            self._loop.call_soon_threadsafe(self._failed, error)


@dataclass
class Kept:
    """What one node kept of one roster."""

    stated: Stated
    sent: dict[int, list[bytes]] = field(default_factory=dict)
    """By chunk: its contribution, and further versions of it if there were any."""
    averaged: dict[bytes, list[int]] = field(default_factory=dict)
    """By the hash of an averaged chunk: the members' numbers, in the order in which they were added."""


def read(path: Path) -> Kept | None:
    """What stands in a file; None where its process died before it had said what it froze. The last record may have
    been cut short: then nothing of it was sent. Raises :class:`ValueError` for a file of another kind."""
    data = path.read_bytes()
    if not MAGIC.startswith(data[: len(MAGIC)]):
        raise ValueError(f"{path} is no file of kept contributions")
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
