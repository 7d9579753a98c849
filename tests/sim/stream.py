"""Simulated streams: both ends, the pipe in each direction, and the network card that owns them.

A stream holds at most one window of bytes that were sent but not yet read. A reader that is waiting for the rest of a
frame consumes its bytes as they arrive, so a frame may be larger than the window.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Protocol

from atoll.protocol.base.errors import FrameTooLarge, StreamClosed
from atoll.protocol.wire.transport import DEFAULT_FRAME_LIMIT, PeerId, Stream

from .links import HEADER, PACKET, ByteRun, Detour, Downlink, OneWayPath, Uplink
from .loop import DEAD, FROZEN, RUNNING, SimHandle, SimLoop, SimProcess
from .scale import UNSCALED, Scale


class Machine(Protocol):
    """A host, as its streams see it. ``host.SimHost`` implements it."""

    name: str
    peer_id: PeerId
    powered: bool
    boot_offset: float
    bytes_sent: int
    bytes_received: int

    def monotonic(self) -> float: ...


class Nic:
    """The network card and sockets of one incarnation of a host. They die with its process."""

    def __init__(
        self, host: Machine, process: SimProcess, loop: SimLoop, upload: float, download: float, scale: Scale = UNSCALED
    ) -> None:
        self.host = host
        self.process = process
        self.loop = loop
        self.uplink = Uplink(loop, upload, scale.small, scale.small_turns)
        self.downlink = Downlink(loop, download, scale.small, scale.small_turns)
        self.wires: dict[int, Wire] = {}
        self.box: tuple[Uplink, Downlink] | None = None
        """The link that this host shares with the others of its box. Its own then serves only among them."""

    def towards(self, other: Nic) -> tuple[Uplink, Downlink]:
        """Return the queues that this host's traffic with another passes through."""
        return (self.uplink, self.downlink) if self.box is None or self.box is other.box else self.box

    def connected(self, other: Nic) -> bool:
        return any(other is wire.other(self) and wire.open for wire in self.wires.values())


