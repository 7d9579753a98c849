"""Audits other nodes' work, in every phase whose manifest names this peer as the auditor."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping

import msgspec

from atoll.protocol.audit.auditor import REPORT_EVERY, Auditor
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.credits import Ledger, Tally, read_tallies
from atoll.protocol.wire.messages import Body, hash_of, head_of

from ..obstacles import redact_paths
from ..rest import Rest
from ..session import Session
from .equipment import Equipment
from .model_prober import ModelProber

ABSENT = "it follows no rounds, because it is "
"""The beginning of the obstacle of an auditor that runs no peer."""


class AuditDuty:
    """The auditor of one process. It idles in phases that name another peer, or none."""

    def __init__(self, session: Session, equipment: Equipment) -> None:
        self._session = session
        self._equipment = equipment
        self._auditor: Auditor | None = None

    @property
    def is_named(self) -> bool:
        """Whether the session's phase names this peer as the auditor."""
        return self._session.manifest.audit.auditor == self._session.signer.peer_id

    @contextlib.asynccontextmanager
    async def auditing(self, peer: Peer) -> AsyncIterator[None]:
        """Wrap ``peer.run()``, and audit meanwhile if the phase names this peer."""
        keeper = self._session.audits
        if keeper is None or not self.is_named:
            yield
            return
        self._auditor = self._auditor or Auditor(keeper, ModelProber(self._equipment), self._credited, redact_paths)
        try:
            if keeper.activity.obstacle.startswith(ABSENT):
                await self._report("")
            async with self._auditor.attending(peer):
                yield
        finally:
            await self._equipment.close()

    @contextlib.asynccontextmanager
    async def reporting_absence(self, rest: Rest) -> AsyncIterator[None]:
        """Wrap a time in which this process rests. If it is the auditor, the organiser learns why nobody is audited."""

        async def keep_reporting() -> None:
            while self.is_named and self._session.audits is not None:
                if self._session.audits.has_asked and rest.state:
                    await self._report(ABSENT + rest.state)
                    await asyncio.sleep(REPORT_EVERY)
                await asyncio.sleep(1.0)

        reporting = asyncio.create_task(keep_reporting())
        try:
            yield
        finally:
            reporting.cancel()

    async def _report(self, obstacle: str) -> None:
        keeper = self._session.audits
        assert keeper is not None
        await keeper.publish([msgspec.structs.replace(keeper.activity, obstacle=obstacle)])

    async def _credited(self, manifest: Manifest, body: Body) -> Mapping[str, int]:
        session = self._session
        assert session.audits is not None
        ledger = Ledger(session.folder, session.audits.gossip.log.known.values())
        goal = Tally.at(manifest.run_id, head_of(body, hash_of(body)), body.tokens)
        tally = await run_in_thread(lambda: ledger.count(goal, read_tallies(session.folder).get(0)))
        return {peer: tokens for peer, (tokens, _) in tally.counts.items()}
