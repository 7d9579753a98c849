"""The state that the phases of one round share: the roster, the chunks, the tasks and member liveness."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import Fault
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.membership.messenger import Messenger
from atoll.protocol.rules.leader_order import rank
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.round_slots import place_of
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Body, Commit, Part, Seal
from atoll.protocol.wire.transport import PeerId, Transport

from .contribution import Witness
from .device_encoder import Encoded
from .replica import Replica

CHUNK_RETRY = 0.2
"""Share of T between two attempts to reach a reducer or a donor."""


@dataclass
class Surroundings:
    """What a round needs of its peer."""

    transport: Transport
    messenger: Messenger
    signer: Signer
    manifest: Manifest
    layout: ChunkLayout
    replica: Replica
    events: Events
    fetch: Callable[[Body, list[PeerId], Callable[[bytes], bytes | None]], Awaitable[list[bytes]]]
    """Get the averaged chunks of a body from several peers, but those that are here. Raises TransportError."""
    everyone: Callable[[], Iterable[PeerId]]
    obsolete: Callable[[], bool]
    """Whether a better head than the round's base is known: then nothing is signed."""
    afterwards: Callable[[Coroutine[Any, Any, None]], object] = asyncio.ensure_future
    """Runs what a round that has committed still has to do, a few seconds at most."""
    carried: Callable[[], tuple[int, int]] | None = None
    """Bytes sent and received by all rounds of this peer so far; None where there is one at a time."""
    witness: Witness | None = None
    """Told of what this peer sends and averages in this round."""


class RoundState:
    """Shared state of a round. See :class:`.round.Round` for the arguments."""

    def __init__(
        self, around: Surroundings, seal: Seal, signature: bytes, roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:  # fmt: skip
        self.around = around
        self.seal = seal
        self.signature = signature
        self.roster_id = roster_id
        self.peers = [PeerId(member.peer) for member in seal.members]
        self.me = self.peers.index(around.transport.peer_id)
        coordinator = self.peers.index(PeerId(seal.coordinator))
        rest = sorted(
            (m for m in range(len(self.peers)) if m != coordinator),
            key=lambda m: (not seal.members[m].reachable, rank(seal.run, seal.base.id, self.peers[m])),
        )
        self._order = [coordinator, *rest]
        """Who leads, and who after them: the coordinator, then the others by rank, those first who can be dialled."""
        self.theta = theta if seal.members[self.me].weight else None
        self._chunks = around.layout.wire(seal.fragment, seal.rank)
        """The chunks of the round's fragment as they travel."""
        self._merging = around.manifest.merging.of(seal.fragment)
        self.silence = around.manifest.round.silence
        self.started = around.transport.now()
        self.ends = self.started + seal.deadline
        self.place = place_of(seal, around.layout)
        """The outer step of the head that its commit has to stand on."""
        self.outcome: asyncio.Future[Commit] = asyncio.get_running_loop().create_future()
        self.held: dict[bytes, bytes] = {}
        """Averaged chunks by hash; two reducers may have averaged the same chunk."""
        self.chunks: list[bytes | None] = [None] * sum(part.count for part in seal.parts)
        """Hash of the version of each chunk that this peer would propose."""
        self._whole_since = self.started
        """When the last of them came."""
        self._generation = 0
        self._work: dict[tuple[int, int], asyncio.Task[None]] = {}
        self._reducer_of: dict[tuple[int, int], int] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._over = False
        """Whether :meth:`run` is ending, or has: votes for a void roster are still counted, and nothing is begun."""
        self._distrusted: set[int] = set()
        """Reducers that broke the protocol towards this peer."""
        self.failed_reducers: dict[PeerId, None] = {}
        """Members whose parts had to be given to others, or that told two stories."""
        self._gone: set[int] = set()
        self._changed = Wakeup()

    @property
    def reducing(self) -> bool:
        """Whether averages are still missing here."""
        return None in self.chunks

    @property
    def has_commit(self) -> bool:
        """Whether a commit of this roster is known, with or without its chunks."""
        outcome = self.outcome
        return outcome.done() and not outcome.cancelled() and outcome.exception() is None

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._reaped)
        return task

    def _reaped(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None and not self.outcome.done():
            self.outcome.set_exception(error)

    def _refused(self, member: int, reason: str, fault: Fault = Fault.HOSTILE) -> None:
        if fault is Fault.LOCAL:
            self.around.events(
                "warning", message=f"round {self.seal.round} goes on without {self.peers[member]}: {reason}"
            )
            return
        self.around.events(
            "refused", peer=self.peers[member], reason=reason, fault=fault.value, round=self.seal.round
        )  # fmt: skip

    def _silent(self, member: int) -> float:
        """Seconds since anything came from a member, counted from the seal at the earliest."""
        if member == self.me:
            return 0.0
        return self.around.messenger.silent_for(self.peers[member], self.started)

    def _alive(self, member: int) -> bool:
        return member not in self._gone and self._silent(member) <= self.silence

    def leader(self) -> int:
        """The member that leads now: the first in order that is not silent."""
        return next(member for member in self._order if self._alive(member))

    def _parts(self) -> Iterable[Part]:
        for first, count in self._work:
            yield Part(self._reducer_of[(first, count)], first, count)
