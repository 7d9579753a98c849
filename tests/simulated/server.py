"""The server of a simulated run as ``atoll host`` starts it: it states its relay's rate, and helps with the rounds."""

from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.rates import Caps
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.storage.store import Store
from tests.sim.loop import DEAD

from ..sim.signer import FastSigner
from .swarm import start_params


class Server:
    """Follows a swarm's run on ``host`` without training. The swarm's faults pass it by."""

    def __init__(self, swarm, host, caps: Caps):
        self.swarm, self.host, self.caps, self.disk = swarm, host, caps, MemoryDisk()
        self.events = []
        self.start()

    def start(self):
        async def program(transport):
            swarm, transport.caps = self.swarm, self.caps
            self.peer = Peer(
                transport=transport,
                signer=FastSigner(transport.peer_id),
                manifest=swarm.manifest,
                store=Store(self.disk, swarm.manifest.run_id, swarm.layout),
                theta0=lambda: start_params(swarm.layout.parameters),
                events=lambda event, /, **fields: self.events.append((event, fields)),
                config=PeerConfig(linger=float("inf")),
            )
            if swarm.donors is not None:
                self.peer.state_server._limits = swarm.donors
            try:
                await self.peer.run()
            except Exception as error:
                if transport.process.state != DEAD:
                    swarm.violations.append(f"{self.host.name} failed: {type(error).__name__}: {error}")

        self.host.run(program)
