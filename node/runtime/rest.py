"""Pauses one node while the run goes on, which is called a rest: it frees its device and leaves the rounds."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Protocol, cast

from atoll.node.reporting import standby
from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import TransportError
from atoll.protocol.engine.peer import Peer
from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.membership.directory import Directory
from atoll.protocol.membership.resting import TELL_EVERY, tell_resting
from atoll.protocol.membership.seats import YIELDED, wait_for_seat
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record, State

from .obstacles import Obstacle
from .options import Finish
from .session import Session
from .session_phases import HEARTBEAT_EVERY, log_heartbeat

if TYPE_CHECKING:
    from atoll.node.islands.process_island import TrainerProcess
    from atoll.node.islands.user_loop import LoopIsland

    from .trainer_keeper import Trainer

STANDBY = "standby"
"""The cause under which a node rests while it waits for a place in a full group."""
TRAFFIC = "traffic"
"""The cause under which a node rests at its traffic cap."""
ENDED = "finished", "the run has ended without this node"
"""The state and the sentence to show when the run ends while the node rests."""
LOOK_EVERY = 0.2
OFFLINE_FOR = 6 * 3600.0
"""Seconds for which a node at its traffic cap leaves the network. Even an idle connection costs 1 GB a month."""
ONLINE_FOR = 30.0
"""Seconds for which it then looks whether the run has been changed or has finished."""
ROUND_END_TIMEOUT = 5.0
"""Seconds for which a device that encodes is kept for a round in flight. The steps since that round began are lost."""


def _best_step(directory: Directory) -> int:
    """Return the highest outer step that another peer claims in its record."""
    return max((known.record.head.outer_step for known in directory.known.values() if known.record), default=0)


class Keeper(Protocol):
    """Owns a node's trainer, which is atoll's own or the volunteer's script."""

    @property
    def trainer(self) -> Trainer | LoopIsland | None: ...

    async def park(self) -> None:
        """Free the device, but keep the local weights for the next round to average."""


class RestRequested(Exception):
    """Interrupts a node's start, because the node has to pause. It is not an error."""


