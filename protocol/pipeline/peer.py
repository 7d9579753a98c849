"""The peer of one stage: the engine, with a lane member as its island."""

import asyncio
import math
from dataclasses import replace
from typing import Any, Protocol

from atoll.protocol.chains.census import Census
from atoll.protocol.engine.peer import DEFAULTS, Peer, PeerConfig
from atoll.protocol.rules.manifest import StageManifest
from atoll.protocol.wire.peer_records import State
from atoll.protocol.wire.transport import Transport

from .box import Box
from .forming import Forming
from .member import LaneMember


class Placement(Protocol):
    """What a stage's peer needs from its :class:`.volunteer.Volunteer`."""

    transport: Transport
    census: Census

    async def attend(self, peer: StagePeer) -> None: ...
    def look_again(self) -> None: ...


class StagePeer(Peer):
    """A :class:`Peer` that keeps its island in a lane, and leaves only when all stages have finished.

    It takes the arguments of :class:`Peer`, with a stage's manifest and a :class:`LaneMember` as the island.

    Args:
        volunteer: Watches the other stages, and stops this peer if it should move to one of them.
        box: The box that this node belongs to, if any.
    """

    manifest: StageManifest

    def __init__(
        self,
        *,
        volunteer: Placement,
        island: LaneMember,
        config: PeerConfig = DEFAULTS,
        box: Box | None = None,
        **arguments: Any,
    ) -> None:
        events = arguments.pop("events")

        def on_event(event: str, /, **fields: Any) -> None:
            if event == "state" and fields["state"] != self.state:
                fields = {"state": self.state, "reason": "for a lane"}
            if event != "lane_broken" or not self.finished:  # Members leave one by one at the end of the run.
                events(event, **fields)
            # The engine logs an event whenever a round starts or ends.
            asyncio.get_running_loop().call_soon(self._note_rounds)

        super().__init__(island=island, config=replace(config, linger=math.inf), events=on_event, **arguments)
        self.member = island
        self.forming = Forming(
            volunteer.transport,
            self.manifest,
            island,
            census=lambda: volunteer.census,
            is_ready=self._is_current,
            events=self._events,
            refused=self._refuse,
            box=box,
        )
        if box is not None:
            self.rates.link = box.link
            self._probes.same_machine = box.peers
        self._volunteer = volunteer
        self._final_linger = config.linger
        self._members: list[str] = []
        self._is_stepping = False
        island.on_step = self._on_change
        island.lane.observers.append(self._on_change)

    @property
    def state(self) -> State:
        state = self._context.state
        return "waiting" if state == "training" and self.member.is_paused else state

    async def run(self) -> None:
        for work in (self.member.run(), self.forming.run(), self._volunteer.attend(self)):
            self._tasks.spawn(work)
        await super().run()

    def let_finish(self) -> None:
        """Allow this peer to leave once its own stage has finished, because no other stage needs it."""
        self._loop.linger = self._final_linger

    def _is_current(self) -> bool:
        heads = self._coordination.head_tracker
        is_catching_up = bool(heads.ahead) or heads.plan is not None or heads.verification is not None
        return self.member.has_begun and not (
            is_catching_up or heads.needs_lost_state() or self._coordination.trigger.awaits_first_head()
        )

    async def _new_head(self, *, restored: bool = False) -> None:
        await self.member.note_head(self.head.outer_step)
        await super()._new_head(restored=restored)
        self._note_rounds()

    def _note_rounds(self) -> None:
        self.member.note_rounds([flight.slot for flight in self._flights if flight.round.roster.parts])

    def _on_change(self) -> None:
        """Report readiness at once, and announce whether this peer is in a working lane."""
        self._coordination.reporter.soon.set()
        lane = self.member.lane
        members = [mate.peer for mate in lane.members] if lane.is_complete else []
        if members != self._members:
            self._members = members
            self._volunteer.look_again()
            if members:
                self._events("lane", stage=lane.stage, members=members)
            if self._context.state == "training":
                self._events("state", state="training")
        if self._is_stepping != (is_stepping := self.member.progress().step_time > 0):
            self._is_stepping = is_stepping
            self.directory.publish_anew()
        if members and all(mate.outer_step >= self.manifest.outer_steps for mate in lane.members):
            self.let_finish()
