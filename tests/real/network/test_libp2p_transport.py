"""The libp2p transport with real daemons on 127.0.0.1."""

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from atoll.protocol.base.errors import (
    AddressError,
    Fault,
    FrameTooLarge,
    NetworkDown,
    NetworkError,
    PeerUnreachable,
    ResourceError,
    StreamClosed,
)
from atoll.protocol.chains.transports import ScopedTransport
from atoll.protocol.libp2p.daemon import supervisor
from atoll.protocol.libp2p.daemon.p2pd import Daemon, Silence
from atoll.protocol.libp2p.daemon.ports import reserve
from atoll.protocol.libp2p.dht.messages import MAX_VALUE
from atoll.protocol.libp2p.dht.node import _Handled
from atoll.protocol.libp2p.peers import address_book as acquaintances
from atoll.protocol.libp2p.peers import discovery
from atoll.protocol.libp2p.peers.diagnosis import Cause
from atoll.protocol.libp2p.peers.run_handshake import STREAMS, WHICH, Serves
from atoll.protocol.libp2p.streams import frames
from atoll.protocol.libp2p.transport import KEPT_RETIRED, HivemindTransport
from atoll.protocol.membership import bandwidth_probe as probe
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.membership.bandwidth_probe import Prober
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.transport import PeerId, Stream

from ...stopping import stop
from ...support.slowness import is_within, scaled
from ...unit.protocol.libp2p.silent_port import hole
from .transports import KEYS, RUN, echo, echoes, full, make, until

pytestmark = [pytest.mark.slow, pytest.mark.real]


async def send_for_ever(stream: Stream) -> None:
    while True:
        await stream.send(bytes(4 << 20))


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def folders() -> set[Path]:
    return set(Path(tempfile.gettempdir()).iterdir())


def test_the_protocols_of_old_phases_are_removed(tmp_path: Path) -> None:
    async def main() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server])
        try:
            before = len(server._handlers)
            replaced = ScopedTransport(server, "kept/")
            await replaced.serve("echo/1", echo)
            await ScopedTransport(server, "kept/").serve("echo/1", echo)
            await replaced.close()
            for number in range(KEPT_RETIRED + 10):
                phase = ScopedTransport(server, f"phase/{number}/")
                await ScopedTransport(phase, "stage/").serve("echo/1", echo)
                await phase.close()
            await ScopedTransport(server, "phase/1/stage/").serve("echo/1", echo)
            assert len(server._handlers) == before + KEPT_RETIRED + 2
            await until(partial(echoes, client, server, "kept/echo/1"), 10)
            assert await echoes(client, server, "phase/1/stage/echo/1")
            with pytest.raises(PeerUnreachable):
                await client.open(server.peer_id, "phase/0/stage/echo/1", timeout=3)
        finally:
            await asyncio.gather(client.close(), server.close())

    asyncio.run(main())


def test_frames_of_any_size_travel_in_both_directions(tmp_path: Path) -> None:
    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client")
        try:
            await server.serve("echo", echo)
            client.learn(server.peer_id, server.addresses())
            stream = await client.open(server.peer_id, "echo", timeout=scaled(5))
            assert stream.peer == server.peer_id
            sizes = (0, 1, 65535, 65536, 65537, 5 << 20)
            frames = [os.urandom(size) for size in sizes]

            async def send() -> None:
                memory = bytearray(max(sizes))
                for frame in frames:
                    memory[: len(frame)] = frame
                    await stream.send(memoryview(memory)[: len(frame)])
                    memory[:] = bytes(len(memory))  # what was sent is the sender's again
                await stream.send(bytearray(frames[2]))
                await stream.send(memoryview(frames[3])[1:])

            sending = asyncio.create_task(send())
            for frame in [*frames, frames[2], frames[3][1:]]:
                assert await stream.receive(8 << 20) == frame
            await sending
            total = sum(sizes) + sizes[2] + sizes[3] - 1
            assert (stream.bytes_sent, stream.bytes_received) == (total, total)
            assert client.bytes_sent == client.bytes_received == server.bytes_sent == total
            assert client.now() - stream.last_heard < 5

            # a reading that is given up loses nothing
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(stream.receive(), 0.05)
            await stream.send(b"after")
            assert await stream.receive() == b"after"
            await stream.close()
            await stream.close()
            with pytest.raises(StreamClosed):
                await stream.send(b"x")
            with pytest.raises(StreamClosed):
                await stream.receive()
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


@pytest.mark.parametrize("both", [True, False])
def test_one_peer_yields_when_two_dial_each_other_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, both: bool
) -> None:
    """Over links with a delay two dials that cross fail, again and again; so one side waits for the other's, and
    dials after a while if none comes."""
    monkeypatch.setattr(supervisor, "is_loopback", lambda address: False)  # loopback hides the delay, not the rule
    apart: dict[PeerId, bool] = {}
    original = Daemon.connect

    async def connect(self: Daemon, peer: PeerId, addresses: list[str], timeout: float) -> None:
        apart[self.peer_id] = peer not in await self.peers()
        await original(self, peer, addresses, timeout)

    monkeypatch.setattr(Daemon, "connect", connect)

    async def run() -> None:
        small, large = sorted([await make(tmp_path, "one"), await make(tmp_path, "two")], key=lambda t: t.peer_id)
        try:
            for transport, other in ((small, large), (large, small)):
                await transport.serve("echo", echo)
                transport.learn(other.peer_id, other.addresses())
            dials = [large.open(small.peer_id, "echo", timeout=scaled(5))]
            if both:
                dials.append(small.open(large.peer_id, "echo", timeout=scaled(5)))
            await asyncio.gather(*dials)
            assert apart == ({small.peer_id: True, large.peer_id: False} if both else {large.peer_id: True})
        finally:
            for transport in (small, large):
                await transport.close()

    asyncio.run(run())


