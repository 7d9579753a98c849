"""Reassignment: the leader gives the partitions of failed reducers to live members."""

from collections import Counter
from collections.abc import Sequence

from atoll.protocol.averaging.roster_builder import rates_of
from atoll.protocol.averaging.round_state import RoundState, chunks_of
from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault, PeerMisbehaved
from atoll.protocol.rules.cost import Routes, cut, divide
from atoll.protocol.rules.deadline import chunk_seconds, transfer_seconds
from atoll.protocol.wire.control_messages import Reassign
from atoll.protocol.wire.messages import Partition

from .partition_work import PartitionWork

MAX_WORK = 8
"""The most partitions, per roster member, that this peer tracks at once. An honest leader causes only a few."""
MAX_REDUCED = 32
"""The most partitions that one reducer may work on at once. Every other member opens a stream for each, and is limited
to :data:`atoll.protocol.wire.stream_quota.PLACES` streams. A leader assigns at most half as many, because others may
not know yet that some are finished."""
MAX_UNDIVIDED_SHARES = 2
"""The most equal shares of the fragment that one member takes over whole. With 8 members and 128 chunks, a range of
more than 32 missing chunks is divided among several."""


def next_generation(last: int, place: int) -> int:
    """Return the generation number for a new reassignment.

    A successor's number must exceed any that a dead leader sent to only some of the members.

    Args:
        last: The newest generation that the sender has seen.
        place: The sender's position in the leader order, starting at 0.
    """
    return max(last, place) + 1


def _consecutive(indices: Sequence[int]) -> list[range]:
    """Group ascending indices into ranges: 1, 2, 3, 7 gives ``range(1, 4)`` and ``range(7, 8)``."""
    ranges: list[range] = []
    for index in indices:
        if ranges and ranges[-1].stop == index:
            ranges[-1] = range(ranges[-1].start, index + 1)
        else:
            ranges.append(range(index, index + 1))
    return ranges


def _covers(outer: Partition, inner: Partition) -> bool:
    return outer.first <= inner.first and inner.first + inner.count <= outer.first + outer.count


def _overlaps(one: Partition, other: Partition) -> bool:
    return one.first < other.first + other.count and other.first < one.first + one.count


