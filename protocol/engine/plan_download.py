"""Downloads the checkpoint and the averages of a sync plan, for :mod:`.catch_up`.

It backs off from the peers that do not deliver.
"""

import asyncio
from collections.abc import AsyncGenerator, Coroutine, Sequence
from typing import Any

from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault, TransportError
from atoll.protocol.rules.deadline import ASSUMED
from atoll.protocol.sync.client import Declined
from atoll.protocol.sync.plan import Plan, Start, Step
from atoll.protocol.wire.messages import Body, Head
from atoll.protocol.wire.transport import PeerId

from .heads.head_tracker import HeadTracker
from .shared.context import Context

MAX_DONORS = 8
"""The most peers that are asked at once for missing state."""
BATCH_SECONDS = 2.0
"""Commits are fetched together while our downlink carries them in this time. Each transfer costs several round trips,
1.2 s through a distant relay, so a peer that took them singly could not gain on a run that commits every 1.3 s."""
MAX_BATCH, MAX_BATCH_BYTES = 32, 32 << 20
"""The most commits in such a batch, and the most bytes of their averages."""


class Overruled(Exception):
    """This peer's own chain has been anchored, so the plan's fork is no longer better.

    A peer joins no round while it downloads, so a stranger could otherwise hold all nodes up for hours with a
    fabricated fork that it sends slowly.
    """


class PlanDownload:
    """Fetches the data of verified sync plans, and backs off from the peers that fail to serve it."""

    def __init__(self, context: Context, head_tracker: HeadTracker) -> None:
        self._context = context
        self._head_tracker = head_tracker
        self._fetcher = context.fetcher
        self._silence = context.silence
        self._download_timeout: asyncio.Timeout | None = None
        """The timeout around the current download, which :meth:`stop` uses to interrupt it."""

    def stop(self) -> None:
        """Interrupt the current download, if there is one. This method may be called twice."""
        if self._download_timeout is not None and not self._download_timeout.expired():
            self._download_timeout.reschedule(asyncio.get_running_loop().time())

    async def checkpoint(self, plan: Plan, start: Start) -> None:
        """Download the checkpoint at which a plan starts into the store."""
        await self._download(plan, start.donors, self._fetcher.download(start, self._context.store))

    async def commits(self, plan: Plan, steps: Sequence[Step]) -> AsyncGenerator[tuple[Step, list[bytes]]]:
        """Yield each commit with its chunks, prefetching the next batch of commits while one is applied.

        Fetching and applying in sequence could take as long as a round, and the peer would never catch up.
        """
        loop = asyncio.get_running_loop()
        prefetch: asyncio.Task[list[list[bytes]]] | None = None
        try:
            while steps:
                fetched = await (prefetch or self._fetch(plan, steps))
                batch, steps = steps[: len(fetched)], steps[len(fetched) :]
                prefetch = loop.create_task(self._fetch(plan, steps)) if steps else None
                for step, chunks in zip(batch, fetched, strict=True):
                    yield step, chunks
        finally:
            if prefetch is not None:
                prefetch.cancel()
                await asyncio.gather(prefetch, return_exceptions=True)
                # A failed task's traceback refers to this frame and its callers, which may hold a whole replica.
                prefetch = None

    async def _fetch(self, plan: Plan, steps: Sequence[Step]) -> list[list[bytes]]:
        """Get the chunks of the first commits, at least one, from the disk or from other peers."""
        holders = having(plan, steps[0].position.head)
        room = min(BATCH_SECONDS * (self._context.rates.download or ASSUMED), MAX_BATCH_BYTES)
        bodies: list[Body] = []
        for step in steps[:MAX_BATCH]:
            room -= self._fetcher.averages_size([step.commit.body])
            # A peer that lacks a later commit would drop out of the transfer, although the earlier ones may need it.
            if bodies and (room < 0 or having(plan, step.position.head) != holders):
                break
            bodies.append(step.commit.body)
        work = self._fetcher.chunks_of(bodies, plan.donors, self._context.store.chunk)
        return await self._download(plan, holders, work)

    async def _download[T](self, plan: Plan, donors: Sequence[PeerId], work: Coroutine[Any, Any, T]) -> T:
        """Run one download of a sync plan, unless this peer is leaving or an anchor overrules the plan.

        If it fails, back off from ``donors``, the peers that claimed to have the data. The backoff grows each time,
        unless more of a checkpoint arrived, since a bad link delivers it piece by piece. A peer that waits for its
        first state does not back off from busy peers if it has no other source, because it has nothing else to do.
        """
        blobs_before = self._fetcher.blobs
        download = asyncio.get_running_loop().create_task(work)
        try:
            async with asyncio.timeout(0 if self._context.stopping else None) as self._download_timeout:
                while not download.done():
                    self._check_anchor(plan)
                    await asyncio.wait([download], timeout=waits.POLL(self._silence))
                return download.result()
        except TimeoutError:
            if not self._context.stopping:
                raise
            raise TransportError("this peer is leaving") from None
        except TransportError as error:
            are_busy = isinstance(error, Declined) and error.retry
            awaits_first_state = self._context.is_newcomer and self._head_tracker.needs_lost_state()
            other_sources = self._head_tracker.ahead.keys() - set(donors)
            keeps_asking = are_busy and awaits_first_state and not other_sources
            if error.fault is not Fault.LOCAL and not keeps_asking:
                for peer in donors:
                    self._head_tracker.distrust(peer, longer=self._fetcher.blobs == blobs_before)
            raise
        finally:
            self._download_timeout = None
            download.cancel()
            await asyncio.gather(download, return_exceptions=True)
            del download  # A failed task's traceback refers to this frame.

    def _check_anchor(self, plan: Plan) -> None:
        """Raise :class:`Overruled` if our head descends from the newest anchor, and the plan's cannot."""
        anchor_tracker = self._context.anchor_tracker
        anchor = anchor_tracker.newest
        if anchor is None or not anchor_tracker.holds(self._context.head.id):
            return
        # The plan may say nothing about the anchor's height. Only its complete state then shows its descent.
        rivals = [head for head in (plan.base, *plan.path) if head.height == anchor.head.height]
        if plan.head.height < anchor.head.height or (rivals and anchor.head not in rivals):
            raise Overruled


def having(plan: Plan, head: Head) -> list[PeerId]:
    """Return the serving peers that claim ``head`` or a later head of the plan."""
    heads = {head.id, plan.head.id, *(other.id for other in plan.path if other.height >= head.height)}
    return [peer for peer, best in plan.offered.items() if best.id in heads]
