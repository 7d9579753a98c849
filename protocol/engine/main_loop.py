"""The single task of a peer that starts rounds and changes the head.

:meth:`MainLoop.run` decides what to do next, and :meth:`MainLoop.perform_round` shows a whole round.
Message handlers only record information, answer and wake this task.
"""

import asyncio
from collections.abc import Awaitable, Callable

from atoll.protocol.base.errors import ResourceError
from atoll.protocol.wire.control_messages import SignedRoster

from .catch_up import CatchUp
from .commits.apply_commit import CommitApplier
from .matchmaking.coordinator import Coordinator
from .matchmaking.member import RoundMember
from .rounds.round_runner import RoundRunner
from .run_end import RunEnd
from .shared.context import Context
from .state.local_state import LocalState
from .trigger.coordination import Coordination


class MainLoop:
    """Drives a peer's components. At the end of the run, it waits up to ``linger`` seconds for the other peers."""

    def __init__(
        self,
        context: Context,
        coordination: Coordination,
        local: LocalState,
        applier: CommitApplier,
        runner: RoundRunner,
        catch_up: CatchUp,
        *,
        linger: float,
    ) -> None:
        self._context = context
        self._island = context.island
        self._flights = context.flights
        self._agenda = context.agenda
        self._head_tracker = coordination.head_tracker
        self._trigger = coordination.trigger
        self._island_control = local.island_control
        self._progress_saver = local.progress_saver
        self._call_state = coordination.call_state
        self._inbox = applier.inbox
        self._applier = applier
        self._runner = runner
        self.member = RoundMember(context, coordination, local.island_control, runner)
        self._catch_up = catch_up
        self.coordinator = Coordinator(context, coordination, local.island_control, applier.inbox, runner, catch_up)
        self.run_end = RunEnd(context, coordination.head_tracker)
        self.linger = linger
        self._job: Callable[[], Awaitable[None]] | None = None
        self._is_running_job = False

    @property
    def is_in_round(self) -> bool:
        """Whether a round with this peer is in flight or being formed."""
        return bool(self._flights) or self._call_state.coordinator is not None

    async def between_rounds(self, job: Callable[[], Awaitable[None]], within: float) -> None:
        """Let the loop run ``job`` once this peer is in no round. Give up if that takes ``within`` seconds."""
        self._job = job
        now = self._context.transport.now
        until = now() + within
        self._agenda.wake.set()
        while self._job is not None and (self._is_running_job or now() < until):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        self._job = None

    async def run(self) -> None:
        """Make this peer's decisions, one at a time. Each pass does the most urgent thing, or waits for news."""
        context = self._context
        heads = self._head_tracker
        if self._island is None:
            context.set_state("observing")
        else:  # A new peer gets its first samples from a commit.
            context.set_state("training" if self._island.progress().leased else "waiting")
        while not context.stopping:
            if context.stall_detector.just_ended():
                # This process was held up. Let `Peer._on_stall` run first, or the others would seem to have failed.
                await asyncio.sleep(0)
                continue
            # Messages wake this task, and timed conditions register their deadlines on the agenda. It also wakes after
            # one failure timeout, which is soon enough for anything else, such as the state in a peer's record.
            self._agenda.begin(self._context.silence)
            if self._flights and await self._finish_a_round():
                continue
            if self._job is not None and not (self.is_in_round or self._flights.in_doubt):
                await self._run_job(self._job)
            # Follow the chain before starting anything on this head.
            next_commit = self._inbox.to_follow()
            if next_commit is not None:
                await self._applier.follow(*next_commit)
                continue
            if heads.plan is not None:
                await self._catch_up.catch_up(heads.plan)
                continue
            if heads.verification is None and heads.must_catch_up():
                self._catch_up.verify_claims()
            if context.finished:
                if self.run_end.announce(self.linger):
                    return
            elif self._can_take_part() and await self._take_part_or_save():
                continue
            await self._agenda.wait()
        await self._runner.cancel_rounds("this peer is leaving")
        if self._progress_saver.every and self._island is not None and not context.finished:
            await self._progress_saver.save_at_exit()

    async def perform_round(self, matchmaking: Awaitable[SignedRoster | None]) -> None:
        """Take part in one round: wait for its roster, average the pseudo-gradients, vote, and take the outer step.

        Args:
            matchmaking: Forms the roster as coordinator (:meth:`Coordinator.call`) or as member
                (:meth:`RoundMember.join`).
        """
        runner = self._runner
        try:
            # Wait until the members have taken a snapshot of their weights, and the coordinator has signed their list.
            roster = await matchmaking
            if roster is None:
                return
            flight = runner.start_round(roster)

            # Average and vote. The members all-reduce their pseudo-gradients and sign the hashes of the averages, and a
            # majority of signatures is the commit. The two overlap, because a member may be the last to get an average.
            if self._flights.is_concurrent:
                # The rounds of several fragments run side by side. `_finish_a_round` takes their outer steps in order.
                flight.task = self._context.tasks.spawn(runner.average_and_vote(flight))
                return
            await runner.average_and_vote(flight)
            if flight.commit is None:
                await runner.roll_back(flight)
                return

            # Take the outer step, and continue training from the new global weights.
            with runner.finishing(flight):
                await self._applier.apply_round(flight)
        except ResourceError as error:
            await self._trigger.yield_coordination(error)
        finally:
            self._call_state.reset()

    async def _finish_a_round(self) -> bool:
        """Cancel the rounds whose outer step another commit took, or handle an ended round. Return False if neither."""
        lost = self._flights.superseded(self._context.head, self._agenda.reached)
        if lost:
            await self._runner.cancel_rounds("another group of nodes took this outer step", lost)
            return True
        flight = self._flights.ready_to_finish(self._context.head)
        if flight is not None:
            await self._runner.finish_round(flight)
            return True
        return False

    async def _run_job(self, job: Callable[[], Awaitable[None]]) -> None:
        self._is_running_job = True
        await job()
        self._job = None
        self._is_running_job = False
        self._island_control.provide_residual()  # The island may have given up its encoder.

    def _can_take_part(self) -> bool:
        """Return whether this peer can join rounds: it has an island, and awaits no lost state, seat or resource."""
        return self._island is not None and not self._head_tracker.needs_lost_state() and not self._context.lacks

    async def _take_part_or_save(self) -> bool:
        """Join another peer's round, call one, or save our progress. Return False if none of these is due."""
        invitation = self._call_state.take_invitation()
        if invitation is not None:
            await self.perform_round(self.member.join(invitation))
            return True
        if not self._trigger.is_backing_off():
            due = self._trigger.due()
            if due is not None:
                await self.perform_round(self.coordinator.call(due))
                return True
        if self._agenda.reached(self._progress_saver.at):
            await self._progress_saver.save()
            return True
        return False
