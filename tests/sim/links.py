"""The simulated links between hosts, and each host's uplink and downlink.

A frame is cut into pieces, which queue at the sender's uplink, cross the link, and queue at the receiver's downlink.
Both queues serve streams round-robin and give every second turn to small messages, so a heartbeat waits for about one
piece however much bulk data is queued. A piece passes through the downlink while it is still arriving, so the
transmission times of the uplink and the downlink overlap instead of adding up. The hosts of one box share both queues,
and their traffic with each other bypasses them.
"""

import math
import random
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from .loop import SimLoop

HEADER = 4
PACKET = 1460
SMALL: Final = 2048
PIECE_TIME: Final = 0.05
"""The maximum seconds that a piece occupies the slowest part of its path. Slow links therefore use small pieces."""
RETRANSMIT: Final = 0.2
"""Seconds before the first retransmission; each further one waits twice as long (RFC 6298)."""


class OneWayPath:
    """The one-way path from one host to another: its conditions, and the traffic held back while it is cut."""

    def __init__(self, loop: SimLoop, rng: random.Random, latency: float, jitter: float, loss: float) -> None:
        self.loop = loop
        self.random = rng
        self.latency = latency
        """The one-way delay in seconds."""
        self.jitter = jitter
        """The maximum random extra delay, as a fraction of the latency."""
        self.loss = loss
        """The probability that a packet is lost. A lost packet is retransmitted, which costs time."""
        self.bandwidth = math.inf
        """The bandwidth of this link alone, in bytes per second."""
        self.cut = False
        self.free_at = 0.0
        self._held: list[tuple[float, Callable[[], None]]] = []

    def delay(self) -> float:
        return self.latency * (1 + self.jitter * self.random.random()) if self.jitter else self.latency

    def setback(self, size: int) -> float:
        """Draw the delay in seconds that packet loss adds to a piece of ``size`` bytes."""
        packets = -(-max(size, 1) // PACKET)
        if self.random.random() >= 1 - (1 - self.loss) ** packets:
            return 0.0
        round_trip = 2 * self.latency
        if packets > 3:
            return round_trip  # later packets reveal the loss (fast retransmit)
        timeout = total = RETRANSMIT + round_trip
        while self.random.random() < self.loss:
            timeout *= 2
            total += timeout
        return total

    def carry(self, when: float, action: Callable[[], None]) -> None:
        """Run ``action`` at the far end at time ``when``, or after the link heals if it is cut then."""
        self.loop.kernel_at(when, self._carried, action)

    def _carried(self, action: Callable[[], None]) -> None:
        if self.cut:
            self.hold(lambda: self._carried(action))
        else:
            action()

    def hold(self, release: Callable[[], None]) -> None:
        """Call ``release`` at the first retransmission after the link heals."""
        self._held.append((self.loop.clock, release))

    def heal(self) -> None:
        self.cut = False
        held, self._held = self._held, []
        now = self.loop.clock
        for since, release in held:
            # The sender backs off exponentially, so data that was stuck for long arrives long after the link heals.
            tries = math.ceil(math.log2((now - since) / RETRANSMIT + 1) - 1e-9)
            self.loop.kernel_at(max(now, since + RETRANSMIT * (2**tries - 1)) + self.latency, release)


class Inflow(Protocol):
    """One direction of a stream, as a downlink sees it."""

    arriving: deque[ByteRun]

    def deliver(self, piece: ByteRun) -> None: ...


class Flow(Inflow, Protocol):
    """One direction of a stream, as the uplink sees it. ``stream.Pipe`` implements it."""

    accepted: int
    transmitted: int
    waits_up: bool

    def sendable(self) -> bool: ...
    def take(self) -> ByteRun: ...
    def travel(self, piece: ByteRun, start: float, end: float) -> None: ...


class ByteRun(msgspec.Struct, eq=False):
    """A run of bytes from one pipe, with the frames that end in it."""

    pipe: Inflow
    size: int = 0
    frames: list[bytes] = msgspec.field(default_factory=list)
    head: int | None = None
    """The length of the frame, if any, that is still incomplete at the end of this piece."""
    eof: bool = False
    earliest: float = 0.0
    """The time at which the first byte arrives, so that the downlink can start on the piece."""


class Uplink:
    """Sends the pieces of all of a host's streams, one at a time."""

    def __init__(self, loop: SimLoop, rate: float, small: int = SMALL, small_turns: int = 1) -> None:
        self.loop = loop
        self.rate = rate
        self._small_size = small
        self._cycle = small_turns + 1
        """The turns in a cycle. Bulk data has turn 0, and small messages have the others."""
        self.free_at = 0.0
        self.paused = False
        self._small: deque[Flow] = deque()
        self._bulk: deque[Flow] = deque()
        self._turn = 0
        self._scheduled = False

    def wake(self, pipe: Flow) -> None:
        """Transmit from ``pipe``, or queue it, if it has data that its window allows it to send."""
        if pipe.waits_up or not pipe.sendable():
            return
        if self.idle:
            self._transmit(pipe)
        else:
            self._append(pipe)
        self._schedule()

    def _append(self, pipe: Flow) -> None:
        pipe.waits_up = True
        (self._small if pipe.accepted - pipe.transmitted <= self._small_size else self._bulk).append(pipe)

    @property
    def idle(self) -> bool:
        """Whether data sent now would leave immediately."""
        return not (self.paused or self._small or self._bulk) and self.free_at <= self.loop.clock

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        self._schedule()

    def _schedule(self) -> None:
        if (self._small or self._bulk) and not self._scheduled and not self.paused:
            self._scheduled = True
            self.loop.kernel_at(max(self.free_at, self.loop.clock), self._pump)

    def _pump(self) -> None:
        self._scheduled = False
        if self.paused:
            return
        while (self._small or self._bulk) and self.free_at <= self.loop.clock:
            self._turn = (self._turn + 1) % self._cycle
            queue = self._small if self._small and (self._turn or not self._bulk) else self._bulk
            pipe = queue.popleft()
            pipe.waits_up = False
            if pipe.sendable():
                self._transmit(pipe)
        self._schedule()

    def _transmit(self, pipe: Flow) -> None:
        piece = pipe.take()
        start = self.loop.clock
        self.free_at = end = start + piece.size / self.rate
        pipe.travel(piece, start, end)
        if pipe.sendable():
            self._append(pipe)


class Downlink:
    """Receives the pieces of all of a host's streams, one at a time."""

    def __init__(self, loop: SimLoop, rate: float, small: int = SMALL, small_turns: int = 1) -> None:
        self.loop = loop
        self.rate = rate
        self._small_size = small
        self._cycle = small_turns + 1
        """The turns in a cycle. Bulk data has turn 0, and small messages have the others."""
        self.free_at = 0.0
        self._current: ByteRun | None = None
        self._small: deque[Inflow] = deque()
        self._bulk: deque[Inflow] = deque()
        self._turn = 0

    def offer(self, piece: ByteRun) -> None:
        pipe = piece.pipe
        if self._current is None and not self._small and not self._bulk:
            # The downlink may have been idle before this event, so count from the arrival of the first byte.
            start = self.free_at if self.free_at > piece.earliest else piece.earliest
            self.free_at = end = start + piece.size / self.rate
            if end <= self.loop.clock + 1e-9:
                pipe.deliver(piece)
            else:
                self._current = piece
                self.loop.kernel_at(end, self._done)
            return
        pipe.arriving.append(piece)
        if len(pipe.arriving) == 1:
            (self._small if piece.size <= self._small_size else self._bulk).append(pipe)

    def _done(self) -> None:
        piece, self._current = self._current, None
        if self._small or self._bulk:
            self._turn = (self._turn + 1) % self._cycle
            queue = self._small if self._small and (self._turn or not self._bulk) else self._bulk
            pipe = queue.popleft()
            self._current = pipe.arriving.popleft()
            if pipe.arriving:
                (self._small if pipe.arriving[0].size <= self._small_size else self._bulk).append(pipe)
            self.free_at = self.loop.clock + self._current.size / self.rate
            self.loop.kernel_at(self.free_at, self._done)
        assert piece is not None
        piece.pipe.deliver(piece)


class Detour:
    """Passes the pieces of one pipe through a relay's queue, and then over ``link`` again to the reader's downlink."""

    def __init__(self, relay: Downlink, link: OneWayPath, downlink: Downlink) -> None:
        self.arriving: deque[ByteRun] = deque()
        self._relay = relay
        self._link = link
        self._downlink = downlink
        self._pieces: deque[ByteRun] = deque()
        """The pieces that are on their way. The relay's queue holds a stand-in of the same size for each."""

    def offer(self, piece: ByteRun) -> None:
        self._pieces.append(piece)
        self._relay.offer(ByteRun(self, piece.size, earliest=piece.earliest))

    def deliver(self, piece: ByteRun) -> None:
        forwarded = self._pieces.popleft()
        loop = self._relay.loop
        when = loop.clock + self._link.latency
        forwarded.earliest = when - piece.size / self._downlink.rate
        loop.kernel_at(when, self._downlink.offer, forwarded)
