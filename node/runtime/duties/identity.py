"""Finds out whether another process uses this node's identity."""

import asyncio
import contextlib
import math

from atoll.protocol.base.errors import PeerMisbehaved, StateError, TransportError
from atoll.protocol.engine.peer import Peer
from atoll.protocol.wire.peer_records import BUCKETS, Record, bucket_of, dht_key, open_record

from ..session import IDENTITY_FILE, Session
from . import DutyContext
from .unreachable import REPEAT_AFTER

STARTING = 60.0
"""Seconds after its start during which a node yields to an older process with the same identity."""
READ_EVERY = (2.0, 37.0)
"""Seconds between reads of the node's own record, while it is starting and afterwards. Two processes overwrite each
other's record every 10 s, so the longer interval must not be a multiple of that."""


async def run(context: DutyContext) -> None:
    await context.identity.run(context.peer)


class IdentityCheck:
    """Notices records under this node's peer id that another process has published."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._began = session.transport.now()
        self._newest = session.transport.wall()
        """The time of issue of the newest foreign record, or else the time of the start."""
        self._is_second = False

    async def prepare(self) -> None:
        """Note whether a record exists already. Call this before the node publishes its own."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                record = await self._read()
                self._is_second = record is not None and record.state != "leaving"
                if record is not None:  # It may come from this node's previous process, whose clock was ahead.
                    self._newest = max(self._newest, record.issued)

    async def run(self, peer: Peer) -> None:
        """Warn about a second process with this identity. Never returns.

        Raises:
            StateError: This node has just started, and the other process was there first.
        """
        transport, found, told_at = self._session.transport, 0, -math.inf
        while True:
            is_starting = transport.now() - self._began < STARTING
            await asyncio.sleep(READ_EVERY[0 if is_starting else 1])
            record = await self._read()
            if record is None or record.issued <= self._newest or record.issued in peer.directory.issued:
                continue
            # A single record may be the last one of this node's previous process, so only a renewal counts.
            self._newest, found = record.issued, found + 1
            if found + self._is_second < 2 or record.state == "leaving":
                continue
            where = f" at {record.addresses[0]}" if record.addresses else ""
            message = (
                f"another running node{where} has this node's identity, so the run takes both for one node; stop the "
                f"node whose state folder is a copy, delete its {IDENTITY_FILE} and start it again (this node's is "
                f"{self._session.folder / IDENTITY_FILE})"
            )
            if self._is_second and is_starting:
                peer.directory.withhold_farewell()
                raise StateError(message)
            if transport.now() - told_at > REPEAT_AFTER:
                told_at = transport.now()
                self._session.event("warning", message=message)

    async def _read(self) -> Record | None:
        session, transport = self._session, self._session.transport
        with contextlib.suppress(TransportError, PeerMisbehaved):
            found = await transport.dht.read(dht_key(session.run_id, bucket_of(transport.peer_id, BUCKETS)))
            if (data := found.get(transport.peer_id)) is not None:
                return open_record(data, session.signer, session.run_id, transport.wall(), transport.peer_id)
        return None
