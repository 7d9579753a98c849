"""What others send and tell ends no part of the transport or the DHT. The daemon is a stand-in: real ones are in
tests/real."""

import asyncio
import errno
import gc
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.protocol.base.errors import PeerUnreachable
from atoll.protocol.libp2p.daemon import supervisor
from atoll.protocol.libp2p.daemon.hivemind_import import DHTID, P2PDaemonError, dht_pb2
from atoll.protocol.libp2p.daemon.p2pd import multiaddr_bytes
from atoll.protocol.libp2p.dht import node as hivemind_dht
from atoll.protocol.libp2p.dht.node import HivemindDht
from atoll.protocol.libp2p.peers import discovery, liveness
from atoll.protocol.libp2p.streams.pipes import Pipe
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.wire.identity import peer_id_of
from atoll.protocol.wire.transport import PeerId

OWN = peer_id_of(bytes(32))
PEER = peer_id_of(bytes([1] * 32))
RUN = bytes(range(32))
ODD = "/dns4/_x/tcp/5"
"""What the p2p daemon's address codec refuses."""


def transport() -> HivemindTransport:
    """One whose daemon was never started."""
    folder: Any = SimpleNamespace(remove=lambda: None)
    return HivemindTransport(
        peer_id=OWN,
        identity_path=Path("identity"),
        folder=folder,
        run_id=RUN,
        seeds=[],
        validator=lambda *_: True,
        keys=["peers/0"],
        listen=None,
        announce=None,
        client_mode=False,
        seed=None,
        threads=1,
        relays=None,
        relay_service=False,
    )


class Dials:
    """A daemon that knows nobody, and dies when told."""

    def __init__(self) -> None:
        self.dead = asyncio.Event()
        self.addresses: list[str] = []

    async def connect(self, peer: PeerId, addresses: list[str], timeout: float) -> None:
        for address in addresses:
            multiaddr_bytes(address)
        raise PeerUnreachable(f"{peer}: refused")

    async def peers(self) -> list[PeerId]:
        return []

    async def wait(self) -> int:
        await self.dead.wait()
        return 9

    async def stop(self, grace: float) -> None:
        pass

    def last_words(self) -> str:
        return "nothing"


def test_an_address_that_cannot_be_dialled_makes_its_peer_unreachable() -> None:
    """Whatever let it in: records of others are full of what this version may not know."""

    async def run() -> None:
        one = transport()
        daemon: Any = Dials()
        one._supervisor.daemon = daemon
        one._supervisor.up.set()
        one._book.heard(PEER, [ODD], one.now())
        with pytest.raises(PeerUnreachable, match="_x"):
            await one.open(PEER, "dialback/1", timeout=1.0)
        assert await one._discovery._greet_known(PEER) is False
        item = discovery.BootstrapPeer(PEER, [ODD])
        assert "_x" in str(await one._discovery._greet(item))
        await one.close()

    asyncio.run(run())


def test_a_ping_answered_with_what_is_no_node_id_is_one_in_vain() -> None:
    async def run() -> None:
        dht = HivemindDht(RUN, OWN, keys=["peers/0"], validator=lambda *_: True, client=True)
        updates: list[Any] = []

        async def rpc_ping(request: Any, timeout: float) -> dht_pb2.PingResponse:
            return dht_pb2.PingResponse(peer=dht_pb2.NodeInfo(node_id=b"\xff" * 21))

        async def update(node_id: Any, who: Any, responded: bool = True) -> None:
            updates.append((node_id, responded))

        table = SimpleNamespace(get=lambda peer_id: None, peer_id_to_uid={})
        protocol = SimpleNamespace(
            node_info=dht_pb2.NodeInfo(),
            get_stub=lambda who: SimpleNamespace(rpc_ping=rpc_ping),
            update_routing_table=update,
            routing_table=table,
        )
        dht._node = SimpleNamespace(protocol=protocol)
        assert await dht.ping(PEER) is not None
        assert updates == [(None, False)]

    asyncio.run(run())


def test_two_calls_with_one_id_are_no_defect() -> None:
    """Whoever calls chooses the id: strangers could fill a terminal with tracebacks."""
    defects: list[dict[str, Any]] = []

    async def run() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: defects.append(context))
        handled = hivemind_dht._Handled()

        async def answer() -> None:  # as hivemind's do at their end
            handled.pop("id")

        for _ in range(3):
            handled["id"] = asyncio.create_task(answer())
        await asyncio.sleep(0.01)
        assert not handled
        gc.collect()

    asyncio.run(run())
    assert defects == []


