"""A peer's part in the all-reduce of one round: it reduces its own partitions, and exchanges the others."""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, replace
from typing import Any

from atoll.protocol.averaging.all_reduce import PROTOCOL as REDUCE
from atoll.protocol.averaging.all_reduce import Hello, Progress, exchange
from atoll.protocol.averaging.checking import Checker
from atoll.protocol.averaging.contribution import Contribution, watched
from atoll.protocol.averaging.reducer import Reducer
from atoll.protocol.averaging.round_state import RoundState
from atoll.protocol.base import waits
from atoll.protocol.base.errors import PeerMisbehaved, PeerSlow, TransportError
from atoll.protocol.rules.averaged_chunk import hash_chunk
from atoll.protocol.rules.pace import MARGIN, Course, course_of
from atoll.protocol.wire.control_messages import Receipt
from atoll.protocol.wire.messages import Partition, size_of
from atoll.protocol.wire.transport import Stream

from .partition import Callbacks, Reduction, Timeouts
from .traffic import Traffic

UNEVEN_RATIO = 1.5
"""A partition is small if the largest has at least this many times as many chunks. See ``PartitionWork._gate``."""

Key = tuple[int, int]
"""A partition's first chunk and its number of chunks, which stay the same if only its reducer changes."""


@dataclass
class _Assignment:
    part: Partition
    task: asyncio.Task[None]
    """Reduces the partition here, or exchanges it with its reducer."""
    progressed_at: float
    """The time of its latest average, or of its start."""


