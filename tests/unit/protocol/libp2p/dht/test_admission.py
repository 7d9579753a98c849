"""The DHT of a run with tickets."""

import asyncio

from atoll.protocol.wire.transport import DHT_READ, DHT_WRITE

from .nodes import Node


def test_strangers_read_nothing_guests_store_nothing_and_a_revoked_record_disappears():
    async def run():
        network, rights = {}, {}
        bootstrap = await Node(1, network, allows=lambda peer, service: service in rights.get(peer, ())).join()
        member, guest, stranger = (Node(number, network, seeds=[bootstrap.peer]) for number in (2, 3, 4))
        rights |= {bootstrap.peer: (DHT_READ, DHT_WRITE), member.peer: (DHT_READ, DHT_WRITE), guest.peer: (DHT_READ,)}
        for node in (member, guest, stranger):
            await node.join(bootstrap)
        assert [await node.publish() for node in (member, guest, stranger)] == [True, False, False]
        assert bootstrap.dht.neighbours() == [member.peer]
        assert await stranger.sees() == {stranger.peer}
        assert stranger.dht.neighbours() == [bootstrap.peer]
        assert member.peer in await guest.sees()
        del rights[member.peer]
        assert await bootstrap.sees() == set()
        assert bootstrap.dht.neighbours() == []

    asyncio.run(run())
