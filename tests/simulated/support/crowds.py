"""A simulated swarm of a run with ``round.nodes``, whose peers stand by as nodes do."""

import asyncio

from atoll.protocol.membership.directory import Directory
from atoll.protocol.membership.seats import YIELDED, wait_for_seat
from atoll.protocol.pipeline.network import ScopedTransport
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record

from ..swarm import Swarm


class Crowd(Swarm):
    """``standing_by`` has the reason of each peer that stands by now. Its process has no engine meanwhile."""

    def __post_init__(self):
        super().__post_init__()
        self.standing_by = {}

    def start(self, name, *, trains=True):
        async def program(transport):
            while reason := await self._train(name, transport):
                self.standing_by[name] = reason
                try:
                    if not await self._stand_by(name, transport, reason == YIELDED):
                        return
                finally:
                    del self.standing_by[name]

        self.hosts[name].run(program)

    async def _train(self, name, transport):
        """Take part, and return the reason to stand by, or nothing at the end."""
        scoped = ScopedTransport(transport, "")
        life, reason = self._life(name, scoped, True), ""
        running = asyncio.ensure_future(life.peer.run())
        while not running.done():
            await asyncio.wait([running], timeout=0.2)
            if not (reason or life.peer.is_in_round) and (reason := life.peer.standby):
                life.peer.leave_chain()
        running.result()
        life.done = True
        await scoped.close()
        return reason

    async def _stand_by(self, name, transport, has_yielded):
        def record(expires):
            run, addresses = self.manifest.run_id, tuple(transport.addresses())
            return Record(run, transport.peer_id, transport.wall(), expires, addresses, "standby", GENESIS, name=name)

        hooks = dict.fromkeys(("refused", "changed", "told", "forgotten"), lambda *_: None)
        directory = Directory(transport, self.signer(transport), self.manifest, record=record, **hooks)
        tasks = [asyncio.ensure_future(work) for work in (directory.publish(), directory.read())]
        has_seat = await wait_for_seat(transport, directory, self.manifest, has_yielded=has_yielded, has_ended=bool)
        for task in tasks:
            task.cancel()
        return has_seat
