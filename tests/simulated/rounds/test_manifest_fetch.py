"""How a client gets a run's manifest from its peers."""

import asyncio
from typing import Any, cast

import pytest

from atoll.node.lookup.run_client import RunClient
from atoll.node.models.config import to_toml
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.follower import AGAIN
from atoll.protocol.sync.messages import MANIFEST_PROTOCOL
from atoll.protocol.sync.server import manifest_handler, serve_manifest
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS
from tests.sim.host import SimTransport

from ..support.peer_records import OWNER, SEED, records_of
from ..swarm import Swarm, manifest

PATIENCE = 5.0


class Asks:
    """A client of the run's DHT on the simulated network."""

    def __init__(self, transport: SimTransport, run: Manifest) -> None:
        address = RunAddress(run.run_id, [SEED])
        self.client = RunClient(address, cast("Any", transport), Ed25519Signer.from_seed(bytes([1] * 32)))
        self.run = run

    async def __call__(self, *peers: str) -> Manifest:
        return await self.client.manifest(PATIENCE, records_of(self.run, GENESIS, *peers))


def test_without_the_peers_of_the_address_somebody_elses_record_leads_to_the_manifest() -> None:
    run = manifest().sign(OWNER)
    swarm = Swarm(run)
    given = swarm.network.host("given")
    lying = swarm.network.host("lying")
    visitor = swarm.network.host("visitor")

    async def serve(transport: SimTransport) -> None:
        await serve_manifest(transport, to_toml(run).encode())
        await asyncio.sleep(3600)

    async def lie(transport: SimTransport) -> None:
        await transport.serve(MANIFEST_PROTOCOL, manifest_handler(b"protocol = 99"))
        await asyncio.sleep(3600)

    async def program(transport: SimTransport) -> None:
        ask = Asks(transport, run)
        assert (await ask("sim-lying", "sim-given")).run_id == run.run_id

        none = Asks(transport, run)
        began = transport.now()
        with pytest.raises(NetworkError) as first:
            await none("sim-lying")
        tried = transport.now()
        while transport.now() < tried + AGAIN - 1:
            with pytest.raises(NetworkError) as again:
                await none("sim-given")
            assert str(again.value) == str(first.value)
            await asyncio.sleep(2)
        assert tried > began
        await asyncio.sleep(2)
        assert (await none("sim-given")).run_id == run.run_id

    async def main() -> None:
        given.run(serve)
        lying.run(lie)
        await visitor.run(program)

    swarm.network.run(main())