def test_the_transport_enforces_limits_and_handles_closing_and_handler_errors(tmp_path: Path) -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        defects: list[dict[str, Any]] = []
        loop.set_exception_handler(lambda _, context: defects.append(context))
        caught: asyncio.Queue[BaseException | bytes] = asyncio.Queue()
        ends: asyncio.Queue[int] = asyncio.Queue()
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)

        async def limited(stream: Stream) -> None:
            try:
                await caught.put(await stream.receive(1000))
                await stream.receive(1000)
            except FrameTooLarge as error:
                await caught.put(error)
                with pytest.raises(StreamClosed):
                    await stream.receive()
                await stream.send(b"it can still be told")
                raise

        async def slow(stream: Stream) -> None:
            """Reads late, while it has sent what nobody reads."""
            await stream.send(bytes(1 << 16))
            await asyncio.sleep(0.5)
            count = 0
            try:
                while True:
                    count += len(await stream.receive())
            except StreamClosed:
                await ends.put(count)

        async def faulty(stream: Stream) -> None:
            raise RuntimeError("a defect")

        try:
            for name, handler in (("limited", limited), ("slow", slow), ("faulty", faulty)):
                await server.serve(name, handler)
            stream = await client.open(server.peer_id, "limited", timeout=scaled(5))
            await stream.send(bytes(1000))
            await stream.send(bytes(1001))
            assert await caught.get() == bytes(1000)
            error = await caught.get()
            assert isinstance(error, FrameTooLarge)
            assert error.peer == client.peer_id
            assert await stream.receive() == b"it can still be told"
            await stream.close()

            stream = await client.open(server.peer_id, "slow", timeout=scaled(5))
            for _ in range(8):
                await stream.send(bytes(1 << 20))
            began = loop.time()
            await stream.close()  # with unread data in it
            assert is_within(loop.time() - began, 0.5)
            assert await asyncio.wait_for(ends.get(), scaled(10)) == 8 << 20

            assert not defects
            stream = await client.open(server.peer_id, "faulty", timeout=scaled(5))
            with pytest.raises(StreamClosed):
                await stream.receive()
            await until(lambda: bool(defects), 5)
            assert "a defect" in repr(defects[0]["exception"])
            await stream.close()

            # a reader that is told of the end elsewhere
            stream = await client.open(server.peer_id, "limited", timeout=scaled(5))
            reading = asyncio.create_task(stream.receive())
            await asyncio.sleep(0.1)
            await stream.close()
            with pytest.raises(StreamClosed):
                await asyncio.wait_for(reading, 1)
            assert await client.offload(lambda a, b: a + b, 1, b=2) == 3
            gate = threading.Event()
            held = [asyncio.ensure_future(client.offload(gate.wait, 60)) for _ in range(3)]
            await asyncio.sleep(0)
            client.use_threads(1)
            assert await client.offload(len, "another pool") == 12
            writing = threading.Event()
            held.append(asyncio.ensure_future(client.offload_writing(writing.wait, 60)))
            assert await client.offload(len, "while a disk is slow") == 20
            writing.set()
            gate.set()
            assert await asyncio.gather(*held) == [True] * 4, "what the last pool had begun or was given is done"
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