class Control:
    """hivemind's connection to its daemon, with what the daemon was told of."""

    def __init__(self) -> None:
        self.unary_handlers: dict[str, Any] = {}
        self.at_daemon: set[str] = set()
        self.fails_after = 99
        """Requests that the daemon answers still."""
        self.hangs = False
        self.asked = asyncio.Event()

    async def _request(self) -> None:
        self.asked.set()
        if self.hangs:
            await asyncio.Event().wait()
        self.fails_after -= 1
        if self.fails_after < 0:
            raise OSError("planted")

    async def add(self, name: str, *_: Any, **__: Any) -> None:
        if name in self.unary_handlers:
            raise P2PDaemonError(f"{name} already registered")
        self.unary_handlers[name] = True
        await self._request()
        self.at_daemon.add(name)

    async def remove_unary_handler(self, name: str) -> None:
        await self._request()
        if name not in self.at_daemon:
            raise P2PDaemonError(f"{name} is not registered")
        self.at_daemon.remove(name)
        del self.unary_handlers[name]


async def node_on(control: Control, dht: HivemindDht) -> Any:
    """A node of the DHT with the real procedures, attached as attach() does."""
    p2p: Any = SimpleNamespace(
        _client=SimpleNamespace(control=control),
        add_protobuf_handler=control.add,
        remove_protobuf_handler=lambda name, **_: control.remove_unary_handler(name),
    )

    async def find_nearest_nodes(ids: list[Any]) -> None:
        pass

    node_id = DHTID.generate(source=b"node")
    protocol = await dht._make_protocol(p2p, node_id)
    dht._node = SimpleNamespace(
        protocol=protocol,
        node_id=node_id,
        is_alive=True,
        find_nearest_nodes=find_nearest_nodes,
        blacklist=SimpleNamespace(ban_counter=()),
    )
    return dht._node


@pytest.mark.parametrize("answered", [0, 1, 2])
def test_a_change_of_part_that_failed_is_tried_again(answered: int) -> None:
    """By the next exploration, with the daemon alive, wherever the try before it ended."""

    async def run() -> None:
        control, dht = Control(), HivemindDht(RUN, OWN, keys=["peers/0"], validator=lambda *_: True, client=True)
        node = await node_on(control, dht)
        for serve in (True, False):
            control.fails_after = answered
            await dht.serve_others(serve)
            assert node.protocol.client_mode is serve, "it failed"
            control.fails_after = 99
            await dht.explore()
            assert node.protocol.client_mode is not serve
            assert len(control.at_daemon) == len(control.unary_handlers) == (3 if serve else 0)
        # A wish that is taken back leaves nothing of what was begun for it.
        control.fails_after = answered
        await dht.serve_others(True)
        control.fails_after = 99
        await dht.serve_others(False)
        assert not control.at_daemon | control.unary_handlers.keys()

    asyncio.run(run())


def test_a_change_of_part_that_hangs_ends_with_its_daemon() -> None:
    """Else the next daemon, which has 15 s to start, would wait for it."""

    async def run() -> None:
        dht = HivemindDht(RUN, OWN, keys=["peers/0"], validator=lambda *_: True, client=False)
        control = Control()
        await node_on(control, dht)
        control.hangs = True
        control.asked.clear()
        turning = asyncio.create_task(dht.serve_others(False))
        async with asyncio.timeout(2):
            await control.asked.wait()
            dht.detach()
            node = await node_on(Control(), dht)
            await dht.serve_others(True)
            await turning
        assert node.protocol.client_mode is False

    asyncio.run(run())


def test_a_daemon_that_dies_while_friends_are_greeted_is_started_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Greetings take up to 20 s each, and whatever becomes of them, the daemon's death must be seen."""

    async def run() -> None:
        one = transport()
        daemons = [Dials() for _ in range(3)]
        started = asyncio.Queue[Any]()

        async def start() -> None:
            one._supervisor.daemon = started_now = daemons.pop(0)  # type: ignore[assignment]
            one._supervisor.up.set()
            started.put_nowait(started_now)

        async def drop(*_: Any) -> None:
            pass

        async def greet() -> None:
            await asyncio.Event().wait()

        for name, double in {"start": start, "_drop": drop}.items():
            monkeypatch.setattr(one._supervisor, name, double)
        monkeypatch.setattr(one._discovery, "ping_recent", greet)
        await start()
        one._spawn(one._supervisor.restart_on_exit(), "supervise")
        try:
            async with asyncio.timeout(2):
                for _ in range(2):
                    (await started.get()).dead.set()
                await started.get()
            assert {task.get_name() for task in one._tasks} >= {"atoll transport: ping recent peers"}
        finally:
            await one.close()
        assert not one._tasks, "what it greets ends with it"

    asyncio.run(run())


