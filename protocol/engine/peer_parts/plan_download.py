"""Downloads the checkpoint and the averages of a sync plan, for :mod:`..catch_up`.

It chooses whom to ask, and gives a download up once that has become pointless.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Coroutine, Sequence
from dataclasses import replace
from statistics import median_high
from typing import Any, TypeVar

from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault, TransportError
from atoll.protocol.engine.context import Context
from atoll.protocol.engine.head_tracker import HeadTracker
from atoll.protocol.engine.link_report import STATE_BYTES
from atoll.protocol.rules.deadline import ASSUMED, encoded_size
from atoll.protocol.storage.checkpoints import split
from atoll.protocol.sync.fetcher import Plan, Start, Step
from atoll.protocol.sync.server import Declined
from atoll.protocol.wire.messages import Head, better
from atoll.protocol.wire.transport import PeerId

T = TypeVar("T")

MAX_DONORS = 8
"""The most peers that are asked at once for missing state."""
TRICKLE = 0.2
"""A checkpoint trickles in if it arrives at less than this share of our download rate."""


class Overruled(Exception):
    """This peer's own chain has been anchored or has grown, so the plan's fork is no longer better."""


class PlanDownload:
    """Fetches the data of verified sync plans, and backs off from the peers that fail to serve it."""

    def __init__(self, context: Context, heads: HeadTracker) -> None:
        self._context = context
        self._head_tracker = heads
        self._layout = context.layout
        self._store = context.store
        self._messenger = context.messenger
        self._fetcher = context.fetcher
        self._silence = context.silence
        self._trickles = 0
        """How often a slow checkpoint was given up. Each time doubles the patience, since all donors may be slow."""
        self._download_timeout: asyncio.Timeout | None = None
        """The timeout around the current download, which :meth:`stop` uses to interrupt it."""

    def stop(self) -> None:
        """Interrupt the current download, if there is one. This method may be called twice."""
        if self._download_timeout is not None and not self._download_timeout.expired():
            self._download_timeout.reschedule(asyncio.get_running_loop().time())

    async def checkpoint(self, plan: Plan, start: Start) -> None:
        """Download the checkpoint at which a plan starts into the store."""
        delays = self._donors(start.donors, plan.base, STATE_BYTES * self._layout.parameters)
        work = self._fetch_checkpoint(plan, replace(start, donors=list(delays)), delays)
        await self._download(plan, start.donors, work)

    async def commits(self, plan: Plan, steps: Sequence[Step]) -> AsyncGenerator[tuple[Step, list[bytes]]]:
        """Yield each commit with its chunks, prefetching the next while one is applied.

        Fetching and applying in sequence could take as long as a round, and the peer would never catch up.
        """
        loop = asyncio.get_running_loop()
        prefetch: asyncio.Task[list[bytes]] | None = None
        try:
            for index, step in enumerate(steps):
                chunks = await (prefetch or self._fetch(plan, step))
                is_last = index + 1 == len(steps)
                prefetch = None if is_last else loop.create_task(self._fetch(plan, steps[index + 1]))
                yield step, chunks
        finally:
            if prefetch is not None:
                prefetch.cancel()
                await asyncio.gather(prefetch, return_exceptions=True)
                # A failed task's traceback refers to this frame and its callers, which may hold a whole replica.
                prefetch = None

    async def _fetch_checkpoint(self, plan: Plan, start: Start, delays: dict[PeerId, float]) -> None:
        """Download a checkpoint. Give up if it trickles in while peers are ahead that the plan did not know."""
        seconds = waits.TRICKLE(self._silence) * 2**self._trickles
        blob_bytes = STATE_BYTES * self._layout.parameters / len(split(start.hashes))
        download = asyncio.get_running_loop().create_task(self._fetcher.download(start, self._store, delays))
        try:
            while True:
                blobs_before = self._fetcher.blobs
                await asyncio.wait([download], timeout=seconds)
                if download.done():
                    break
                # One more blob may be nearly complete.
                rate = (self._fetcher.blobs - blobs_before + 1) * blob_bytes / seconds
                others = [peer for peer in self._head_tracker.ahead if peer not in plan.offered]
                has_others = not all(map(self._messenger.failing, others))
                if has_others and rate < TRICKLE * self._context.rates.download:
                    self._trickles += 1
                    raise TransportError("the checkpoint arrives too slowly; looking for other peers that have one")
            download.result()
            self._trickles = 0
        finally:
            download.cancel()
            await asyncio.gather(download, return_exceptions=True)

    async def _fetch(self, plan: Plan, step: Step) -> list[bytes]:
        """Get the chunks of one commit, from the disk or from other peers."""
        body = step.commit.body
        head = step.position.head
        wire = self._layout.wire(body.fragment, body.seal.rank)
        size = encoded_size(wire, self._context.manifest.codec.format, body.seal.members)
        delays = self._donors(plan.donors, head, size)
        work = self._fetcher.chunks(body, list(delays), self._store.chunk, delays, is_new=False)
        return await self._download(plan, having(plan, head), work)

    def _donors(self, planned: Sequence[PeerId], head: Head, size: int) -> dict[PeerId, float]:
        """Return the peers to ask for ``size`` bytes of ``head``, each with the seconds to wait before that.

        Peers that were out of reach when the plan was made are asked too, because they may have faster links. A slow
        uplink is asked last: it would hold up the last piece, and its peer needs it for its own contribution.
        """
        latecomers = [
            peer
            for peer, claimed in self._head_tracker.claimed.items()
            if peer not in planned and not better(head, claimed) and not self._messenger.failing(peer)
        ]
        donors = [*planned, *latecomers][: max(len(planned), MAX_DONORS)]
        uploads = {peer: self._context.stated_upload(peer) or ASSUMED for peer in donors}
        usual = median_high(uploads.values() or [ASSUMED])
        delay = 2 * size / (self._context.rates.download or ASSUMED) + waits.LATENCY(self._silence)
        return {peer: delay if 2 * upload < usual else 0.0 for peer, upload in uploads.items()}

    async def _download(self, plan: Plan, donors: Sequence[PeerId], work: Coroutine[Any, Any, T]) -> T:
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
            awaits_first_state = self._context.head == self._context.genesis and self._head_tracker.owes()
            other_sources = self._head_tracker.ahead.keys() - set(donors)
            keeps_asking = are_busy and awaits_first_state and not other_sources
            if error.fault is not Fault.LOCAL and not keeps_asking:
                for peer in donors:
                    self._head_tracker.disbelieve(peer, longer=self._fetcher.blobs == blobs_before)
            raise
        finally:
            self._download_timeout = None
            download.cancel()
            await asyncio.gather(download, return_exceptions=True)
            del download  # A failed task's traceback refers to this frame.

    def _check_anchor(self, plan: Plan) -> None:
        """Raise :class:`Overruled` if our head descends from the newest anchor, and the plan's cannot."""
        guide = self._context.guide
        anchor = guide.newest
        if anchor is None or not guide.holds(self._context.head.id):
            return
        # The plan may say nothing about the anchor's height. Only its complete state then shows its descent.
        rivals = [head for head in (plan.base, *plan.path) if head.height == anchor.head.height]
        if plan.head.height < anchor.head.height or (rivals and anchor.head not in rivals):
            raise Overruled


def having(plan: Plan, head: Head) -> list[PeerId]:
    """Return the serving peers that claim ``head`` or a later head of the plan."""
    heads = {head.id, plan.head.id, *(other.id for other in plan.path if other.height >= head.height)}
    return [peer for peer, best in plan.offered.items() if best.id in heads]