@pytest.mark.long
def test_closing_a_stream_never_truncates_sent_data(tmp_path: Path) -> None:
    """The daemon may reset a stream whose handler has returned. Without a last word one stream in some hundred lost its
    end where processes wait for processors, so many are tried, beside others that take them."""
    size, rounds = 1 << 20, 40
    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(2 * (os.cpu_count() or 1))]

    async def run() -> None:
        peers = [await make(tmp_path, f"peer {index}") for index in range(4)]

        async def answer(stream: Stream) -> None:
            await asyncio.gather(put(stream), take(stream))

        async def put(stream: Stream) -> None:
            for _ in range(4):
                await stream.send(bytes(size // 4))

        async def take(stream: Stream) -> None:
            for _ in range(4):
                assert len(await stream.receive()) == size // 4

        async def call(peer: HivemindTransport, other: HivemindTransport) -> None:
            stream = await peer.open(other.peer_id, "answer", timeout=scaled(10))
            await asyncio.gather(put(stream), take(stream))
            await stream.close()

        try:
            for peer in peers:
                await peer.serve("answer", answer)
                for other in peers:
                    peer.learn(other.peer_id, other.addresses())
            pairs = [(peer, other) for peer in peers for other in peers if peer is not other]
            for peer, other in pairs:
                await call(peer, other)
            for _ in range(rounds):
                await asyncio.wait_for(asyncio.gather(*(call(*pair) for pair in pairs)), scaled(60))
            await until(lambda: not any(peer._streams for peer in peers), 5)  # nobody lingers
        finally:
            await asyncio.gather(*(peer.close() for peer in peers))

    try:
        asyncio.run(run())
    finally:
        for process in busy:
            process.kill()
            process.wait()


def test_a_closed_stream_drains_until_the_other_side_closes_or_times_out(tmp_path: Path) -> None:
    """Both close at once, one in the middle of a long frame of the other's; and one that never closes does not hold the
    other for longer than it says."""

    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client")
        arrived: asyncio.Queue[bytes] = asyncio.Queue()
        hold = asyncio.Event()

        async def meet(stream: Stream) -> None:
            await stream.send(b"first")
            sending = asyncio.create_task(stream.send(bytes(8 << 20)))
            arrived.put_nowait(await stream.receive())
            arrived.put_nowait(await stream.receive())
            with pytest.raises(StreamClosed, match="ended"):
                await stream.receive()
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)

        async def deaf(stream: Stream) -> None:
            await stream.send(b"here")
            await hold.wait()

        try:
            await server.serve("meet", meet)
            await server.serve("deaf", deaf)
            client.learn(server.peer_id, server.addresses())
            stream = await client.open(server.peer_id, "meet", timeout=scaled(5))
            await stream.send(b"a")
            assert await stream.receive() == b"first"
            await stream.send(b"b" * 100_000)
            await stream.close()
            assert [await asyncio.wait_for(arrived.get(), scaled(5)) for _ in "ab"] == [b"a", b"b" * 100_000]
            await until(lambda: not server._streams and not client._streams, 5)

            stream = await client.open(server.peer_id, "deaf", timeout=scaled(5))
            await stream.send(b"a")
            assert await stream.receive() == b"here"
            began = asyncio.get_running_loop().time()
            await stream.close()
            assert is_within(asyncio.get_running_loop().time() - began, 0.5), "closing never waits"
            await until(lambda: not client._streams, 2 * frames.LINGER)
            hold.set()
            await until(lambda: not server._streams, 5)
        finally:
            hold.set()
            await client.close()
            await server.close()

    asyncio.run(run())


PEER = """
import asyncio, json, sys
from pathlib import Path
from atoll.protocol.libp2p.daemon import supervisor
from atoll.protocol.libp2p.transport import HivemindTransport

async def echo(stream):
    while True:
        await stream.send(await stream.receive(8 << 20))

async def main():
    transport = await HivemindTransport.create(
        identity_path=Path(sys.argv[1]), run_id=bytes(range(32)), keys=["peers/0", "peers/1"], seeds=[],
        validator=lambda key, peer, value, expires: True,
    )
    await transport.serve("echo", echo)
    print(json.dumps([transport.peer_id, transport.addresses(), transport.daemon_pid]), flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


@contextmanager
def peer_process(identity: Path, first: str = "") -> Iterator[tuple[subprocess.Popen[str], PeerId, list[str], int]]:
    """first: a statement to begin with."""
    script = PEER.replace("async def main", f"{first}\n\nasync def main")
    process = subprocess.Popen([sys.executable, "-c", script, str(identity)], stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        peer, addresses, pid = json.loads(process.stdout.readline())
        yield process, PeerId(peer), addresses, pid
    finally:
        process.kill()
        process.wait()
        if process.stdout is not None:
            process.stdout.close()


def test_streams_time_out_on_a_frozen_peer_and_close_when_it_dies(tmp_path: Path) -> None:
    async def run() -> None:
        client = await make(tmp_path, "client")
        try:
            with peer_process(tmp_path / "peer") as (process, peer, addresses, daemon):
                client.learn(peer, addresses)
                stuck = await client.open(peer, "echo", timeout=scaled(5))
                stream = await client.open(peer, "echo", timeout=scaled(5))
                await stream.send(b"x")
                assert await stream.receive() == b"x"
                stop(process.pid, daemon)
                heard = stuck.last_heard
                with pytest.raises(TimeoutError):  # back-pressure: it is not all taken into memory
                    await asyncio.wait_for(send_for_ever(stuck), 1.0)
                assert stuck.bytes_sent < 64 << 20
                assert stuck.last_heard == heard
                began = time.monotonic()
                await stuck.close()
                assert is_within(time.monotonic() - began, 0.5)
                began = time.monotonic()
                try:  # either is right: its kernel may have taken the request
                    await (await client.open(peer, "echo", timeout=1)).close()
                except PeerUnreachable as error:
                    assert "no answer within 1 s" in str(error)  # noqa: PT017
                assert is_within(time.monotonic() - began, 3)
                process.kill()
                os.kill(daemon, signal.SIGKILL)
                with pytest.raises(StreamClosed):
                    await asyncio.wait_for(stream.receive(), scaled(5))
                with pytest.raises(PeerUnreachable, match=r"refused|not tried again yet|no answer|was cut"):
                    await client.open(peer, "echo", timeout=3)
        finally:
            began = time.monotonic()
            await client.close()
            assert is_within(time.monotonic() - began, 5)

    asyncio.run(run())


def test_a_killed_daemon_is_restarted_and_streams_and_dht_work_again(tmp_path: Path) -> None:
    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)
        try:
            await server.serve("echo", echo)
            before = server.addresses(), server.daemon_pid
            assert before[1] is not None
            stream = await client.open(server.peer_id, "echo", timeout=scaled(5))
            await stream.send(b"x")
            assert await stream.receive() == b"x"
            assert await server.dht.publish("peers/0", server.peer_id.encode(), 60)
            began = time.monotonic()
            os.kill(before[1], signal.SIGKILL)
            with pytest.raises(StreamClosed):
                await asyncio.wait_for(stream.receive(), scaled(5))
            await until(lambda: server.daemon_pid not in (None, before[1]), 10)
            assert is_within(time.monotonic() - began, 8)
            assert server.addresses() == before[0]

            works = partial(echoes, client, server, "echo")
            await until(works, 20)

            async def found() -> bool:
                return server.peer_id in await client.dht.read("peers/0")

            await until(found, 20)
            # and the other side's
            assert client.daemon_pid is not None
            os.kill(client.daemon_pid, signal.SIGKILL)
            await until(works, 20)
            await until(found, 20)
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


def test_streams_of_a_dead_daemon_do_not_pass_for_a_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The seed had spoken lately, on a stream that nobody had closed yet; so it was left alone, for 10 s or more,
    by a new daemon that had no connection to it."""
    monkeypatch.setattr(discovery, "SEED_EVERY", 600.0)
    monkeypatch.setattr(discovery, "_EXPLORE_AT", (600.0,))

    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)
        try:
            await server.serve("echo", echo)
            stream = await client.open(server.peer_id, "echo", timeout=scaled(5))
            await stream.send(b"x")
            assert await stream.receive() == b"x"
            before = client.daemon_pid
            assert before is not None
            os.kill(before, signal.SIGKILL)
            await until(lambda: client.daemon_pid not in (None, before), 10)
            await until(partial(echoes, client, server, "echo"), 20)
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


