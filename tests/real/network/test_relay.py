"""The relay and the bandwidth caps with real daemons on 127.0.0.1."""

import asyncio
from contextlib import AsyncExitStack, closing

import pytest

from atoll.bootstrap.peer.duties import relay as service
from atoll.protocol.base.errors import PeerUnreachable, StreamClosed
from atoll.protocol.base.rates import Caps
from atoll.protocol.libp2p.daemon.ports import reserve
from atoll.protocol.libp2p.nat import circuits, reachability
from atoll.protocol.libp2p.nat import relay as client
from atoll.protocol.wire.connection import has_relay, is_circuit
from atoll.protocol.wire.messages import decode, encode
from tests.support.patching import override

from ...support.slowness import scaled
from .transports import echo, make, round_trip, until

pytestmark = pytest.mark.real


class Run(AsyncExitStack):
    """A relay and its members on loopback. Members announce a closed port, so only the relay connects them."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.strangers, self.members = folder, set(), 0

    async def start(self, rate=1e9):
        self.bootstrap = await make(self.folder, "bootstrap")
        self.push_async_callback(self.bootstrap.close)
        self.relay = service.Relay(self.bootstrap, lambda peer: peer not in self.strangers, rate, lambda *_, **__: None)
        self.callback(asyncio.create_task(self.relay.run()).cancel)

    async def member(self):
        self.members += 1
        closed = self.enter_context(reserve(["/ip4/127.0.0.1/tcp/0"])).addresses
        peer = await make(self.folder, f"peer{self.members}", [self.bootstrap], reserves_relays=True, announce=closed)
        self.push_async_callback(peer.close)
        await peer.serve("echo", echo)
        await until(lambda: has_relay(peer.addresses()), 30)
        return peer

    async def ask(self, peer, message):
        """Send one message to the relay, and return its answer."""
        pipe = await peer._supervisor.current().open(self.bootstrap.peer_id, peer._protocol(circuits.PROTOCOL), 10)
        self.enter_context(closing(pipe))
        await circuits.write_message(pipe, message)
        answers = circuits.Reserved | circuits.Connected | circuits.Refused
        return await circuits.read_message(pipe, answers, self.bootstrap.peer_id)


async def call(caller, callee, protocol="echo"):
    caller.learn(callee.peer_id, list(filter(is_circuit, callee.addresses())))
    return await caller.open(callee.peer_id, protocol, timeout=scaled(20))


@pytest.mark.slow
def test_a_circuit_is_private_capped_and_only_for_members(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "CHECK_EVERY", 0.05)
    forwarded, read_some = bytearray(), circuits.read_some

    async def recorded(pipe, into):
        forwarded.extend(data := await read_some(pipe, into))
        return data

    monkeypatch.setattr(circuits, "read_some", recorded)

    async def main():
        async with Run(tmp_path) as run:
            await run.start(rate=1e6)
            a, b = await run.member(), await run.member()
            stream, began = await call(a, b), a.now()
            await stream.send(secret := b"a secret" * 40_000)
            assert await stream.receive() == secret
            assert run.relay.bytes_relayed > 2 * len(secret)
            assert a.now() - began > 0.5, "640 kB passed a cap of 1 MB/s too quickly"
            assert len(forwarded) > 2 * len(secret)
            assert b"a secret" not in forwarded

            # The circuit ends on loopback, which must not let the caller probe this machine's ports.
            probe = await call(a, b, reachability.PROTOCOL)
            await probe.send(encode(reachability.Dial((1,))))
            assert decode(await probe.receive(), reachability.Dialled, b.peer_id) == reachability.Dialled(None, "")

            for protocol in (a._protocol(circuits.PROTOCOL), "/libp2p/circuit/relay/0.2.0/hop"):
                with pytest.raises(PeerUnreachable, match="does not serve"):
                    await a._supervisor.current().open(b.peer_id, protocol, 10)

            run.strangers.add(a.peer_id)
            with pytest.raises(StreamClosed):
                await asyncio.wait_for(stream.receive(), scaled(30))
            for request in (circuits.Reserve(), circuits.Connect(b.peer_id)):
                assert await run.ask(a, request) == circuits.Refused("not a member")
            assert await run.ask(b, circuits.Connect(a.peer_id)) == circuits.Refused("no reservation")

    asyncio.run(main())


@pytest.mark.slow
def test_a_relay_cannot_pass_one_peer_off_as_another(tmp_path):
    async def main():
        async with Run(tmp_path) as run:
            await run.start()
            a, b, other = await run.member(), await run.member(), await run.member()
            connect = run.relay._connect
            override(run.relay, "_connect", lambda peer, pipe, seen, target: connect(peer, pipe, seen, other.peer_id))
            with pytest.raises(PeerUnreachable, match=f"another peer id answers: {other.peer_id}"):
                await call(a, b)

    asyncio.run(main())


@pytest.mark.slow
def test_an_idle_circuit_closes_and_a_used_one_stays(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "IDLE", 1.0)

    async def main():
        async with Run(tmp_path) as run:
            await run.start()
            a, b = await run.member(), await run.member()
            stream = await call(a, b)
            await asyncio.sleep(1.5)
            await round_trip(stream, 10)
            assert run.relay.circuits == 1
            await stream.close()
            await until(lambda: run.relay.circuits == 0, 30)
            await round_trip(await call(a, b), 10)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("caps", [Caps(upload=200e3), Caps(download=200e3)], ids=["upload", "download"])
def test_a_cap_slows_bulk_data_and_lets_small_messages_pass(tmp_path, caps):
    async def main():
        async with AsyncExitStack() as stack:
            free = await make(tmp_path, "free")
            stack.push_async_callback(free.close)
            capped = await make(tmp_path, "capped", [free], caps=caps, require_seed=True)
            stack.push_async_callback(capped.close)
            await free.serve("echo", echo)
            small, *bulk = [await capped.open(free.peer_id, "echo", timeout=scaled(20)) for _ in range(5)]
            began = capped.now()
            transfers = asyncio.gather(*(round_trip(stream, 100_000) for stream in bulk))
            moved = []
            while not transfers.done():
                before = capped.bytes_sent if caps.upload == 200e3 else capped.bytes_received
                await round_trip(small, 50)
                moved.append((capped.bytes_sent if caps.upload == 200e3 else capped.bytes_received) - before)
                await asyncio.sleep(0.05)
            await transfers
            assert capped.now() - began > 1.7, "400 kB passed a cap of 200 kB/s too quickly"
            assert sorted(moved)[len(moved) // 2] < 50_000, "small messages waited behind bulk data"

    asyncio.run(main())


@pytest.mark.slow
def test_members_use_a_relay_that_the_owner_adds_until_it_is_removed(tmp_path):
    async def main():
        async with Run(tmp_path) as run:
            await run.start()
            members = [await run.member(), await run.member()]
            added = await make(tmp_path, "added", [run.bootstrap])
            run.push_async_callback(added.close)
            run.callback(asyncio.create_task(service.Relay(added, bool, 1e9, lambda *_, **__: None).run()).cancel)
            for member in members:
                member.set_added_peers({added.peer_id: added.addresses()})
            await until(lambda: all(added.peer_id in str(member.addresses()) for member in members), 30)
            await run.bootstrap.close()
            await round_trip(await call(*members), 1000)
            members[0].set_added_peers({})
            await until(lambda: added.peer_id not in str(members[0].addresses()), 30)
            assert added.peer_id not in members[0].seed_status()

    asyncio.run(main())
