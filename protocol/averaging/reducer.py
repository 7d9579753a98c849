"""The reducer's side of the all-reduce: it averages one partition. :mod:`.all_reduce` defines the frames.

:meth:`Reducer.run` goes through the chunks in order: it waits for the contributions, merges them and stores the
average. Meanwhile, :meth:`Reducer.accept` runs once for each member, to read its contributions and send it the
averages. See docs/spec/protocol.md, Reduce.
"""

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

    Only complete, valid chunks are added, and only within the *window*: the next few chunks that are not averaged yet.
    A member that blocks the window for ``silence`` seconds plus the transfer time of a chunk, or that misses the
    cut-off, is left out of all later chunks. Slow members are waited for only during the course's spare time. An
    ``index`` in this class is a position in that course.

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
        self,
        transport: Transport,
        layout: ChunkLayout,
        codec: Codec,
        members: Sequence[Member],
        me: int,
        part: Part,
        *,
        merging: Merging,
        silence: float,
        cutoff: float,
        sink: Callable[[int, bytes, bytes], None],
        refused: Callable[[int, str, Fault], None],
        floor: Callable[[], float],
        silent: Callable[[int], float],
        witness: Witness | None = None,
        course: Course | None = None,
        on_burst: Callable[[int, int], None] | None = None,
        attester: Attester | None = None,
        throttle: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:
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
        seconds_to_cutoff = max(cutoff - self._began, 0.0)
        self._allowed_delay = min(silence, 0.55 * seconds_to_cutoff)
        """The total seconds for which a minority may delay the others. This is the failure timeout, but at most about
        half the remaining time for a partition that starts late (a reassigned one), or the other members' chunks would
        miss the cut-off."""
        transfer_seconds = max(seconds_to_cutoff - waits.VOTE(silence), 0.0) / 2
        self._chunk_allowance = transfer_seconds / max(part.count, 1)
        """The seconds allowed for the transfer of one chunk, which can exceed ``silence`` on a slow link. All chunks
        together get half the spare time before the cut-off, which is twice the partition's ideal transfer time."""
        self._low = part.first
        """The first chunk that has not been averaged, where the window starts."""
        self._end = part.first + part.count
        self._before_portions = min(self._course.starts.values(), default=self._end) - 1
        """The last chunk that no slow member's portion includes."""
        self._encoded = bytearray()
        """The buffer into which each average is encoded."""
        self._payload_size = 0
        """The bytes of the values in the newest average."""
        self._contributors: dict[int, list[int]] = {}
        """Per unfinished chunk, the members whose contributions were added, in that order."""
        self._locks: dict[int, asyncio.Lock] = {}
        senders = [number for number, member in enumerate(members) if member.weight and number != me]
        self._next_due = {member: self._course.start(member) for member in senders}
        """Per other member with a contribution, the chunk that it must send next."""
        self._delivered_at = dict.fromkeys(senders, float("-inf"))
        self._delays = {member: 0.0 for member in senders if member not in self._course.starts}
        """Per member that owes every chunk, the seconds for which it has delayed the others as part of a minority."""
        self._total_delay = 0.0
        """The total seconds for which a minority has delayed the others."""
        self._left_out: set[int] = set()
        self._barred: set[int] = set()
        """The left-out members that violated the protocol. Their later streams are closed without a reply."""
        self._averages: dict[int, tuple[bytes, bytes]] = {}
        """The finished averages by chunk index, each with its hash."""
        self._unserved = set(range(len(members))) - {me}
        """The members that have not been sent all averages."""
        self._connected: dict[int, Stream] = {}
        self._adding: dict[asyncio.Task[None], int | None] = {}
        """The tasks that must not be cancelled: each member's additions, and with None the closing of streams."""
        self._closed = False
        self._arrived = Wakeup()
        """Signalled when a contribution is added or a member is left out."""
        self._averaged = Wakeup()
        """Signalled when a chunk is averaged, a member is left out or the reducer is closed."""

    # --- adding contributions

    async def _add(
        self,
        member: int,
        index: int,
        payload: BytesLike,
        record: Callable[[], bytes] | None = None,
        signature: bytes = b"",
    ) -> None:
        """Add one contribution to its chunk, completely and only once.

        The addition runs in its own task and finishes even if the member's stream breaks, because a worker thread
        cannot be interrupted and the bookkeeping must match what it did. ``record`` is called for every contribution
        that arrived in order. It adds that to the stream's running hash, and returns its own hash.
        """
        task = asyncio.get_running_loop().create_task(self._add_whole(member, index, payload, record, signature))
        self._adding[task] = member
        task.add_done_callback(self._added)
        await asyncio.shield(task)

    def _added(self, task: asyncio.Task[None]) -> None:
        self._adding.pop(task, None)
        if not task.cancelled():
            task.exception()  # Mark the error as retrieved. It is still raised in any task that awaits this one.

    async def _add_whole(
        self, member: int, index: int, payload: BytesLike, record: Callable[[], bytes] | None, signature: bytes
    ) -> None:
        async with self._locks.setdefault(index, asyncio.Lock()):
            if member in self._left_out or index < self._low:
                raise PeerMisbehaved(f"a contribution to chunk {index} arrived after the chunk was averaged")
            if member in self._next_due and self._next_due[member] != index:
                if record is not None:
                    record()
                return  # An earlier stream already delivered this chunk.

            def add() -> None:
                chunk = self._course.chunk(index)
                digest = None if record is None else record()
                data = payload
                if self._attester is not None:
                    data = self._attester.take(member, chunk, payload, digest, signature)
                self._aggregator.add(member, chunk, data)

            await self._transport.offload(add)
            self._contributors.setdefault(index, []).append(member)
            if member in self._next_due:
                self._next_due[member] = index + 1
                self._delivered_at[member] = self._transport.now()
        self._arrived.pulse()

    # --- ending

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

    # --- averaging the chunks in order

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
        own_buffer = bytearray() if own is None else chunk_buffer(self._codec, self._layout)
        self._encoded = chunk_buffer(self._averages_codec, self._layout)
        for index in range(self._low, self._end):
            if own is not None:
                await self._add_own(own, index, own_buffer)
            await self._wait_for_members(index)
            await self._wait_for_slow(index)
            await self._finish(index)
            if self._throttle is not None and index in self._averages:
                await self._throttle(self._payload_size * len(self._members))

    async def _add_own(self, own: Contribution, index: int, buffer: bytearray) -> None:
        payload = await self._transport.offload(own, self._course.chunk(index), buffer)
        await self._add(self._me, index, payload)

    async def _finish(self, index: int) -> None:
        """Average a chunk from what has arrived, and move the window on."""
        chunk = self._course.chunk(index)
        async with self._locks.setdefault(index, asyncio.Lock()):
            inside = sorted(self._contributors.get(index, []))
            if inside or self._attester is not None:
                average, digest = await self._transport.offload(self._average, chunk, inside)
                if self._witness is not None and inside:
                    order_of_arrival = list(self._contributors[index])
                    await self._transport.offload(self._witness.averaged, chunk, order_of_arrival, digest)
            else:
                average, digest = self._average(chunk, inside)
            self._contributors.pop(index, None)
            self._low = index + 1
        self._locks.pop(index, None)
        self._averages[index] = average, digest
        self._sink(chunk, average, digest)
        self._averaged.pulse()

    def _average(self, index: int, inside: list[int]) -> tuple[bytes, bytes]:
        """Merge and encode a chunk of the members ``inside``, and return it with its hash. CPU-heavy."""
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
        contributors = bitmap(inside, len(self._members))
        weight = self._merging.total(self._members, inside)
        average = pack(index, contributors, weight, payload, merged.norms, merged.clipped)
        if self._attester is not None:
            return self._attester.attest(index, inside, average)
        return average, hash_chunk(average)

    # --- waiting for contributions, and leaving out the members that are late

    def _missing(self, index: int) -> list[int]:
        """Return the members that still owe their contribution to a chunk."""
        return [member for member, due in self._next_due.items() if due <= index and member not in self._left_out]

    async def _wait_for_members(self, index: int) -> None:
        """Wait until each member that owes every chunk has delivered this one, or is left out."""
        since = self._transport.now()
        while missing := [member for member in self._missing(index) if member in self._delays]:
            now = self._transport.now()
            timeout = self._leave_out_overdue(missing, index, since, now)
            if all(member in self._left_out for member in missing):
                return
            await self._arrived.wait(max(timeout, waits.MOMENT(self._silence)))
            # Only a minority is charged for the wait. If most members are missing, the links are the cause.
            if 2 * len(missing) <= len(self._delays):
                delay = max(self._transport.now() - max(now, self._floor()), 0.0)
                self._total_delay += delay
                for member in missing:
                    self._delays[member] += delay

    def _leave_out_overdue(self, missing: list[int], index: int, since: float, now: float) -> float:
        """Leave out the ``missing`` members whose time for a chunk is up, and return the seconds until the next look.

        ``since`` is the time at which the reducer turned to that chunk.
        """
        patience = self._silence + self._chunk_allowance
        # Members are also held to a pace, because delivering each chunk just before the timeout would abort every
        # round. At most half of them are left out for that. If more are slow, the links are the cause.
        would_be_out = self._left_out.union(missing) & self._delays.keys()
        is_pace_enforced = 2 * len(would_be_out) <= len(self._delays)
        delay_limit = self._allowed_delay + self._chunk_allowance
        is_behind = is_pace_enforced and self._total_delay > delay_limit and now > self._late_at(index)
        # A member within its equal share of the allowed delay is not blamed for the total.
        delay_share = self._allowed_delay / len(self._delays)

        timeout = waits.STREAM_POLL(self._silence)
        for member in missing:
            waited = now - max(since, self._delivered_at[member], self._floor())
            silent_for = self._silent(member)
            if silent_for == math.inf:
                self._drop(member)  # It has said that it leaves, perhaps because the round cannot commit.
            elif waited > patience:
                self._leave_out(member, f"no chunk {index} in {patience:.1f} s")
            elif silent_for > self._silence:
                self._leave_out(member, f"nothing from it in {self._silence:.1f} s, chunk {index} is due")
            elif now > self._cutoff:
                self._leave_out(member, f"no chunk {index} before the round's cut-off")
            elif is_behind and self._delays[member] > delay_share:
                self._leave_out(member, f"no chunk {index} in time to finish the partition")
            elif is_pace_enforced:
                # Wake exactly when all three limits are passed, or members that take turns being slow would each gain
                # extra time.
                until_behind = max(
                    delay_limit - self._total_delay, delay_share - self._delays[member], self._late_at(index) - now
                )
                timeout = min(timeout, until_behind)
            timeout = min(timeout, patience - waited, self._silence - silent_for)
        return timeout

    def _late_at(self, index: int) -> float:
        """Return the time at which a chunk becomes late: the allowed delay plus the transfer time up to that chunk.

        A slower member would leave the others no time for their remaining chunks.
        """
        return self._began + self._allowed_delay + self._chunk_allowance * (index + 1 - self.part.first)

    async def _wait_for_slow(self, index: int) -> None:
        """Wait for the slow members' contributions to a chunk while spare time is left. Being late is not a fault."""
        while missing := self._missing(index):
            now = self._transport.now()
            # If the others were faster than planned, the portions still get the time that was planned for them.
            planned_left = self._began + self._course.window - now
            seconds_left = min(max(self._spare, planned_left), self._cutoff - now)
            hopeless = [member for member in missing if seconds_left <= 0 or self._silent(member) > self._silence]
            if hopeless:
                for member in hopeless:
                    self._drop(member)
                continue
            timeout = max(seconds_left, waits.INSTANT(self._silence))
            await self._arrived.wait(min(timeout, waits.STREAM_POLL(self._silence)))
            self._spare -= self._transport.now() - now

    def _leave_out(self, member: int, reason: str) -> None:
        """Go on without a member that is late, and report it."""
        if member in self._left_out:
            return
        fault = Fault.SLOW if member in self._connected else Fault.GONE
        # A member is not blamed if it had less than the failure timeout, because the partition started late or this
        # process was stalled.
        seconds_given = self._transport.now() - max(self._began, self._floor())
        if max(seconds_given, self._silent(member)) < self._silence:
            fault = Fault.LOCAL
        self._refused(member, reason, fault)
        self._drop(member)

    def _bar(self, member: int) -> None:
        """Go on without a member that has violated the protocol, and serve it no more streams."""
        self._barred.add(member)
        self._drop(member)

    def _drop(self, member: int) -> None:
        """Go on without a member, and blame nobody. Its earlier chunks stay in."""
        self._left_out.add(member)
        if member in self._bursts:
            self._bursts[member].end()
        self._arrived.pulse()
        self._averaged.pulse()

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
        earlier = self._connected.get(member)
        if earlier is not None:
            if self._transport.now() - earlier.last_heard < waits.SUSPICIOUS(self._silence):
                # Honest peers do this too, when the first stream broke on their side only.
                raise PeerSlow("two streams for one part, the first not closed")
            await earlier.close()
        self._connected[member] = stream
        try:
            # The next expected chunk is known only once the chunks of an earlier stream have been added.
            additions = (task for task, sender in self._adding.items() if sender == member)
            await asyncio.gather(*additions, return_exceptions=True)
            due = self._end if member in self._left_out else self._next_due.get(member, self._end)
            await stream.send(encode(Welcome(roster_id, due)))
            if member not in self._bursts:
                on_end = None if self._on_burst is None else partial(self._on_burst, member)
                self._bursts[member] = Burst(self._end - due, on_end)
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
        values_size = self._codec.encoded_size(self._layout.chunk)
        contribution_size = NORM_BYTES * self._merging.most_norms + values_size
        if self._attester is not None:
            contribution_size += SUFFIX
        limit = FRAME_HEADER.size + max(contribution_size, END_SIZE)

        async def receive() -> memoryview:
            frame = await stream.receive_view(limit)
            self._bursts[member].add(min(len(frame), values_size))
            return frame.toreadonly()  # Whoever keeps it then makes no copy.

        if member in self._course.starts:
            # A portion comes last and takes the whole round to arrive, so it is read long before the window has room.
            # The slow members share the memory for that.
            frames_that_fit = HELD_BYTES // (limit * len(self._course.starts))
            portion = self._end - self._course.start(member)
            early: asyncio.Queue[memoryview] = asyncio.Queue(min(frames_that_fit, portion) + 1)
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
        """Add a member's contributions in order, until its end frame."""
        count = 0
        sent = Sent()
        while True:
            frame = await receive()
            self._check_present(member, stream)
            kind, index = unpack_header(frame, stream)
            if kind == END:
                # An end frame has the number of contributions in place of an index.
                if index != count or frame[FRAME_HEADER.size :] != sent.digest():
                    raise PeerMisbehaved("an end that does not fit what was sent", stream.peer)
                due = self._next_due.get(member, self._end)
                if due < self._end and member not in self._left_out:
                    raise PeerMisbehaved(f"the end after chunk {due - 1} of a part up to {self._end - 1}", stream.peer)
                return
            if kind != CONTRIBUTION or member not in self._next_due:
                raise PeerMisbehaved(f"frame of kind {kind} from a member that has nothing to contribute", stream.peer)
            if index != self._next_due[member] or index >= self._end:
                raise PeerMisbehaved(f"chunk {index} where {self._next_due[member]} was due", stream.peer)
            count += 1
            await self._wait_for_window(member, stream, index)
            if member in self._left_out:
                # The member may still receive averages. Discard what it sends so that its stream does not block.
                await _drain(stream, receive, self._end - index)
                return
            try:
                header = frame[: FRAME_HEADER.size]
                payload = frame[FRAME_HEADER.size :]
                signature = b""
                if self._attester is not None:
                    payload, signature = split_signed(payload)
                await self._add(member, index, payload, partial(record_chunk, sent, header, payload), signature)
            except PeerMisbehaved as error:
                if member in self._left_out:
                    await _drain(stream, receive, self._end - index)
                    return
                raise PeerMisbehaved(str(error), stream.peer) from None

    async def _wait_for_window(self, member: int, stream: Stream, index: int) -> None:
        """Hold a member's contribution back until the window reaches its chunk, or the member is left out."""
        while index >= self._low + self._aggregator.window and member not in self._left_out:
            if member in self._delays:
                self._bursts[member].end()  # From here on, its pace is the reducer's and no longer that of its link.
            await self._averaged.wait(self._silence)
            self._check_open()
            self._check_present(member, stream)

    def _check_open(self) -> None:
        if self._closed:
            raise StreamClosed("the round is over")

    def _check_present(self, member: int, stream: Stream) -> None:
        """Raise StreamClosed if a newer stream replaced this one. The member resends unadded chunks on the new one."""
        if self._connected.get(member) is not stream:
            raise StreamClosed("a newer stream has replaced this one")

    async def _write(self, member: int, stream: Stream, have: int, written: asyncio.Event) -> None:
        """Send a member the averages from chunk ``have`` on as they are finished, and keep-alives in between."""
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
            header = FRAME_HEADER.pack(AVERAGE, index)
            average, digest = self._averages[index]
            sent.add(header, digest)
            await stream.send(header, average)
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