class PartitionWork:
    """Runs one task for each partition of a round, and puts the averages into ``state.averages``."""

    def __init__(self, state: RoundState, checker: Checker | None) -> None:
        self._state = state
        self._checker = checker
        self.traffic = Traffic(state)
        self.throttle: Callable[[int], Awaitable[None]] | None = None
        """Limits how fast this peer sends averages. Only a helper sets it."""
        self.deferred: set[int] = set()
        """The first chunks of the partitions whose streams wait until a slow member's portion has arrived."""
        self._assignments: dict[Key, _Assignment] = {}
        self._serving: dict[Key, Reducer] = {}
        """The partitions that this peer reduces."""
        self._exchanges: dict[asyncio.Task[None], Progress] = {}
        """The task and the progress of each partition that another peer reduces."""
        self._arrived: Counter[Key] = Counter()
        """Per partition, the number of averages that have arrived."""

    def parts(self) -> list[Partition]:
        """Return the partitions with their current reducers, after any reassignments."""
        return [assignment.part for assignment in self._assignments.values()]

    def unfinished(self) -> list[Partition]:
        """Return those of :meth:`parts` whose tasks still run."""
        return [assignment.part for assignment in self._assignments.values() if not assignment.task.done()]

    def progressed_at(self, partition: Partition) -> float:
        """Return the time of the latest average of one of :meth:`parts`, or of its start."""
        return self._assignments[partition.first, partition.count].progressed_at

    def finished_after(self, partition: Partition) -> float | None:
        """Return the seconds from the roster to the last average of an original partition, unless it was reassigned."""
        key = partition.first, partition.count
        is_reassigned = (
            self._state.peers[partition.reducer] in self._state.faults.failed or key not in self._assignments
        )
        if is_reassigned or self._arrived[key] < partition.count:
            return None
        return self.progressed_at(partition) - self._state.started

    # --- starting and ending

    def take(self, partition: Partition) -> None:
        """Start work on a partition, as its reducer or as a contributor. A helper only reduces."""
        state = self._state
        if partition.reducer == state.me:
            task = state.spawn(self._reduce(partition))
        elif not state.is_helper:
            progress = Progress.of(partition)
            task = state.spawn(self._exchange(partition, progress))
            self._exchanges[task] = progress
        else:
            return
        self._assignments[partition.first, partition.count] = _Assignment(partition, task, state.now())
        state.changed.pulse()

    def stop(self, partition: Partition) -> None:
        """Give up one of :meth:`parts`."""
        key = partition.first, partition.count
        self._assignments.pop(key).task.cancel()
        if (reducer := self._serving.pop(key, None)) is not None:
            reducer.close()

    def cancel(self) -> None:
        """Cancel the tasks of all partitions."""
        for assignment in self._assignments.values():
            assignment.task.cancel()

    def lacking_end_frames(self) -> list[asyncio.Task[None]]:
        """Return the tasks of the streams that lack only the reducer's end frame."""
        complete = (task for task, progress in self._exchanges.items() if progress.whole and progress.written)
        return [task for task in complete if not task.done()]

    def close(self) -> None:
        """Close this peer's reducers. After a commit, other members first get time to read their averages."""
        if self._serving:
            delay = self._state.silence if self._state.has_commit else 0.0
            asyncio.get_running_loop().call_later(delay, self._close_reducers)

    def _close_reducers(self) -> None:
        """Close this peer's reducers. While they still serve slow members, wait for up to one more round deadline."""
        state = self._state
        is_needed = state.has_commit and any(reducer.serves_slow for reducer in self._serving.values())
        if is_needed and state.now() < state.ends + state.times.deadline:
            asyncio.get_running_loop().call_later(waits.SLOW_POLL(state.silence), self._close_reducers)
            return
        for reducer in self._serving.values():
            reducer.close()
        self._serving.clear()

    def release(self) -> None:
        """Free the buffers of the reducers, and the tasks, whose tracebacks refer back to this object."""
        for reducer in self._serving.values():
            reducer.release()
        self._assignments.clear()
        self._exchanges.clear()

    # --- on either side of a stream

    def _own(self) -> Contribution | None:
        """Return this member's contribution, as the audit hook sees it if there is one."""
        contribution = self._state.contribution()
        if contribution is None or self._state.services.witness is None:
            return contribution
        return watched(contribution, self._state.services.witness)

    def _course(self, partition: Partition) -> Course:
        """Return the order in which a partition is averaged, with this member's own times for the slow members."""
        state = self._state
        turn = state.slot // state.services.layout.fragments
        window = 0.0
        if partition in state.roster.parts:
            window = state.times.ideal + state.times.spare
        course = replace(course_of(state.roster, partition, turn), spare=state.times.spare, window=window)
        return replace(course, is_trained_through=state.services.manifest.trains_through)

    def _hold(self, index: int, data: bytes, digest: bytes | None = None) -> None:
        """Store an averaged chunk. ``digest`` is its hash, if already known."""
        if digest is None:
            digest = hash_chunk(data)
        if self._checker is not None and not self._checker.admit(index, digest, data):
            return
        now = self._state.now()
        self._state.averages.add(index, digest, data, now)
        self.traffic.note_average()
        for (first, count), assignment in self._assignments.items():
            if first <= index < first + count:
                assignment.progressed_at = now
                self._arrived[first, count] += 1
        self._state.changed.pulse()

    # --- as a reducer

    def _reduce(self, partition: Partition) -> Coroutine[Any, Any, None]:
        """Create the reducer of a partition, which serves streams from now on, and return its work."""
        state = self._state
        services = state.services
        course = self._course(partition)
        # Members time their receipts from the roster, so a partition that was reassigned later sends none.
        sends_receipts = state.is_paced and partition in state.roster.parts
        reduction = Reduction(
            course=course,
            layout=state.wire,
            codec=services.replica.codec,
            merging=state.merging,
            members=state.roster.members,
            me=state.me,
        )
        callbacks = Callbacks(
            on_average=self._hold,
            on_left_out=state.log_refusal,
            on_burst=self._acknowledge if sends_receipts else None,
            witness=services.witness,
            throttle=self.throttle,
        )
        attester = self._checker.attester(course) if self._checker is not None else None
        reducer = Reducer(services.transport, reduction, self._timeouts(partition), callbacks, attester)
        self._serving[partition.first, partition.count] = reducer
        return reducer.run(self._own())

    def _timeouts(self, partition: Partition) -> Timeouts:
        state = self._state
        is_original = partition in state.roster.parts
        # A member that has stated no upload may prove slow. It gets as long as a slow member would have got.
        window_left = state.started + state.services.window - state.now()
        return Timeouts(
            silence=state.silence,
            cutoff=state.ends - waits.VOTE(state.silence),  # Contributions stop early, to leave time for signing.
            stall_ended_at=lambda: state.after_stall(state.started),
            absent_for=state.presence.absent_for if is_original else self._absent_from_reassigned,
            unmeasured_wait=max(window_left, state.silence) if state.is_paced else math.inf,
        )

    def _absent_from_reassigned(self, member: int) -> float:
        """Return a member's absence, or infinity for a displaced leader. It follows nobody, so it will send nothing."""
        presence = self._state.presence
        is_displaced = presence.leader_order.index(member) < presence.leader_order.index(presence.leader())
        return math.inf if is_displaced and member in presence.doubted else presence.absent_for(member)

    def _acknowledge(self, member: int, size: int) -> None:
        """Send a member the receipt by which it measures its upload (:mod:`..link_meter`)."""
        self._state.services.messenger.post(self._state.peers[member], Receipt(self._state.roster_id, size))
        self.traffic.measure_download()

    async def serve(self, stream: Stream, hello: Hello) -> None:
        """Serve a reduce stream that a member opened to this peer. Raises TransportError."""
        state = self._state
        if stream.peer not in state.members:
            raise PeerMisbehaved("a reduce stream from a helper")
        member = state.members.index(stream.peer)
        state.presence.heard.add(member)
        key = (hello.first, hello.count)
        wait_until = state.now() + state.silence
        # The partition may just have been reassigned to this peer, with the message still on its way.
        while key not in self._serving and state.now() < wait_until:
            await state.changed.wait(waits.STREAM_POLL(state.silence))
        reducer = self._serving.get(key)
        if reducer is None:
            # The member may be following a different leader.
            raise PeerSlow(f"part {hello.first}+{hello.count} is not assigned to this peer, as far as it knows")
        with self.traffic.counting(stream):
            await reducer.accept(member, stream, hello, state.roster_id)

    # --- as a contributor

    async def _exchange(self, partition: Partition, progress: Progress) -> None:
        """Exchange a partition with its reducer until all averages have arrived, reconnecting while the round lasts."""
        state = self._state
        services = state.services
        reducer = state.peers[partition.reducer]
        if state.theta is not None and not self._is_sent_to(partition) and self._would_delay_portion():
            # This slow member sends nothing to this partition, so it opens the stream only after its portion is sent.
            self.deferred.add(partition.first)
            if not await self._wait_for_portion():
                return  # The averages exist already, and are fetched by hash.
        while True:
            stream: Stream | None = None
            try:
                stream = await services.transport.open(reducer, REDUCE, timeout=state.silence)
                with self.traffic.counting(stream):
                    hello = Hello(state.roster, state.signature, partition.first, partition.count, progress.due)
                    await exchange(
                        stream,
                        hello,
                        state.roster_id,
                        progress,
                        transport=services.transport,
                        layout=state.wire,
                        codec=services.replica.codec,
                        members=state.roster.members,
                        me=state.me,
                        merging=state.merging,
                        silence=state.silence,
                        own=self._own(),
                        sink=self._hold,
                        course=self._course(partition),
                        notary=self._checker.notary if self._checker is not None else None,
                        gate=self._gate(partition),
                    )
                return
            except (PeerMisbehaved, PeerSlow) as error:
                state.faults.distrusted.add(partition.reducer)
                state.faults.observed[reducer] = None
                state.log_refusal(partition.reducer, str(error), error.fault)
                state.changed.pulse()
                return
            except TransportError, TimeoutError:
                if progress.whole:  # All averages have arrived, so a missing end frame does not matter.
                    return
                if state.is_paced and state.has_commit:  # The reducer has left the round. The rest is fetched by hash.
                    return
            finally:
                if stream is not None:
                    await stream.close()
            await asyncio.sleep(waits.RETRY(state.silence))

    def _gate(self, partition: Partition) -> Callable[[int], Awaitable[None]] | None:
        """Return a function that holds a small partition back, so that it ends together with the largest.

        Streams share a link equally. The largest reducer would otherwise idle at first, and then be the bottleneck. For
        example, a member sends chunk 5 of 10 once it has half of the largest partition's averages, or once half of the
        ideal time has passed.
        """
        state = self._state
        largest = max(state.roster.parts, key=lambda other: other.count)
        is_small = largest.count >= UNEVEN_RATIO * partition.count
        if not is_small or partition not in state.roster.parts or state.me in state.slow:
            return None

        async def wait(position: int) -> None:
            share = (position - partition.first) / partition.count
            while self._arrived[largest.first, largest.count] < share * largest.count and not state.reassigned:
                seconds_left = state.started + share * state.times.ideal - state.now()
                if seconds_left <= 0:
                    return  # The largest partition is later than predicted, so stop waiting for it.
                await state.changed.wait(max(seconds_left, waits.INSTANT(state.silence)))

        return wait

    def _would_delay_portion(self) -> bool:
        """Return whether the rosters with which all of its streams begin exceed the margin of this member's portion."""
        state = self._state
        contribution, _ = self.traffic.mean_chunk_sizes()
        roster_bytes = len(state.roster.parts) * size_of(state.roster)
        margin_bytes = (1 - MARGIN) * state.slow[state.me] * contribution
        return roster_bytes > margin_bytes

    async def _wait_for_portion(self) -> bool:
        """Wait for the receipts of this slow member's portion. Return False if a proposal or the outcome came first."""
        state = self._state
        receipts_due = sum(map(self._is_sent_to, state.roster.parts))
        while state.meter.receipts < receipts_due:
            if state.outcome.done() or state.averages.proposed:
                return False
            await state.changed.wait(state.silence)
        return True

    def _is_sent_to(self, partition: Partition) -> bool:
        """Return whether this member's contribution, or its portion, has any chunk of a partition."""
        return self._course(partition).start(self._state.me) < partition.first + partition.count