class Pipe:
    """One direction of a stream. Byte counts start at the beginning of the stream and include frame headers."""

    __slots__ = (
        "_deliver_at",
        "_downlink",
        "_ended",
        "_entrance",
        "_held",
        "_last_arrival",
        "_loop",
        "_offset",
        "_queue",
        "_refused",
        "_size_of",
        "_uplink",
        "accepted",
        "acknowledged",
        "arrived",
        "arriving",
        "back",
        "consumed",
        "eof",
        "frames",
        "link",
        "partial",
        "reader",
        "transmitted",
        "waits_up",
        "whole",
        "window",
        "writer",
    )

    def __init__(self, writer: SimStream, reader: SimStream, link: OneWayPath, back: OneWayPath, window: int) -> None:
        self.writer = writer
        self.reader = reader
        self.link = link
        self.back = back
        self._uplink = writer.nic.towards(reader.nic)[0]
        self._downlink = reader.nic.towards(writer.nic)[1]
        relay = writer.wire.relay
        self._entrance = self._downlink if relay is None else Detour(relay, link, self._downlink)
        rate = min(self._uplink.rate, self._downlink.rate, link.bandwidth)
        fill = 2 * rate * (link.latency + back.latency)
        self.window = max(window, int(fill)) if math.isfinite(fill) else window
        self._loop = link.loop
        self._size_of = writer.wire.size_of
        # The sender's side.
        self._queue: deque[bytes | None] = deque()  # None marks the end of the stream
        self._offset = 0
        self.accepted = 0
        self.transmitted = 0
        self.acknowledged = 0
        self.waits_up = False
        self._ended = False
        # In transit.
        self._last_arrival = 0.0
        self._deliver_at = 0.0
        self._held: list[ByteRun] = []
        self.arriving: deque[ByteRun] = deque()
        # The receiver's side.
        self.frames: deque[tuple[int, bytes]] = deque()
        """Received but unread frames, each with the byte count at its end."""
        self.partial: int | None = None
        """The length of the partly received frame, if there is one."""
        self.arrived = 0
        self.whole = 0
        """The byte count at the end of the last complete frame."""
        self.consumed = 0
        self.eof = False
        self._refused = False

    # -- the sender's side

    def push(self, frame: bytes) -> None:
        size = HEADER + self._size_of(frame)
        uplink = self._uplink
        self.writer.bytes_sent += self.writer.wire.counted(size - HEADER)
        fits = size <= PACKET and self.accepted + size <= self.acknowledged + self.window
        if fits and not self._queue and uplink.idle:
            # Fast path for the common case of a small frame on an idle uplink. The queues would give the same result.
            self.accepted += size
            self.transmitted += size
            piece = ByteRun(self, size, [frame])
            start = self._loop.clock
            uplink.free_at = end = start + size / uplink.rate
            self.travel(piece, start, end)
            return
        self._queue.append(frame)
        self.accepted += size
        uplink.wake(self)

    def end(self) -> None:
        """Queue the end of the stream behind the frames already sent."""
        if not self._ended:
            self._ended = True
            self._queue.append(None)
            self._uplink.wake(self)

    def drop(self) -> None:
        """Discard everything that has not been transmitted yet."""
        self._ended = True
        self._queue.clear()

    def _piece_size(self) -> int:
        rate = min(self._uplink.rate, self._downlink.rate, self.link.bandwidth)
        largest = self.writer.wire.piece
        carried = rate * self.writer.wire.scale.piece_time
        return largest if carried >= largest else max(PACKET, int(carried))

    def sendable(self) -> bool:
        if not self._queue:
            return False
        room = self.window - (self.transmitted - self.acknowledged)
        return (
            room >= self.writer.wire.piece
            or self._queue[0] is None
            or room >= min(self._piece_size(), self.accepted - self.transmitted)
        )

    def take(self) -> ByteRun:
        """Cut the next piece from the send queue. Call this only if :meth:`sendable` is true."""
        piece = ByteRun(self)
        queue = self._queue
        if len(queue) == 1 and queue[0] is not None and not self._offset and self.accepted - self.transmitted <= PACKET:
            frame = queue.popleft()  # most pieces are one small message
            assert frame is not None
            piece.frames.append(frame)
            piece.size = HEADER + self._size_of(frame)
            self.transmitted += piece.size
            return piece
        room = self._piece_size()
        while queue and piece.size < room:
            frame = queue[0]
            if frame is None:
                queue.popleft()
                piece.eof = True
                break
            rest = HEADER + self._size_of(frame) - self._offset
            if rest <= room - piece.size:
                queue.popleft()
                self._offset = 0
                piece.size += rest
                piece.frames.append(frame)
            else:
                self._offset += room - piece.size
                piece.size = room
                piece.head = len(frame)
        if queue and queue[0] is None and not piece.eof:
            queue.popleft()
            piece.eof = True
        self.transmitted += piece.size
        return piece

    def travel(self, piece: ByteRun, start: float, end: float) -> None:
        """Schedule the arrival of a piece that occupies the uplink from ``start`` to ``end``."""
        link = self.link
        delay = link.delay() if link.jitter else link.latency
        first, last = start + delay, end + delay
        if link.bandwidth != math.inf:
            first = max(first, link.free_at)
            link.free_at = last = max(last, first + piece.size / link.bandwidth)
        if link.loss:
            setback = link.setback(piece.size)
            first += setback
            last += setback
        if last < self._last_arrival:
            last = self._last_arrival
        self._last_arrival = when = last
        need = piece.size / self._downlink.rate
        if when < first + need:
            when = first + need
        if when < self._deliver_at:
            when = self._deliver_at
        self._deliver_at = when
        piece.earliest = when - need
        self._loop.kernel_at(when, self._arrive, piece)

    @property
    def last_departure(self) -> float:
        """The time by which all transmitted pieces will have reached the downlink."""
        return self._deliver_at

    def _acknowledge(self) -> None:
        """Tell the sender how much has been read, unless the reverse link is cut."""
        if self.acknowledged != self.consumed and not self.back.cut:
            self.acknowledged = self.consumed
            self.writer.drained()
            if self._queue:
                self._uplink.wake(self)

    def healed(self) -> None:
        self._acknowledge()

    # -- the receiver's side

    def _arrive(self, piece: ByteRun) -> None:
        if self._held:
            self._held.append(piece)
        elif self.link.cut:
            self._held.append(piece)
            self.link.hold(self._release)
        elif self.reader.nic.process.state == DEAD:
            self._refuse()
        else:
            self._entrance.offer(piece)

    def _release(self) -> None:
        if self.link.cut:
            self.link.hold(self._release)
            return
        held, self._held = self._held, []
        for piece in held:
            piece.earliest = self._loop.clock
            self._enter(piece)

    def _enter(self, piece: ByteRun) -> None:
        if self.reader.nic.process.state == DEAD:
            self._refuse()
        else:
            self._entrance.offer(piece)

    def _refuse(self) -> None:
        """Answer data for a closed or dead reader with a reset, provided that its machine has power."""
        if not self._refused and self.reader.nic.host.powered:
            self._refused = True
            writer = self.writer
            self.back.carry(self._loop.clock + self.back.delay(), lambda: writer.break_("reset by the other side"))

    def deliver(self, piece: ByteRun) -> None:
        """Pass a fully received piece to the reader."""
        reader = self.reader
        state = reader.nic.process.state
        if state == DEAD or (reader.closed and piece.size):
            self._refuse()
            if state == DEAD:
                return
        self.arrived += piece.size
        self.partial = piece.head
        if reader.closed:
            self.whole += sum(HEADER + self._size_of(frame) for frame in piece.frames)
            self.consume(self.arrived)
            return
        wire = reader.wire
        for frame in piece.frames:
            self.whole = whole = self.whole + HEADER + self._size_of(frame)
            self.frames.append((whole, frame))
            wire.observe.delivered(wire, self.writer, reader, frame)
        if piece.eof:
            self.eof = True
        reader.arrived(frozen=state == FROZEN)

    def consume(self, position: int) -> None:
        if position > self.consumed:
            self.consumed = position
            self._acknowledge()


