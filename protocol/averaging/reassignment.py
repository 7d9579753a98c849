"""Reassignment: the leader gives the partitions of failed reducers to live members."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.errors import Fault, PeerMisbehaved
from atoll.protocol.rules.deadline import chunk_seconds, slowest_link, transfer_seconds
from atoll.protocol.wire.control_messages import Reassign
from atoll.protocol.wire.messages import Part, Seal
from atoll.protocol.wire.transport import PeerId

from .device_encoder import Encoded
from .reducer import Reducer
from .round_state import RoundState, Surroundings

MAX_WORK = 8
"""Parts a member that this peer works on at once; an honest leader's reassignments leave a few."""
MAX_REDUCED = 32
"""Parts that one reducer has in work at once: to each, every other member opens a stream, and has
:data:`atoll.protocol.wire.stream_quota.PLACES`. A leader gives half as many, since others may not know yet that some
are done."""


def next_generation(last: int, place: int) -> int:
    """The generation of a reassignment by the member at that place in the order of those who lead, 0 for the first.
    last: the newest that it has heard of. What a dead leader told others only must not go before what it says."""
    return max(last, place) + 1


class Reassignment(RoundState, ABC):
    """The part of :class:`.round.Round` that detects failed reducers, and sends and applies reassignments."""

    def __init__(
        self, around: Surroundings, seal: Seal, signature: bytes, roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:  # fmt: skip
        super().__init__(around, seal, signature, roster_id, theta)
        self._given: list[Reassign] = []
        """What this peer gave to others as the leader, repeated since a message may be lost."""
        self._serving: dict[tuple[int, int], Reducer] = {}
        self._progress: dict[tuple[int, int], float] = {}
        """When each part last brought a new average."""
        self.faulty: dict[PeerId, None] = {}
        """Reducers that failed as far as this peer saw itself, whatever others say of them."""

    @abstractmethod
    def _take(self, part: Part) -> None:
        """Start work on a partition that a reassignment names."""

    def _entitled(self, sender: int) -> bool:
        """Whether that member may lead, as far as can be seen from here: all before it have been silent for a while.
        Half of T, since others may have heard them last a little earlier."""
        for member in self._order:
            if member == sender:
                return True
            silent = self.around.messenger.silent_for(self.peers[member], self.started)
            if member == self.me or (member not in self._gone and silent < self.silence / 2):
                return False
        return False

    def _replace_silent(self) -> None:
        """Give the missing chunks of silent reducers to live members; contributors encode again from x."""
        missing = [index for index, digest in enumerate(self.chunks) if digest is None]
        parts = list(self._parts())
        working = [part for part in parts if self._works(part)]
        orphaned = [i for i in missing if not any(p.first <= i < p.first + p.count for p in working)]
        if not orphaned:
            return
        for part in parts:
            if part not in working and any(part.first <= i < part.first + part.count for i in orphaned):
                self.failed_reducers[self.peers[part.reducer]] = None
                self.faulty[self.peers[part.reducer]] = None
                if part.reducer not in self._distrusted:  # else it has been named already
                    fault = Fault.SLOW if self._alive(part.reducer) else Fault.GONE
                    self._refused(part.reducer, f"its part {part.first}+{part.count} stands still, or nearly", fault)
        members = self.seal.members
        able = [
            m for m in range(len(members))
            if m == self.me
            or (self._alive(m) and members[m].reachable and self.peers[m] not in self.failed_reducers)
        ]  # fmt: skip
        runs: list[list[int]] = []
        for index in orphaned:
            if runs and runs[-1][-1] == index - 1:
                runs[-1].append(index)
            else:
                runs.append([index])
        # Oneself first: the leader is the one of whom everybody knows that it is alive.
        able.sort(key=lambda member: member != self.me)
        busy, given = self._in_work(), list[Part]()
        for run in runs:
            free = [member for member in able if busy[member] < MAX_REDUCED // 2]
            if not free:
                break  # the rest when some of these are done
            given.append(Part(free[len(given) % len(free)], run[0], len(run)))
            busy[given[-1].reducer] += 1
        if not given:
            return
        message = Reassign(self.roster_id, next_generation(self._generation, self._order.index(self.me)), given)
        told = [[self.peers[part.reducer], part.first, part.count] for part in given]
        self.around.events("reassign", round=self.seal.round, parts=told)
        self.around.messenger.post_all(self.peers, message)
        self._given.append(message)
        self._reassigned(message)

    def _works(self, part: Part) -> bool:
        """Whether a reducer may still deliver: it is not silent, and it has not stood still for long. A process whose
        threads or disk hang goes on answering, so life alone proves nothing."""
        if part.reducer == self.me:
            return True
        if part.reducer in self._distrusted:
            return False
        around, count, rate = self.around, len(self.peers), slowest_link(self.seal.members)
        sizes = [
            around.replica.codec.encoded_size(self._chunks.size(i)) for i in range(part.first, part.first + part.count)
        ]
        # A reducer may wait T for a member, and twice the way of a chunk; beyond that, another must still have the time
        # to average the part anew.
        travel = max(transfer_seconds(sum(sizes), count, rate), 3 * chunk_seconds(max(sizes, default=0), count, rate))
        patience = 1.5 * self.silence + travel
        still = around.transport.now() - max(self._progress[(part.first, part.count)], around.messenger.epoch)
        return self._alive(part.reducer) and still <= patience and part not in self._late()

    def _late(self) -> list[Part]:
        """Parts of which averages come, but so slowly that nobody else could average the rest in time; none when it is
        half of all parts or more, which says something about this member or the links."""
        now, budget = self.around.transport.now(), max(self.seal.deadline - 4 * self.silence, 0.0)
        began = max(self.started, self.around.messenger.epoch)

        def late(part: Part) -> bool:
            done = sum(self.chunks[i] is not None for i in range(part.first, part.first + part.count))
            # Three times the ideal transfer, since a reducer lets its members take twice that.
            due = began + 2 * self.silence + 0.75 * budget * (done + 1) / part.count
            return done < part.count and now > due

        parts = [part for part in self.seal.parts if late(part)]
        return parts if 2 * len(parts) <= max(len(self.seal.parts), 2) else []

    def _in_work(self, replaced: Sequence[Part] = ()) -> Counter[int]:
        """How many parts each reducer has in work, without those that others replace."""
        return Counter(
            self._reducer_of[(first, count)]
            for (first, count), task in self._work.items()
            if not task.done()
            and not any(part.first <= first and first + count <= part.first + part.count for part in replaced)
        )

    def _reassigned(self, message: Reassign) -> None:
        if not self._generation < message.generation <= self._generation + len(self.peers):
            return
        at = 0
        for part in message.parts:
            if part.reducer >= len(self.peers) or part.count == 0 or part.first < at:
                raise PeerMisbehaved("a reassignment whose parts overlap, or are not in order")
            at = part.first + part.count
        if at > len(self.chunks):
            raise PeerMisbehaved("a reassignment outside the fragment")
        if len(self._work) + len(message.parts) > MAX_WORK * len(self.peers):
            # Each is a task and a stream, to whomever the leader names.
            raise PeerMisbehaved(f"a reassignment of {len(message.parts)} parts, with {len(self._work)} in work")
        reducers = self._in_work(message.parts) + Counter(part.reducer for part in message.parts)
        if max(reducers.values(), default=0) > MAX_REDUCED:
            raise PeerMisbehaved(f"a reassignment that gives one reducer more than {MAX_REDUCED} parts")
        self._generation = message.generation
        for part in message.parts:
            for old in [k for k in self._work if k[0] < part.first + part.count and part.first < k[0] + k[1]]:
                # Its reducer is silent to the leader; what it still sends would only make a second version.
                whole = all(i in range(part.first, part.first + part.count) for i in range(old[0], old[0] + old[1]))
                if old in self._reducer_of and self._reducer_of[old] != self.me:
                    replaced = self.peers[self._reducer_of[old]]
                    self.failed_reducers[replaced] = None
                    if self.around.transport.now() - self._progress[old] > self.silence:
                        self.faulty[replaced] = None
                if whole:
                    self._work.pop(old).cancel()
                    self._progress.pop(old, None)
                    if (reducer := self._serving.pop(old, None)) is not None:
                        reducer.close()
            self._take(part)
