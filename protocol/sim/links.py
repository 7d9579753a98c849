"""What carries bytes in the simulated network: links, uplinks and downlinks, and the streams over them.

A frame is cut into pieces that queue at the sender's uplink, travel, and queue at the receiver's downlink. Both
serve their streams in turn and small messages every second time, so a heartbeat waits for about one piece however
much bulk is under way. A piece passes a downlink while it arrives (bandwidths overlap, they do not add up). A stream
holds at most a window of bytes that were sent and not yet read; a reader that waits for the rest of a frame reads
what arrives of it.
"""

from __future__ import annotations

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
"""Seconds that one piece may occupy the slowest part of its way: slow links have small pieces."""
RETRANSMIT: Final = 0.2
"""Seconds before the first retransmission; each further one waits twice as long (RFC 6298)."""


class Link:
    """The way from one host to another: its conditions, and what is stuck in it while it is cut."""

    def __init__(self, loop: SimLoop, rng: random.Random, latency: float, jitter: float, loss: float) -> None:
        self.loop = loop
        self.random = rng
        self.latency = latency
        """Seconds one way."""
        self.jitter = jitter
        """Share of the latency that is added at most, at random."""
        self.loss = loss
        """Probability that a packet is lost (and sent again, which costs time)."""
        self.bandwidth = math.inf
        """Bytes per second of this way alone."""
        self.cut = False
        self.free_at = 0.0
        self._held: list[tuple[float, Callable[[], None]]] = []

    def delay(self) -> float:
        return self.latency * (1 + self.jitter * self.random.random()) if self.jitter else self.latency

    def setback(self, size: int) -> float:
        """Seconds that lost packets cost a piece of ``size`` bytes."""
        packets = -(-max(size, 1) // PACKET)
        if self.random.random() >= 1 - (1 - self.loss) ** packets:
            return 0.0
        round_trip = 2 * self.latency
        if packets > 3:
            return round_trip  # the packets behind it tell: fast retransmit
        timeout = total = RETRANSMIT + round_trip
        while self.random.random() < self.loss:
            timeout *= 2
            total += timeout
        return total

    def carry(self, when: float, action: Callable[[], None]) -> None:
        """Do ``action`` at the far end at ``when``; while the link is cut it waits."""
        self.loop.kernel_at(when, self._carried, action)

    def _carried(self, action: Callable[[], None]) -> None:
        if self.cut:
            self.hold(lambda: self._carried(action))
        else:
            action()

    def hold(self, release: Callable[[], None]) -> None:
        """Call ``release`` some time after the link is healed."""
        self._held.append((self.loop.clock, release))

    def heal(self) -> None:
        self.cut = False
        held, self._held = self._held, []
        now = self.loop.clock
        for since, release in held:
            # The sender tries again at growing intervals, so what was stuck long arrives long after.
            tries = math.ceil(math.log2((now - since) / RETRANSMIT + 1) - 1e-9)
            self.loop.kernel_at(max(now, since + RETRANSMIT * (2**tries - 1)) + self.latency, release)


class Flow(Protocol):
    """One direction of a stream, as the uplink and the downlink see it. ``stream.Pipe`` implements it."""

    accepted: int
    transmitted: int
    waits_up: bool
    arriving: deque[Piece]

    def sendable(self) -> bool: ...
    def take(self) -> Piece: ...
    def travel(self, piece: Piece, start: float, end: float) -> None: ...
    def deliver(self, piece: Piece) -> None: ...


class Piece(msgspec.Struct, eq=False):
    """Some bytes of one pipe, and the frames that end in them."""

    pipe: Flow
    size: int = 0
    frames: list[bytes] = msgspec.field(default_factory=list)
    head: int | None = None
    """Length of the frame that begins or goes on in this piece without ending in it."""
    eof: bool = False
    earliest: float = 0.0
    """When the downlink may begin to take it: its first byte is there."""


class Uplink:
    """Serialises the pieces of all streams of a sender."""

    def __init__(self, loop: SimLoop, rate: float) -> None:
        self.loop = loop
        self.rate = rate
        self.free_at = 0.0
        self.paused = False
        self._small: deque[Flow] = deque()
        self._bulk: deque[Flow] = deque()
        self._turn = False
        self._scheduled = False

    def wake(self, pipe: Flow) -> None:
        """``pipe`` may have something to send."""
        if pipe.waits_up or not pipe.sendable():
            return
        if self.idle:
            self._transmit(pipe)
        else:
            self._append(pipe)
        self._schedule()

    def _append(self, pipe: Flow) -> None:
        pipe.waits_up = True
        (self._small if pipe.accepted - pipe.transmitted <= SMALL else self._bulk).append(pipe)

    @property
    def idle(self) -> bool:
        """Whether what is sent now leaves at once."""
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
            self._turn = not self._turn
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
    """Serialises the pieces of all streams of a receiver."""

    def __init__(self, loop: SimLoop, rate: float) -> None:
        self.loop = loop
        self.rate = rate
        self.free_at = 0.0
        self._current: Piece | None = None
        self._small: deque[Flow] = deque()
        self._bulk: deque[Flow] = deque()
        self._turn = False

    def offer(self, piece: Piece) -> None:
        pipe = piece.pipe
        if self._current is None and not self._small and not self._bulk:
            # Between two events the line may have been free: count from when the first byte was there.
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
            (self._small if piece.size <= SMALL else self._bulk).append(pipe)

    def _done(self) -> None:
        piece, self._current = self._current, None
        if self._small or self._bulk:
            self._turn = not self._turn
            queue = self._small if self._small and (self._turn or not self._bulk) else self._bulk
            pipe = queue.popleft()
            self._current = pipe.arriving.popleft()
            if pipe.arriving:
                (self._small if pipe.arriving[0].size <= SMALL else self._bulk).append(pipe)
            self.free_at = self.loop.clock + self._current.size / self.rate
            self.loop.kernel_at(self.free_at, self._done)
        assert piece is not None
        piece.pipe.deliver(piece)