def test_a_daemon_that_dies_as_soon_as_it_is_up_leaves_the_next_one_watched() -> None:
    """Who waits for a daemon may run only after its death; else nobody would notice any more when one hangs."""

    async def run() -> None:
        one, asked = transport(), asyncio.Event()

        class Answers(Dials):
            async def identify(self, timeout: float) -> None:
                asked.set()

        daemon: Any = Answers()
        one._spawn(one._supervisor.monitor(), "look after")
        await asyncio.sleep(0)
        one._supervisor.daemon = daemon
        one._supervisor.up.set()
        one._supervisor.daemon = None
        one._supervisor.up.clear()
        for _ in range(3):
            await asyncio.sleep(0)
        one._supervisor.daemon = daemon
        one._supervisor.up.set()
        try:
            async with asyncio.timeout(2):
                await asked.wait()
        finally:
            await one.close()

    asyncio.run(run())


def test_what_this_machine_lacks_for_a_moment_does_not_end_the_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a descriptor for its port a daemon cannot be started; later there is one."""
    monkeypatch.setattr(supervisor, "_RESTART_DELAYS", (0.0,))

    async def run() -> None:
        one, daemons, back = transport(), [Dials(), Dials()], asyncio.Event()
        failures = [OSError(errno.EMFILE, "too many open files")]

        async def start() -> None:
            if failures:
                raise failures.pop()
            one._supervisor.daemon = daemons[1]  # type: ignore[assignment]
            back.set()

        async def nothing(*_: Any) -> None:
            pass

        for name, double in {"start": start, "_drop": nothing}.items():
            monkeypatch.setattr(one._supervisor, name, double)
        monkeypatch.setattr(one._discovery, "ping_recent", nothing)
        one._supervisor.daemon = daemons[0]  # type: ignore[assignment]
        one._spawn(one._supervisor.restart_on_exit(), "supervise")
        daemons[0].dead.set()
        try:
            async with asyncio.timeout(2):
                await back.wait()
        finally:
            await one.close()

    asyncio.run(run())


def test_as_many_files_may_be_open_as_the_system_allows() -> None:
    script = (
        "import resource\nfrom atoll.protocol.base.process_limits import ENOUGH, allow_descriptors\n"
        "hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]\nresource.setrlimit(resource.RLIMIT_NOFILE, (64, hard))\n"
        "allow_descriptors()\nprint(resource.getrlimit(resource.RLIMIT_NOFILE)[0] == min(hard, ENOUGH))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == "True\n"


class Quiet(Dials):
    """One that is connected to a peer, and opens streams to it that lead nowhere."""

    def __init__(self) -> None:
        super().__init__()
        self.opened: list[str] = []
        self.far: list[socket.socket] = []
        self.ended = asyncio.Event()

    async def peers(self) -> list[PeerId]:
        return [PEER]

    async def open(self, peer: PeerId, protocol: str, timeout: float) -> Pipe:
        self.opened.append(protocol)
        near, far = socket.socketpair()
        near.setblocking(False)
        self.far.append(far)
        return Pipe(near)

    async def disconnect(self, peer: PeerId) -> None:
        self.ended.set()


def test_a_connection_that_leads_nowhere_is_ended_by_who_opens_a_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a change of address of the router, for one: libp2p itself needs 40 s to see it."""
    monkeypatch.setattr(liveness, "_PONG_TIMEOUT", 0.05)

    async def run() -> None:
        one, daemon = transport(), Quiet()
        one._supervisor.daemon = daemon  # type: ignore[assignment]
        one._supervisor.up.set()
        stream = await one.open(PEER, "echo", timeout=5)
        async with asyncio.timeout(5):
            await daemon.ended.wait()
        assert len(daemon.opened) == 2
        await asyncio.gather(*one._tasks)
        await asyncio.sleep(0)  # gather returns before the callbacks of a finished task have run.
        stream.bytes_received, stream.last_heard = 1, one.now()  # it has spoken
        other = await one.open(PEER, "echo", timeout=5)
        assert not one._tasks
        for end in (stream.abort, other.abort, *(far.close for far in daemon.far)):
            end()

    asyncio.run(run())
