"""Measures this peer's bandwidth between rounds. docs/spec/protocol.md specifies the format.

A probe uses several partners at once and sums their rates, because a single partner's link may be slower than ours. The
sender keeps few unacknowledged bytes in flight, so it does not congest a slow link for long and does not count bytes
that only reached a buffer. It stops after :data:`SECONDS` or :data:`BYTES`, whichever comes first. Both ends abort when
a round may start.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import Fault, PeerMisbehaved, PeerSlow, TransportError
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .bandwidth import Rates

PROTOCOL = "probe/1"
ASK, READY, BUSY, DATA, ACK, END = range(6)
SMALLEST, LARGEST = 1 << 10, 1 << 14
"""Minimum and maximum size of a data frame in bytes, including its kind byte."""
BYTES = 1 << 21
"""Maximum total bytes of data frames in one direction of one stream."""
SECONDS = 1.0
"""Maximum seconds for which data frames are sent in one direction."""
FIRST, WINDOW = 1 << 13, 1 << 20
"""Initial and maximum window of unacknowledged bytes. The window grows until the path is saturated."""
FILLED = 1.5, 0.02
"""(factor, seconds). The path is saturated if an acknowledgement takes over factor × the shortest delay + seconds."""
ASKING = 2.0
"""Timeout in seconds for opening a stream to a partner, and for its answer."""
PHASE = 3.0
"""Seconds in which a partner must acknowledge all data of one direction, or be left out of the probe."""
STALL = 4.0
"""Timeout in seconds for one frame. It is longer than the other end waits for its slowest partner."""
LIMIT = 12.0
"""Maximum duration of a probe in seconds at either end, whatever the other end does."""
LOOK = 0.1
"""Seconds between checks of whether a round may start."""
ROOM = 4.0
"""Seconds without a round that a peer must expect in order to start a probe."""
ROOM_TO_ANSWER = 2.5
"""Seconds without a round that a peer must expect in order to answer a probe."""
PARTNERS = 3
"""The most peers that one probe uses at once."""
TRIES = 4
"""Number of retries while a partner is busy. After that, the probe uses the partners that are available."""
PAUSE = 2.0, 8.0
"""Range of the random delay between those retries, in seconds."""
SPREAD = 30.0
"""Maximum random delay in seconds before a due probe starts, because rounds end for all peers at the same time."""
EACH = 60.0
"""Minimum seconds between two answered probes from the same peer."""
ASKS = 8
"""How often a peer may ask in that time without sending data, which happens when another of its partners is busy."""
AT_ONCE, REFILL = 4, 15.0
"""Token bucket for answering probes from all peers: its capacity, and the seconds to refill one probe."""


@dataclass
class Meter:
    """Records the bytes that arrive over all streams of a probe, on one clock."""

    points: list[tuple[float, int]] = field(default_factory=list)
    """The time of each arrival, and the bytes that had arrived by then."""

    def add(self, now: float, size: int) -> None:
        self.points.append((now, self._total() + size))

    def _total(self) -> int:
        return self.points[-1][1] if self.points else 0

    def rate(self) -> float:
        """Return the rate in bytes per second, or 0 if there are too few samples.

        The first third of the bytes is skipped, because connections are still ramping up then. The rate is the slope of
        a fitted line, because data from several streams arrives in bursts.
        """
        total = self._total()
        points = [(at, size) for at, size in self.points if 3 * size >= total]
        if len(points) < 4:
            return 0.0
        mean_time: float = sum(at for at, _ in points) / len(points)
        mean_size: float = sum(size for _, size in points) / len(points)
        variance = sum((at - mean_time) ** 2 for at, _ in points)
        if not variance:
            return 0.0
        covariance = sum((at - mean_time) * (size - mean_size) for at, size in points)
        return covariance / variance


class Quota:
    """Rate-limits the probes that we answer. Each costs at most a second or two of the link and 2 MiB each way."""

    def __init__(self, now: float) -> None:
        self._asked: dict[PeerId, tuple[float, int]] = {}
        """For each peer, the start of its counting period and its requests since. Only known peers have an entry."""
        self._tokens = float(AT_ONCE)
        self._refilled_at = now

    def ask(self, peer: PeerId, now: float) -> bool:
        """Count a probe request from ``peer``, and return whether it may be answered."""
        self._asked = {other: (since, count) for other, (since, count) in self._asked.items() if now - since < EACH}
        since, count = self._asked.get(peer, (now, 0))
        self._asked[peer] = (since, count + 1)
        self._tokens = min(self._tokens + (now - self._refilled_at) / REFILL, AT_ONCE)
        self._refilled_at = now
        return count < ASKS and self._tokens >= 1

    def take(self, peer: PeerId, now: float) -> None:
        """Charge an accepted request once, when the probe starts or the peer sends something invalid."""
        _, count = self._asked.get(peer, (now, 0))
        if count <= ASKS:
            self._tokens -= 1
        # A count above ASKS marks the peer as charged, and refuses its requests for a whole period.
        self._asked[peer] = (now, ASKS + 1)


class _Result(NamedTuple):
    """The bytes per second that a probe has measured, and the partners that stayed until its end."""

    upload: float
    download: float
    partners: list[PeerId]


class _Busy(Exception):
    """A partner is too busy for a probe."""


class Prober:
    """Probes this peer's link when a probe is due, and answers other peers' probes.

    Args:
        transport: The network.
        rates: The bandwidth estimate, which schedules the probes and receives their results.
        room: Returns the expected seconds until a round needs the link, or 0 while one does.
        partners: Returns the peers to probe with, best first. The list may be empty.
        known: Returns whether we have a record or a message from a peer of this run.
        refused: Called with a peer that misbehaved, the reason and the kind of fault.
        events: The event log.
    """

    def __init__(
        self,
        transport: Transport,
        rates: Rates,
        *,
        room: Callable[[], float],
        partners: Callable[[], Sequence[PeerId]],
        known: Callable[[PeerId], bool],
        refused: Callable[[PeerId, str, Fault], None],
        events: Events,
    ) -> None:
        self.rates = rates
        self._transport = transport
        self._room = room
        self._partners = partners
        self._known = known
        self._refused = refused
        self._events = events
        self._quota = Quota(transport.now())
        self._occupied = False
        self._wake = Wakeup()

    async def start(self) -> None:
        """Start answering probes."""
        await self._transport.serve(PROTOCOL, self.answer)

    def poke(self) -> None:
        """Wake the prober after a round, because a probe may have become due."""
        self._wake.set()

    async def run(self) -> None:
        """Probe whenever a probe is due and no round is near. Runs until cancelled."""
        random = self._transport.random
        retries = 0
        has_jittered = False
        while True:
            self._wake.clear()
            due_in = self.rates.due_in(self._transport.now())
            if due_in > 0:
                await self._wake.wait(min(due_in, 3600.0))
                retries = 0
                has_jittered = False
                continue
            room = self._room()
            if not has_jittered:
                # All members of a round get here at the same time, so add jitter.
                has_jittered = True
                spare_seconds = max(room - ROOM, 0.0)
                await asyncio.sleep(random.uniform(0.0, min(SPREAD, spare_seconds / 2)))
                continue
            if room < ROOM or self._occupied:
                has_jittered = room > 0  # add jitter again after a round
                await asyncio.sleep(random.uniform(0.5, 1.5))
                continue
            try:
                await self.measure(lenient=retries >= TRIES)
                retries = 0
            except _Busy:
                retries += 1
                await asyncio.sleep(random.uniform(*PAUSE))

    async def measure(self, *, lenient: bool) -> None:
        """Run one probe. If a partner is busy, continue without it if ``lenient``, or else raise ``_Busy``."""
        partners = list(self._partners())[:PARTNERS]
        result: _Result | None = None
        self._occupied = True
        try:
            async with asyncio.timeout(LIMIT):
                result = await self._while_free(self._measure(partners, lenient))
        except TimeoutError:
            result = None
        finally:
            self._occupied = False
        if self._room() <= 0:
            return  # a round interrupted the probe, so it does not count as an attempt
        now = self._transport.now()
        if result is None or not result.upload or not result.download:
            self.rates.not_probed(now)
            return
        self.rates.probed(result.upload, result.download, now)
        self._events(
            "probe",
            upload=result.upload,
            download=result.download,
            partners=result.partners,
            stated=[self.rates.upload, self.rates.download],
        )

    async def _measure(self, partners: Sequence[PeerId], lenient: bool) -> _Result:
        streams: list[Stream] = []
        try:
            asked = await asyncio.gather(*(self._ask(peer, streams) for peer in partners), return_exceptions=True)
            for peer, answer in zip(partners, asked, strict=True):
                if isinstance(answer, BaseException) and not isinstance(answer, _Busy):
                    self._left_out(peer, answer)
            if not lenient and any(isinstance(answer, _Busy) for answer in asked):
                raise _Busy
            ready = [stream for stream in asked if not isinstance(stream, BaseException)]
            up = Meter()
            down = Meter()
            ready = await self._all(ready, lambda stream: self._pump(stream, up))
            ready = await self._all(ready, lambda stream: self._take_turn(stream, down))
            return _Result(up.rate(), down.rate(), [stream.peer for stream in ready])
        finally:
            await asyncio.gather(*(stream.close() for stream in streams), return_exceptions=True)

    async def _all(
        self, streams: Sequence[Stream], work: Callable[[Stream], Coroutine[Any, Any, None]]
    ) -> list[Stream]:
        """Run ``work`` on all streams concurrently, and return the streams on which it succeeded."""
        errors = await asyncio.gather(*(work(stream) for stream in streams), return_exceptions=True)
        succeeded = []
        for stream, error in zip(streams, errors, strict=True):
            if error is None:
                succeeded.append(stream)
            else:
                self._left_out(stream.peer, error)
        return succeeded

    def _left_out(self, peer: PeerId, error: BaseException) -> None:
        if isinstance(error, PeerMisbehaved | PeerSlow):
            self._refused(peer, f"a probe: {error}", error.fault)
        elif not isinstance(error, TransportError):
            raise error

    async def _ask(self, peer: PeerId, streams: list[Stream]) -> Stream:
        stream = await self._transport.open(peer, PROTOCOL, timeout=ASKING)
        streams.append(stream)
        await _send(stream, ASK)
        kind, _ = await _receive(stream, ASKING)
        if kind == BUSY:
            raise _Busy
        if kind != READY:
            raise PeerMisbehaved(f"frame of kind {kind} in answer to a probe", peer)
        return stream

    async def _take_turn(self, stream: Stream, meter: Meter) -> None:
        """End our direction, and receive the partner's data."""
        await _send(stream, END)
        await self._sink(stream, meter)

    # --- answering

    async def answer(self, stream: Stream) -> None:
        """Answer another peer's probe: receive its data, then send data back."""
        peer = stream.peer
        if not self._known(peer):
            return
        is_free = not self._occupied and self._room() >= ROOM_TO_ANSWER
        if not is_free or not self._quota.ask(peer, self._transport.now()):
            await self._decline(stream)
            return
        self._occupied = True
        try:
            async with asyncio.timeout(LIMIT):
                await self._while_free(self._answer(stream))
        except TimeoutError:
            self._refused(peer, f"a probe that was not over in {LIMIT:.0f} s", Fault.SLOW)
        except (PeerMisbehaved, PeerSlow) as error:
            self._quota.take(peer, self._transport.now())
            self._refused(peer, f"a probe: {error}", error.fault)
        finally:
            self._occupied = False

    async def _decline(self, stream: Stream) -> None:
        """Answer ``BUSY``, and wait for the other side to close the stream so that the answer is not lost."""
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(STALL):
                await stream.send(bytes([BUSY]))
                for _ in range(2):  # the request, then the end of the stream
                    await stream.receive(1)

    async def _answer(self, stream: Stream) -> None:
        kind, _ = await _receive(stream)
        if kind != ASK:
            raise PeerMisbehaved(f"frame of kind {kind} instead of a probe request", stream.peer)
        await _send(stream, READY)
        kind, size = await _receive(stream)
        self._quota.take(stream.peer, self._transport.now())
        await self._sink(stream, Meter(), (kind, size))
        await self._pump(stream, Meter())
        await _send(stream, END)

    # --- both sides

    async def _while_free[T](self, work: Coroutine[Any, Any, T]) -> T | None:
        """Run ``work`` and return its result, or cancel it and return None as soon as a round may start."""
        task = asyncio.get_running_loop().create_task(work)
        try:
            while not task.done():
                await asyncio.wait([task], timeout=LOOK)
                if not task.done() and self._room() <= 0:
                    return None
            return task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _pump(self, stream: Stream, meter: Meter) -> None:
        """Send data as fast as it is acknowledged. Raises :class:`PeerSlow` if that exceeds :data:`PHASE`."""
        try:
            async with asyncio.timeout(PHASE):
                await self._pour(stream, meter)
        except TimeoutError:
            raise PeerSlow(f"it did not acknowledge all data in {PHASE:.0f} s") from None

    async def _pour(self, stream: Stream, meter: Meter) -> None:
        now = self._transport.now
        random = self._transport.random
        ends = now() + SECONDS
        window = FIRST
        shortest_delay = float("inf")
        bytes_left = BYTES
        unacknowledged = 0
        under_way: deque[tuple[float, int]] = deque()  # when each unacknowledged frame was sent, and its size
        while True:
            # Small frames measure a slow link within a second, and large frames cost less CPU on a fast one.
            size = min(max(window // 8, SMALLEST), LARGEST)
            if unacknowledged + size <= window and bytes_left >= size and now() < ends:
                under_way.append((now(), size))
                unacknowledged += size
                bytes_left -= size
                await _send(stream, DATA, random.randbytes(size - 1))  # random data cannot be compressed in transit
                continue
            if not under_way:
                return
            kind, length = await _receive(stream)
            if kind != ACK or length != 1:
                raise PeerMisbehaved(f"frame of kind {kind} instead of an acknowledgement", stream.peer)
            sent_at, size = under_way.popleft()
            unacknowledged -= size
            delay = now() - sent_at
            shortest_delay = min(shortest_delay, delay)
            meter.add(now(), size)
            factor, margin = FILLED
            if delay <= factor * shortest_delay + margin:  # No queue has built up, so the path can take more.
                window = min(window + 2 * size, WINDOW)

    async def _sink(self, stream: Stream, meter: Meter, first: tuple[int, int] | None = None) -> None:
        """Receive and acknowledge data frames until ``END``. ``first`` is the kind and size of one already read."""
        left = BYTES
        while True:
            kind, size = first or await _receive(stream)
            first = None
            if kind == END:
                return
            left -= size
            if kind != DATA or size < SMALLEST or left < 0:
                raise PeerMisbehaved(f"frame of kind {kind} and {size} bytes, {left} bytes of quota left", stream.peer)
            meter.add(self._transport.now(), size)
            await _send(stream, ACK)


async def _send(stream: Stream, kind: int, data: bytes = b"") -> None:
    try:
        async with asyncio.timeout(STALL):
            await stream.send(bytes([kind]), data)
    except TimeoutError:
        raise PeerSlow(f"it accepted no data for {STALL:.0f} s") from None


async def _receive(stream: Stream, patience: float = STALL) -> tuple[int, int]:
    """Return the next frame's kind and size. Raises ``PeerSlow``, ``StreamClosed`` or ``PeerMisbehaved``."""
    try:
        async with asyncio.timeout(patience):
            frame = await stream.receive_view(LARGEST)
    except TimeoutError:
        raise PeerSlow(f"it sent nothing for {patience:.0f} s") from None
    if not len(frame):
        raise PeerMisbehaved("an empty frame", stream.peer)
    return frame[0], len(frame)