class Reassigner:
    """Detects the failed reducers of one round, and sends and applies reassignments."""

    def __init__(self, state: RoundState, work: PartitionWork) -> None:
        self._state = state
        self._work = work
        self.generation = 0
        """The generation of the newest reassignment that was applied."""
        self._issued: list[Reassign] = []
        """The reassignments that this peer issued as leader."""

    # --- noticing failed reducers

    def _is_working(self, partition: Partition) -> bool:
        """Return whether a partition's reducer may still deliver: it is alive and has made progress recently.

        Being alive is not enough, because a process with hung threads or a hung disk still answers pings.
        """
        state = self._state
        if partition.reducer == state.me:
            return True
        if not state.is_trusted(partition.reducer):
            return False
        patience = self._stall_limit(partition)
        last_progress = state.after_stall(self._work.progressed_at(partition))
        stalled_for = state.now() - last_progress
        return stalled_for <= patience and partition not in self._late_parts()

    def _stall_limit(self, partition: Partition) -> float:
        """Return the seconds for which a partition may yield no average before it is reassigned.

        A reducer may wait one failure timeout for a member, plus twice a chunk's transfer time, and the spare time for
        slow members. Waiting much longer would leave another reducer no time to average the partition again.
        """
        state = self._state
        sizes = self._sizes(partition)
        whole_partition = transfer_seconds(sum(sizes), len(state.members), state.times.rate)
        one_chunk = chunk_seconds(max(sizes, default=0), len(state.members), state.times.rate)
        transfer = max(whole_partition, 3 * one_chunk)
        return waits.REDUCER(state.silence) + transfer + state.times.spare

    def _sizes(self, partition: Partition) -> list[int]:
        codec = self._state.services.replica.codec
        chunks = self._state.wire
        return [chunks.codec_of(index, codec).encoded_size(chunks.size(index)) for index in chunks_of(partition)]

    def _late_parts(self) -> list[Partition]:
        """Return the partitions that progress so slowly that no other reducer could finish them in time.

        If several and more than half are late, none is returned, because this member or the links are the likely cause.
        """
        state = self._state
        now = state.now()
        began = state.after_stall(state.started) + state.times.spare
        # The deadline has room for four times the ideal transfer time. Allow three of them, since a reducer allows its
        # members two.
        besides_transfer = waits.EXCHANGE(state.silence) + waits.VOTE(state.silence)
        transfer_budget = max(state.times.deadline - state.times.spare - besides_transfer, 0.0)
        allowed = 0.75 * transfer_budget

        chunks = state.averages.chunks
        arrived = {
            partition: sum(chunks[index] is not None for index in chunks_of(partition))
            for partition in state.roster.parts
        }
        done = [partition for partition, count in arrived.items() if count == partition.count]
        are_most_done = 2 * len(done) > len(state.roster.parts)
        start = began + waits.EXCHANGE(state.silence)
        late: list[Partition] = []
        for partition, count in arrived.items():
            next_due = start + allowed * (count + 1) / partition.count
            if are_most_done and 2 * count < partition.count and self._is_unmeasured(partition.reducer):
                next_due = began + state.silence  # Its partition was sized by a guess, which has proved far too high.
            if count < partition.count and now > next_due:
                late.append(partition)
        if len(late) > 1 and 2 * len(late) > len(state.roster.parts):
            return []
        return late

    def _is_unmeasured(self, reducer: int) -> bool:
        state = self._state
        return state.is_paced and reducer < len(state.members) and not state.roster.members[reducer].upload

    def _is_only_late(self, reducer: int) -> bool:
        """Return whether a stalled reducer is not at fault, because it is still there and has promised no rate."""
        return self._is_unmeasured(reducer) and self._state.is_trusted(reducer)

    # --- the leader's side

    def replace_silent(self) -> None:
        """Reassign the missing chunks of failed reducers to live members. Contributors then encode them again."""
        state = self._state
        parts = self._work.parts()
        working = [partition for partition in parts if self._is_working(partition)]
        covered = {index for partition in working for index in chunks_of(partition)}
        missing = (index for index, digest in enumerate(state.averages.chunks) if digest is None)
        orphaned = [index for index in missing if index not in covered]
        if not orphaned:
            return
        self._blame_stalled([partition for partition in parts if partition not in working], orphaned)

        new_parts = self._assign(orphaned)
        if not new_parts:
            return
        generation = next_generation(self.generation, state.presence.leader_order.index(state.me))
        message = Reassign(state.roster_id, generation, new_parts)
        logged_parts = [[state.peers[partition.reducer], partition.first, partition.count] for partition in new_parts]
        state.services.events("reassign", round=state.roster.round, parts=logged_parts)
        state.services.messenger.post_all(state.peers, message)
        self._issued.append(message)
        self._apply(message)

    def repeat(self) -> None:
        """Send this leader's reassignments again, in case a message was lost."""
        for message in self._issued:
            self._state.services.messenger.post_all(self._state.peers, message)

    def _blame_stalled(self, stalled: Sequence[Partition], orphaned: Sequence[int]) -> None:
        """Record a failure for each reducer of a ``stalled`` partition that has left chunks ``orphaned``."""
        state = self._state
        has_empty_averages = state.is_mostly_empty(state.averages.are_empty())
        for partition in stalled:
            if not any(index in chunks_of(partition) for index in orphaned):
                continue
            reducer = state.peers[partition.reducer]
            state.faults.failed[reducer] = None
            if has_empty_averages:  # The reducer may have been the first to abort the round.
                continue
            if self._is_only_late(partition.reducer):
                continue
            state.faults.observed[reducer] = None
            if partition.reducer not in state.faults.distrusted:  # A distrusted reducer has already been reported.
                fault = Fault.SLOW if state.presence.is_alive(partition.reducer) else Fault.GONE
                state.log_refusal(
                    partition.reducer, f"its part {partition.first}+{partition.count} has stalled or is too slow", fault
                )

    def _assign(self, orphaned: Sequence[int]) -> list[Partition]:
        """Return new partitions for the ``orphaned`` chunks. Short ranges go to the members in turn."""
        direct, relayed = self._replacement_reducers()
        unfinished = self._count_unfinished()
        new_parts: list[Partition] = []
        for chunks in _consecutive(orphaned):
            available = [member for member in direct if unfinished[member] < MAX_REDUCED // 2]
            if not available:
                break  # The rest is assigned once some partitions have finished.
            if len(chunks) * len(self._state.members) > MAX_UNDIVIDED_SHARES * len(self._state.averages.chunks):
                pieces = self._divide_among([*available, *relayed], chunks)
            else:
                next_in_turn = available[len(new_parts) % len(available)]
                pieces = [Partition(next_in_turn, chunks.start, len(chunks))]
            new_parts += pieces
            unfinished.update(piece.reducer for piece in pieces)
        return new_parts

    def _replacement_reducers(self) -> tuple[list[int], list[int]]:
        """Return the members that can take over chunks: this leader with the reachable ones, and the relayed ones."""
        state = self._state
        members = state.roster.members
        healthy = [
            member
            for member in range(len(members))
            if state.presence.is_alive(member) and state.peers[member] not in state.faults.failed
        ]
        direct = sorted({state.me, *(member for member in healthy if members[member].reachable)})
        maybe_slow = state.presence.maybe_slow
        if fast := [member for member in direct if member not in maybe_slow]:
            direct = fast
        if self._is_unmeasured(state.me):  # It goes last, because its link may be why the others seem late.
            direct.sort(key=lambda member: member == state.me)
        else:  # It goes first, because everybody knows that it is alive.
            direct.sort(key=lambda member: member != state.me)

        others = [member for member in healthy if member not in direct and member not in maybe_slow]
        relayed = [member for member in others if members[member].peer in state.services.relay.reserved]
        if relayed and maybe_slow.issuperset(direct):
            return relayed, []  # The relay is better than a slow link.
        return direct, relayed

    def _divide_among(self, reducers: Sequence[int], chunks: range) -> list[Partition]:
        """Divide a range of chunks by the cost model, as the coordinator divides the whole fragment."""
        state = self._state
        members = state.roster.members
        rates = rates_of(members, reducers, state.services.manifest)
        awaited = [member for member in range(len(members)) if member not in state.slow]
        shares = divide(rates, awaited, Routes.of(members, state.services.relay))
        return cut(shares, chunks.start, len(chunks))

    def _count_unfinished(self, replaced: Sequence[Partition] = ()) -> Counter[int]:
        """Count each reducer's unfinished partitions, except those covered by ``replaced``."""
        kept = (
            partition for partition in self._work.unfinished() if not any(_covers(new, partition) for new in replaced)
        )
        return Counter(partition.reducer for partition in kept)

    # --- every member's side

    def receive(self, sender: int, message: Reassign) -> None:
        """Apply a reassignment if its sender may lead. Raises :class:`PeerMisbehaved` if it is invalid."""
        if not self._state.is_over and self._may_lead(sender):
            self._apply(message)

    def _may_lead(self, sender: int) -> bool:
        """Return whether ``sender`` may act as leader, because every member before it is gone, silent or unfit.

        Half the failure timeout is enough, since the sender may have last heard them a little earlier than we did.
        """
        state = self._state
        for member in state.presence.leader_order:
            if member == sender:
                return True
            is_absent = state.presence.absent_for(member) >= waits.SUSPICIOUS(state.silence)
            if member == state.me or (member not in state.presence.doubted and not is_absent):
                return False
        return False

    def _apply(self, message: Reassign) -> None:
        """Apply a leader's reassignment. Raises :class:`PeerMisbehaved` if it is invalid or asks for too much work."""
        state = self._state
        if message.generation > self.generation + len(state.members):
            return  # A generation is at most the number of members above the last one; see next_generation.
        self._check_parts(message.parts)
        if len(state.reassigned) < MAX_WORK * len(state.members):
            state.reassigned.update(message.parts)
        if message.generation <= self.generation:
            return  # It is repeated or overruled, but a proposal may still name its averages.
        self._check_workload(message.parts)
        self.generation = message.generation

        moved_chunks = {index for partition in message.parts for index in chunks_of(partition)}
        old_parts = self._work.parts()
        for partition in message.parts:
            for old in [old for old in old_parts if _overlaps(old, partition)]:
                self._note_replaced(old)
                is_helper = old.reducer >= len(state.members)
                if is_helper or moved_chunks.issuperset(chunks_of(old)):
                    # The leader has given up on this reducer. Anything that it still sends would be a second version.
                    old_parts.remove(old)
                    self._work.stop(old)
            self._work.take(partition)

    def _check_parts(self, parts: Sequence[Partition]) -> None:
        """Raise :class:`PeerMisbehaved` unless these are members' partitions, in order and within the fragment."""
        end = 0
        for partition in parts:
            if partition.reducer >= len(self._state.members) or partition.count == 0 or partition.first < end:
                raise PeerMisbehaved("a reassignment whose parts overlap, or are not in order")
            end = partition.first + partition.count
        if end > len(self._state.averages.chunks):
            raise PeerMisbehaved("a reassignment outside the fragment")

    def _check_workload(self, parts: Sequence[Partition]) -> None:
        """Raise :class:`PeerMisbehaved` if these new partitions are too many, in all or for one reducer.

        Each partition costs a task and a stream to a peer of the leader's choice.
        """
        assigned = len(self._work.parts())
        if assigned + len(parts) > MAX_WORK * len(self._state.members):
            raise PeerMisbehaved(f"a reassignment of {len(parts)} parts, with {assigned} already assigned")
        per_reducer = self._count_unfinished(replaced=parts) + Counter(partition.reducer for partition in parts)
        if max(per_reducer.values(), default=0) > MAX_REDUCED:
            raise PeerMisbehaved(f"a reassignment that gives one reducer more than {MAX_REDUCED} parts")

    def _note_replaced(self, partition: Partition) -> None:
        """Record that a partition's reducer was replaced. It is at fault only if this peer has seen it stall too."""
        state = self._state
        if partition.reducer == state.me:
            # Should this member lead later, it takes over no chunks if others can.
            state.presence.maybe_slow.add(state.me)
            return
        reducer = state.peers[partition.reducer]
        state.faults.failed[reducer] = None
        has_stalled = state.now() - self._work.progressed_at(partition) > state.silence
        if has_stalled and not self._is_only_late(partition.reducer):
            state.faults.observed[reducer] = None