class SimStream(Stream):
    """One end of a simulated stream."""

    def __init__(self, wire: Wire, nic: Nic, peer: PeerId) -> None:
        self.wire = wire
        self.nic = nic
        self.peer = peer
        self.bytes_sent = 0
        self.bytes_received = 0
        self.last_heard = nic.host.monotonic()
        self.closed = False
        self.broken: str | None = None
        self.outgoing: Pipe
        self.incoming: Pipe
        self._frames_received = 0
        self._limit = 0
        self._unreadable = False
        self._stale = False
        self._reader: asyncio.Future[None] | None = None
        """The future that a receiving task is waiting on."""
        self._handle: Callable[[bytes], None] | None = None
        """The frame handler while a task waits in :meth:`each`. It runs in that task's context."""
        self._context: Context | None = None
        self._due = False
        """Whether a call to :meth:`_hand_over` is scheduled."""
        self._failure: Exception | None = None
        """The exception, if any, that occurred in :meth:`_hand_over`."""
        self._writers: list[asyncio.Future[None]] = []

    @property
    def ended(self) -> bool:
        return self.closed or self.broken is not None

    async def send(self, *parts: bytes | bytearray | memoryview) -> None:
        """See :meth:`Stream.send`. If the call is cancelled while waiting, the whole frame is still sent."""
        if self.nic.process.state == DEAD:
            await self.nic.loop.create_future()
        self._check_send()
        data = parts[0] if len(parts) == 1 and type(parts[0]) is bytes else b"".join(parts)
        pipe = self.outgoing
        pipe.push(data)
        while pipe.accepted - pipe.acknowledged > pipe.window:
            waiter: asyncio.Future[None] = self.nic.loop.create_future()
            self._writers.append(waiter)
            await waiter
            self._check_send()

    def offer(self, frame: bytes) -> bool:
        pipe = self.outgoing
        if self.closed or self.broken is not None or self.incoming.eof or self.nic.process.state == DEAD:
            return False
        if pipe.accepted - pipe.acknowledged + HEADER + self.wire.size_of(frame) > pipe.window:
            return False
        pipe.push(frame)
        return True

    def _check_send(self) -> None:
        if self.closed:
            raise StreamClosed(f"the stream to {self.peer} was closed here; open another one to send")
        if self.broken is not None:
            raise StreamClosed(f"the stream to {self.peer} broke: {self.broken}")
        if self.incoming.eof:
            raise StreamClosed(f"{self.peer} closed the stream")

    async def receive(self, limit: int = DEFAULT_FRAME_LIMIT) -> bytes:
        if self.nic.process.state == DEAD:
            await self.nic.loop.create_future()
        while (frame := self._next(limit)) is None:
            await self._wait(limit)
        return frame

    async def each(
        self, handle: Callable[[bytes], None], limit: int = DEFAULT_FRAME_LIMIT, *, within: float | None = None
    ) -> None:
        """See :meth:`Stream.each`. ``within`` is ignored, because simulated senders never stop in mid-frame.

        A loop callback passes frames to ``handle`` without waking this task. That saves time, because most events in a
        simulation are small frames for a handler.
        """
        if self.nic.process.state == DEAD:
            await self.nic.loop.create_future()
        self._context = copy_context()
        while True:
            while (frame := self._next(limit)) is not None:
                handle(frame)
            self._handle = handle
            try:
                await self._wait(limit)
            finally:
                self._handle = None
            if self._failure is not None:
                raise self._failure

    def _next(self, limit: int) -> bytes | None:
        """Return the next frame, or None if it has not arrived. The errors are those of :meth:`receive`."""
        pipe = self.incoming
        if self.closed:
            raise StreamClosed(f"the stream to {self.peer} was closed here; open another one to receive")
        if self._unreadable:
            raise StreamClosed(f"the stream to {self.peer} ended at a frame above the limit; close it")
        if pipe.frames:
            position, frame = pipe.frames[0]
            size = len(frame)
            if size > limit:
                self._check_limit(size, limit)
            pipe.frames.popleft()
            self._frames_received += self.wire.counted(self.wire.size_of(frame))
            if self.bytes_received < self._frames_received:
                self.bytes_received = self._frames_received
            pipe.consume(position)
            return frame
        if self.broken is not None:
            raise StreamClosed(f"the stream to {self.peer} broke: {self.broken}")
        if pipe.partial is not None:
            self._check_limit(pipe.partial, limit)
        if pipe.eof:
            raise StreamClosed(f"{self.peer} closed the stream")
        return None

    async def _wait(self, limit: int) -> None:
        """Wait until there may be something to receive."""
        if self._reader is not None:
            raise RuntimeError("two tasks receive from one stream at once")
        self._limit = limit
        # A plain future is enough here: it is never put in a set, so its hash cannot affect the order of events.
        self._reader = asyncio.Future(loop=self.nic.loop)
        self._read_partial()
        try:
            await self._reader
        finally:
            self._reader = None

    def _hand_over(self) -> None:
        """Pass newly arrived frames to the handler of the task that waits in :meth:`each`."""
        self._due = False
        reader, handle = self._reader, self._handle
        if reader is None or handle is None:
            return  # the task was woken for another reason, and reads the frames itself
        try:
            while (frame := self._next(self._limit)) is not None:
                handle(frame)
        except Exception as error:
            self._failure = error
            self._wake_reader()
        else:
            pipe = self.incoming
            if pipe.partial is not None or pipe.arrived > pipe.consumed:
                self._read_partial()

    def _check_limit(self, length: int, limit: int) -> None:
        if length > limit:
            self._unreadable = True
            raise FrameTooLarge(f"a frame of {length} bytes from {self.peer}, at most {limit} expected", self.peer)

    def _read_partial(self) -> None:
        """Consume the received part of an incomplete frame, which frees space in the sender's window."""
        pipe = self.incoming
        if pipe.partial is not None:
            part = max(0, pipe.arrived - pipe.whole - HEADER)
            self.bytes_received = max(self.bytes_received, self._frames_received + self.wire.counted(part))
        if pipe.arrived > pipe.consumed:
            pipe.consume(pipe.arrived)

    async def close(self) -> None:
        if not self.closed and self.nic.process.state != DEAD:
            self.shut()

    def abort(self) -> None:
        if self.nic.process.state != DEAD:
            self.outgoing.drop()
            self.shut()

    def shut(self) -> None:
        """Close the stream. This is the synchronous form of :meth:`close`."""
        if self.closed:
            return
        self.closed = True
        if self.broken is None:
            self.outgoing.end()
        self._discard()
        self._wake()
        self.wire.changed()

    def _discard(self) -> None:
        pipe = self.incoming
        pipe.frames.clear()
        pipe.consume(pipe.arrived)

    # -- events from the network

    def arrived(self, *, frozen: bool) -> None:
        """React to new bytes, or the end of the stream, in the incoming pipe."""
        pipe = self.incoming
        if frozen:
            self._stale = True
        else:
            nic = self.nic
            self.last_heard = nic.loop.clock + nic.host.boot_offset  # SimHost.monotonic(), inlined for speed
        if pipe.eof:
            self.outgoing.drop()
            self._wake()
        elif (reader := self._reader) is not None:
            if pipe.frames and self._handle is not None:
                if not self._due:
                    self._due = True
                    self.nic.loop.call_soon(self._hand_over, context=self._context)
            elif pipe.frames or (pipe.partial is not None and pipe.partial > self._limit):
                if not reader.done():
                    reader.set_result(None)
            elif not frozen:
                self._read_partial()

    def thawed(self) -> None:
        """Process the data that arrived while the process was frozen."""
        if self._stale:
            self._stale = False
            self.last_heard = self.nic.host.monotonic()
            if self._reader is not None and not self.incoming.frames:
                self._read_partial()

    def break_(self, reason: str) -> None:
        """Fail this end of the stream. Frames that have already arrived can still be read."""
        if not self.ended:
            self.broken = reason
            self.outgoing.drop()
            self._wake()
            self.wire.broke(self, reason)
        elif self.closed and self.broken is None:
            self.broken = reason
            self.outgoing.drop()

    def drained(self) -> None:
        if self._writers and self.outgoing.accepted - self.outgoing.acknowledged <= self.outgoing.window:
            self._wake_writers()

    def _wake(self) -> None:
        self._wake_reader()
        self._wake_writers()

    def _wake_reader(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    def _wake_writers(self) -> None:
        writers, self._writers = self._writers, []
        for waiter in writers:
            if not waiter.done():
                waiter.set_result(None)


class Wire:
    """A whole stream as the network sees it: two ends and two pipes.

    Both ends fail after ``timeout`` seconds of silence, caused by a cut link, a freeze or a power cut.
    """

    def __init__(
        self,
        serial: int,
        protocol: str,
        near: Nic,
        far: Nic,
        there: OneWayPath,
        back: OneWayPath,
        *,
        window: int,
        piece: int,
        timeout: float,
        observe: WireObserver,
        relay: Downlink | None = None,
        scale: Scale = UNSCALED,
    ) -> None:
        self.scale = scale
        self.size_of = scale.sizer(protocol)
        """Returns the bytes that a frame takes on a link."""
        self.relay = relay
        """The queue of the relay that carries this stream, if one does."""
        self.serial = serial
        self.protocol = protocol
        self.piece = piece
        self._timeout = timeout
        self.observe = observe
        self._loop = near.loop
        self._links = (there, back)
        self._expiry: SimHandle | None = None
        self.near = SimStream(self, near, far.host.peer_id)
        self.far = SimStream(self, far, near.host.peer_id)
        self.near.outgoing = self.far.incoming = Pipe(self.near, self.far, there, back, window)
        self.far.outgoing = self.near.incoming = Pipe(self.far, self.near, back, there, window)
        near.wires[serial] = far.wires[serial] = self

    @property
    def open(self) -> bool:
        return not (self.near.ended or self.far.ended)

    def counted(self, size: int) -> int:
        """Return what ``size`` bytes on a link add to the byte count of a stream."""
        return round(size / self.scale.factor)

    def other(self, nic: Nic) -> Nic:
        return self.far.nic if nic is self.near.nic else self.near.nic

    def end_at(self, nic: Nic) -> SimStream:
        return self.near if nic is self.near.nic else self.far

    def broke(self, end: SimStream, reason: str) -> None:
        self.observe.broke(self, end, reason)
        self.changed()

    def changed(self) -> None:
        """Unregister the stream if both ends have now closed or failed."""
        if self.near.ended and self.far.ended:
            self.near.nic.wires.pop(self.serial, None)
            self.far.nic.wires.pop(self.serial, None)
            if self._expiry is not None:
                self._expiry.cancel()
                self._expiry = None

    def reset(self, reason: str) -> None:
        """Fail both ends."""
        self.near.break_(reason)
        self.far.break_(reason)

    def killed(self, nic: Nic) -> None:
        """Handle the death of the process at ``nic``, whose machine sends a reset to the other end."""
        mine = self.end_at(nic)
        other = self.far if mine is self.near else self.near
        link = self._links[0] if mine is self.near else self._links[1]
        when = max(self._loop.clock + link.delay(), mine.outgoing.last_departure)
        mine.break_("its process was killed")
        if not other.ended:
            link.carry(when, lambda: other.break_("reset by the other side"))

    def check_silence(self) -> None:
        """Start or cancel the silence timeout after a link or a process has changed state."""
        near, far = self.near.nic.process.state, self.far.nic.process.state
        silent = near != RUNNING or far != RUNNING or self._links[0].cut or self._links[1].cut
        if silent and self._expiry is None:
            if not (self.near.ended and self.far.ended):
                self._expiry = self._loop.kernel_at(self._loop.clock + self._timeout, self._expire)
        elif not silent:
            if self._expiry is not None:
                self._expiry.cancel()
                self._expiry = None
            self.near.outgoing.healed()
            self.far.outgoing.healed()

    def _expire(self) -> None:
        self._expiry = None
        self.reset(f"no sign of life for {self._timeout:g} s")


class WireObserver:
    """Receives a call for each delivered frame and each failed stream."""

    def delivered(self, wire: Wire, source: SimStream, target: SimStream, frame: bytes) -> None:
        raise NotImplementedError

    def broke(self, wire: Wire, end: SimStream, reason: str) -> None:
        raise NotImplementedError
