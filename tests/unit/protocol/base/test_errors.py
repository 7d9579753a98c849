"""The exception tree says whose fault an error is; what is local is held against nobody."""

import asyncio
import inspect
from typing import Any

import pytest

from atoll.protocol.base import errors
from atoll.protocol.base.errors import AtollError, Fault, NetworkDown, StreamClosed, fault_of
from atoll.protocol.membership.messenger import PROTOCOL, SPOKEN, Messenger
from atoll.protocol.sync.client import Declined
from atoll.protocol.wire.control_messages import Control, Ping
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.transport import PeerId, Stream
from tests.sim.host import SimTransport
from tests.sim.network import SimNetwork
from tests.support.patching import override

PEERS = {
    "TransportError": Fault.GONE,
    "PeerUnreachable": Fault.GONE,
    "StreamClosed": Fault.GONE,
    "PeerSlow": Fault.SLOW,
    "PeerMisbehaved": Fault.HOSTILE,
    "FrameTooLarge": Fault.HOSTILE,
}
"""Errors that are another peer's fault; all others are this machine's, or its user's."""
TREE = [kind for _, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, AtollError)]


@pytest.mark.parametrize("kind", TREE, ids=lambda kind: kind.__name__)
def test_each_error_is_of_one_of_four_kinds(kind: type[AtollError]) -> None:
    assert fault_of(kind("what happened")) is PEERS.get(kind.__name__, Fault.LOCAL)
    assert kind.__name__ in (errors.__doc__ or "")


def test_errors_that_are_not_atolls() -> None:
    assert fault_of(TimeoutError()) is Fault.SLOW
    for local in (OSError(28, "no space left"), MemoryError(), ValueError("a defect")):
        assert fault_of(local) is Fault.LOCAL
    assert fault_of(Declined("busy")) is Fault.SLOW


def test_a_message_that_does_not_get_through_is_sent_twice_at_most() -> None:
    """Where streams open and then break, it went on for ever, and kept all later ones."""
    network = SimNetwork(seed=1)
    sent: list[bytes] = []

    async def breaks(stream: Stream) -> None:
        sent.append(await stream.receive())

    async def main() -> None:
        other, mine = network.host("other"), network.host("mine")
        await other.transport.serve(PROTOCOL, breaks)

        async def program(transport: SimTransport) -> None:
            opening = transport.open

            async def broken(peer: PeerId, protocol: str, *, timeout: float) -> Stream:
                stream = await opening(peer, protocol, timeout=timeout)

                async def send(*parts: bytes) -> None:
                    await type(stream).send(stream, *parts)
                    raise StreamClosed("it broke")

                override(stream, "send", send)
                return stream

            override(transport, "open", broken)
            sender = Messenger(
                transport,
                lambda peer, message: None,
                silence=2.0,
                admits=lambda peer: True,
                refused=lambda peer, reason, fault: None,
                limit=4096,
            )
            for number in range(3):
                sender.post(other.peer_id, Ping(bytes([number]) * 32))
                await asyncio.sleep(5)
            await sender.close()

        await mine.run(program)

    network.run(main())
    assert len(set(sent)) == 3
    assert len(sent) <= 6


def test_idle_streams_of_one_peer_take_no_places() -> None:
    network = SimNetwork(seed=1)
    got: list[PeerId] = []

    async def main() -> None:
        server, crowd, honest = (network.host(name) for name in ("server", "crowd", "honest"))
        messenger = Messenger(
            server.transport,
            lambda peer, message: got.append(peer),
            silence=2.0,
            admits=lambda peer: True,
            refused=lambda peer, reason, fault: None,
            limit=4096,
        )
        await messenger.start()

        async def fill(transport: SimTransport) -> None:
            for _ in range(50):
                await transport.open(server.peer_id, PROTOCOL, timeout=5)
                await asyncio.sleep(0.2)

        async def speak(transport: SimTransport) -> None:
            stream = await transport.open(server.peer_id, PROTOCOL, timeout=5)
            await stream.send(encode(Ping(b"r" * 32)))
            await asyncio.sleep(1)

        await crowd.run(fill)
        assert server.transport._quota._held[crowd.peer_id] <= SPOKEN
        await honest.run(speak)

    network.run(main())
    assert got == [PeerId("sim-honest")]


def test_a_network_that_is_down_here_makes_no_peer_unreachable_and_loses_no_message() -> None:
    """Whoever cannot be reached comes last in the order of candidates; that must not be everybody, because of an own
    p2p daemon that restarts. Nor does the silence of that time count."""
    network = SimNetwork(seed=1)
    got: list[tuple[PeerId, Control]] = []

    async def main() -> None:
        def messenger(transport: SimTransport) -> Messenger:
            return Messenger(
                transport,
                lambda peer, message: got.append((peer, message)),
                silence=2.0,
                admits=lambda peer: True,
                refused=lambda peer, reason, fault: None,
                limit=4096,
            )

        other, mine = network.host("other"), network.host("mine")
        await messenger(other.transport).start()
        opening = mine.transport.open

        async def down(*_: Any, **__: Any) -> Stream:
            raise NetworkDown("the own p2p daemon is restarting")

        async def program(transport: SimTransport) -> None:
            sender = messenger(transport)
            override(mine.transport, "open", down)
            sender.post(other.peer_id, Ping(b"r" * 32))
            await asyncio.sleep(5)
            assert not sender.failing(other.peer_id)
            assert sender.silent_for(other.peer_id, 0.0) < 1.0
            override(mine.transport, "open", opening)
            await asyncio.sleep(2)
            assert not sender.failing(other.peer_id)
            await sender.close()

        await mine.run(program)

    network.run(main())
    assert got == [(PeerId("sim-mine"), Ping(b"r" * 32))]