@pytest.mark.long
def test_a_bootstrap_peer_that_moved_is_contacted_at_its_new_address(tmp_path: Path) -> None:
    """Whoever had been offline while all others got new addresses was alone until it was started again."""

    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)
        try:
            (seed,), before = client._discovery.seeds, server.addresses()
            await server.close()
            await until(lambda: seed.reason is not None, 20)
            server = await make(tmp_path, "server")
            assert server.addresses() != before
            client.learn(server.peer_id, server.addresses())
            seed.wake.set()
            await until(lambda: seed.reason is None, 20)
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


def test_a_bootstrap_peer_stays_connected_when_it_becomes_a_dht_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It no longer answers as a node of the DHT, and was cut off at each greeting, and said to serve another run."""

    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)
        greeted = 0
        ask = client._discovery._ask_dht

        async def asked(peer: PeerId) -> str | None:
            nonlocal greeted
            answer = await ask(peer)
            greeted += answer is not None
            return answer

        try:
            await server.serve("echo", echo)
            await until(lambda: client.seed_status() == {server.peer_id: "reached"}, 10)
            stream = await client.open(server.peer_id, "echo", timeout=scaled(5))
            monkeypatch.setattr(client._discovery, "_ask_dht", asked)
            await server.serve_dht(False)
            monkeypatch.setattr(discovery, "SEED_EVERY", 0.1)
            client._discovery.seeds[0].wake.set()
            await until(lambda: greeted > 2, 20)
            await stream.send(b"x")
            assert await stream.receive() == b"x"
            assert client.seed_status() == {server.peer_id: "reached"}
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


def test_a_late_dht_answer_does_not_close_an_active_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It came late behind the bytes of a round, on a slow link, and the round's streams were cut again and again."""

    async def run() -> None:
        server = await make(tmp_path, "server")
        await server.serve("echo", echo)
        client = await make(tmp_path, "client", [server], require_seed=True)
        try:
            (seed,), ping, late = client._discovery.seeds, client._dht.ping, [0]
            await until(lambda: seed.reason is None, 10)
            stream = await client.open(server.peer_id, "echo", timeout=scaled(5))

            async def once_late(peer: PeerId) -> str | None:
                late[0] += 1
                return "no answer" if late[0] == 1 else await ping(peer)

            monkeypatch.setattr(client._dht, "ping", once_late)

            async def greeted_late() -> None:
                await stream.send(b"y")
                assert await stream.receive() == b"y"
                late[0] = 0
                seed.wake.set()
                await until(lambda: late[0] > 0, 10)
                await asyncio.sleep(0)

            await greeted_late()
            await stream.send(b"z")
            assert await stream.receive() == b"z"
            monkeypatch.setattr(
                "atoll.protocol.libp2p.peers.liveness.SEED_EVERY", 0.0
            )  # as if nothing had come for long
            await greeted_late()
            with pytest.raises(StreamClosed):
                await stream.receive()
            await until(lambda: seed.reason is None, 10)
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


@pytest.mark.parametrize("when", ["registering", "attaching"])
def test_a_handler_added_during_a_daemon_restart_is_registered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)
        try:
            for name in ("first", "second"):
                await server.serve(name, echo)
            target, method = (Daemon, "register") if when == "registering" else (server._dht, "attach")
            original = getattr(target, method)

            async def meanwhile(*arguments: object) -> None:
                await original(*arguments)
                await server.serve("late", echo)

            monkeypatch.setattr(target, method, meanwhile)
            before = server.daemon_pid
            assert before is not None
            os.kill(before, signal.SIGKILL)
            await until(lambda: server.daemon_pid not in (None, before), 10)
            monkeypatch.undo()
            for name in ("first", "second", "late"):
                await until(partial(echoes, client, server, name), 10)
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


