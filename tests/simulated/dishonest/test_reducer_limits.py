"""One partition of a round on the simulated network.

The memory of its reducer and its members is bounded at all times, and CPU-heavy work runs off the event loop.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

from atoll.protocol.averaging.aggregators import WINDOW
from atoll.protocol.averaging.all_reduce import HELLO_LIMIT, PROTOCOL, Hello, Progress, exchange
from atoll.protocol.averaging.reducer import Reducer
from atoll.protocol.averaging.reducing.partition import Callbacks, Reduction, Timeouts
from atoll.protocol.base.errors import Fault, StreamClosed
from atoll.protocol.codecs import Codec, averages_codec, get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.rules.averaged_chunk import unpack
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.rules.pace import Course
from atoll.protocol.wire.messages import GENESIS, Member, Partition, Roster, decode
from atoll.protocol.wire.transport import Stream
from tests.sim.host import SimTransport
from tests.sim.network import SimNetwork
from tests.support.patching import override

CHUNK, COUNT = 4096, 60
SILENCE = 2.0
BROUGHT = 5
"""Chunks that the slow member brings before it falls silent."""
ROSTER = bytes(32)
NAMES = ["reducer", "fast", "slow"]


class Group:
    """Three members, the first of which reduces everything. ``peaks``: the most of each kind that there has been."""

    def __init__(self, codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.codec, self.layout = get_codec(codec), ChunkLayout(CHUNK * COUNT, CHUNK)
        self.network = SimNetwork(latency=0.001, window=1 << 14, piece=1 << 12, offload_seconds=lambda *_: 0.001)
        self.hosts = {name: self.network.host(name) for name in NAMES}
        self.members = [Member(str(h.peer_id), bytes(16), 10, 1, 0, 0.0, 0.0, True) for h in self.hosts.values()]
        self.part = Partition(0, 0, COUNT)
        self.roster = Roster(
            ROSTER, 1, 0, GENESIS, self.members[0].peer, bytes(16), self.members, [self.part], False, 60.0
        )
        self.merging = Merging("tokens", 100, 1)
        self.frame = 5 + self.codec.encoded_size(CHUNK)
        self.averages: dict[str, list[bytes]] = {name: [] for name in NAMES}
        self.refused: list[tuple[int, Fault]] = []
        self.peaks = {"sums": 0, "ahead of the averages": 0, "encoded ahead": 0}
        self.encoded, self.sent = 0, 0
        """Chunks of the fast member."""
        self.memory: dict[int, bytearray] = {}
        """What they are encoded into, by identity."""
        self.off_the_loop = 0
        """Functions that run where the product puts what costs time."""
        self.stream: Stream | None = None
        """The reducer's end of the one from the fast member, and the size of its first frame."""
        self.hello = 0
        self.reducer: Reducer | None = None
        self.breaks: float | None = None
        """Seconds after which the fast member opens another stream, the first being dead on its side alone."""
        for name in ("encode", "decode", "accumulate", "validate"):
            self._only_off_the_loop(name, monkeypatch)

    def _only_off_the_loop(self, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
        real = getattr(Codec, name)

        def checked(*args: Any, **rest: Any) -> Any:
            assert self.off_the_loop, f"{name} of a codec on the event loop"
            return real(*args, **rest)

        monkeypatch.setattr(Codec, name, checked)

    def watch(self, transport: SimTransport) -> None:
        offload = transport.offload

        async def watched(function: Callable[..., Any], *args: Any, **rest: Any) -> Any:
            def run() -> Any:
                self.off_the_loop += 1
                try:
                    return function(*args, **rest)
                finally:
                    self.off_the_loop -= 1

            self.look()
            result = await offload(run)
            self.look()
            return result

        override(transport, "offload", watched)

    def look(self) -> None:
        if self.reducer is not None and self.stream is not None:
            now = {
                "sums": len(self.reducer._aggregator._sums) + len(self.reducer._aggregator._spare),
                "ahead of the averages": self.received() - self.reducer._low * self.frame,
                "encoded ahead": self.encoded - self.sent,
            }
            self.peaks = {what: max(most, now[what]) for what, most in self.peaks.items()}

    def received(self) -> int:
        """Bytes of the fast member's chunks."""
        assert self.stream is not None
        return self.stream.bytes_received - self.hello

    def values(self, member: int, index: int) -> np.ndarray:
        return np.random.default_rng((member, index)).standard_normal(CHUNK).astype(np.float32)

    async def reduce(self, transport: SimTransport) -> None:
        self.watch(transport)
        started = transport.now()
        reduction = Reduction(
            course=Course(self.part),
            layout=self.layout,
            codec=self.codec,
            merging=self.merging,
            members=self.members,
            me=0,
        )
        timeouts = Timeouts(
            silence=SILENCE, cutoff=started + 60, stall_ended_at=lambda: started, absent_for=lambda member: 0.0
        )
        callbacks = Callbacks(
            on_average=lambda index, data, digest: self.averages["reducer"].append(data),
            on_left_out=lambda member, reason, fault: self.refused.append((member, fault)),
        )
        self.reducer = Reducer(transport, reduction, timeouts, callbacks)
        reducer = self.reducer

        async def serve(stream: Stream) -> None:
            frame = await stream.receive(HELLO_LIMIT)
            hello = decode(frame, Hello, stream.peer)
            member = [m.peer for m in self.members].index(str(stream.peer))
            if NAMES[member] == "fast":
                self.stream, self.hello = stream, len(frame)
            await reducer.accept(member, stream, hello, ROSTER)

        await transport.serve(PROTOCOL, serve)

        def own(index: int, out: bytearray | None = None, /) -> bytearray | memoryview:
            assert out is not None
            return self.codec.encode(self.values(0, index), out)

        await reducer.run(own)

    async def contribute(self, transport: SimTransport, name: str) -> None:
        self.watch(transport)
        progress = Progress.of(self.part)
        if name == "fast" and self.breaks is not None:
            first = asyncio.get_running_loop().create_task(self._exchange(transport, name, progress))
            await asyncio.sleep(0.1 * SILENCE)
            first.cancel()
            await asyncio.gather(first, return_exceptions=True)
            await asyncio.sleep(self.breaks - 0.1 * SILENCE)
        await self._exchange(transport, name, progress)

    async def _exchange(self, transport: SimTransport, name: str, progress: Progress) -> None:
        me = NAMES.index(name)
        stream = await transport.open(self.hosts["reducer"].peer_id, PROTOCOL, timeout=5.0)
        send, sent = stream.send, 0

        async def sending(*parts: bytes | bytearray | memoryview) -> None:
            nonlocal sent
            if name == "slow" and sent:
                await asyncio.sleep(0.3 * SILENCE if sent <= BROUGHT else 1e9)
            await send(*parts)
            sent += 1
            if name == "fast" and sent > 1:  # the hello was the first
                self.sent += 1

        override(stream, "send", sending)

        def own(index: int, out: bytearray | None = None, /) -> bytearray | memoryview:
            assert out is not None
            if name == "fast":
                self.encoded += 1
                self.memory[id(out)] = out
            return self.codec.encode(self.values(me, index), out)

        await exchange(
            stream,
            Hello(self.roster, bytes(64), 0, COUNT, progress.due),
            ROSTER,
            progress,
            transport=transport,
            layout=self.layout,
            codec=self.codec,
            members=self.members,
            me=me,
            merging=self.merging,
            silence=SILENCE,
            own=own,
            sink=lambda index, data, digest: self.averages[name].append(data),
        )

    def run(self) -> None:
        async def main() -> None:
            reducing = self.hosts["reducer"].run(self.reduce)
            tasks = [self.hosts[n].run(lambda transport, n=n: self.contribute(transport, n)) for n in NAMES[1:]]
            while not (reducing.done() and tasks[0].done()) and self.network.loop.time() < 60:
                self.look()
                await asyncio.sleep(0.01)
            assert (reducing.done(), tasks[0].done()) == (True, True)
            await asyncio.gather(reducing, tasks[0])
            tasks[1].cancel()

        self.network.run(main())


@pytest.mark.parametrize("codec", ["int8", "sparse"])
def test_a_fast_member_waits_for_a_slow_one_within_bounded_memory(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group(codec, monkeypatch)
    group.run()
    assert group.refused == [(2, Fault.SLOW)]
    # One chunk is averaged while the next ones are summed, and its memory is used again.
    assert WINDOW <= group.peaks["sums"] <= WINDOW + 2
    assert WINDOW * group.frame <= group.peaks["ahead of the averages"] <= (WINDOW + 2) * group.frame
    # The one that is being sent, and the next.
    assert 1 <= group.peaks["encoded ahead"] <= 2
    assert len(group.memory) == 2
    assert group.averages["fast"] == group.averages["reducer"]
    for index, data in enumerate(group.averages["reducer"]):
        averaged = unpack(data)
        inside = [0, 1, 2] if index < BROUGHT else [0, 1]
        assert members_in(averaged.contributors, 3) == inside
        group.off_the_loop += 1  # what a test does is nobody's hold-up
        total, mean = np.zeros(CHUNK, np.float32), np.empty(CHUNK, np.float32)
        for member in inside:
            group.codec.accumulate(group.codec.encode(group.values(member, index)), 10.0, total)
        averages = averages_codec(codec)
        averages.decode(averaged.payload, CHUNK, mean)
        group.off_the_loop -= 1
        np.testing.assert_allclose(mean, total / (10 * len(inside)), atol=0.005 * np.abs(total).max())


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("after", [6.5, 7.5, 8.0, 8.5, 9.0, 10.0])
def test_a_pending_chunk_can_be_sent_again_on_a_new_stream(after: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reducer has read it, and waits for the slow member before it is added, when the fast one begins anew. What
    then brings the window forward wakes the earlier stream, too, and the member is no liar for its second chunk."""
    group = Group("int8", monkeypatch)
    group.breaks = 3 * 0.3 * SILENCE + after / 1000  # milliseconds: the slow one's third chunk arrives
    group.run()
    assert group.refused == [(2, Fault.SLOW)]
    assert group.averages["fast"] == group.averages["reducer"]
    assert all(1 in members_in(unpack(data).contributors, 3) for data in group.averages["reducer"])


@pytest.mark.parametrize("is_served", [False, True])
def test_averages_are_freed_after_the_round_unless_a_member_lacks_some(
    is_served: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = Group("int8", monkeypatch)
    if not is_served:
        monkeypatch.setattr(group, "_exchange", partial(only_fast, group._exchange))
    group.run()
    assert group.reducer is not None
    group.reducer.release()
    assert len(group.reducer._averages) == (0 if is_served else COUNT)


async def only_fast(exchange: Any, transport: SimTransport, name: str, progress: Progress) -> None:
    await (exchange(transport, name, progress) if name == "fast" else asyncio.sleep(1e9))


def test_a_closed_reducer_refuses_new_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    """It could take all averages, leave out its end, and hold them in memory for ever."""
    group = Group("int8", monkeypatch)

    async def main() -> None:
        await group.hosts["reducer"].run(group.reduce)
        assert group.reducer is not None
        group.reducer.close()
        with pytest.raises(StreamClosed):
            await group.hosts["fast"].run(lambda transport: group.contribute(transport, "fast"))
        assert not group.reducer._connected

    group.network.run(main())
