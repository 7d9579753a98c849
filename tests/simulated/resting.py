"""Runs the peers of a simulated host as a node does, so that it stands by, rotates and pauses through ``Rest``."""

import asyncio
import math
from types import SimpleNamespace

from atoll.node.runtime.options import Finish
from atoll.node.runtime.rest import STANDBY, Rest
from atoll.protocol.chains.transports import ScopedTransport
from atoll.protocol.wire.messages import GENESIS

from .bound import Fault
from .island import START

LOOK_EVERY = 2.0
"""The seconds between two looks at whether to stand by. A node's own interval would cost more than the rounds."""


class RestingNode:
    """The process of a simulated host. It has one life of a peer for each stretch in which it trains."""

    def __init__(self, swarm, name, transport):
        self._swarm, self._name, self._transport = swarm, name, transport
        session = SimpleNamespace(
            transport=transport,
            signer=swarm.signer(transport),
            phases=SimpleNamespace(has_ended=lambda chain: False),
            files=SimpleNamespace(),
            store=SimpleNamespace(seen=GENESIS),
            event=lambda event, **fields: None,
        )
        self.rest = Rest(session, LOOK_EVERY)
        self.rest.set("owner", swarm.pauses.get(name, ""))
        self.rested_at = -math.inf
        """When its last rest ended."""
        self._is_between_lives = False

    @property
    def standby(self):
        """Why it stands by, or an empty string."""
        return self.rest.reasons.get(STANDBY, ("", ""))[1]

    @property
    def is_resting(self):
        return bool(self.rest.reasons) or self._is_between_lives

    async def run(self, live):
        """Train and rest in turn, as a node does. ``live`` runs a life of the peer to its end."""
        swarm, rest = self._swarm, self.rest
        while swarm.leaving_since == math.inf:
            if rest.reasons:
                self._is_between_lives, number = True, len(swarm.rests_taken)
                swarm.rests_taken.append(Fault(swarm.network.loop.time(), math.inf, frozenset([self._name])))
                await rest.wait(swarm.manifest, self._name, Finish.exit)
                if rest.reasons:
                    break
                await asyncio.sleep(START)
                self._is_between_lives, self.rested_at = False, swarm.network.loop.time()
                swarm.rests_taken[number] = swarm.rests_taken[number]._replace(until=self.rested_at)
            elif not await self._train(live):
                break
        await self._transport.close()

    async def _train(self, live):
        """Run one life, and return whether it ended because the node rests."""
        transport = ScopedTransport(self._transport, "")
        life = self._swarm._life(self._name, transport, True)

        async def park():
            life.island.park()

        keeper = SimpleNamespace(trainer=life.island, park=park)
        attending = asyncio.ensure_future(self.rest.drain(life.peer, keeper, Finish.exit))
        attending.add_done_callback(lambda _: life.peer.leave_after_checks())
        try:
            await live(life)
            is_resting = attending.done()
        finally:
            attending.cancel()
        if is_resting:
            attending.result()
            await transport.close()
        return is_resting