def test_a_daemon_that_dies_while_it_starts_is_not_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        server = await make(tmp_path, "server")
        original, killed = server._dht.attach, list[int]()

        async def attach(p2p: Any) -> None:
            if not killed:
                (pid,) = [int(name) for name in os.listdir("/proc") if name.isdigit() and is_child(int(name))]
                killed.append(pid)
                os.kill(pid, signal.SIGKILL)
                await asyncio.sleep(60)  # as one waits for an answer
            await original(p2p)

        monkeypatch.setattr(server._dht, "attach", attach)
        try:
            assert server.daemon_pid is not None
            began = time.monotonic()
            os.kill(server.daemon_pid, signal.SIGKILL)
            await until(lambda: bool(killed) and server.daemon_pid not in (None, *killed), 10)
            print(f"back after {time.monotonic() - began:.1f} s")
        finally:
            await server.close()

    asyncio.run(run())


def is_child(pid: int) -> bool:
    """Whether a p2p daemon of this process lives under that number."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    name, rest = fields.rsplit(")", 1)
    return "p2pd" in name and int(rest.split()[1]) == os.getpid() and rest.split()[0] != "Z"


def test_cancelled_handler_tasks_are_forgotten() -> None:
    async def run() -> None:
        tasks = _Handled()
        for call in range(3):
            tasks[call] = asyncio.ensure_future(asyncio.sleep(60))
        tasks[0].cancel()
        tasks.pop(1).cancel()
        await asyncio.sleep(0.01)
        assert list(tasks) == [2]
        tasks[2].cancel()

    asyncio.run(run())


@pytest.mark.usefixtures("temporary")
@pytest.mark.parametrize("gone", ["", "lock"])
def test_the_daemon_restarts_after_its_socket_folder_is_deleted(tmp_path: Path, gone: str) -> None:
    """What cleans /tmp takes what has long lain unread; a folder without its lock is swept by the next who starts."""

    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)
        try:
            await server.serve("echo", echo)
            before, folder = server.daemon_pid, server._supervisor.folder.path
            assert before is not None
            if gone:
                (folder / gone).unlink()
            else:
                shutil.rmtree(folder)
                server._supervisor.options.identity.unlink()
            os.kill(before, signal.SIGKILL)
            await until(lambda: server.daemon_pid not in (None, before), 20)
            assert (server._supervisor.folder.path / "lock").exists()
            assert not (server._supervisor.folder.path / "identity.key").exists()

            async def works() -> bool:
                try:
                    stream = await client.open(server.peer_id, "echo", timeout=scaled(3))
                    await stream.send(b"x")
                    return await stream.receive() == b"x"
                except NetworkDown, PeerUnreachable, StreamClosed:
                    return False

            await until(works, 20)
        finally:
            await client.close()
            await server.close()
        assert not folders()

    asyncio.run(run())


def test_a_daemon_that_hangs_is_ended_and_started_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its process lives, so nothing but its silence tells."""
    assert supervisor._ASK_EVERY + Silence.MOST * supervisor._ASK_TIMEOUT <= 30
    monkeypatch.setattr(supervisor, "_ASK_EVERY", 0.5)
    monkeypatch.setattr(supervisor, "_ASK_TIMEOUT", 1.0)

    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)
        try:
            await server.serve("echo", echo)
            before = server.addresses(), server.daemon_pid
            assert before[1] is not None
            stream = await client.open(server.peer_id, "echo", timeout=scaled(5))
            stop(before[1])
            await until(lambda: server._supervisor.silence.questions > 0, 10)
            with pytest.raises(NetworkDown, match="does not answer"):  # and no peer is blamed
                await server.open(client.peer_id, "echo", timeout=0.5)
            with pytest.raises(StreamClosed):  # by what notices
                await asyncio.wait_for(stream.receive(), scaled(20))
            await until(lambda: server.daemon_pid not in (None, before[1]), 20)
            assert not alive(before[1])
            assert server.addresses() == before[0]

            async def works() -> bool:
                try:
                    again = await client.open(server.peer_id, "echo", timeout=scaled(3))
                    await again.send(b"y")
                    return await again.receive() == b"y"
                except NetworkDown, PeerUnreachable, StreamClosed:
                    return False

            await until(works, 30)
        finally:
            await client.close()
            await server.close()

    asyncio.run(run())


QUESTIONS = """
from atoll.protocol.libp2p.daemon.p2pd import Daemon, Silence
supervisor._ASK_EVERY, supervisor._ASK_TIMEOUT, Silence.MOST = 0.1, {allowed}, 1
notes, ask = open({notes!r}, "a"), Daemon.identify

def note(what):
    notes.write(what)
    notes.flush()

async def identify(self, *arguments):
    note("(")
    late = asyncio.get_running_loop().call_later(0.1, note, "?")
    try:
        await ask(self, *arguments)
    finally:
        late.cancel()
        note(")")

Daemon.identify = identify
"""
"""Notes questions for the daemon: asked "(", open for 0.1 s "?", over ")"."""


