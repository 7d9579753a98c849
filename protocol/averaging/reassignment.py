"""Reassignment: the leader gives the partitions of failed reducers to live members."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault, PeerMisbehaved
from atoll.protocol.rules.cost import Routes, cut, divide
from atoll.protocol.rules.deadline import chunk_seconds, transfer_seconds
from atoll.protocol.rules.versions import MERGING_PROTOCOL
from atoll.protocol.wire.control_messages import Reassign
from atoll.protocol.wire.messages import Part, Seal
from atoll.protocol.wire.transport import PeerId

from .device_encoder import Encoded
from .reducer import Reducer
from .roster_builder import rates_of
from .round_state import RoundState, Surroundings

MAX_WORK = 8
"""The most partitions, per roster member, that this peer tracks at once. An honest leader causes only a few."""
MAX_REDUCED = 32
"""The most partitions that one reducer may work on at once. Every other member opens a stream for each, and is limited
to :data:`atoll.protocol.wire.stream_quota.PLACES` streams. A leader assigns at most half as many, because others may
not know yet that some are finished."""
LARGE = 2
"""Missing chunks are divided among the members if they are more than this many equal shares."""


def next_generation(last: int, place: int) -> int:
    """Return the generation number for a new reassignment.

    A successor's number must exceed any that a dead leader sent to only some of the members.

    Args:
        last: The newest generation that the sender has seen.
        place: The sender's position in the leader order, starting at 0.
    """
    return max(last, place) + 1


class Reassignment(RoundState, ABC):
    """The part of :class:`.round.Round` that detects failed reducers, and sends and applies reassignments."""

    def __init__(
        self, around: Surroundings, seal: Seal, signature: bytes, roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:  # fmt: skip
        super().__init__(around, seal, signature, roster_id, theta)
        self._given: list[Reassign] = []
        """The reassignments that this peer issued as leader. It repeats them in case a message was lost."""
        self._serving: dict[tuple[int, int], Reducer] = {}
        self._progress: dict[tuple[int, int], float] = {}
        """Per partition, the time of its latest average."""
        self.faulty: dict[PeerId, None] = {}
        """Reducers that this peer itself saw fail, regardless of what others report."""

    @abstractmethod
    def _take(self, part: Part) -> None:
        """Start work on a partition that a reassignment names."""

    def _entitled(self, sender: int) -> bool:
        """Return whether ``sender`` may act as leader, because every member before it is gone, silent or doubted.

        Half the failure timeout is enough, since the sender may have last heard them a little earlier than we did.
        """
        for member in self._order:
            if member == sender:
                return True
            silent = self.around.messenger.silent_for(self.peers[member], self.started)
            if member == self.me or (
                member not in self._gone | self._doubted and silent < waits.SUSPICIOUS(self.silence)
            ):
                return False
        return False

    def _replace_silent(self) -> None:
        """Reassign the missing chunks of failed reducers to live members. Contributors then encode them again."""
        missing = [index for index, digest in enumerate(self.chunks) if digest is None]
        parts = list(self._parts())
        working = [part for part in parts if self._works(part)]
        orphaned = [i for i in missing if not any(p.first <= i < p.first + p.count for p in working)]
        if not orphaned:
            return
        is_fruitless = 2 * sum(digest in self._empty for digest in self.chunks) > len(self.chunks)
        for part in parts:
            if part not in working and any(part.first <= i < part.first + part.count for i in orphaned):
                self.failed_reducers[self.peers[part.reducer]] = None
                if is_fruitless:  # The reducer may have been the first to abort the round.
                    continue
                self.faulty[self.peers[part.reducer]] = None
                if part.reducer not in self._distrusted:  # A distrusted reducer has already been reported.
                    fault = Fault.SLOW if self._alive(part.reducer) else Fault.GONE
                    self._refused(part.reducer, f"its part {part.first}+{part.count} has stalled or is too slow", fault)
        members, relay = self.seal.members, self.around.relay
        fit = [m for m in range(len(members)) if self._alive(m) and self.peers[m] not in self.failed_reducers]
        able = sorted({self.me, *(m for m in fit if members[m].reachable)})
        able = [member for member in able if member not in self._doubtful] or able
        runs: list[list[int]] = []
        for index in orphaned:
            if runs and runs[-1][-1] == index - 1:
                runs[-1].append(index)
            else:
                runs.append([index])
        # The leader comes first, because it is the one member that everybody knows to be alive.
        able.sort(key=lambda member: member != self.me)
        busy, given = self._in_work(), list[Part]()
        relayed = [m for m in fit if members[m].peer in relay.reserved and m not in (*able, *self._doubtful)]
        if self.around.manifest.protocol < MERGING_PROTOCOL:  # The first release cannot use a relay.
            relayed = []
        for run in runs:
            free = [member for member in able if busy[member] < MAX_REDUCED // 2]
            if not free:
                break  # The rest is assigned once some partitions have finished.
            pieces = [Part(free[len(given) % len(free)], run[0], len(run))]
            if len(run) * len(members) > LARGE * len(self.chunks):
                rates = rates_of(members, [*free, *relayed], self.around.manifest)
                awaited = [member for member in range(len(members)) if member not in self._slow]
                pieces = cut(divide(rates, awaited, Routes.of(members, relay)), run[0], len(run))
            given += pieces
            busy.update(piece.reducer for piece in pieces)
        if not given:
            return
        message = Reassign(self.roster_id, next_generation(self._generation, self._order.index(self.me)), given)
        told = [[self.peers[part.reducer], part.first, part.count] for part in given]
        self.around.events("reassign", round=self.seal.round, parts=told)
        self.around.messenger.post_all(self.peers, message)
        self._given.append(message)
        self._reassigned(message)

    def _works(self, part: Part) -> bool:
        """Return whether a partition's reducer may still deliver: it is alive and has made progress recently.

        Being alive is not enough, because a process with hung threads or a hung disk still answers pings.
        """
        if part.reducer == self.me:
            return True
        if part.reducer in self._distrusted:
            return False
        around, count, rate = self.around, len(self.members), self.times.rate
        sizes = [
            around.replica.codec.encoded_size(self._chunks.size(i)) for i in range(part.first, part.first + part.count)
        ]
        # A reducer may wait one failure timeout for a member, plus twice a chunk's transfer time. Waiting longer would
        # leave another reducer no time to average the partition again.
        travel = max(transfer_seconds(sum(sizes), count, rate), 3 * chunk_seconds(max(sizes, default=0), count, rate))
        patience = waits.REDUCER(self.silence) + travel + self.times.spare
        still = around.transport.now() - max(self._progress[(part.first, part.count)], around.messenger.epoch)
        return self._alive(part.reducer) and still <= patience and part not in self._late()

    def _late(self) -> list[Part]:
        """Return the partitions that progress so slowly that no other reducer could finish them in time.

        If more than half are late, none is returned, because this member or the links are the likely cause.
        """
        now, budget = (
            self.around.transport.now(),
            max(self.times.deadline - self.times.spare - waits.BESIDES_TRANSFER(self.silence), 0.0),
        )
        began = max(self.started, self.around.messenger.epoch) + self.times.spare

        def late(part: Part) -> bool:
            done = sum(self.chunks[i] is not None for i in range(part.first, part.first + part.count))
            # Allow three times the ideal transfer time, since a reducer allows its members twice that time.
            due = began + waits.PARTITION_START(self.silence) + 0.75 * budget * (done + 1) / part.count
            return done < part.count and now > due

        parts = [part for part in self.seal.parts if late(part)]
        return parts if 2 * len(parts) <= max(len(self.seal.parts), 2) else []

    def _in_work(self, replaced: Sequence[Part] = ()) -> Counter[int]:
        """Count each reducer's unfinished partitions, except those covered by ``replaced``."""
        return Counter(
            self._reducer_of[(first, count)]
            for (first, count), task in self._work.items()
            if not task.done()
            and not any(part.first <= first and first + count <= part.first + part.count for part in replaced)
        )

    def _reassigned(self, message: Reassign) -> None:
        if message.generation > self._generation + len(self.members):
            return
        at = 0
        for part in message.parts:
            if part.reducer >= len(self.members) or part.count == 0 or part.first < at:
                raise PeerMisbehaved("a reassignment whose parts overlap, or are not in order")
            at = part.first + part.count
        if at > len(self.chunks):
            raise PeerMisbehaved("a reassignment outside the fragment")
        if len(self._moved) < MAX_WORK * len(self.members):
            self._moved.update(message.parts)
        if message.generation <= self._generation:
            return  # It is repeated or overruled, but a proposal may still name its averages.
        if len(self._work) + len(message.parts) > MAX_WORK * len(self.members):
            # Each partition costs a task and a stream to a peer of the leader's choice.
            raise PeerMisbehaved(
                f"a reassignment of {len(message.parts)} parts, with {len(self._work)} already assigned"
            )
        reducers = self._in_work(message.parts) + Counter(part.reducer for part in message.parts)
        if max(reducers.values(), default=0) > MAX_REDUCED:
            raise PeerMisbehaved(f"a reassignment that gives one reducer more than {MAX_REDUCED} parts")
        self._generation = message.generation
        moved = {index for part in message.parts for index in range(part.first, part.first + part.count)}
        earlier = list(self._work)
        for part in message.parts:
            for old in [k for k in earlier if k[0] < part.first + part.count and part.first < k[0] + k[1]]:
                # The leader has given up on this reducer. Anything that it still sends would be a second version.
                whole = moved.issuperset(range(old[0], old[0] + old[1])) or self._reducer_of[old] >= len(self.members)
                if self._reducer_of[old] != self.me:
                    replaced = self.peers[self._reducer_of[old]]
                    self.failed_reducers[replaced] = None
                    if self.around.transport.now() - self._progress[old] > self.silence:
                        self.faulty[replaced] = None
                if whole:
                    earlier.remove(old)
                    self._work.pop(old).cancel()
                    self._progress.pop(old, None)
                    if (reducer := self._serving.pop(old, None)) is not None:
                        reducer.close()
            self._take(part)
