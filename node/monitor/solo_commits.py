"""How many commits up to a run's head are of one peer alone, for a command that looks at the run again and again."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import TransportError
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transport import PeerId

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.sync.fetcher import Step
    from atoll.protocol.wire.identity import Signer
    from atoll.protocol.wire.peer_records import Record
    from atoll.protocol.wire.transport import Transport

ASKED = 3
"""Peers who are asked for their log, one after another, until one gives it."""
AGAIN = 60.0
"""Seconds in which nobody is asked again after nobody has given what was asked for."""


class LoneCommits:
    """Counts them out of verified logs: of one head all commits that somebody's log has, of what is built on it later
    the new ones alone."""

    def __init__(self, transport: Transport, manifest: Manifest, signer: Signer) -> None:
        from atoll.protocol.sync.fetcher import Fetcher

        self._transport = transport
        self._fetcher = Fetcher(transport, manifest, manifest.layout, signer)
        self._quorum = manifest.round.quorum
        self._counted: tuple[Head, int] | None = None
        """A head, and how many commits of one peer alone, in a row, end in it."""
        self._not_before = float("-inf")
        self.verified = 0
        """Commits that were fetched, in all."""

    async def up_to(self, best: Head, records: Sequence[Record], patience: float) -> int | None:
        """The count for the best head of these records, whose owners are asked, each for so many seconds at most.

        None where nobody gives it: in a run that admits only listed peers no stranger gets any log.
        """
        if not best.height or self._quorum > 1:  # with a greater quorum there are no rosters of one
            return 0
        if self._counted is not None and self._counted[0] == best:
            return self._counted[1]
        if self._transport.now() < self._not_before:
            return None
        for record in [record for record in records if record.head == best and record.reachable][:ASKED]:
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
            # Another branch, or a log that begins later.
        return _at_the_end(await self._fetch(peer, best, 0))

    async def _fetch(self, peer: PeerId, best: Head, first: int) -> list[Step]:
        steps = await self._fetcher.log(peer, best, first)
        self.verified += len(steps)
        return steps


def _at_the_end(steps: Sequence[Step]) -> int:
    alone = [len(step.commit.body.seal.members) == 1 for step in reversed(steps)]
    return alone.index(False) if False in alone else len(alone)
