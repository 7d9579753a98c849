"""Polls a run with pipeline stages, and presents it as one model."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable

from msgspec.structs import replace

from atoll.protocol.pipeline.census import COMPUTING, LOADING, Census, take_census
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.connection import has_relay
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transport import PeerId, Transport

from .feed import Feed
from .poller import Poller
from .updates import CommitRow, PeerRow, Update

CENSUS_EVERY = 4.0
"""Seconds between two reads of all stages' records."""
MAX_HELD = 1024
"""The most pages of commits that wait for the other stages."""


class StagePoller(Poller):
    """Follows the chain of the first stage, whose tokens are the run's, and shows a commit once all stages have taken
    its outer step. The nodes of the other stages are known from their records. The arguments are a Poller's."""

    def __init__(self, transport: Transport, signer: Signer, manifest: Manifest, feed: Feed | None = None) -> None:
        super().__init__(transport, signer, manifest.stage_manifests[0], feed)
        self._census = Census(manifest, [()] * manifest.stages.count, transport.wall())
        self._reached = [0] * manifest.stages.count
        self._held: deque[list[CommitRow]] = deque(maxlen=MAX_HELD)

    async def run(self, on_update: Callable[[Update], None]) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(super().run(on_update))
            while True:
                await self._count()
                await asyncio.sleep(CENSUS_EVERY)

    async def last_update(self, seconds: float) -> Update:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._count()
        return await super().last_update(seconds)

    async def _count(self) -> None:
        census = self._census = await take_census(self._transport, self._signer, self._census.manifest)
        self._reached = [max(step, census.outer_step(stage)) for stage, step in enumerate(self._reached)]

    def _contacts(self) -> list[PeerId]:
        return []  # Most of them hold other stages.

    def _take(self) -> Update:
        update, census = super()._take(), self._census
        self._held.extend(update.chains)
        update.chains, reached = [], min(self._reached[1:])
        while self._held and (ready := [row for row in self._held[0] if row.outer_step <= reached]):
            update.chains.append(ready)
            if rest := self._held.popleft()[len(ready) :]:
                self._held.appendleft(rest)
        polled = {row.peer: row for row in update.peers}
        for stage in census.stages:
            for record in census.nodes(stage):
                head, row = record.head, polled.get(record.peer)
                if row is None or stage:
                    row = PeerRow(
                        record.peer, record.name, record.state, record.reachable, head.outer_step, head.weight,
                        record.tokens, record.version, device="", is_relayed=has_relay(record.addresses),
                    )  # fmt: skip
                polled[record.peer] = replace(row, stage=stage)
        update.peers = [
            row for row in polled.values() if row.stage is not None or row.state not in (*LOADING, *COMPUTING)
        ]
        update.problems = census.problems()
        return update
