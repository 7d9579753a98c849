"""Whom a peer keeps in mind, where very many come and go."""

import asyncio
from typing import Any

from atoll.protocol.membership.directory import MAX_KNOWN, Directory
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId
from tests.sim.host import SimTransport
from tests.sim.network import SimNetwork
from tests.simulated.swarm import manifest

from ....sim.signer import FastSigner


def test_short_lived_peers_are_forgotten_and_newcomers_taken_in() -> None:
    """Five a second, each heard once: the more are known, the rarer are readings, and the dead must go all the same."""
    network = SimNetwork()

    async def stay(transport: SimTransport) -> None:
        run = manifest()

        def record(expires: float) -> Record:
            now = transport.wall()
            return Record(run.run_id, transport.peer_id, now, expires, (), "training", GENESIS, reachable=True)

        def ignore(*_: Any) -> None:
            pass

        directory = Directory(
            transport,
            FastSigner(transport.peer_id),
            run,
            record=record,
            refused=ignore,
            changed=ignore,
            told=ignore,
            forgotten=ignore,
        )
        reading = asyncio.create_task(directory.read())
        for number in range(MAX_KNOWN * 2):
            directory.heard(PeerId(f"visitor {number}"))
            await asyncio.sleep(0.2)
        assert len(directory.known) < MAX_KNOWN / 4
        directory.heard(PeerId("newcomer"))
        assert "newcomer" in directory.known
        await asyncio.sleep(300)
        assert not directory.known
        reading.cancel()

    async def main() -> None:
        await network.host("a").run(stay)

    network.run(main())