class Rest:
    """The reasons for which a node does not train. It trains while there is none, and no obstacle.

    While it trains, it looks every ``look_every`` seconds whether it should stand by.
    """

    def __init__(self, session: Session, look_every: float = LOOK_EVERY) -> None:
        self._session = session
        self._changed = Wakeup()
        self._look_every = look_every
        self.reasons: dict[str, tuple[str, str]] = {}
        """For each cause, the state to show and a sentence for the user. The oldest is shown."""
        self._details: dict[str, str] = {}
        """For each cause, a more exact sentence that stays on this machine."""
        self.obstacle: Obstacle | None = None
        """What keeps the node from training. Unlike a reason, it interrupts no attempt, and stays shown during one."""
        self.has_rested = False
        self._is_returning = False
        """Whether the node has left the rounds for its owner, and no peer has started since."""
        self._shown = ("", "")
        """The state and the sentence in the last ``rest`` event."""
        self._shown_detail = ""
        self._step = "over"
        """How far the rest has come: "asked", "freed" (the device), "left" (the rounds), or "over"."""
        self._has_run_ended = False
        """Whether the run has finished while the node was paused."""
        self._has_yielded = False
        """Whether the node stands by because it has given up its seat."""
        self._is_reachable = True

    @property
    def state(self) -> str:
        """The state that the node shows while it rests, or else an empty string."""
        return self._shown[0]

    def set(self, cause: str, reason: str, state: str = "paused", *, detail: str = "") -> None:
        """Rest for ``cause``, or withdraw that cause if ``reason`` is empty. The run never learns ``detail``."""
        self._details[cause] = detail
        if reason:
            self.reasons[cause] = state, reason
        else:
            self.reasons.pop(cause, None)
        self._update_status()

    def set_obstacle(self, obstacle: Obstacle | None) -> None:
        """Report an obstacle, or with None that it has passed."""
        self.obstacle = obstacle
        self._update_status()

    @property
    def _is_resting(self) -> bool:
        return bool(self.reasons) or self.obstacle is not None

    def _update_status(self) -> None:
        """Log a ``rest`` event and wake the waiter, if the reason to show has changed."""
        if not self._is_resting:
            self._has_run_ended = False
        shown = next(iter(self.reasons.values()), ("", ""))
        if not self.reasons and self.obstacle is not None:
            shown = self.obstacle.lack.value, self.obstacle.public_reason
        detail = next((self._details[cause] for cause in self.reasons), "")
        if self._has_run_ended:
            shown = ENDED
            detail = ""
        if (shown, detail) != (self._shown, self._shown_detail):
            self._shown = shown
            self._shown_detail = detail
            self._log_step("asked" if self._step == "over" else self._step)
            self._changed.pulse()

    def _log_step(self, step: str, **fields: bool | str) -> None:
        """Log a ``rest`` event for this step, or for "over" if no reason is left."""
        self._step = step if self._is_resting else "over"  # A reason may be withdrawn while the trainer is parked.
        state, reason = self._shown
        if self._shown_detail:
            fields["detail"] = self._shown_detail
        self._session.event("rest", state=state, reason=reason, step=self._step, **fields)

    @contextlib.asynccontextmanager
    async def cancel_on_rest(self) -> AsyncIterator[None]:
        """Cancel the block, in which no peer runs, and raise :class:`RestRequested` as soon as there is a reason."""

        async def watch() -> None:
            while not self.reasons:
                await self._changed.wait(HEARTBEAT_EVERY)
            scope.reschedule(0)

        try:
            async with asyncio.timeout(None) as scope:
                watching = asyncio.create_task(watch())
                yield
        except TimeoutError:
            if scope.expired():
                raise RestRequested from None
            raise
        finally:
            watching.cancel()

    async def drain(self, peer: Peer, keeper: Keeper, finish: Finish) -> None:
        """When there is a reason, free the device, and return once rounds have averaged the work of ``peer``.

        A stage cannot do without its trainer, so it leaves after the round in progress, and saves its work. For an
        obstacle alone, the peer of a whole model stays. If the obstacle stops all nodes, the organiser needs their
        peers to offer the state from which the run continues.
        """
        is_whole = keeper.trainer is peer.island
        trainer = cast("TrainerProcess | LoopIsland", keeper.trainer)  # That of a stage is never used.
        fragments = peer.layout.fragments
        is_parked = False
        # The outer steps seen since the node parked. A long round skips some, so their difference counts no rounds.
        steps_seen: set[int] = set()
        if self._is_returning and is_whole:
            self._is_returning = False
            peer.note_idle_time()
        while True:
            await self._changed.wait(LOOK_EVERY if self._is_resting else self._look_every)
            if not self.reasons and (reason := peer.standby):
                self._is_reachable = peer.is_reachable
                self._stand_by(peer.manifest, peer.directory, has_yielded=reason == YIELDED)
            if is_parked:
                peer.note_idle_time()
            if not self._is_resting:
                if is_parked:
                    trainer.unpark()
                is_parked = False
                continue
            if is_whole and not is_parked:
                if trainer.encoder is not None:
                    await peer.between_rounds(cast("TrainerProcess", trainer).leave_encoder, ROUND_END_TIMEOUT)
                peer.note_idle_time()
                await keeper.park()
                self._log_step("freed", has_work=bool(peer.progress.tokens and peer.company and not peer.finished))
                is_parked = True
                # Look at once when its work has been averaged, or it would join the next round with nothing.
                peer.on_new_head = self._changed.pulse
                steps_seen.clear()
            if is_whole:
                steps_seen.add(peer.head.outer_step)
                has_given_up = len(steps_seen) > 2 * fragments + 1
                has_work = peer.progress.tokens and not has_given_up and not peer.finished
                trainer.is_retired = not (has_work and peer.company)
            is_ending = peer.finished and finish is Finish.exit
            if peer.is_in_round or is_ending:
                continue
            if not is_whole or (trainer.is_retired and self.reasons):
                return

    def _stand_by(self, chain: Manifest, directory: Directory, *, has_yielded: bool) -> None:
        self._has_yielded = has_yielded
        records = [known.record for known in directory.known.values() if known.record]
        is_server = self._session.transport.admission.is_bootstrap
        reason = standby.standby_reason(
            chain, records, is_server, is_reachable=self._is_reachable, has_yielded=has_yielded
        )
        self.set(STANDBY, reason, standby.STANDING_BY)

    async def _queue(self, directory: Directory, chain: Manifest) -> None:
        """Stand by until the group has a place for this node, or the run ends."""
        transport = self._session.transport
        has_ended = partial(self._has_chain_ended, chain)
        if await wait_for_seat(transport, directory, chain, has_yielded=self._has_yielded, has_ended=has_ended):
            self.set(STANDBY, "")
        else:
            state, reason = ENDED
            self.set(STANDBY, reason, state)

    def _has_chain_ended(self, chain: Manifest) -> bool:
        return self._session.phases.has_ended(chain)

    async def _save_traffic(self) -> None:
        """Stay off the network, except for a short look now and then, while the traffic cap holds."""
        while True:
            await asyncio.sleep(ONLINE_FOR)
            if TRAFFIC in self.reasons:
                async with self._session.transport.switched_off():
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(OFFLINE_FOR):
                            while TRAFFIC in self.reasons:  # noqa: ASYNC110 - `wait` is the one waiter of `_changed`
                                await asyncio.sleep(1.0)

    async def _offer_admission(self) -> None:
        """While a node on probation rests, let the servers give its admission to another one that waits."""
        session = self._session
        admission = session.transport.admission
        if session.manifest.access.admit != "earned" or session.audits is None:
            return
        assert isinstance(admission, TicketAdmission)
        own = session.signer.peer_id
        while not admission.is_invited(own):
            record = session.audits.records().get(own)
            if self.reasons.keys() - {STANDBY} and not (record is not None and record.is_trusted):
                await tell_resting(session.transport, session.audits.gossip.bootstrap)
            await asyncio.sleep(TELL_EVERY)

    def _is_exiting(self, finish: Finish) -> bool:
        return self._shown[0] == "finished" and finish is Finish.exit

    def _directory(self, chain: Manifest, name: str, finish: Finish) -> Directory:
        """Return a directory of ``chain`` that publishes the record of this node while it runs no peer."""
        transport = self._session.transport

        def record(expires: float) -> Record:
            state: State = "starting" if chain.whole is chain else "leaving"
            if STANDBY in self.reasons:
                state = "standby"
            if self._is_exiting(finish):
                state = "leaving"
            return Record(
                chain.run_id,
                transport.peer_id,
                transport.wall(),
                expires,
                tuple(transport.addresses()),
                state,
                GENESIS,
                name=name,
            )

        hooks = dict.fromkeys(("refused", "changed", "told", "forgotten"), lambda *_: None)
        return Directory(transport, self._session.signer, chain, record=record, **hooks)

    async def wait(self, chain: Manifest, name: str, finish: Finish, retry_in: float = 0.0) -> bool:
        """Only announce this node in ``chain``, until no reason to rest is left or the node should exit.

        An obstacle counts as a reason for ``retry_in`` seconds. Return False if the node should exit.
        """
        session = self._session
        clock = asyncio.get_running_loop().time
        retry_at = clock() + retry_in

        def is_waiting() -> bool:
            is_blocked = self.obstacle is not None and (clock() < retry_at or self._has_run_ended)
            return (bool(self.reasons) or is_blocked) and not self._is_exiting(finish)

        directory = self._directory(chain, name, finish)
        duties = directory.publish(), directory.read(), self._save_traffic(), self._offer_admission()
        tasks = [asyncio.create_task(duty) for duty in duties]
        queueing = None
        if STANDBY in self.reasons:
            if self._shown[0] == "finished":  # The run has been extended or rewound since.
                self._stand_by(chain, directory, has_yielded=False)
            queueing = asyncio.create_task(self._queue(directory, chain))
            tasks.append(queueing)
        assert session.files is not None
        self.has_rested |= bool(self.reasons)
        self._is_returning |= bool(self.reasons.keys() - {STANDBY})
        session.files.is_serving = False
        self._has_run_ended = False  # Another phase may have begun.
        self._update_status()
        if self.reasons or self._step != "left":  # An obstacle brings the node here after each attempt.
            self._log_step("left")
        own_step = max(session.store.seen.outer_step, chain.start.head.outer_step)
        shown_step = own_step
        try:
            while is_waiting():
                if self.reasons.keys() - {STANDBY}:  # A paused node holds no place in the line.
                    self.set(STANDBY, "")
                    if queueing is not None:
                        queueing.cancel()
                shown_step = max(shown_step, min(_best_step(directory), chain.outer_steps))
                log_heartbeat(session, self._shown[0], session.store.seen, outer_step=shown_step)
                is_over = max(own_step, _best_step(directory)) >= chain.outer_steps or self._has_chain_ended(chain)
                # Anybody can claim that the run is over, so the claim counts only when nobody trains.
                if is_over and STANDBY not in self.reasons and not self._has_run_ended and not any(directory.recent()):
                    self._has_run_ended = True
                    self._update_status()
                    continue
                until_retry = retry_at - clock() if retry_at > clock() else math.inf
                await self._changed.wait(min(HEARTBEAT_EVERY, until_retry))
        finally:
            for task in tasks:
                task.cancel()
            session.files.is_serving = True
        if self._is_exiting(finish):  # Otherwise monitors would show the node as starting until its record expires.
            await asyncio.wait(tasks)
            with contextlib.suppress(TransportError):
                await directory.part()
        return not self._is_exiting(finish)
