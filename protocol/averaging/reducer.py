"""The reducer's side of the all-reduce: it averages one partition. :mod:`.all_reduce` defines the frames."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import numpy as np

from atoll.protocol.base import waits
from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import Fault, NonFinite, PeerMisbehaved, PeerSlow, StreamClosed
from atoll.protocol.codecs import MAX_MAGNITUDE, Codec, averages_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.radial import NORM_BYTES
from atoll.protocol.rules.averaged_chunk import hash_chunk, pack
from atoll.protocol.rules.commits import bitmap
from atoll.protocol.rules.pace import Course
from atoll.protocol.wire.messages import Member, Part, encode
from atoll.protocol.wire.transport import Stream, Transport

from .aggregators import HELD_BYTES, aggregator
from .aggregators import WINDOW as WINDOW
from .all_reduce import (
    ALIVE,
    AVERAGE,
    CONTRIBUTION,
    END,
    END_SIZE,
    FRAME_HEADER,
    Hello,
    Sent,
    Welcome,
    both,
    chunk_buffer,
    expect_close,
    record_chunk,
    unpack_header,
)
from .contribution import Contribution, Witness
from .evidence import SUFFIX, split_signed
from .link_meter import Burst
from .notary import Attester

Receive = Callable[[], Awaitable[memoryview]]


class Reducer:
    """Averages one partition of a fragment from the contributions of all members.

    Only complete, valid chunks are added. A member that blocks the window for ``silence`` seconds plus the transfer
    time of a chunk, or that misses the cut-off, is left out of all later chunks. Slow members are waited for only
    during the course's spare time. An ``index`` in this class is a position in that course.

    Args:
        transport: Provides the clock and the worker threads.
        layout: The chunks of the fragment, as they are sent.
        codec: The codec of the contributions.
        members: The members of the roster.
        me: This peer's index in ``members``, or a higher one for a helper.
        part: The partition to average.
        merging: How contributions to this fragment are weighted and merged.
        silence: The failure timeout, in seconds.
        cutoff: The ``Transport.now()`` time after which missing contributions are no longer awaited.
        sink: Called with the index, bytes and hash of each averaged chunk.
        refused: Called with the member, reason and fault when a member is left out for not delivering. The fault is
            ``LOCAL`` if the member had less than ``silence`` seconds. :meth:`accept` raises protocol violations
            instead.
        floor: Returns the time before which silence is ignored, because this process itself was stalled.
        silent: Returns the seconds since anything was heard from a member, or infinity if it has left. A member silent
            for ``silence`` seconds counts as dead and is not awaited. Otherwise a partition taken over from a dead
            reducer would wait a second time, for that reducer's own contribution.
        witness: An audit hook that is told of each average.
        course: The order of the partition, if the round has slow members.
        on_burst: Called with a member and the bytes that it sent before it first had to wait for this reducer.
        attester: Verifies the contributions and attests the averages, in a run with ``round.check``.
        throttle: Awaited with the bytes that each average takes to reach all members.
    """

    def __init__(
        self, transport: Transport, layout: ChunkLayout, codec: Codec, members: Sequence[Member], me: int, part: Part,
        *, merging: Merging, silence: float, cutoff: float, sink: Callable[[int, bytes, bytes], None],
        refused: Callable[[int, str, Fault], None], floor: Callable[[], float], silent: Callable[[int], float],
        witness: Witness | None = None, course: Course | None = None,
        on_burst: Callable[[int, int], None] | None = None, attester: Attester | None = None,
        throttle: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:  # fmt: skip
        self._transport = transport
        self._layout = layout
        self._codec = codec
        self._averages_codec = averages_codec(codec.name)
        self._members = list(members)
        self._me = me
        self._merging = merging
        """The merge rule of the partition's fragment."""
        self._aggregator = aggregator(merging, codec, layout, members)
        self.part = part
        self._silence = silence
        self._cutoff = cutoff
        self._sink = sink
        self._refused = refused
        self._floor = floor
        self._silent = silent
        self._witness = witness
        self._course = course or Course(part)
        self._spare = self._course.spare
        """The seconds for which slow members may still delay the others."""
        self._on_burst = on_burst
        self._attester = attester
        self._throttle = throttle
        self._bursts: dict[int, Burst] = {}
        self._began = transport.now()
        room = max(cutoff - self._began, 0.0)
        self._slack = min(silence, 0.55 * room)
        """The total seconds for which a minority may delay the others. This is the failure timeout, but at most about
        half the remaining time for a partition that starts late (a reassigned one), or the other members' chunks would
        miss the cut-off."""
        pace = max(room - waits.VOTE(silence), 0.0) / 2
        self._travel = pace / max(part.count, 1)
        """The seconds allowed for the transfer of one chunk, which can exceed ``silence`` on a slow link. All chunks
        together get half the spare time before the cut-off, which is twice the partition's ideal transfer time."""
        self._low = part.first
        self._end = part.first + part.count
        self._before_portions = min(self._course.starts.values(), default=self._end) - 1
        """The last chunk that no slow member's portion includes."""
        self._encoded = bytearray()
        """The buffer into which each average is encoded."""
        self._payload_size = 0
        """The bytes of the values in the newest average."""
        self._inside: dict[int, list[int]] = {}
        self._locks: dict[int, asyncio.Lock] = {}
        self._next = {i: self._course.start(i) for i, member in enumerate(members) if member.weight and i != me}
        self._delivered = dict.fromkeys(self._next, float("-inf"))
        self._waited = {member: 0.0 for member in self._next if member not in self._course.starts}
        """Per member that is waited for, the seconds for which it has delayed the others as part of a minority."""
        self._stood = 0.0
        """The total seconds for which a minority has delayed the others."""
        self._out: set[int] = set()
        self._barred: set[int] = set()
        """The left-out members that violated the protocol. Their later streams are closed without a reply."""
        self._averages: dict[int, tuple[bytes, bytes]] = {}
        """The finished averages by chunk index, each with its hash."""
        self._unserved = set(range(len(members))) - {me}
        """The members that have not been sent all averages."""
        self._connected: dict[int, Stream] = {}
        self._adding: dict[asyncio.Task[None], int | None] = {}
        self._closed = False
        self._arrived = Wakeup()
        """Signalled when a contribution is added or a member is left out."""
        self._averaged = Wakeup()
        """Signalled when a chunk is averaged, a member is left out or the reducer is closed."""

    def _leave_out(self, member: int, reason: str) -> None:
        if member not in self._out:
            fault = Fault.SLOW if member in self._connected else Fault.GONE
            # A member is not blamed if it had less than the failure timeout, because the partition started late or this
            # process was stalled.
            had = self._transport.now() - max(self._began, self._floor())
            to_blame = max(had, self._silent(member)) >= self._silence
            self._refused(member, reason, fault if to_blame else Fault.LOCAL)
            self._drop(member)

    def _bar(self, member: int) -> None:
        self._barred.add(member)
        self._drop(member)

    def _drop(self, member: int) -> None:
        self._out.add(member)
        if member in self._bursts:
            self._bursts[member].end()
        self._arrived.pulse()
        self._averaged.pulse()

    async def _add(
        self,
        member: int,
        index: int,
        payload: BytesLike,
        noted: Callable[[], bytes] | None = None,
        signature: bytes = b"",
    ) -> None:
        """Add one contribution to its chunk, completely and only once.

        The addition runs in its own task and finishes even if the member's stream breaks, because a worker thread
        cannot be interrupted and the bookkeeping must match what it did. ``noted`` is called for every contribution
        that arrived in order, and returns its hash.
        """
        task = asyncio.get_running_loop().create_task(self._add_whole(member, index, payload, noted, signature))
        self._adding[task] = member
        task.add_done_callback(self._added)
        await asyncio.shield(task)

    def _added(self, task: asyncio.Task[None]) -> None:
        self._adding.pop(task, None)
        if not task.cancelled():
            task.exception()  # Mark the error as retrieved. It is still raised in any task that awaits this one.

    async def _add_whole(
        self, member: int, index: int, payload: BytesLike, noted: Callable[[], bytes] | None, signature: bytes
    ) -> None:
        async with self._locks.setdefault(index, asyncio.Lock()):
            if member in self._out or index < self._low:
                raise PeerMisbehaved(f"a contribution to chunk {index} arrived after the chunk was averaged")
            if member in self._next and self._next[member] != index:
                if noted is not None:
                    noted()
                return  # An earlier stream already delivered this chunk.

            def add() -> None:
                chunk, data, digest = self._course.chunk(index), payload, None if noted is None else noted()
                if self._attester is not None:
                    data = self._attester.take(member, chunk, payload, digest, signature)
                self._aggregator.add(member, chunk, data)

            await self._transport.offload(add)
            self._inside.setdefault(index, []).append(member)
            if member in self._next:
                self._next[member] = index + 1
                self._delivered[member] = self._transport.now()
        self._arrived.pulse()

    def close(self) -> None:
        """Close all streams and free the averages, because the round is over. Calling it again has no effect."""
        self._closed = True
        self._averages.clear()
        for stream in self._connected.values():
            task = asyncio.get_running_loop().create_task(stream.close())
            self._adding[task] = None
            task.add_done_callback(self._added)
        self._averaged.pulse()

    def release(self) -> None:
        """Free the averages of a finished round before :meth:`close`, if every member has been sent them."""
        if not self._unserved:
            self._closed = True
            self._averages.clear()

    @property
    def serves_slow(self) -> bool:
        """Whether a slow member is still connected."""
        return not self._course.slow.isdisjoint(self._connected)

    async def run(self, own: Contribution | None) -> None:
        """Average the partition's chunks in order.

        Args:
            own: This member's contribution, or None. It passes through the codec like everyone else's.
        """
        try:
            await self._reduce(own)
        finally:
            self._aggregator.clear()
            if self._attester is not None:
                self._attester.clear()
            self._encoded = bytearray()

    async def _reduce(self, own: Contribution | None) -> None:
        encoded = bytearray() if own is None else chunk_buffer(self._codec, self._layout)
        self._encoded = chunk_buffer(self._averages_codec, self._layout)
        for index in range(self._low, self._end):
            if own is not None:
                await self._add(self._me, index, await self._transport.offload(own, self._course.chunk(index), encoded))
            since = self._transport.now()
            while missing := [member for member in self._missing(index) if member in self._waited]:
                now = self._transport.now()
                few = 2 * len(missing) <= len(self._waited)
                # At most half of the other members are dropped for their pace. If more are slow, the links are the
                # cause.
                paced = 2 * len(self._out.union(missing) & self._waited.keys()) <= len(self._waited)
                late = paced and self._stood > self._slack + self._travel and now > self._due(index)
                left = waits.STREAM_POLL(self._silence)
                for member in missing:
                    waited = now - max(since, self._delivered[member], self._floor())
                    silent = self._silent(member)
                    patience = self._silence + self._travel
                    if silent == math.inf:
                        self._drop(member)  # It has said that it leaves, perhaps because the round cannot commit.
                    elif waited > patience:
                        self._leave_out(member, f"no chunk {index} in {patience:.1f} s")
                    elif silent > self._silence:
                        self._leave_out(member, f"nothing from it in {self._silence:.1f} s, chunk {index} is due")
                    elif now > self._cutoff:
                        self._leave_out(member, f"no chunk {index} before the round's cut-off")
                    elif late and self._waited[member] > self._share:
                        self._leave_out(member, f"no chunk {index} in time to finish the partition")
                    elif paced:
                        # Wake exactly at the limit, or members that take turns being slow would each gain extra time.
                        stands = self._slack + self._travel - self._stood
                        left = min(left, max(stands, self._share - self._waited[member], self._due(index) - now))
                    left = min(left, patience - waited, self._silence - silent)
                if all(member in self._out for member in missing):
                    break
                await self._arrived.wait(max(left, waits.MOMENT(self._silence)))
                if few:
                    waited = max(self._transport.now() - max(now, self._floor()), 0.0)
                    self._stood += waited
                    for member in missing:
                        self._waited[member] += waited
            await self._wait_for_slow(index)
            await self._finish(index)
            if self._throttle is not None and index in self._averages:
                await self._throttle(self._payload_size * len(self._members))

    def _missing(self, index: int) -> list[int]:
        return [member for member, upto in self._next.items() if upto <= index and member not in self._out]

    async def _wait_for_slow(self, index: int) -> None:
        """Wait for the slow members' contributions to a chunk while spare time is left. Being late is not a fault."""
        while missing := self._missing(index):
            now = self._transport.now()
            left = min(max(self._spare, self._began + self._course.window - now), self._cutoff - now)
            if hopeless := [member for member in missing if left <= 0 or self._silent(member) > self._silence]:
                for member in hopeless:
                    self._drop(member)
                continue
            await self._arrived.wait(min(max(left, waits.INSTANT(self._silence)), waits.STREAM_POLL(self._silence)))
            self._spare -= self._transport.now() - now

    @property
    def _share(self) -> float:
        """One member's share of the allowed delay, in seconds. A member within its share is not blamed for the
        total."""
        return self._slack / max(len(self._waited), 1)

    def _due(self, index: int) -> float:
        """Return the time at which a chunk becomes late: the allowed delay plus the transfer time up to that chunk.

        A slower member would leave the others no time for their remaining chunks.
        """
        return self._began + self._slack + self._travel * (index + 1 - self.part.first)

    async def _finish(self, index: int) -> None:
        chunk = self._course.chunk(index)
        async with self._locks.setdefault(index, asyncio.Lock()):
            inside = sorted(self._inside.get(index, []))
            if inside or self._attester is not None:
                average, digest = await self._transport.offload(self._average, chunk, inside)
                if self._witness is not None and inside:
                    await self._transport.offload(self._witness.averaged, chunk, list(self._inside[index]), digest)
            else:
                average, digest = self._average(chunk, inside)
            self._inside.pop(index, None)
            self._low = index + 1
        self._locks.pop(index, None)
        self._averages[index] = average, digest
        self._sink(chunk, average, digest)
        self._averaged.pulse()

    def _average(self, index: int, inside: list[int]) -> tuple[bytes, bytes]:
        """Merge and encode a chunk, and return it with its hash. CPU-heavy unless ``inside`` is empty."""
        merged = self._aggregator.finish(index, inside)
        payload: BytesLike = b""
        if (values := merged.values) is not None:
            try:
                payload = self._averages_codec.encode(values, self._encoded)
            except NonFinite:
                # Every contribution was within the codec's range, but rounding can push their mean just outside it.
                np.clip(values, -MAX_MAGNITUDE, MAX_MAGNITUDE, out=values)
                payload = self._averages_codec.encode(values, self._encoded)
            self._aggregator.recycle(values)
        self._payload_size = len(payload)
        contributors, weight = bitmap(inside, len(self._members)), self._merging.total(self._members, inside)
        average = pack(index, contributors, weight, payload, merged.norms, merged.clipped)
        if self._attester is not None:
            return self._attester.attest(index, inside, average)
        return average, hash_chunk(average)

    # --- serving one member's stream

    async def accept(self, member: int, stream: Stream, hello: Hello, roster_id: bytes) -> None:
        """Serve one member's stream until it ends.

        Raises:
            StreamClosed: The stream broke.
            PeerMisbehaved: The member violated the protocol, and is left out from now on.
            PeerSlow: The member already has a live stream. Only the new stream is refused.
        """
        if (hello.first, hello.count) != (self.part.first, self.part.count):
            raise PeerMisbehaved(f"part {hello.first}+{hello.count} belongs to another reducer", stream.peer)
        if not self.part.first <= hello.have <= self._end:
            raise PeerMisbehaved(f"chunk {hello.have} is outside the part", stream.peer)
        if member in self._barred:
            raise StreamClosed(f"{stream.peer} broke the protocol on an earlier stream")
        self._check_open()  # A member that still needs averages fetches them by hash.
        other = self._connected.get(member)
        if other is not None and self._transport.now() - other.last_heard < waits.SUSPICIOUS(self._silence):
            # Honest peers do this too, when the first stream broke on their side only.
            raise PeerSlow("two streams for one part, the first not closed")
        if other is not None:
            await other.close()
        self._connected[member] = stream
        try:
            # The next expected chunk is known only once the chunks of an earlier stream have been added.
            await asyncio.gather(*(t for t, m in self._adding.items() if m == member), return_exceptions=True)
            due = self._end if member in self._out else self._next.get(member, self._end)
            await stream.send(encode(Welcome(roster_id, due)))
            if member not in self._bursts:
                self._bursts[member] = Burst(self._end - due, self._on_burst and partial(self._on_burst, member))
            written = asyncio.Event()
            await both(self._read(member, stream, written), self._write(member, stream, hello.have, written))
        except PeerMisbehaved:
            self._bar(member)
            raise
        finally:
            if self._connected.get(member) is stream:
                del self._connected[member]

    async def _read(self, member: int, stream: Stream, written: asyncio.Event) -> None:
        """Read a member's contributions, then check that it sends nothing more until just after the last average."""
        extra = NORM_BYTES * self._merging.most_norms + SUFFIX * (self._attester is not None)
        values = self._codec.encoded_size(self._layout.chunk)
        limit = FRAME_HEADER.size + max(extra + values, END_SIZE)

        async def receive() -> memoryview:
            frame = await stream.receive_view(limit)
            self._bursts[member].add(min(len(frame), values))
            return frame.toreadonly()  # Whoever keeps it then makes no copy.

        if member in self._course.starts:
            # Its chunks come last and take the whole round to arrive, so they are read long before the window has room.
            room = min(HELD_BYTES // (limit * len(self._course.starts)), self._end - self._course.start(member))
            early: asyncio.Queue[memoryview] = asyncio.Queue(room + 1)
            await both(self._read_ahead(member, receive, early), self._take(member, stream, early.get))
        else:
            await self._take(member, stream, receive)
        reading = asyncio.get_running_loop().create_task(expect_close(stream))
        try:
            while not reading.done():
                await asyncio.wait([reading], timeout=waits.STREAM_POLL(self._silence))
                if written.is_set():
                    break
            if reading.done():
                reading.result()
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

    async def _read_ahead(self, member: int, receive: Receive, early: asyncio.Queue[memoryview]) -> None:
        while True:
            frame = await receive()
            if early.full():
                self._bursts[member].end()
            await early.put(frame)
            if _is_end(frame):
                return

    async def _take(self, member: int, stream: Stream, receive: Receive) -> None:
        count, sent = 0, Sent()
        while True:
            frame = await receive()
            self._check_present(member, stream)
            kind, index = unpack_header(frame, stream)
            if kind == END:
                if index != count or frame[FRAME_HEADER.size :] != sent.digest():
                    raise PeerMisbehaved("an end that does not fit what was sent", stream.peer)
                upto = self._next.get(member, self._end)
                if upto < self._end and member not in self._out:
                    raise PeerMisbehaved(f"the end after chunk {upto - 1} of a part up to {self._end - 1}", stream.peer)
                return
            if kind != CONTRIBUTION or member not in self._next:
                raise PeerMisbehaved(f"frame of kind {kind} from a member that has nothing to contribute", stream.peer)
            if index != self._next[member] or index >= self._end:
                raise PeerMisbehaved(f"chunk {index} where {self._next[member]} was due", stream.peer)
            count += 1
            while index >= self._low + self._aggregator.window and member not in self._out:
                if member in self._waited:
                    self._bursts[member].end()
                await self._averaged.wait(self._silence)
                self._check_open()
                self._check_present(member, stream)
            if member in self._out:
                # The member may still receive averages. Discard what it sends so that its stream does not block.
                await _drain(stream, receive, self._end - index)
                return
            try:
                start, payload, signature = frame[: FRAME_HEADER.size], frame[FRAME_HEADER.size :], b""
                if self._attester is not None:
                    payload, signature = split_signed(payload)
                await self._add(member, index, payload, partial(record_chunk, sent, start, payload), signature)
            except PeerMisbehaved as error:
                if member in self._out:
                    await _drain(stream, receive, self._end - index)
                    return
                raise PeerMisbehaved(str(error), stream.peer) from None

    def _check_open(self) -> None:
        if self._closed:
            raise StreamClosed("the round is over")

    def _check_present(self, member: int, stream: Stream) -> None:
        """Raise StreamClosed if a newer stream replaced this one. The member resends unadded chunks on the new one."""
        if self._connected.get(member) is not stream:
            raise StreamClosed("a newer stream has replaced this one")

    async def _write(self, member: int, stream: Stream, have: int, written: asyncio.Event) -> None:
        sent = Sent()
        for index in range(have, self._end):
            # A slow member's averages must not compete with those of the others. They start when the reducer is
            # idle, because only the portions of slow members are missing.
            awaited = max(index, self._before_portions) if member in self._course.slow else index
            while awaited not in self._averages:
                self._check_open()
                await self._averaged.wait(waits.KEEP_ALIVE(self._silence))
                self._check_open()
                if awaited not in self._averages:
                    await stream.send(bytes([ALIVE]))
            start, (average, digest) = FRAME_HEADER.pack(AVERAGE, index), self._averages[index]
            sent.add(start, digest)
            await stream.send(start, average)
        await stream.send(FRAME_HEADER.pack(END, self._end - have) + sent.digest())
        self._unserved.discard(member)
        written.set()


def _is_end(frame: memoryview) -> bool:
    return len(frame) >= FRAME_HEADER.size and frame[0] == END


async def _drain(stream: Stream, receive: Receive, frames: int) -> None:
    """Discard the remaining chunks and the end frame of a left-out member, reading at most ``frames`` frames."""
    try:
        for _ in range(frames):
            if _is_end(await receive()):
                return
    except StreamClosed:
        return
    raise PeerMisbehaved(f"more than the {frames} frames that a member may still send", stream.peer)