@pytest.mark.long
def test_a_peer_that_was_stopped_keeps_its_daemon(tmp_path: Path) -> None:
    """For longer than a daemon may be silent: a question that ran out meanwhile proves nothing."""
    allowed, notes = 10.0, tmp_path / "questions"
    patched = QUESTIONS.format(allowed=allowed, notes=str(notes))

    def noted(what: str) -> int:
        return notes.read_text().count(what)

    def stopped_between_questions(process: subprocess.Popen[str]) -> bool:
        stop(process.pid)
        if noted("(") == noted(")"):
            return True
        process.send_signal(signal.SIGCONT)
        return False

    async def run() -> None:
        client = await make(tmp_path, "client")
        try:
            with peer_process(tmp_path / "peer", patched) as (process, peer, addresses, daemon):
                client.learn(peer, addresses)
                stream = await client.open(peer, "echo", timeout=scaled(5))
                await stream.send(b"x")
                assert await stream.receive() == b"x"
                await until(lambda: stopped_between_questions(process), 20)
                stop(daemon)
                before = noted("?")
                process.send_signal(signal.SIGCONT)
                await until(lambda: noted("?") > before, 20)  # nobody is left to answer this one
                stop(process.pid)
                over = noted(")")
                await asyncio.sleep(allowed + Silence.LATE + 0.5)
                process.send_signal(signal.SIGCONT)
                os.kill(daemon, signal.SIGCONT)
                await until(lambda: noted(")") > over + 1, 30)  # that question, and one that was answered

                async def works() -> bool:
                    try:
                        again = await client.open(peer, "echo", timeout=scaled(3))
                        await again.send(b"y")
                        return await asyncio.wait_for(again.receive(), scaled(5)) == b"y"
                    except PeerUnreachable, StreamClosed, TimeoutError:
                        return False

                await until(works, 30)
                assert alive(daemon)
        finally:
            await client.close()

    asyncio.run(run())


def test_bad_bootstrap_and_listen_addresses_give_specific_errors(tmp_path: Path) -> None:
    async def run() -> None:
        other_run = await make(tmp_path, "other", run_id=bytes(32))
        stranger = load_or_create_identity(tmp_path / "stranger").peer_id
        with reserve(["/ip4/127.0.0.1/tcp/0"]) as free:
            closed = free.addresses[0]
        client = await make(
            tmp_path,
            "client",
            seeds=[
                f"{closed}/p2p/{load_or_create_identity(tmp_path / 'nobody').peer_id}",
                f"{other_run.addresses()[0]}/p2p/{stranger}",
                full(other_run),
            ],
        )
        try:
            with pytest.raises(NetworkError, match="nobody in the run could be reached within 2 s") as caught:
                await client.wait_joined(2)
            text = str(caught.value)
            assert f"{closed}: connection refused" in text
            assert f"another peer id answers: {other_run.peer_id}, not {stranger}" in text
            assert "the peer there serves run 0000000000000000…" in text
            assert not client.neighbours()
            unheard_of = load_or_create_identity(tmp_path / "unheard of").peer_id
            with pytest.raises(PeerUnreachable, match="no address of it is known"):
                await client.open(unheard_of, "echo", timeout=2)
            client.learn(other_run.peer_id, other_run.addresses())
            with pytest.raises(PeerUnreachable, match="does not serve"):
                await client.open(other_run.peer_id, "echo", timeout=2)
            with pytest.raises(ResourceError, match="is taken"):
                await make(tmp_path, "third", listen=other_run.addresses())
            with pytest.raises(AddressError, match="peer's id"):
                await make(tmp_path, "third", seeds=[closed])
        finally:
            await client.close()
            await other_run.close()

    asyncio.run(run())


def test_a_bootstrap_peer_with_another_stream_version_is_reported(tmp_path: Path) -> None:
    """It answers as a node of the DHT: a node took part in that, opened no stream, and was not told why."""

    async def run() -> None:
        seed = await make(tmp_path, "seed")

        async def newer(stream: Stream) -> None:
            await stream.send(encode(Serves(STREAMS + 1, RUN.hex()[:16])))
            await stream.receive(64)

        seed._handlers[WHICH] = newer
        client = await make(tmp_path, "client", [seed], require_seed=False)
        try:
            with pytest.raises(NetworkError, match=f"its streams are of version {STREAMS + 1}, .*update atoll"):
                await client.wait_joined(3)
        finally:
            await client.close()
            await seed.close()

    asyncio.run(run())


