"""The simulated network: times, back-pressure, every kind of fault, the DHT, and one seed, one trace."""

import asyncio
import os
import random
import subprocess
import sys
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, get_args

import pytest

from atoll.protocol.base.errors import FrameTooLarge, PeerUnreachable, StreamClosed
from atoll.protocol.wire.transport import PeerId, Stream
from tests.sim.faults import Fault, Kind, inject, random_faults
from tests.sim.host import EPOCH, SimHost, SimTransport
from tests.sim.loop import current_process
from tests.sim.network import SimNetwork

from ...sim.errors import SimulationError

Handler = Callable[[Stream], Awaitable[None]]
LIMIT = 1 << 30


async def echo(stream: Stream) -> None:
    while True:
        await stream.send(await stream.receive(LIMIT))


async def drain(stream: Stream) -> None:
    """Reads everything and answers a frame of one byte with its own."""
    while True:
        if len(await stream.receive(LIMIT)) == 1:
            await stream.send(b"!")


async def hang(stream: Stream) -> None:
    await asyncio.Event().wait()


async def read_to_the_end(stream: Stream) -> list[bytes]:
    frames = []
    try:
        while True:
            frames.append(await stream.receive(LIMIT))
    except StreamClosed:
        return frames


def serving(host: SimHost, handler: Handler) -> None:
    """Serve "x" on a host, whenever it starts."""

    async def program(transport: SimTransport) -> None:
        await transport.serve("x", handler)

    host.program = program
    host.run(program)


async def dial(source: SimHost, target: SimHost, timeout: float = 10.0) -> Stream:
    """A stream from one host to another, opened by code on the first; the test itself uses it then."""
    return await source.run(lambda transport: transport.open(target.peer_id, "x", timeout=timeout))


def pair(network: SimNetwork, handler: Handler, **options: Any) -> tuple[SimHost, SimHost]:
    a, b = network.host("a", **options), network.host("b", **options)
    serving(b, handler)
    return a, b


async def times(seconds: float, action: Callable[[int], Awaitable[object]]) -> int:
    """How often ``action`` is done within ``seconds``."""
    number = 0
    try:
        async with asyncio.timeout(seconds):
            while True:
                await action(number)
                number += 1
    except TimeoutError:
        return number


