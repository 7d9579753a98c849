"""What a reducer is given, the state that its parts share, and how a contribution is added or a member dropped."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import Fault, PeerMisbehaved
from atoll.protocol.codecs import Codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.rules.pace import Course
from atoll.protocol.wire.messages import Member
from atoll.protocol.wire.transport import Stream, Transport

from ..aggregators import aggregator
from ..contribution import AuditHook
from ..link_meter import Burst
from ..notary import Attester


@dataclass(frozen=True, kw_only=True)
class Reduction:
    """What a reducer averages: one partition of a fragment, over the members of a roster."""

    course: Course
    """The partition, and the order in which its chunks are averaged."""
    layout: ChunkLayout
    """The chunks of the fragment, as they are sent."""
    codec: Codec
    """The codec of the contributions."""
    merging: Merging
    """How contributions to this fragment are weighted and merged."""
    members: Sequence[Member]
    me: int
    """This peer's index in ``members``, or a higher one for a helper."""


@dataclass(frozen=True, kw_only=True)
class Timeouts:
    """How long a reducer waits for a member. Times are those of ``Transport.now()``."""

    silence: float
    """The failure timeout, in seconds."""
    cutoff: float
    """The time after which missing contributions are no longer awaited."""
    stall_ended_at: Callable[[], float]
    """Returns the time before which silence is ignored, because this process itself was stalled."""
    absent_for: Callable[[int], float]
    """Returns the seconds since anything was heard from a member, or infinity if it has left.

    A member silent for ``silence`` seconds counts as dead and is not awaited. Otherwise a partition taken over from a
    dead reducer would wait a second time, for that reducer's own contribution.
    """
    unmeasured_wait: float = math.inf
    """The seconds that a member which has stated no upload may take, however fast the others are."""


@dataclass(frozen=True, kw_only=True)
class Callbacks:
    """What a reducer calls as its work goes on."""

    on_average: Callable[[int, bytes, bytes], None]
    """Called with the index, bytes and hash of each averaged chunk."""
    on_left_out: Callable[[int, str, Fault], None]
    """Called with the member, reason and fault when a member is left out for not delivering.

    The fault is ``LOCAL`` if the member had less than the failure timeout. ``Reducer.accept`` raises protocol
    violations instead.
    """
    on_burst: Callable[[int, int], None] | None = None
    """Called with a member and the bytes that it sent before it first had to wait for this reducer."""
    witness: AuditHook | None = None
    """An audit hook that is told of each average."""
    throttle: Callable[[int], Awaitable[None]] | None = None
    """Awaited with the bytes that each average takes to reach all members."""


class PartitionState:
    """Shared state of a reducer. See :class:`..reducer.Reducer` for the arguments."""

    def __init__(
        self,
        transport: Transport,
        reduction: Reduction,
        timeouts: Timeouts,
        callbacks: Callbacks,
        attester: Attester | None = None,
    ) -> None:
        self._transport = transport
        self._timeouts = timeouts
        self._silence = timeouts.silence
        self._callbacks = callbacks
        self._attester = attester
        self._course = reduction.course
        self.part = reduction.course.part
        self._layout = reduction.layout
        self._codec = reduction.codec
        self._merging = reduction.merging
        self._members = list(reduction.members)
        self._me = reduction.me
        self._aggregator = aggregator(self._merging, self._codec, self._layout, self._members)
        self._bursts: dict[int, Burst] = {}
        self._began = transport.now()
        self._low = self.part.first
        """The first chunk that has not been averaged, where the window starts."""
        self._end = self.part.first + self.part.count
        self._contributors: dict[int, list[int]] = {}
        """Per unfinished chunk, the members whose contributions were added, in that order."""
        self._locks: dict[int, asyncio.Lock] = {}
        senders = [number for number, member in enumerate(self._members) if member.weight and number != self._me]
        self._next_due = {member: self._course.start(member) for member in senders}
        """Per other member with a contribution, the chunk that it must send next."""
        self._delivered_at = dict.fromkeys(senders, float("-inf"))
        self._seconds_needed = dict.fromkeys(senders, math.inf)
        """Per member, its time for the whole partition at the best pace that it has shown since the start."""
        self._delays = {member: 0.0 for member in senders if member not in self._course.starts}
        """Per member that sends every chunk, the seconds for which it has delayed the others as part of a minority."""
        self._left_out: set[int] = set()
        self._averages: dict[int, tuple[bytes, bytes]] = {}
        """The finished averages by chunk index, each with its hash."""
        self._connected: dict[int, Stream] = {}
        self._adding: dict[asyncio.Task[None], int | None] = {}
        """The tasks that must not be cancelled: each member's additions, and with None the closing of streams."""
        self._arrived = Wakeup()
        """Signalled when a contribution is added or a member is left out."""
        self._averaged = Wakeup()
        """Signalled when a chunk is averaged, a member is left out or the reducer is closed."""
        self._set_up()

    def _set_up(self) -> None:
        """Create the attributes of one part of the reducer. Each part extends this in place of the constructor."""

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
                # Project its pace onto the whole partition: 2 of 10 chunks after 3 s make 15 s.
                elapsed = self._transport.now() - self._began
                chunks_so_far = index + 1 - self.part.first
                seconds = elapsed * self.part.count / chunks_so_far
                self._seconds_needed[member] = min(self._seconds_needed[member], seconds)
        self._arrived.pulse()

    def _drop(self, member: int) -> None:
        """Go on without a member, and blame nobody. Its earlier chunks stay in."""
        self._left_out.add(member)
        if member in self._bursts:
            self._bursts[member].end()
        self._arrived.pulse()
        self._averaged.pulse()