@pytest.mark.usefixtures("temporary")
def test_four_peers_find_each_other_and_a_restarted_bootstrap_peer_rejoins(tmp_path: Path) -> None:
    async def run() -> None:
        before = folders()
        seed = await make(tmp_path, "seed")
        address, listen = full(seed), seed.addresses()
        peers = await asyncio.gather(*(make(tmp_path, f"peer{index}", seeds=[address]) for index in range(4)))
        running: list[HivemindTransport] = [seed, *peers]
        pids = [transport.daemon_pid for transport in running]
        try:
            began = time.monotonic()
            await asyncio.gather(*(peer.wait_joined(20) for peer in peers))

            async def publish(transport: HivemindTransport, text: str = "") -> bool:
                return await transport.dht.publish(KEYS[0], transport.peer_id.encode() + text.encode(), 60)

            def sees(reader: HivemindTransport, expected: set[PeerId]) -> Callable[[], Awaitable[bool]]:
                async def check() -> bool:
                    return set(await reader.dht.read(KEYS[0])) == expected

                return check

            assert all(await asyncio.gather(*map(publish, peers)))
            everyone = {peer.peer_id for peer in peers}
            await asyncio.gather(*(until(sees(reader, everyone), 20) for reader in running))
            assert is_within(time.monotonic() - began, 30)

            # What is not valid or too big is not stored, and spoils nothing.
            assert not await peers[0].dht.publish(KEYS[0], b"not its own", 60)
            assert not await peers[0].dht.publish(KEYS[0], peers[0].peer_id.encode() + bytes(MAX_VALUE), 60)
            with pytest.raises(ValueError, match="none of the run's DHT keys"):
                await peers[0].dht.read("elsewhere")
            assert await publish(peers[0], "new")
            await until(
                lambda: _holds(peers[3], peers[0].peer_id, peers[0].peer_id.encode() + b"new"),
                10,
            )

            # All seeds dead: the others go on.
            await seed.close()
            running.remove(seed)
            assert all(await asyncio.gather(*(publish(peer, "alone") for peer in peers)))
            await until(sees(peers[1], everyone), 10)

            # It comes back at its old address; a newcomer that knows it alone sees all.
            seed = await make(tmp_path, "seed", listen=listen)
            newcomer = await make(tmp_path, "newcomer", seeds=[address], require_seed=True, client_mode=True)
            running += [seed, newcomer]
            pids += [seed.daemon_pid, newcomer.daemon_pid]
            assert await publish(newcomer)
            everyone.add(newcomer.peer_id)
            await asyncio.gather(*(until(sees(reader, everyone), 25) for reader in running))
        finally:
            began = time.monotonic()
            await asyncio.gather(*(transport.close() for transport in running))
            assert is_within(time.monotonic() - began, 5)
        assert not [pid for pid in pids if pid is not None and alive(pid)]
        assert folders() <= before

    async def _holds(reader: HivemindTransport, peer: PeerId, value: bytes) -> bool:
        return (await reader.dht.read(KEYS[0])).get(peer) == value

    asyncio.run(run())


def test_a_split_dht_merges_without_a_bootstrap_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The seed is dead for good, the DHT of either half has forgotten the other, and neither is alone."""
    monkeypatch.setattr(discovery, "_MISSED_EVERY", 0.5)
    monkeypatch.setattr(acquaintances, "MISSED_AFTER", 3.0)
    monkeypatch.setattr(discovery, "_SEED_RETRY", (0.5, 1.0))

    async def tell(*peers: HivemindTransport) -> None:
        for peer in peers:
            assert await peer.dht.publish(KEYS[0], peer.peer_id.encode(), 60)

    async def sees(reader: HivemindTransport, others: list[HivemindTransport]) -> bool:
        """As the peers' directory does, which learns addresses from records."""
        found = set(await reader.dht.read(KEYS[0]))
        for other in others:
            if other.peer_id in found:
                reader.learn(other.peer_id, other.addresses())
        return found >= {other.peer_id for other in others}

    async def run() -> None:
        seed = await make(tmp_path, "seed")
        left = [await make(tmp_path, name, [seed]) for name in ("left 0", "left 1")]
        right = [await make(tmp_path, name, [seed]) for name in ("right 0", "right 1")]
        running = [seed, *left, *right]
        try:
            await asyncio.gather(*(peer.wait_joined(20) for peer in (*left, *right)))
            await tell(*left, *right)
            await until(lambda: sees(left[0], [left[1], *right]), 30)
            await until(lambda: sees(left[1], [left[0], *right]), 30)
            places = [peer.addresses() for peer in right]
            for gone in (seed, *right):
                running.remove(gone)
            await asyncio.gather(*(gone.close() for gone in (seed, *right)))

            async def forgotten() -> bool:
                for peer in left:
                    await peer.dht.read(KEYS[0])  # who is asked and does not answer leaves the table
                return all(
                    set(peer.neighbours()) == {other.peer_id for other in left if other is not peer} for peer in left
                )

            await until(forgotten, 60)

            # The other half is back where it was, and knows of itself alone.
            right = [await make(tmp_path, "right 0", listen=places[0])]
            right.append(await make(tmp_path, "right 1", right, listen=places[1], require_seed=True))
            running += right
            assert set(right[0].neighbours()) == {right[1].peer_id}
            await tell(*left, *right)
            await until(lambda: sees(right[1], [*left, right[0]]), 30)
            await until(lambda: sees(left[1], [left[0], *right]), 30)
        finally:
            await asyncio.gather(*(peer.close() for peer in running))

    asyncio.run(run())


def test_a_probe_measures_the_link_although_one_partner_is_silent(tmp_path: Path) -> None:
    """With two partners at once, over real streams; a third one that says nothing costs its time and no more."""

    async def silent(stream: Stream) -> None:
        await asyncio.Event().wait()

    async def run() -> None:
        transports = [await make(tmp_path, name) for name in ("me", "a", "b", "mute")]
        events: list[dict[str, Any]] = []
        refused: list[tuple[PeerId, Fault]] = []

        def told(event: str, /, **fields: Any) -> None:
            events.append(fields)

        def prober(transport: HivemindTransport) -> Prober:
            others = [other.peer_id for other in transports if other is not transport]
            return Prober(
                transport,
                Rates(transport.now()),
                room=lambda: 60.0,
                partners=lambda: others,
                known=lambda peer: True,
                refused=lambda peer, reason, fault: refused.append((peer, fault)),
                events=told,
            )

        try:
            me, *others = [prober(transport) for transport in transports]
            for transport, other in zip(transports[1:3], others[:2], strict=True):
                await other.start()
                transports[0].learn(transport.peer_id, transport.addresses())
            await transports[3].serve(probe.PROTOCOL, silent)
            transports[0].learn(transports[3].peer_id, transports[3].addresses())
            before = transports[0].bytes_sent
            async with asyncio.timeout(probe.LIMIT + 5):
                await me.measure(lenient=False)
            assert events[0]["partners"] == [transport.peer_id for transport in transports[1:3]]
            # Loopback carries some hundred MB/s; how many a busy machine leaves is not the question.
            assert min(events[0]["upload"], events[0]["download"]) > 1e6
            assert refused == [(transports[3].peer_id, Fault.SLOW)]
            assert transports[0].bytes_sent - before <= 2 * 1.01 * probe.BYTES + 10_000
        finally:
            await asyncio.gather(*(transport.close() for transport in transports))

    asyncio.run(run())