def simulate(network: SimNetwork, main: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    return network.run(main(), limit=100_000)


# --- times


def test_latency_of_opening_and_of_messages() -> None:
    network = SimNetwork(latency=0.05)
    a, b = pair(network, echo)

    async def main() -> None:
        now = network.loop.time
        first = await dial(a, b)
        assert now() == pytest.approx(0.3)  # two round trips to connect, one for the stream
        await dial(a, b)
        assert now() == pytest.approx(0.4)
        await first.send(b"hello")
        assert await first.receive() == b"hello"
        assert now() == pytest.approx(0.5)
        assert (first.bytes_sent, first.bytes_received) == (5, 5)
        assert first.last_heard == a.transport.now() == now()

    simulate(network, main)


@pytest.mark.parametrize(
    ("upload", "download", "link", "slowest"),
    [
        (1e6, 5e6, None, 1e6),
        (5e6, 1e6, None, 1e6),
        (1e6, 1e6, None, 1e6),
        (5e6, 5e6, 0.5e6, 0.5e6),
        (1e8, 2e8, None, 1e8),
    ],
)
def test_time_is_bytes_over_bandwidth_plus_latency(
    upload: float, download: float, link: float | None, slowest: float
) -> None:
    network = SimNetwork(latency=0.1)
    a, b = network.host("a", upload=upload), network.host("b", download=download)
    network.link(a, b, bandwidth=link)
    serving(b, drain)

    async def main() -> None:
        stream = await dial(a, b)
        for size, count in ((20_000_000, 1), (200_000, 100), (1000, 5000)):
            start = network.loop.time()
            for _ in range(count):
                await stream.send(bytes(size))
            await stream.send(b"?")
            await stream.receive()
            expected = size * count / slowest + 0.2
            assert network.loop.time() - start == pytest.approx(expected, rel=0.01)

    simulate(network, main)


def test_streams_share_an_uplink_and_a_downlink_fairly() -> None:
    network = SimNetwork(latency=0.01, upload=1e6, download=1e6)
    hosts = [network.host(name) for name in "abc"]
    for host in hosts:
        serving(host, drain)
    ends: dict[str, float] = {}

    async def transfer(name: str, source: SimHost, target: SimHost, size: int) -> None:
        stream = await dial(source, target)
        await stream.send(bytes(size))
        await stream.send(b"?")
        await stream.receive()
        ends[name] = network.loop.time()

    async def main() -> None:
        a, b, c = hosts
        # Out of one uplink; then into one downlink.
        await asyncio.gather(transfer("up b", a, b, 5_000_000), transfer("up c", a, c, 5_000_000))
        assert ends["up b"] == pytest.approx(10, rel=0.02)
        assert ends["up c"] == pytest.approx(10, rel=0.02)
        start = network.loop.time()
        await asyncio.gather(transfer("down b", b, a, 5_000_000), transfer("down c", c, a, 2_500_000))
        assert ends["down b"] - start == pytest.approx(7.5, rel=0.02)
        assert ends["down c"] - start == pytest.approx(5, rel=0.02)

    simulate(network, main)


@pytest.mark.parametrize("rate", [20e3, 1e6, 5e6])
def test_heartbeats_pass_bulk_and_bulk_is_a_sign_of_life(rate: float) -> None:
    network = SimNetwork(latency=0.02, upload=rate, download=rate)
    a, b = network.host("a"), network.host("b")
    serving(b, echo)
    late: list[float] = []

    async def main() -> None:
        bulk = [await dial(a, b) for _ in range(4)]
        beat = await dial(a, b)
        sending = [asyncio.create_task(stream.send(bytes(int(rate * 20)))) for stream in bulk]
        for _ in range(40):
            start = network.loop.time()
            await beat.send(b"beat")
            await beat.receive()
            late.append(network.loop.time() - start)
            await asyncio.sleep(0.5)
        far = [wire.end_at(b.transport.nic) for wire in b.transport.nic.wires.values()]
        assert all(b.transport.now() - end.last_heard < 1.0 for end in far)
        assert sum(end.bytes_received for end in far) == pytest.approx(rate * network.loop.time(), rel=0.1)
        for task in sending:
            task.cancel()
        await asyncio.wait(sending)

    simulate(network, main)
    assert max(late) < 0.04 + 0.3


def test_clocks() -> None:
    network = SimNetwork(boot_spread=1e5)
    a, b = network.host("a", clock_offset=100.0), network.host("b")

    async def main() -> None:
        start = a.transport.now()
        b.freeze()
        await asyncio.sleep(50)
        assert a.transport.now() - start == pytest.approx(50)
        assert b.transport.wall() == EPOCH + 50
        assert a.transport.wall() == EPOCH + 150
        b.clock_offset = -3600.0
        assert b.transport.wall() == EPOCH - 3550
        assert a.transport.now() != b.transport.now()

    simulate(network, main)


def test_offload_runs_here_and_may_cost_time() -> None:
    network = SimNetwork(offload_seconds=lambda function, args, kwargs: len(args[0]) * 0.5)
    a = network.host("a")

    async def main() -> None:
        assert await a.run(lambda transport: transport.offload(sorted, [3, 1, 2], reverse=True)) == [3, 2, 1]
        assert network.loop.time() == 1.5

    simulate(network, main)


# --- streams


def test_send_waits_while_the_reader_does_not_read() -> None:
    network = SimNetwork(window=100_000, piece=10_000)
    a, b = pair(network, hang)

    async def main() -> None:
        stream = await dial(a, b)
        for _ in range(9):
            await asyncio.wait_for(stream.send(bytes(10_000)), 0.001)
        task = asyncio.create_task(stream.send(bytes(50_000)))
        await asyncio.sleep(5)
        assert not task.done()
        far = b.transport.nic.wires[1].far
        assert [len(await far.receive()) for _ in range(5)] == [10_000] * 5
        await asyncio.sleep(1)
        assert task.done()
        assert [len(await far.receive()) for _ in range(5)] == [10_000] * 4 + [50_000]

    simulate(network, main)


def test_a_frozen_receiver_stops_draining_and_a_thawed_one_gets_everything() -> None:
    network = SimNetwork(window=100_000, piece=10_000)
    a, b = pair(network, echo)

    async def main() -> None:
        stream = await dial(a, b)
        far = b.transport.nic.wires[1].far
        await asyncio.sleep(1)
        b.freeze()
        sent = await times(5, lambda number: stream.send(b"%05d" % number + bytes(995)))
        assert 95 <= sent <= 105
        assert far.last_heard < 1
        b.thaw()
        for number in range(sent):
            assert (await stream.receive())[:5] == b"%05d" % number
        assert far.last_heard >= 6

    simulate(network, main)


def test_frames_larger_than_the_window_pass_and_frames_above_the_limit_do_not() -> None:
    network = SimNetwork(upload=1e6)

    async def reader(stream: Stream) -> None:
        with pytest.raises(FrameTooLarge, match="5000000 bytes from sim-a, at most 4194304") as error:
            await stream.receive()
        assert error.value.peer == "sim-a"
        assert stream.bytes_received == 3
        assert network.loop.time() < 2  # it did not wait for the rest of it
        with pytest.raises(StreamClosed):
            await stream.receive()

    async def other(stream: Stream) -> None:
        assert len(await stream.receive(5_000_000)) == 5_000_000
        assert await stream.receive(0) == b""
        await stream.send(b"thanks")

    a, b = pair(network, other)
    c = network.host("c")
    serving(c, lambda stream: first(stream))

    async def first(stream: Stream) -> None:
        assert await stream.receive() == b"abc"
        await reader(stream)

    async def main() -> None:
        stream = await dial(a, c)
        await stream.send(b"abc")
        with pytest.raises(StreamClosed):
            await stream.send(bytearray(5_000_000))
        stream = await dial(a, b)
        await stream.send(memoryview(bytes(5_000_000)))
        await stream.send(b"")
        assert await stream.receive() == b"thanks"

    simulate(network, main)


def test_a_sent_buffer_may_be_reused() -> None:
    network = SimNetwork()
    a, b = pair(network, echo)

    async def main() -> None:
        stream = await dial(a, b)
        buffer = bytearray(b"first")
        await stream.send(buffer)
        buffer[:] = b"other"
        assert await stream.receive() == b"first"

    simulate(network, main)


def test_closing_delivers_what_was_sent_and_ends_both_sides() -> None:
    network = SimNetwork(upload=1e6)
    got: list[list[bytes]] = []

    async def reader(stream: Stream) -> None:
        got.append(await read_to_the_end(stream))
        with pytest.raises(StreamClosed):
            await stream.send(b"too late")

    a, b = pair(network, reader)

    async def main() -> None:
        stream = await dial(a, b)
        waiting = asyncio.create_task(stream.receive())
        for number in range(5):
            await stream.send(bytes([number]) * 100_000)
        await stream.close()
        await stream.close()
        with pytest.raises(StreamClosed):
            await waiting
        with pytest.raises(StreamClosed):
            await stream.send(b"x")
        await asyncio.sleep(5)

    simulate(network, main)
    assert [[frame[0] for frame in frames] for frames in got] == [[0, 1, 2, 3, 4]]
    assert not b.transport.nic.wires


@pytest.mark.parametrize("bandwidth", [float("inf"), 2e4])
def test_frames_are_handed_over_as_they_are_received(bandwidth: float) -> None:
    """By ``each`` at the times at which ``receive`` returns them, in the reader's own process, until the end."""
    seen: dict[str, list[tuple[float, bytes]]] = {}
    ends: list[str] = []

    def run(how: str) -> str:
        network = SimNetwork(seed=3, latency=0.05, jitter=0.5)
        took = seen.setdefault(how, [])

        async def read(stream: Stream) -> None:
            def take(frame: bytes) -> None:
                assert current_process() is b.transport.process
                took.append((network.loop.time(), frame))

            try:
                if how == "each":
                    await stream.each(take, 5000)
                while True:
                    take(await stream.receive(5000))
            except (StreamClosed, FrameTooLarge) as error:
                ends.append(type(error).__name__)

        a, b = pair(network, read, upload=bandwidth, download=bandwidth)

        async def main() -> None:
            stream = await dial(a, b)
            for size in (10, 3000, 0, 20, 4000):
                await stream.send(bytes(size))
            await asyncio.sleep(1)
            await stream.send(b"alone")
            b.freeze()
            await stream.send(b"first")
            await asyncio.sleep(1)
            await stream.send(b"second")
            await asyncio.sleep(1)
            b.thaw()
            await asyncio.sleep(1)
            await stream.send(bytes(6000))
            await asyncio.sleep(2)

        network.run(main())
        return network.trace.hexdigest()

    assert run("each") == run("receive")
    assert seen["each"] == seen["receive"]
    assert [len(frame) for _, frame in seen["each"]] == [10, 3000, 0, 20, 4000, 5, 5, 6]
    assert ends == ["FrameTooLarge", "FrameTooLarge"]


def test_who_takes_frames_and_fails_ends_the_reading() -> None:
    network = SimNetwork(seed=3, latency=0.05)
    took: list[bytes] = []

    async def read(stream: Stream) -> None:
        def take(frame: bytes) -> None:
            took.append(frame)
            if frame == b"2":
                raise ValueError("enough")

        with pytest.raises(ValueError, match="enough"):
            await stream.each(take)
        took.append(await stream.receive())

    a, b = pair(network, read)

    async def main() -> None:
        stream = await dial(a, b)
        for frame in (b"1", b"2", b"3"):
            await stream.send(frame)
        await asyncio.sleep(1)

    network.run(main())
    assert took == [b"1", b"2", b"3"]


def test_sending_to_a_side_that_has_closed_fails() -> None:
    network = SimNetwork()

    async def closes(stream: Stream) -> None:
        await stream.receive()

    a, b = pair(network, closes)

    async def main() -> None:
        stream = await dial(a, b)
        await stream.send(b"bye")
        with pytest.raises(StreamClosed):
            await times(5, lambda _: stream.send(bytes(100_000)))
        assert network.loop.time() < 1

    simulate(network, main)


def test_opening_fails_with_the_reason() -> None:
    network = SimNetwork()
    a, b = pair(network, echo)

    async def main() -> None:
        async def attempt(peer: str, protocol: str) -> Stream:
            return await a.run(lambda transport: transport.open(PeerId(peer), protocol, timeout=7))

        for peer, protocol, match in (
            ("sim-b", "y", "does not serve"),
            ("sim-nobody", "x", "nobody knows"),
            ("sim-a", "x", "itself"),
        ):
            with pytest.raises(PeerUnreachable, match=match):
                await attempt(peer, protocol)
        assert network.loop.time() < 1
        b.crash()
        with pytest.raises(PeerUnreachable, match="refused"):
            await attempt("sim-b", "x")
        assert network.loop.time() < 1
        b.crash(power_cut=True)
        start = network.loop.time()
        with pytest.raises(PeerUnreachable, match="within 7 s"):
            await attempt("sim-b", "x")
        assert network.loop.time() == start + 7

    simulate(network, main)


def test_an_open_that_is_cancelled_leaves_no_stream() -> None:
    network = SimNetwork(latency=0.1)
    a, b = pair(network, echo)

    async def main() -> None:
        for patience in (0.05, 0.45, 0.5, 0.59, 0.6):
            task = a.run(lambda transport: transport.open(b.peer_id, "x", timeout=5))
            await asyncio.sleep(patience)
            task.cancel()
            await asyncio.wait([task])
            await asyncio.sleep(1)
            if task.cancelled():
                assert not a.transport.nic.wires
                assert not b.transport.nic.wires

    simulate(network, main)


def test_defects_in_handlers_are_reported_and_lost_peers_are_not() -> None:
    async def broken(stream: Stream) -> None:
        raise ValueError("a defect")

    async def lost(stream: Stream) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(echo(stream))
            group.create_task(echo_other())

    async def echo_other() -> None:
        raise StreamClosed("another one")

    network = SimNetwork()
    a, b = pair(network, broken)

    async def main() -> None:
        await dial(a, b)
        await asyncio.sleep(1)

    with pytest.raises(ValueError, match="a defect"):
        simulate(network, main)

    network = SimNetwork()
    a, b = pair(network, lost)
    simulate(network, main)


# --- faults


def test_a_killed_process_resets_its_streams_and_is_refused_until_it_is_back() -> None:
    network = SimNetwork(latency=0.05)
    a, b = pair(network, echo)

    async def main() -> None:
        stream = await dial(a, b)
        await stream.send(b"1")
        await stream.receive()
        b.crash()
        start = network.loop.time()
        with pytest.raises(StreamClosed, match="reset"):
            await stream.receive()
        assert network.loop.time() == pytest.approx(start + 0.05)
        with pytest.raises(StreamClosed):
            await stream.send(b"2")
        old = b.transport
        assert b.restart() is b.transport
        assert (b.transport.incarnation, b.transport.peer_id) == (1, old.peer_id)
        assert b.transport.random.random() != old.random.random()
        again = await dial(a, b)
        await again.send(b"3")
        assert await again.receive() == b"3"

    simulate(network, main)


def test_a_power_cut_is_silent_and_a_restarted_machine_resets_old_streams() -> None:
    network = SimNetwork(latency=0.05, silence=30)
    a, b = pair(network, drain)

    async def main() -> None:
        idle, busy = await dial(a, b), await dial(a, b)
        await asyncio.sleep(10)
        b.crash(power_cut=True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(idle.receive(), 20)
        await busy.send(b"into the dark")
        b.restart()
        await busy.send(b"who are you?")
        with pytest.raises(StreamClosed, match="reset"):
            await busy.receive()
        assert network.loop.time() < 31
        with pytest.raises(StreamClosed, match="no sign of life"):
            await idle.receive()
        assert network.loop.time() == pytest.approx(40, abs=1)

    simulate(network, main)


def test_nothing_of_a_dead_host_goes_on() -> None:
    network = SimNetwork()
    seen: list[str] = []

    async def handler(stream: Stream) -> None:
        try:
            await stream.receive()
        finally:
            seen.append("handler ended")

    async def program(transport: SimTransport) -> None:
        await transport.serve("x", handler)
        try:
            while True:
                await asyncio.sleep(1)
                seen.append("tick")
        finally:
            seen.append("program ended")

    a, b = network.host("a"), network.host("b")

    async def main() -> None:
        b.run(program)
        stream = await dial(a, b)
        await asyncio.sleep(2.5)
        b.crash(power_cut=True)
        await stream.send(b"hello?")
        await asyncio.sleep(1000)
        assert seen == ["tick", "tick"]
        with pytest.raises(SimulationError, match="dead"):
            b.run(program)

    simulate(network, main)


def test_a_process_that_dies_by_its_own_event_sends_nothing_more() -> None:
    network = SimNetwork()
    a, b = network.host("a"), network.host("b")
    got: list[list[bytes]] = []

    async def reader(stream: Stream) -> None:
        got.append(await read_to_the_end(stream))

    async def program(transport: SimTransport) -> None:
        stream = await transport.open(a.peer_id, "x", timeout=5)
        await stream.send(b"before")
        await asyncio.sleep(1)
        transport.host.event("sealed", {"round": 3})
        await stream.send(b"after")

    serving(a, reader)
    network.when("sealed", lambda host: host.crash(), where=lambda fields: fields["round"] == 3)

    async def main() -> None:
        b.run(program)
        await asyncio.sleep(5)

    simulate(network, main)
    assert got == [[b"before"]]


def test_a_short_freeze_is_survived_and_a_long_one_costs_the_streams() -> None:
    network = SimNetwork(silence=30)
    a, b = pair(network, echo)

    async def main() -> None:
        stream = await dial(a, b)
        b.freeze()
        await stream.send(b"x")
        opening = asyncio.create_task(dial(a, b, timeout=60))
        await asyncio.sleep(20)
        assert not opening.done()
        b.thaw()
        assert await asyncio.wait_for(stream.receive(), 0.1) == b"x"
        await asyncio.wait_for(opening, 0.1)
        b.freeze()
        with pytest.raises(StreamClosed, match="no sign of life"):
            await stream.receive()
        b.thaw()
        await asyncio.sleep(1)
        assert not b.transport.nic.wires

    simulate(network, main)


def test_a_frozen_sender_sends_nothing() -> None:
    network = SimNetwork(upload=1e6)
    a, b = pair(network, hang)

    async def main() -> None:
        stream = await dial(a, b)
        await stream.send(bytes(1_000_000))
        far = b.transport.nic.wires[1].far
        a.freeze()
        await asyncio.sleep(10)
        assert far.incoming.arrived < 200_000
        a.thaw()
        await asyncio.sleep(2)
        assert far.incoming.arrived == 1_000_004

    simulate(network, main)


def test_what_a_cut_stalls_arrives_after_it_is_healed() -> None:
    network = SimNetwork(latency=0.05, silence=30)
    a, b = pair(network, echo)

    async def main() -> None:
        stream = await dial(a, b)
        await stream.send(b"under way")
        network.cut(a, b)
        for number in range(3):
            await stream.send(b"%d" % number)
        reading = asyncio.create_task(read_n(stream, 4))
        await asyncio.sleep(5)
        assert not reading.done()
        with pytest.raises(PeerUnreachable):
            await dial(a, b, timeout=5)
        network.heal(a, b)
        # TCP tries again after 0.2, 0.6, 1.4, … seconds, so at worst the time of the cut once more.
        assert await asyncio.wait_for(reading, 12) == [b"under way", b"0", b"1", b"2"]
        network.cut(a, b)
        with pytest.raises(StreamClosed, match="no sign of life"):
            await stream.receive()
        network.heal()
        await asyncio.sleep(1)
        again = await dial(a, b)
        await again.send(b"back")
        assert await again.receive() == b"back"

    simulate(network, main)


async def read_n(stream: Stream, count: int) -> list[bytes]:
    return [await stream.receive() for _ in range(count)]


def test_a_one_way_cut_is_half_open() -> None:
    network = SimNetwork(latency=0.05, silence=30, window=100_000, piece=10_000)
    a, b = pair(network, hang)

    async def main() -> None:
        stream = await dial(a, b)
        far = b.transport.nic.wires[1].far
        network.cut(a, b, one_way=True)
        await stream.send(b"lost")
        sent = await times(5, lambda _: far.send(bytes(1000)))
        assert 95 <= sent <= 105  # data passes, acknowledgements do not
        assert await times(1, lambda _: stream.receive()) >= 95
        assert far.incoming.arrived == 0
        network.heal()
        assert await asyncio.wait_for(far.receive(), 10) == b"lost"

    simulate(network, main)


def test_overlapping_cuts_heal_one_by_one() -> None:
    network = SimNetwork()
    a, b = pair(network, echo)
    network.host("c")

    async def main() -> None:
        cut, isolation = network.cut(a, b), network.isolate(b)
        cut.heal()
        cut.heal()
        assert network.link_between("a", "b").cut
        isolation.heal()
        assert not network.link_between("a", "b").cut
        network.cut("a", ["b", "c"])
        network.heal("a", "b")
        assert (network.link_between("a", "b").cut, network.link_between("c", "a").cut) == (False, True)
        await dial(a, b)

    simulate(network, main)


def test_peers_behind_nat_are_reached_over_connections_of_their_own_only() -> None:
    network = SimNetwork()
    a, b = pair(network, echo)
    b.reachable = False
    serving(a, echo)

    async def main() -> None:
        assert (b.transport.addresses(), bool(a.transport.addresses())) == ([], True)
        with pytest.raises(PeerUnreachable, match="within 10 s"):
            await dial(a, b)
        out = await dial(b, a)
        back = await dial(a, b)
        await back.send(b"hello")
        assert await back.receive() == b"hello"
        await back.close()
        await out.close()
        await asyncio.sleep(1)
        with pytest.raises(PeerUnreachable):
            await dial(a, b)

    simulate(network, main)


def test_loss_delays_and_keeps_the_order() -> None:
    network = SimNetwork(latency=0.02, jitter=0.5, loss=0.1, seed=3)
    a, b = pair(network, echo)

    async def main() -> float:
        stream = await dial(a, b)
        for number in range(200):
            await stream.send(b"%d" % number)
            await asyncio.sleep(0.01)
        for number in range(200):
            assert await stream.receive() == b"%d" % number
        return network.loop.time()

    assert 2.2 < simulate(network, main) < 20


def test_streams_break_now_and_then() -> None:
    network = SimNetwork(breaks_per_hour=60.0)
    a, b = pair(network, echo)
    lives: list[float] = []

    async def main() -> None:
        for _ in range(50):
            stream = await dial(a, b)
            start = network.loop.time()
            with pytest.raises(StreamClosed, match="it broke"):
                await stream.receive()
            lives.append(network.loop.time() - start)

    simulate(network, main)
    assert 30 < sum(lives) / len(lives) < 120


def test_closing_a_transport_ends_what_was_started_there() -> None:
    network = SimNetwork()
    a, b = pair(network, echo)
    ended: list[str] = []

    async def handler(stream: Stream) -> None:
        try:
            await hang(stream)
        finally:
            ended.append("handler")

    serving(a, handler)

    async def main() -> None:
        out, incoming = await dial(a, b), await dial(b, a)
        await a.run(lambda transport: transport.close())
        await a.transport.close()
        assert ended == ["handler"]
        for stream in (out, incoming):
            with pytest.raises(StreamClosed):
                await stream.receive()
        with pytest.raises(PeerUnreachable, match="refused"):
            await dial(b, a)
        with pytest.raises(PeerUnreachable, match="closed"):
            await dial(a, b)
        assert not await a.transport.dht.publish("k", b"v", 60)

    simulate(network, main)


# --- the DHT


def test_records_spread_expire_and_are_replaced() -> None:
    network = SimNetwork(dht_delay=1.0, latency=0.01)
    a, b = network.host("a"), network.host("b", clock_offset=20.0)

    async def main() -> None:
        assert await a.transport.dht.publish("peers/0", b"one", 60)
        assert await b.transport.dht.publish("peers/0", b"other", 600)
        assert await b.transport.dht.read("peers/0") == {}
        await asyncio.sleep(1)
        assert await b.transport.dht.read("peers/0") == {"sim-a": b"one", "sim-b": b"other"}
        assert await b.transport.dht.read("peers/1") == {}
        await asyncio.sleep(45)
        assert await a.transport.dht.read("peers/0") == {"sim-a": b"one", "sim-b": b"other"}
        assert await b.transport.dht.read("peers/0") == {"sim-b": b"other"}  # by b's clock it is over
        await a.transport.dht.publish("peers/0", b"two", 60)
        await a.transport.dht.publish("peers/0", b"late but shorter", 30)
        await asyncio.sleep(2)
        assert await b.transport.dht.read("peers/0") == {"sim-a": b"two", "sim-b": b"other"}

    simulate(network, main)


def test_a_partition_splits_the_dht_and_healing_merges_it() -> None:
    network = SimNetwork()
    a, b, c = (network.host(name) for name in "abc")

    async def read(host: SimHost) -> dict[PeerId, bytes]:
        return dict(await host.transport.dht.read("k"))

    async def main() -> None:
        await a.transport.dht.publish("k", b"old", 100)
        await asyncio.sleep(1)
        cut = network.isolate(a)
        await a.transport.dht.publish("k", b"new", 200)
        await b.transport.dht.publish("k", b"b", 200)
        await asyncio.sleep(1)
        assert await read(a) == {"sim-a": b"new"}
        assert await read(b) == await read(c) == {"sim-a": b"old", "sim-b": b"b"}
        cut.heal()
        assert await read(a) == await read(c) == {"sim-a": b"new", "sim-b": b"b"}
        a.crash(power_cut=True)  # the only one that stored the new one
        assert await read(c) == {"sim-a": b"old", "sim-b": b"b"}
        b.crash()
        c.crash()
        a.restart()
        assert await read(a) == {}

    simulate(network, main)


def test_peers_behind_nat_store_nothing_and_bad_records_are_refused() -> None:
    network = SimNetwork(validator=lambda key, peer, value: value.startswith(peer.encode()))
    a, b = network.host("a", reachable=False), network.host("b")

    async def main() -> None:
        assert await a.transport.dht.publish("k", b"sim-a 1", 100)
        assert not await a.transport.dht.publish("k", b"sim-b 1", 1000)
        await asyncio.sleep(1)
        assert await a.transport.dht.read("k") == {"sim-a": b"sim-a 1"}
        network.cut(a, b)
        assert await a.transport.dht.read("k") == {}
        assert not await a.transport.dht.publish("k", b"sim-a 2", 100)

    simulate(network, main)


# --- schedules, events, the trace


def test_faults_happen_on_time_and_are_undone() -> None:
    network = SimNetwork(keep_trace=True)
    hosts = [network.host(name) for name in "abc"]

    async def program(transport: SimTransport) -> None:
        for number in range(100):
            transport.host.event("tick", {"number": number})
            await asyncio.sleep(1)

    for host in hosts:
        host.program = program
    inject(
        network,
        Fault("crash", "a", at=2.5, duration=3),
        Fault("power", "b", event="tick", where={"number": 2}, delay=0.25, duration=5),
        Fault("freeze", "c", event="tick", by="a", count=2, duration=4),
        Fault("cut", "a", at=20, others=("b",), one_way=True, duration=2),
        Fault("mute", "b", at=30, duration=1),
        Fault("slow", "b", at=40, amount=10, duration=1),
        Fault("clock", "b", at=40, amount=100, duration=1),
    )

    async def main() -> None:
        for host in hosts:
            host.run(program)
        await asyncio.sleep(40.5)
        assert b.clock_offset == 100
        await asyncio.sleep(1)
        assert b.clock_offset == 0

    b = hosts[1]
    simulate(network, main)
    seen = [(round(at, 2), kind, *fields) for at, kind, fields in network.trace.records if kind != "event"]
    assert seen == [
        (1.0, "freeze", "c"),
        (2.25, "power cut", "b"),
        (2.5, "crash", "a"),
        (5.0, "thaw", "c"),
        (5.5, "restart", "a", 1),
        (7.25, "restart", "b", 1),
        (20.0, "cut", "a", "b"),
        (22.0, "heal", "a", "b"),
        (30.0, "cut", "b", "a"),
        (30.0, "cut", "b", "c"),
        (31.0, "heal", "b", "a"),
        (31.0, "heal", "b", "c"),
    ]


def test_impossible_faults_are_refused() -> None:
    network = SimNetwork()
    network.host("a")
    for bad in (
        lambda: Fault("crash", "a"),
        lambda: Fault("crash", "a", at=1, event="x"),
        lambda: Fault("explode", "a", at=1),  # type: ignore[arg-type]
        lambda: Fault("cut", "a", at=1),
        lambda: Fault("slow", "a", at=1),
        lambda: inject(network, Fault("crash", "nobody", at=1)),
        lambda: network.host("a"),
        lambda: network.cut("a", "nobody"),
    ):
        with pytest.raises(SimulationError):
            bad()


async def gossip(transport: SimTransport) -> None:
    """Talks to everybody about everything; what the tests of determinism and speed run."""
    names = [f"h{number}" for number in range(8)]

    async def handler(stream: Stream) -> None:
        while True:
            frame = await stream.receive(LIMIT)
            transport.host.event("got", {"size": len(frame)})
            await stream.send(frame[:100])

    await transport.serve("x", handler)

    async def talk(name: str) -> None:
        while True:
            try:
                stream = await transport.open(PeerId(f"sim-{name}"), "x", timeout=3)
                async with asyncio.timeout(20):
                    while True:
                        await stream.send(transport.random.randbytes(transport.random.choice([10, 1000, 300_000])))
                        await stream.receive()
                        await asyncio.sleep(transport.random.random())
            except PeerUnreachable, StreamClosed, TimeoutError:
                await asyncio.sleep(transport.random.random())

    async def race() -> None:
        while True:
            tasks = {
                asyncio.create_task(asyncio.sleep(transport.random.choice([0.5, 1.0]), name)) for name in names
            } | {asyncio.create_task(transport.dht.publish(name, b"x", 30)) for name in names}
            while tasks:
                done, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    transport.host.event("won", {"name": task.result()})

    async with asyncio.TaskGroup() as group:
        for name in names:
            if name != transport.host.name:
                group.create_task(talk(name))
        group.create_task(race())


def gossip_trace(seed: int) -> str:
    network = SimNetwork(seed, latency=0.03, jitter=0.3, loss=0.02, upload=2e6, download=4e6, breaks_per_hour=30)
    hosts = [network.host(f"h{number}", program=gossip, reachable=number != 3) for number in range(8)]
    inject(network, *random_faults(random.Random(seed), list(network.hosts), until=20, every=1, down=(1, 5)))

    async def main() -> None:
        for host in hosts:
            host.run(gossip)
        await asyncio.sleep(25)

    network.run(main())
    return network.trace.hexdigest()


@pytest.mark.slow
def test_one_seed_one_trace_under_any_hash_seed() -> None:
    program = (
        "junk = [object() for _ in range(hash('anything') % 5000)]\n"
        "from tests.unit.sim.test_network import gossip_trace\n"
        "print(gossip_trace(5), gossip_trace(5), gossip_trace(6))"
    )
    runs = [
        subprocess.Popen(
            [sys.executable, "-c", program],
            env=os.environ | {"PYTHONHASHSEED": seed},
            cwd=Path(__file__).parents[3],
            stdout=subprocess.PIPE,
            text=True,
        )
        for seed in ("1", "2")
    ]
    lines = [process.communicate(timeout=120)[0].split() for process in runs]
    assert lines[0] == lines[1]
    first, again, other = lines[0]
    assert first == again != other


def test_random_faults_follow_their_seed() -> None:
    kinds = get_args(Kind)
    draws = [random_faults(random.Random(seed), "abcd", until=1e4, every=10, kinds=kinds) for seed in (1, 1, 2)]
    assert draws[0] == draws[1] != draws[2]
    assert {fault.kind for fault in draws[0]} == set(kinds)
    assert 800 < len(draws[0]) < 1200
    assert all(fault.host not in fault.others for fault in draws[0])


@pytest.mark.slow
def test_all_messages_of_32_busy_hosts_arrive() -> None:
    network = SimNetwork(latency=0.03, upload=1e7, download=1e7)
    hosts = [network.host(f"h{number}") for number in range(32)]
    received = 0

    async def reader(stream: Stream) -> None:
        nonlocal received
        while True:
            await stream.receive()
            received += 1

    async def sender(source: SimHost, target: SimHost) -> None:
        stream = await dial(source, target)
        for _ in range(1000):
            await stream.send(bytes(200))
            await asyncio.sleep(0.001)

    async def main() -> None:
        for host in hosts:
            serving(host, reader)
        await asyncio.gather(*(sender(hosts[i], hosts[(i + 1) % 32]) for i in range(32)))
        await asyncio.sleep(1)

    simulate(network, main)
    assert received == 32_000
