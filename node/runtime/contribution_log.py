"""Records what this node sent and averaged in each round, so that commits can be audited later.

This is a development aid (``--keep-contributions N``). A commit holds only the averages, so checking them needs the
inputs. Each roster has one file, ``contributions/<round, 12 digits>-<16 hex digits of the roster id>-<end of the peer
id>.kept``. It contains "ATLKEPT1" followed by records with big-endian integers::

    kind u8, chunk u32, length u32, then that many bytes
    0 the first record: the size of the node's contribution (:class:`Stated`, MessagePack)
    1 an encoded contribution to a chunk, written before it is sent; repeated if another version is sent
    2 an averaged chunk, written before it is sent: its hash in the commit, then one byte per contributor with its
      roster index, in the order of summation

Each record is written with one system call, so a killed process has recorded everything that it sent. The files are
not synced, so a power cut can lose records. Only the files of the last N rosters are retained.
"""

import asyncio
import os
import struct
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
from blake3 import blake3

from atoll.protocol.averaging.contribution import AuditHook
from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.private_files import make_private_folder
from atoll.protocol.wire.messages import Roster, encode

FOLDER = "contributions"
SUFFIX = ".kept"
MAGIC = b"ATLKEPT1"
STATED, SENT, AVERAGED = 0, 1, 2
RECORD = struct.Struct(">BII")


class Stated(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A node's contribution to a roster. ``steps`` and ``tokens`` are the trainer's counts, before any cap."""

    roster: bytes
    peer: str
    nonce: bytes
    steps: int
    tokens: int


class Contributions:
    """Creates the audit file for each roster that the node is in. Call it in the event loop.

    Args:
        folder: The folder for the files.
        count: The number of rosters whose files are retained.
        warn: Called once when a write fails. No more files are created after that.
    """

    def __init__(self, folder: Path, count: int, warn: Callable[[str], None]) -> None:
        self._folder = folder
        self._count = count
        self._warn = warn
        self._broken = False

    def __call__(self, roster: Roster, roster_id: bytes, me: int, steps: int, tokens: int) -> AuditHook:
        member = roster.members[me]
        name = f"{roster.round:012d}-{roster_id.hex()[:16]}-{member.peer[-12:]}{SUFFIX}"
        file = _File(self._folder / name, self._failed, asyncio.get_running_loop())
        if not self._broken:
            file.begin(Stated(roster_id, member.peer, member.nonce, steps, tokens))
            try:
                self._remove_old(name)
            except OSError as error:
                self._failed(error)
        return file

    def _remove_old(self, newest: str) -> None:
        """Delete surplus files. Those of later rounds go first, since they belong to an abandoned chain."""
        own = f"{'[0-9]' * 12}-{'[0-9a-f]' * 16}-*{SUFFIX}"
        others = [path for path in self._folder.glob(own) if path.name != newest]
        others.sort(key=lambda path: (path.name < newest, path.name))
        for path in others[: max(len(others) + 1 - self._count, 0)]:
            path.unlink(missing_ok=True)

    def _failed(self, error: OSError) -> None:
        if not self._broken:
            self._broken = True
            self._warn(f"contributions are not kept any more: {error}")


class _File:
    """The audit file of one roster. Worker threads write to it and report failures to the event loop."""

    def __init__(self, path: Path, failed: Callable[[OSError], None], loop: asyncio.AbstractEventLoop) -> None:
        self._path = path
        self._failed = failed
        self._loop = loop
        self._guard = threading.Lock()
        self._written: dict[int, bytes] = {}
        """The hash of the version of each chunk that was written last."""
        self._open = False

    def begin(self, stated: Stated) -> None:
        try:
            make_private_folder(self._path.parent)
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
                    raise OSError(f"{self._path} accepted only part of a record")
            finally:
                os.close(target)
        except OSError as error:
            self._open = False
            self._loop.call_soon_threadsafe(self._failed, error)
