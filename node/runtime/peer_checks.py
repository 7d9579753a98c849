"""Finds out why a node does not meet other nodes: they cannot be reached, or another process uses its identity."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import TYPE_CHECKING

from atoll.node.monitor.run_client import OVERDUE
from atoll.protocol.base.errors import PeerMisbehaved, StateError, TransportError
from atoll.protocol.wire.peer_records import BUCKETS, Record, bucket_of, dht_key, open_record
from atoll.protocol.wire.transport import PeerId

from .checks.packets import check_packets
from .session import IDENTITY_FILE, Session

if TYPE_CHECKING:
    from atoll.protocol.engine.peer import Peer

CHECK_EVERY = 5.0
"""Seconds between two looks at the peers that this node has not heard."""
REPEAT_AFTER = 300.0
"""Seconds after which a peer that is still unreachable is probed and reported again."""
PACKETS_EVERY = 120.0
"""Seconds between two probes for dropped packets. One costs 3 kB for each address of a server."""
PROBED = 4
"""The most peers that are probed at a time."""
STARTING = 60.0
"""Seconds after its start during which a node yields to an older process with the same identity."""
READ_EVERY = (2.0, 37.0)
"""Seconds between reads of the node's own record, while it is starting and afterwards. Two processes overwrite each
other's record every 10 s, so the longer interval must not be a multiple of that."""


async def report_dropped_packets(session: Session, peer: Peer) -> None:
    """While no round takes the work of ``peer``, warn if large packets do not reach the servers. Never returns."""
    transport = session.transport
    patience = 2 * session.manifest.round.silence
    contributed = peer.contributed
    due = transport.now() + patience
    while True:
        await asyncio.sleep(CHECK_EVERY)
        if peer.contributed != contributed or peer.finished:
            contributed = peer.contributed
            due = transport.now() + patience
        elif transport.now() >= due:
            finding = await check_packets(transport.seed_addresses())
            if finding is not None:  # Rounds may only be far apart, or take another path.
                session.event("warning", message=f"a fault in the network can make rounds fail: {finding}")
            due = transport.now() + (PACKETS_EVERY if finding is None else REPEAT_AFTER)


async def report_unreachable(session: Session, peer: Peer) -> None:
    """While ``peer`` has too few partners for a round, log why the other nodes cannot be reached. Never returns."""
    transport, rules = session.transport, session.manifest.round
    told: dict[PeerId, float] = {}

    async def probe(other: PeerId, name: str) -> None:
        diagnosis = await transport.diagnose(other)
        if diagnosis.is_connected or diagnosis.is_dialable:
            return
        told[other] = transport.now()
        addresses = [
            {"address": report.address, "cause": report.cause.value, "detail": report.detail, "remedy": report.remedy}
            for report in diagnosis.reports
        ]
        session.event("unreachable", peer=other, name=name, addresses=addresses)

    while True:
        await asyncio.sleep(CHECK_EVERY)
        now, known = transport.now(), peer.directory.known
        silent = {
            other: record.name
            for other in peer.directory.candidates()
            if (record := known[other].record) is not None
            and transport.wall() - record.issued <= OVERDUE
            and peer.messenger.silent_for(other, known[other].since) > 2 * rules.silence
        }
        for other in [other for other, at in told.items() if other not in silent or now - at > REPEAT_AFTER]:
            del told[other]
        if not peer.finished and peer.company + 1 < max(rules.quorum, 2):
            due = [other for other in silent if other not in told][:PROBED]
            await asyncio.gather(*(probe(other, silent[other]) for other in due))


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
                f"another running node{where} has this node's identity, so the run takes both for one peer; stop the "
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
