"""A node's real data feed and lease gate, with a trainer that only uses up sample units at a fixed speed."""

import asyncio
import contextlib
import time
from types import SimpleNamespace

from atoll.node.islands.trainer.lease_gate import LeaseGate
from atoll.node.models.config import read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime.fetching.data_feed import open_feed
from atoll.protocol.rules.allotments import allot, epoch_units
from atoll.protocol.rules.commits import grant_leases

TICK = 0.05


class FedNode:
    """``waits`` has the ``seconds`` since its first batch at which it had a lease but no data, and for how long."""

    def __init__(self, name, folder, manifest, speed):
        self.name, self.speed, self.events = name, speed, []
        self.session = SimpleNamespace(
            folder=folder,
            manifest=manifest,
            model=read_model_table(manifest.model),
            data=DataConfig.from_table(manifest.data).located(),
            signer=SimpleNamespace(peer_id=name),
            store=SimpleNamespace(seen=SimpleNamespace(height=0)),
            transport=SimpleNamespace(now=time.monotonic, contacts=list),
            bootstrap=list,
            files=None,
            state=None,
            event=lambda event, **fields: self.events.append({"event": event, **fields}),
        )
        self.spans, self.drawn, self.seconds, self.waits = [], 0, 0.0, []

    @property
    def leased(self):
        return sum(count for _, count in self.spans)

    async def train(self, feed):
        gate, last = LeaseGate(feed, max(int(self.speed * TICK), 1)), time.monotonic()
        while True:
            await asyncio.sleep(TICK)
            gate.release(self.spans, self.drawn, self.drawn)
            elapsed, last = time.monotonic() - last, time.monotonic()
            due = min(int(self.speed * elapsed), self.leased)
            used = min(due, gate.released - self.drawn)
            if self.drawn:
                self.seconds += elapsed
                self.waits += [(self.seconds, (due - used) / self.speed)] * (used < due)
            self.drawn += used
            while used:
                start, count = self.spans.pop(0)
                self.spans[:0] = [(start + used, count - used)] if count > used else []
                used -= min(count, used)


async def train_together(nodes, is_over, round_seconds=1.0):
    """Run the nodes until ``is_over()``. Each round tops their leases up to two rounds, by the manifest's rule."""
    manifest, cursor = nodes[0].session.manifest, 0
    async with contextlib.AsyncExitStack() as stack:
        feeds = await asyncio.gather(*(stack.enter_async_context(open_feed(node.session, None)) for node in nodes))
        tasks = []
        for node, feed in zip(nodes, feeds, strict=True):
            feed.position = lambda: cursor
            tasks += [asyncio.create_task(feed.run()), asyncio.create_task(node.train(feed))]
        try:
            while not is_over():
                wants = [max(int(2 * round_seconds * node.speed) - node.leased, 0) for node in nodes]
                members = [SimpleNamespace(peer=node.name, want=want) for node, want in zip(nodes, wants, strict=True)]
                if epoch_units(manifest):
                    leases, cursors = allot(SimpleNamespace(members=members), cursor, manifest)
                    cursor = cursors.after
                else:
                    leases, cursor = grant_leases(SimpleNamespace(members=members), cursor, manifest.round.max_lease)
                for lease in leases:
                    nodes[lease.member].spans += feeds[lease.member].assign([(lease.span.start, lease.span.count)])
                for task in (await asyncio.wait(tasks, timeout=round_seconds, return_when="FIRST_COMPLETED"))[0]:
                    task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
