"""Counts the single-peer commits at the end of a run's chain, for a command that polls the run."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import TransportError
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transport import PeerId

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.sync.fetcher import Step
    from atoll.protocol.wire.identity import Signer
    from atoll.protocol.wire.peer_records import Record
    from atoll.protocol.wire.transport import Transport

ASKED = 3
"""The maximum number of peers that are asked in turn for their commit log."""
AGAIN = 60.0
"""Seconds to wait before asking again after all peers have failed to answer."""


class LoneCommits:
    """Counts single-peer commits in verified commit logs. After the first count, it fetches only newer commits."""

    def __init__(self, transport: Transport, manifest: Manifest, signer: Signer) -> None:
        from atoll.protocol.sync.fetcher import Fetcher

        self._transport = transport
        self._fetcher = Fetcher(transport, manifest, manifest.layout, signer)
        self._quorum = manifest.round.quorum
        self._counted: tuple[Head, int] | None = None
        """The last head that was examined, and the number of consecutive single-peer commits that end in it."""
        self._not_before = float("-inf")
        self.verified = 0
        """The total number of commits fetched."""

    async def up_to(self, best: Head, records: Sequence[Record], patience: float) -> int | None:
        """Return the number of consecutive single-peer commits that end in ``best``.

        The result is None if no peer serves its log, as happens to outsiders in a run with an access list.

        Args:
            best: The best head among ``records``.
            records: The records of the peers that may be asked.
            patience: The timeout for each peer in seconds.
        """
        if not best.height or self._quorum > 1:  # A larger quorum rules out single-peer commits.
            return 0
        if self._counted is not None and self._counted[0] == best:
            return self._counted[1]
        if self._transport.now() < self._not_before:
            return None
        for record in [record for record in records if record.head == best and can_connect(record)][:ASKED]:
            self._transport.learn(PeerId(record.peer), list(record.addresses))
            try:
                async with asyncio.timeout(patience):
                    self._counted = best, await self._ask(PeerId(record.peer), best)
            except (TransportError, TimeoutError):
                continue
            return self._counted[1]
        self._not_before = self._transport.now() + AGAIN
        return None

    async def _ask(self, peer: PeerId, best: Head) -> int:
        if self._counted is not None and self._counted[0].height < best.height:
            known, before = self._counted
            steps = await self._fetch(peer, best, known.height + 1)
            count = _at_the_end(steps)
            if count < len(steps):
                return count
            if steps[0].commit.body.parent == known.id:
                return before + count
            # The head is on another branch, or the peer's log starts later.
        return _at_the_end(await self._fetch(peer, best, 0))

    async def _fetch(self, peer: PeerId, best: Head, first: int) -> list[Step]:
        steps = await self._fetcher.log(peer, best, first)
        self.verified += len(steps)
        return steps


def _at_the_end(steps: Sequence[Step]) -> int:
    alone = [len(step.commit.body.seal.members) == 1 for step in reversed(steps)]
    return alone.index(False) if False in alone else len(alone)
