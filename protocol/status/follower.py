"""Follows the verified commits of one chain without its weights, for ``atoll status`` and the web page."""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.rules.commits import verify_commit
from atoll.protocol.rules.counting.work import credited
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.offenders import COMMITS, Riding, free_riders, free_riders_in, judged_of, offenders, standings
from atoll.protocol.rules.shares import merged_shares_of
from atoll.protocol.watch.messages import Commits
from atoll.protocol.wire.box import box_of_member
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS, Body, Commit, Head, better, decode
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId, Transport

from .compute.work import work_in
from .updates import CommitRow, contributors_in

ASKED = 3
"""The maximum number of peers that are asked in turn for their commit log."""
AGAIN = 60.0
"""Seconds that ``atoll status`` waits before asking again after all of them have failed to answer."""

Source = Callable[[int], Awaitable[list[CommitRow]]]
"""Returns a peer's verified, consecutive commits above a height, oldest first."""


class Follower:
    """The newest verified commits of a chain. They come from ``watch/1`` or from ``sync/1``, which every peer serves.

    Args:
        transport: The chain's transport.
        manifest: The chain's manifest.
        signer: Verifies commits.
    """

    def __init__(self, transport: Transport, manifest: Manifest, signer: Signer) -> None:
        self.transport, self.manifest, self._signer = transport, manifest, signer
        self.tip = GENESIS
        self.commits: deque[CommitRow] = deque(maxlen=COMMITS)
        """The consecutive commits that end in :attr:`tip`, oldest first."""
        self.verified = 0
        """The total number of commits fetched."""
        self._lone = 0
        """The number of consecutive single-peer commits that end in the tip. It can exceed the length of the list."""
        self._not_before = -math.inf
        self._is_watching = False

    async def watch(self, claimed: Head, page: Callable[[int], Awaitable[Commits]]) -> list[CommitRow]:
        """Move to a better head with ``watch/1``, and return the new commits. Only one peer is asked at a time.

        Args:
            claimed: The head that a peer claims.
            page: Asks that peer for its commits above a height.

        Raises:
            PeerMisbehaved: The commits are invalid, or do not lead to a better head.
        """

        async def source(above: int) -> list[CommitRow]:
            return await self.rows_of(await page(above))

        if self._is_watching or not better(claimed, self.tip):
            return []
        before, self._is_watching = self.tip, True
        try:
            rows = await self._fetch(source, claimed, 0)
        finally:
            self._is_watching = False
        if not rows or not better(_head(rows[-1]), before):
            raise PeerMisbehaved("no commits for the head that it claims")
        return self._adopt(rows, before)

    async def rows_of(self, page: Commits) -> list[CommitRow]:
        """Verify a page that has just arrived, without following it. Raises :class:`PeerMisbehaved`."""
        # Rounds wait for the threads of the transport, so the default pool is used.
        return await asyncio.to_thread(self._verify, page, self.transport.wall())

    async def sync(self, records: Sequence[Record], patience: float, depth: int) -> list[CommitRow]:
        """Move with ``sync/1`` to the head of the first record whose peer serves its log, and return the new commits.

        Args:
            records: The records of the peers that may be asked.
            patience: The timeout for each peer in seconds.
            depth: The most commits that are needed.
        """
        for record in list(filter(can_connect, records))[:ASKED]:
            self.transport.learn(PeerId(record.peer), list(record.addresses))
            before, lowest = self.tip, max(record.head.height - depth, 0)
            try:
                async with asyncio.timeout(patience):
                    rows = await self._fetch(partial(self._log, record), record.head, lowest)
            except TransportError, TimeoutError:
                continue
            return self._adopt(rows[-depth:], before)
        return []

    async def lone_commits(self, best: Head, records: Sequence[Record], patience: float) -> int | None:
        """Return the number of consecutive single-peer commits that end in ``best``, the best head among ``records``.

        The result is None if no peer serves its log, as happens to outsiders in a run with an access list.
        """
        if not best.height or self.manifest.round.quorum > 1:  # A larger quorum rules out single-peer commits.
            return 0
        return self._lone if await self._reach(best, records, patience) else None

    async def offenders(self, best: Head, records: Sequence[Record], patience: float) -> list[dict[str, Any]] | None:
        """Return the rows of :func:`atoll.protocol.rules.offenders.offenders` for the chain that ends in ``best``.

        The result is None if the run does not merge robustly, or if no peer serves its log.
        """
        if not self.manifest.round.robust or not await self._reach(best, records, patience):
            return None
        return offenders(standings(row.clipped for row in self.commits), {one.peer: one.name for one in records})

    async def tokens(self, best: Head, records: Sequence[Record], patience: float) -> int | None:
        """Return the tokens of the whole run up to ``best``, or None if no peer serves its log."""
        if not best.height:
            return self.manifest.start.tokens
        return self.commits[-1].tokens if await self._reach(best, records, patience) else None

    def free_riders(self) -> dict[str, Riding]:
        """Return the free riders in the recent commits, by peer id."""
        return free_riders((contributors_in(row.credits, row.idle), row.idle) for row in self.commits)

    async def _reach(self, best: Head, records: Sequence[Record], patience: float) -> bool:
        """Move to ``best``, even if the tip is better, and return whether that succeeded."""
        if not best.height:
            self.tip, self._lone = best, 0
            self.commits.clear()
        elif best != self.tip and self.transport.now() >= self._not_before:
            depth = COMMITS if self.manifest.round.quorum > 1 else best.height  # All may be single-peer commits.
            if not await self.sync([record for record in records if record.head == best], patience, depth):
                self._not_before = self.transport.now() + AGAIN
        return best == self.tip

    async def _fetch(self, source: Source, claimed: Head, lowest: int) -> list[CommitRow]:
        """Return the commits that lead from the tip to a claimed head, or else all above the height ``lowest``."""
        tip = self.tip
        if lowest < tip.height < claimed.height:
            rows = await source(tip.height)
            if not rows or rows[0].height != tip.height + 1 or rows[0].parent == tip.id.hex():
                return rows
        return await source(lowest)  # The peer may be on another fork, which begins further down.

    def _adopt(self, rows: list[CommitRow], before: Head) -> list[CommitRow]:
        """Make the last row the tip, unless another request has moved the tip further since it was ``before``."""
        self.verified += len(rows)
        if self.tip != before and not better(_head(rows[-1]), self.tip):
            return []
        if rows[0].parent != self.tip.id.hex():
            self._lone = 0
            self.commits.clear()
        for row in rows:
            self._lone = self._lone + 1 if len(row.members) == 1 else 0
        self.commits.extend(rows)
        self.tip = _head(rows[-1])
        return rows

    async def _log(self, record: Record, above: int) -> list[CommitRow]:
        from atoll.protocol.sync.fetcher import Fetcher

        fetcher = Fetcher(self.transport, self.manifest, self.manifest.layout, self._signer)
        steps = await fetcher.log(PeerId(record.peer), record.head, above + 1)
        now = self.transport.wall()
        return await self.transport.offload(
            lambda: [self._row(step.commit.body, step.position.head.id, now, None) for step in steps]
        )

    def _verify(self, page: Commits, now: float) -> list[CommitRow]:
        rows: list[CommitRow] = []
        for timed in page.commits:
            commit = decode(timed.commit, Commit)
            commit_id = verify_commit(commit, self.manifest, self.manifest.layout, self._signer)
            row = self._row(commit.body, commit_id, max(now - (timed.age or 0.0), 0.0), timed.seconds)
            if rows and (row.parent, row.height) != (rows[-1].id, rows[-1].height + 1):
                raise PeerMisbehaved("commits that do not form a chain")
            rows.append(row)
        return rows

    def _row(self, body: Body, commit_id: bytes, time: float, seconds: float | None) -> CommitRow:
        tokens = credited(body, self.manifest)
        boxes = {one.peer: box for one in body.roster.members if (box := box_of_member(one)) != one.peer}
        idle = {boxes.get(peer, peer): kind for peer, kind in free_riders_in(body).items()}
        return CommitRow(
            body.height,
            commit_id.hex(),
            body.parent.hex(),
            body.round,
            body.outer_step,
            body.tokens,
            body.weight,
            time,
            seconds,
            {member.peer: count for member, count in zip(body.roster.members, tokens, strict=True)},
            judged_of(body, self.manifest.round.inner_steps),
            idle,
            boxes,
            {**merged_shares_of(body, self.manifest)},
            work_in(body, self.manifest),
        )


def _head(row: CommitRow) -> Head:
    return Head(bytes.fromhex(row.id), row.height, row.weight, row.round, row.outer_step)
