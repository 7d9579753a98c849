"""Chooses a node's stage, and moves the node when another stage needs it more (docs/spec/stages.md, Placement)."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.chains.census import Census, take_census
from atoll.protocol.membership.directory import Directory
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record, State
from atoll.protocol.wire.transport import Transport

from .box import box_stages
from .peer import StagePeer
from .placement import Placement

SETTLE = 1.5
"""Seconds for which a node that has chosen a stage waits for the records of others that chose at the same time."""
ATTEMPTS = 4
"""How often a joining node reconsiders its choice. Afterwards it moves like any other spare."""
MOVE_AFTER = 2
"""Failure timeouts for which a spare must have been due to move, so that a restarting node keeps its place."""
MOVE_ANYWAY_AFTER = (60.0, 180.0)
"""The range of seconds after which any spare moves, because those that were due have not."""
EXPLAIN_AFTER = 2
"""Failure timeouts without a lane after which the node says why it has none."""
SPARE = "the other stages have no free node, so this one is a spare: it keeps its stage's state until it is needed"


class Volunteer:
    """One node's dealings with all stages of a run.

    Args:
        transport: The run's transport.
        signer: The node's identity.
        manifest: The run's manifest.
        events: Receives ``no_lane`` events.
        name: The display name in the node's records.
        version: The software version in its records.
        is_reachable: Whether other peers can connect to it.
        pinned: The stage that the user has chosen. The node then never moves.
        size: For the first node of a box, the number of its nodes. It chooses their stages, and they are pinned.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        events: Events,
        *,
        name: str = "",
        version: str = "",
        is_reachable: bool = True,
        pinned: int | None = None,
        size: int = 1,
    ) -> None:
        self.transport = transport
        self.census = Census(manifest, [()] * manifest.stages.count, transport.wall())
        """The latest census. It is kept up to date only while the node has no lane."""
        self.next_stage: int | None = None
        """The stage for which :meth:`attend` has stopped the peer, if it has."""
        self._signer, self._manifest, self._events = signer, manifest, events
        self._name, self._version, self._is_reachable, self._pinned = name, version, is_reachable, pinned
        self._size, self._width = size, size % manifest.stages.count
        self._silence = manifest.round.silence
        self._finished: set[int] = set()
        self._wake = Wakeup()

    async def choose(self, previous: int | None = None) -> int:
        """Return the stage to take. A node that held the stage ``previous`` before returns to it."""
        await self._look()
        stage = self._pinned if self._pinned is not None else previous
        if stage is None and self._width:
            stage = Placement(self.census).neediest(self.transport.peer_id, self._width)
            for _ in range(ATTEMPTS):
                async with self.loading(stage) as withdraw:
                    await asyncio.sleep(SETTLE)
                    await self._look()
                    if (better := Placement(self.census).moves().get(self.transport.peer_id)) is None:
                        break
                    stage = better
                    withdraw()
        return box_stages(self._size, self._manifest.stages.count, stage or 0)[0]

    @contextlib.asynccontextmanager
    async def loading(self, stage: int) -> AsyncIterator[Callable[[], None]]:
        """Announce during the block that this node is preparing a stage, so that others choose another one.

        The announcement is withdrawn if the block raises an exception or calls the function that it is given.
        """
        transport, manifest = self.transport, self._manifest.stage_manifests[stage]
        state: State = "starting"

        def record(expires: float) -> Record:
            return Record(
                run=manifest.run_id,
                peer=transport.peer_id,
                issued=transport.wall(),
                expires=expires,
                addresses=tuple(transport.addresses()),
                state=state,
                head=GENESIS,
                version=self._version,
                reachable=self._is_reachable,
                name=self._name,
            )

        def withdraw() -> None:
            nonlocal state
            state = "leaving"

        directory = Directory(
            transport,
            self._signer,
            manifest,
            record=record,
            refused=_ignore,
            changed=_ignore,
            told=_ignore,
            forgotten=_ignore,
        )
        publishing = asyncio.ensure_future(directory.publish())
        try:
            yield withdraw
        except BaseException:
            withdraw()
            raise
        finally:
            publishing.cancel()
            await asyncio.wait([publishing])
            if state != "starting":
                await directory.part()

    def look_again(self) -> None:
        """Take a new census soon, because the node's lane has changed."""
        self._wake.set()

    async def attend(self, peer: StagePeer) -> None:
        """Watch the other stages while ``peer`` has no lane. Stop it and set :attr:`next_stage` if it should move."""
        self.next_stage = None
        now, lane = self.transport.now, peer.member.lane
        idle_since, due_since, spare_since, said, pause = now(), math.inf, math.inf, "", 0.0
        patience = self.transport.random.uniform(*MOVE_ANYWAY_AFTER)
        while True:
            self._wake.clear()
            if not lane.is_complete or peer.finished:
                await self._look()
                peer.forming.look_again()
            if len(self._finished) == lane.count:
                peer.let_finish()
            elif lane.is_complete:
                idle_since, due_since, spare_since, said, pause = math.inf, math.inf, math.inf, "", 0.0
            else:
                idle_since = min(idle_since, now())
                if now() - idle_since >= EXPLAIN_AFTER * self._silence and said != (reason := self._reason(peer)):
                    said = reason
                    self._events("no_lane", stage=lane.stage, reason=reason)
                own = self.transport.peer_id
                target = Placement(self.census).moves().get(own)
                due_since = math.inf if target is None else min(due_since, now())
                is_spare = self._size == 1 and Placement(self.census).may_leave(own, lane.stage)
                spare_since = min(spare_since, now()) if is_spare else math.inf
                is_due = now() - due_since >= MOVE_AFTER * self._silence or now() - spare_since >= patience
                if is_due and self._pinned is None:
                    self.next_stage = Placement(self.census).neediest(own) if target is None else target
                    peer.stop()
                    return
            # Each census reads four keys per stage, so it becomes rarer with time and with the number of stages.
            pause = min(max(2 * pause, self._silence / 5), max(self._silence, lane.count / 2))
            await self._wake.wait(self._silence if lane.is_complete else pause)

    def _reason(self, peer: StagePeer) -> str:
        if problems := self.census.problems():
            return "; ".join(problems)
        return peer.forming.problem() or (SPARE if self.census.lanes else "the other stages are still starting")

    async def _look(self) -> None:
        census = self.census = await take_census(self.transport, self._signer, self._manifest)
        self._finished |= {s for s in census.stages if census.outer_step(s) >= self._manifest.outer_steps}


def _ignore(*arguments: object) -> None:
    pass
