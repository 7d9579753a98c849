"""Reads from a run's recent commits who was clipped by robust merging, for a command that polls the run."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from atoll.protocol.base.errors import TransportError
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.messages import GENESIS, Head
from atoll.protocol.wire.transport import PeerId

from .solo_commits import AGAIN, ASKED

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.wire.identity import Signer
    from atoll.protocol.wire.peer_records import Record
    from atoll.protocol.wire.transport import Transport


class RecentClipping:
    """Finds repeat offenders in verified commit logs. After the first request, it fetches only newer commits."""

    def __init__(self, transport: Transport, manifest: Manifest, signer: Signer) -> None:
        from atoll.protocol.sync.fetcher import Fetcher

        self._transport = transport
        self._fetcher = Fetcher(transport, manifest, manifest.layout, signer)
        self._is_robust = manifest.round.robust
        self._inner_steps = manifest.round.inner_steps
        self._head = GENESIS
        self._commits: list[dict[str, float]] = []
        """What the commits up to ``_head`` clipped, oldest first."""
        self._not_before = float("-inf")

    async def offenders(self, best: Head, records: Sequence[Record], patience: float) -> list[dict[str, Any]] | None:
        """Return the rows of :func:`atoll.protocol.rules.offenders.offenders` for the chain that ends in ``best``.

        The result is None if the run does not merge robustly, or if no peer serves its log.

        Args:
            best: The best head among ``records``.
            records: The records of the peers that may be asked.
            patience: The timeout for each peer in seconds.
        """
        from atoll.protocol.rules.offenders import offenders, standings

        if not self._is_robust or not (best == self._head or await self._follow(best, records, patience)):
            return None
        return offenders(standings(self._commits), {record.peer: record.name for record in records})

    async def _follow(self, best: Head, records: Sequence[Record], patience: float) -> bool:
        if self._transport.now() < self._not_before:
            return False
        for record in [record for record in records if record.head == best and can_connect(record)][:ASKED]:
            self._transport.learn(PeerId(record.peer), list(record.addresses))
            try:
                async with asyncio.timeout(patience):
                    await self._fetch(PeerId(record.peer), best)
            except (TransportError, TimeoutError):
                continue
            return True
        self._not_before = self._transport.now() + AGAIN
        return False

    async def _fetch(self, peer: PeerId, best: Head) -> None:
        from atoll.protocol.rules.offenders import COMMITS, judged_of

        oldest, known = max(best.height - COMMITS + 1, 1), self._commits
        is_near = oldest <= self._head.height < best.height
        steps = await self._fetcher.log(peer, best, self._head.height + 1) if is_near else []
        if not steps or steps[0].commit.body.parent != self._head.id:
            steps, known = await self._fetcher.log(peer, best, oldest) if best.height else [], []
        new = [judged_of(step.commit.body, self._inner_steps) for step in steps]
        self._head, self._commits = best, [*known, *new][-COMMITS:]


def describe_offenders(rows: Sequence[dict[str, Any]]) -> list[str]:
    """Return the lines of the section on repeat offenders, or none if there are no offenders."""
    lines = [
        f"  {row['peer']}{f' ({name})' if (name := row['name']) else ''}: heavily in {row['heavy_rounds']} of its last "
        f"{row['rounds']} rounds, typically by {row['clipped']:.0%}"
        for row in rows
    ]
    heading = (
        "repeatedly clipped (these peers are poisoning the run, have diverged, or are far faster than the others):"
    )
    return [heading, *lines] if lines else []