@pytest.mark.cold
def test_importing_hivemind_changes_nothing_else_and_brings_no_torch() -> None:
    script = (
        "import logging, multiprocessing, signal, sys\n"
        "before = signal.getsignal(signal.SIGINT), list(logging.root.handlers)\n"
        "import atoll.protocol.libp2p.transport\n"
        "assert (signal.getsignal(signal.SIGINT), list(logging.root.handlers)) == before\n"
        "assert multiprocessing.get_start_method(allow_none=True) is None\n"
        "assert logging.getLevelName(logging.WARNING) == 'WARNING'\n"
        "assert logging.getLogger('hivemind').propagate and not logging.getLogger('hivemind').handlers\n"
        "assert not {'torch', 'scipy'} & set(sys.modules)\n"
    )
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", script], capture_output=True, text=True, timeout=scaled(120)
    )
    assert done.returncode == 0, done.stderr


def test_a_restart_with_the_same_random_seed_gives_new_nonces(tmp_path: Path) -> None:
    """Rosters and calls are told apart by them: with the seed's own it would enter, and sign, the same ones again."""
    nonces = []

    async def run() -> None:
        for _ in range(2):
            transport = await make(tmp_path, "one", seed=7)
            try:
                nonces.extend([transport.nonce(), transport.nonce()])
            finally:
                await transport.close()

    asyncio.run(run())
    assert len({*nonces}) == 4
    assert {len(nonce) for nonce in nonces} == {16}


@pytest.mark.parametrize("name", ["x" * 120, "\udcff"], ids=["long", "not UTF-8"])
def test_a_temporary_directory_unfit_for_sockets_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name) -> None:
    async def run() -> None:
        server = await make(tmp_path, "server")
        client = await make(tmp_path, "client", [server], require_seed=True)
        try:
            await server.serve("echo", echo)
            assert await echoes(client, server, "echo")
        finally:
            await asyncio.gather(client.close(), server.close())
        assert not server._supervisor.folder.path.exists()

    with tempfile.TemporaryDirectory(dir="/tmp") as parent:
        home = Path(parent, name)
        home.mkdir()
        monkeypatch.setattr(tempfile, "tempdir", str(home))
        asyncio.run(run())
        assert not list(home.iterdir())


def test_each_dead_address_has_its_own_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(discovery, "DIAL_TIMEOUT", 1.0)
    monkeypatch.setattr(discovery, "PROBE_TIMEOUT", 2.0)
    gone = load_or_create_identity(tmp_path / "gone").peer_id

    async def greets(reader, writer):
        with closing(writer), suppress(OSError):
            writer.write(b"SSH-2.0-x\r\n")
            await reader.read()

    async def run(refused, dropped, silent) -> None:
        other = await make(tmp_path, "other")
        program = await asyncio.start_server(greets, "127.0.0.1", 0)
        foreign = f"/ip4/127.0.0.1/tcp/{program.sockets[0].getsockname()[1]}"
        dead = [refused, dropped, silent, other.addresses()[0], foreign]
        client = await make(tmp_path, "client", seeds=[f"{address}/p2p/{gone}" for address in dead])
        try:
            found = await client.diagnose(gone, timeout=2.0)
            causes = [Cause.REFUSED, Cause.DROPPED, Cause.SILENT, Cause.WRONG_PEER, Cause.NOT_A_PEER]
            assert [(r.address, r.cause) for r in found.reports] == list(zip(dead, causes, strict=True))
            assert (found.is_dialable, found.is_connected) == (False, False)
            assert len({report.remedy for report in found.reports} - {""}) == len(str(found).splitlines()) == 5
            await until(lambda: all(str(report) in client.unreached()[gone] for report in found.reports), 15)

            assert "no address" in str(await client.diagnose(other.peer_id))
            found = await client.diagnose(other.peer_id, [*client.addresses(), "nonsense", full(other)])
            assert [report.cause for report in found.reports] == [Cause.OWN_ADDRESS, Cause.REACHABLE]
            assert found.is_dialable
        finally:
            program.close()
            await asyncio.gather(client.close(), other.close())

    with reserve(["/ip4/127.0.0.1/tcp/0"]) as closed, hole() as dropped, socket.create_server(("127.0.0.1", 0)) as mute:
        asyncio.run(run(closed.addresses[0], dropped, f"/ip4/127.0.0.1/tcp/{mute.getsockname()[1]}"))
