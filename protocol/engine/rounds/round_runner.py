"""The steps of a round that this peer is a member of, which :meth:`..main_loop.MainLoop.perform_round` puts in order.

A round is *in flight* from :meth:`RoundRunner.start_round` until its commit is applied or it is rolled back.
An aborted round stays *in doubt*, because others may still commit it.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.all_reduce import both
from atoll.protocol.averaging.checks import Checks
from atoll.protocol.averaging.device_encoder import Encoded
from atoll.protocol.averaging.helper_ratings import HelperRatings
from atoll.protocol.averaging.in_flight import Flight, InDoubtRound
from atoll.protocol.averaging.round import Round
from atoll.protocol.averaging.round_state import RoundServices
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base import waits
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import RoundAborted
from atoll.protocol.base.vectors import Vectors
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.engine.commits.apply_commit import CommitApplier
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.engine.trigger.coordination import Coordination
from atoll.protocol.rules.cost import slow_uplinks
from atoll.protocol.rules.round_slots import slot_of
from atoll.protocol.rules.round_times import times_of
from atoll.protocol.wire.control_messages import SignedRoster
from atoll.protocol.wire.messages import Head, Member, Roster, hash_of
from atoll.protocol.wire.transport import PeerId

from .helping import Helping
from .round_routing import RoundRouting

Floats = NDArray[np.float32]

RECENT = 4
"""The commits, for each fragment, among which its last one is looked for. Some only grant leases."""
ABORTS = 3
"""The aborted rounds in a row after which the user is told why. The next warning comes after four times as many."""


@dataclass
class _Attempts:
    """The rounds that have tried to take the next outer step."""

    outer_step: int
    since: float
    aborted: int = 0
    warns_at: int = ABORTS


class RoundRunner(RoundRouting):
    """Starts rounds and applies their results. Its base class routes messages and streams to them.

    Args:
        on_finished: Called whenever a round has finished.
    """

    def __init__(
        self,
        context: Context,
        coordination: Coordination,
        island_control: IslandControl,
        applier: CommitApplier,
        *,
        on_finished: Callable[[], None],
    ) -> None:
        super().__init__(context, coordination.call_state, applier.inbox, applier.recent_commits)
        self._island_control = island_control
        self._head_tracker = coordination.head_tracker
        self._election = coordination.election
        self._peer_progress = coordination.peer_progress
        self._trigger = coordination.trigger
        self._reporter = coordination.reporter
        self._applier = applier
        self._on_finished = on_finished
        self._events = context.events
        self._spawn = context.tasks.spawn
        self._unfit: dict[PeerId, None] = {}
        """The peers that failed as reducers in a round on this base."""
        self.withholders: list[PeerId] = []
        """The peers from which the run's auditor gets no evidence."""
        self.checks = Checks(
            context.transport, context.events, context.store.vectors.folder, context.manifest.layout.parameters
        )
        self.checks.on_fault = self._penalise_reducer
        self._election.liars = self.checks.liars
        self.ratings = HelperRatings(lambda peer: context.transport.admission.is_bootstrap(peer))
        self.helping = Helping(context, self.checks, self._services_for)
        self._attempts = _Attempts(-1, 0.0)

    def _penalise_reducer(self, peer: PeerId) -> None:
        self._context.penalties.impose(peer, Role.REDUCER, "it has failed to average its partition")

    def _next_slot(self) -> None:
        """Move on to the next outer-step slot after a round has started or been aborted."""
        if not self._flights.is_concurrent:
            return
        self._trigger.next_slot()
        self._election.next_slot()
        self._reporter.soon.set()

    def _obsolete(self, roster_id: bytes) -> bool:
        """Return whether a better head or another commit has made a round pointless."""
        flight = self._flights.of(roster_id)
        if flight is None:
            return True
        roster = flight.round.roster
        head = self._context.head
        if roster.parts and len(roster.members) > 1:
            # This round's commit will outweigh our head, so a head that is merely higher is no reason to abort.
            head = msgspec.structs.replace(head, weight=head.weight + 1)
        # Only verified heads count. Anybody can claim a head, and a claim must not stop a round.
        plan = self._head_tracker.plan
        if plan is not None and self._context.anchor_tracker.surpasses(plan.head, plan.anchored, head):
            return True
        return self._inbox.overtakes(roster.base, roster.fragment, flight)

    # --- starting a round

    def start_round(self, signed_roster: SignedRoster) -> Flight:
        """Create the round of a signed roster, with the contribution that this peer has frozen for it."""
        assert self._island is not None
        pending = self._flights.pending
        assert pending is not None
        self._flights.pending = None
        roster = signed_roster.roster
        roster_id = hash_of(roster)
        is_concurrent = self._flights.is_concurrent
        if not is_concurrent or self._island_control.frozen:
            self._context.set_state("averaging")
        self._context.last_round = max(self._context.last_round, roster.round)
        self._context.rosters.anticipate(roster)
        earliest_end = self._flights.earliest_deadline(slot_of(roster, self._layout), self._silence)
        if self._attempts.outer_step != self._context.head.outer_step and roster.parts:
            self._attempts = _Attempts(self._context.head.outer_step, self._transport.now())
        services = self._services_for(roster, roster_id)
        # A quorum may really need a slow link. Each attempt therefore allows the next one more time.
        seconds_tried = self._transport.now() - self._attempts.since
        services.usual = max(self._context.period.shorter(), self._trigger.slack().overlap, seconds_tried)
        deadline = times_of(roster, self._manifest, services.relay, services.usual).deadline
        self._log_roster(roster, roster_id, pending.counters.snapshot, deadline, earliest_end)

        witnesses = self._context.witnesses
        if witnesses is not None:
            me = [member.peer for member in roster.members].index(self._me)
            steps, tokens, _ = pending.counters.total
            services.witness = witnesses(roster, roster_id, me, max(steps, 0), max(tokens, 0))
        theta: Floats | Encoded | None = self._island_control.theta()
        if is_concurrent:
            theta = self._island.frozen if pending.ahead else self._island.local
        current = Round(services, roster, signed_roster.signature, roster_id, theta)
        current.extend_deadline(earliest_end)
        started = self._transport.now()
        flight = Flight(current, pending.counters, started, pending.ahead, pending.paused, was_reset=pending.was_reset)
        self._flights.add(flight)
        if is_concurrent:
            # The next round can be called while this one runs.
            self._island_control.set_overlapping(False)
            self._peer_progress.read_again(current.peers)
            self._trigger.cancel_back_off()
            self._next_slot()

        self._announce(current)
        return flight

    def _log_roster(
        self, roster: Roster, roster_id: bytes, snapshot: Snapshot, deadline: float, earliest_end: float
    ) -> None:
        """Log the ``roster`` event. ``deadline`` is in seconds from now, and ``earliest_end`` is a time."""
        fields: dict[str, Any] = {}
        if roster.helpers:
            fields["helpers"] = [helper.peer for helper in roster.helpers]
        if self._island_control.ahead:
            fields["stopped"] = snapshot.stopped
        if roster.rank:
            fields["rank"] = roster.rank
        if self._island_control.encoded is not None:
            fields["device_bytes"] = self._island_control.encoded.moved
        self._events(
            "seal",
            round=roster.round,
            fragment=roster.fragment,
            roster=roster_id.hex(),
            members=[member.peer for member in roster.members],
            coordinator=roster.coordinator,
            deadline=deadline,
            bound=max(deadline, earliest_end - self._transport.now()) + waits.AFTER_DEADLINE(self._silence),
            **fields,
        )

    def _services_for(self, roster: Roster, roster_id: bytes) -> RoundServices:
        """Return the services that the round of a roster uses."""
        context = self._context
        return RoundServices(
            self._transport,
            context.messenger,
            self._signer,
            self._manifest,
            context.replica,
            self._events,
            fetch=context.fetcher.chunks,
            everyone=context.audience,
            obsolete=lambda: self._obsolete(roster_id),
            spawn_cleanup=self._spawn,
            carried=self._flights.carried if self._flights.is_concurrent else None,
            checks=self.checks,
            previous=partial(self._previous_average, context.head, roster.fragment),
            relay=context.usable_relay_of(roster.members),
            window=context.window(),
        )

    def _previous_average(self, head: Head, fragment: int, index: int) -> bytes | None:
        """Read a chunk of a fragment's last commit up to ``head``, if that is recent and still in the log."""
        store = self._context.store
        lowest_height = max(head.height - RECENT * self._layout.fragments, 1)
        for entry in reversed(store.chain(head.id, lowest_height)):
            if entry.hashes and self._layout.due(entry.head.outer_step - 1) == fragment:
                return store.chunk(entry.hashes[32 * index : 32 * (index + 1)])
        return None

    # --- averaging and voting

    async def average_and_vote(self, flight: Flight) -> None:
        """Run a round's all-reduce and vote. Afterwards, ``flight`` holds its commit or the reason for its abort."""
        if not self._flights.is_concurrent and flight.round.me in flight.round.roster.slow:
            await both(self._await_outcome(flight), self._train_while_downloading(flight))
        else:
            await self._await_outcome(flight)

    async def _await_outcome(self, flight: Flight) -> None:
        try:
            flight.commit = await flight.round.run()
        except RoundAborted as aborted:
            # The traceback would tie the round and this frame into a reference cycle.
            flight.abort_error = aborted.with_traceback(None)
        self._context.agenda.wake.set()
        if self._call_state.calling is not None:
            self._call_state.calling.changed.set()

    async def _train_while_downloading(self, flight: Flight) -> None:
        """Resume a slow member's training once its round has a commit, since the averages may take most of a round."""
        current = flight.round
        await asyncio.wait([current.outcome])
        is_last = current.slot + 1 >= self._manifest.regular_steps
        if not (current.has_commit and current.reducing) or is_last or flight.was_reset:
            return
        theta = await self._copy_frozen(current)
        if theta is None and current.state.theta is not None:
            return  # There is no room for a copy, so training has to wait.
        current.state.theta = theta
        flight.is_copied = True
        flight.ahead = False
        flight.paused = False
        self._island_control.hold_on_device(theta)
        await self._island_control.unfreeze(current.roster.fragment)
        self._context.set_state("training")

    async def _copy_frozen(self, current: Round) -> Floats | Encoded | None:
        """Return a round's frozen weights in a form that training does not change, or None if there is no room."""
        if current.state.theta is None or isinstance(current.state.theta, Encoded):
            return current.state.theta
        part = self._layout.fragment(current.roster.fragment)
        return await self._transport.offload(_copied, current.state.theta, part, self._context.store.vectors)

    # --- finishing a round

    async def finish_other_rounds(self) -> None:
        """Finish other rounds in flight during matchmaking, without touching the contribution for the new round."""
        if self._flights.is_concurrent:
            while (flight := self._flights.ready_to_finish(self._context.head)) is not None:
                await self.finish_round(flight)

    async def finish_round(self, flight: Flight, chunks: list[bytes] | None = None) -> None:
        """Finish a round that has ended: apply its commit, which must build on our head, or roll it back.

        Args:
            flight: The round.
            chunks: The commit's chunks, if they were fetched outside the round.
        """
        if flight.commit is None:
            await self.roll_back(flight)
            return
        with self.finishing(flight):
            await self._applier.apply_round(flight, chunks)

    @contextmanager
    def finishing(self, flight: Flight) -> Iterator[None]:
        """Wrap the last step of a round. Before it, measure the link; after it, penalise faults and free the round."""
        current = flight.round
        if self._flights.is_concurrent:
            self._island_control.set_overlapping(flight.ahead and not flight.was_reset)
        flight.is_finishing = True
        self._measure(flight)
        was_delayed = current.was_delayed_by_coordinator()
        try:
            yield
        finally:
            self._flights.remove(flight)
            pending = self._flights.pending
            if pending is not None:
                self._island_control.set_overlapping(pending.ahead and not pending.was_reset)
            self._penalise_faults(current, was_delayed=was_delayed)
            # A round in doubt keeps its chunks and frozen weights, because others may have committed it.
            if self._flights.in_doubt_of(current.roster_id) is None:
                current.release()
            self._on_finished()
            if not self._context.stopping and (not self._flights.is_concurrent or self._context.state == "averaging"):
                self._context.set_state("training")

    def _penalise_faults(self, current: Round, *, was_delayed: bool) -> None:
        """Penalise the reducers and the coordinator that have failed in a finished round."""
        for peer in dict.fromkeys([*current.state.faults.observed, *current.state.faults.spoilers]):
            self._penalise_reducer(peer)
        coordinator = PeerId(current.roster.coordinator)
        if was_delayed:
            self._context.penalties.impose(coordinator, Role.COORDINATOR, "its own link has held up its round")
        if current.was_coordinator_idle():
            self._election.penalise_idle_coordinator(coordinator, self._transport.now() - current.state.started)

    def _measure(self, flight: Flight) -> None:
        """Update the estimate of this peer's link, and the ratings of helpers, from a finished round."""
        current = flight.round
        account = current.account()
        has_stalled = self._context.messenger.epoch > current.state.started  # A process stall distorts the times.
        if current.me not in current.roster.slow and not has_stalled:
            self.ratings.note(current)
        readings = None
        if self._manifest.round.pace == "majority":
            if not current.roster.parts or has_stalled:
                return
            commit = current.outcome.result() if current.has_commit else None
            readings = current.state.meter.readings(
                account,
                commit,
                has_empty_averages=current.has_empty_averages,
                has_lost_reducer=current.has_lost_reducer,
            )
        self._context.rates.round(account, self._transport.now(), readings)

    async def roll_back(self, flight: Flight) -> None:
        """Resume training after an abort. This peer keeps its work for the next round."""
        with self.finishing(flight):
            await self._handle_abort(flight)

    async def _handle_abort(self, flight: Flight) -> None:
        """Handle a round that was aborted here. It stays in doubt, because others may still commit it."""
        current = flight.round
        roster = current.roster
        self._flights.remove(flight)
        self._events("void", round=roster.round, roster=current.roster_id.hex(), reason=str(flight.abort_error))
        self._explain_aborts(roster, str(flight.abort_error))
        self._election.demote(PeerId(roster.coordinator))
        # Copy the frozen weights. If the round commits after all, exactly this pseudo-gradient has been averaged.
        theta: Floats | Encoded | None = None
        if not flight.was_reset:
            theta = current.state.theta if flight.is_copied else await self._copy_frozen(current)
        self._keep_in_doubt(InDoubtRound(current, theta, flight.counters))
        self._unfit |= current.state.faults.failed
        self._island_control.hold_on_device()
        self._next_slot()
        await self._island_control.unfreeze(roster.fragment)
        for ballot in current.ballots():
            self._inbox.merge(ballot)

    def _keep_in_doubt(self, aborted: InDoubtRound) -> None:
        """Keep an aborted round, and besides it at most one earlier round for the same slot."""
        committed = self._inbox.rosters()
        slot = aborted.round.slot
        other_slots = [undecided for undecided in self._flights.in_doubt if undecided.round.slot != slot]
        same_slot = [undecided for undecided in self._flights.in_doubt if undecided.round.slot == slot]
        # A round without a contribution or votes, such as a lease-only one, must not displace one that has them.
        worth_keeping = [
            undecided for undecided in same_slot if undecided.theta is not None or undecided.round.ballots()
        ]
        previous = worth_keeping[-1:]
        self._flights.keep_in_doubt([*other_slots, *previous, aborted])
        for undecided in previous:
            # Keep only one copy of the weights, unless the earlier round is known to have committed.
            if aborted.theta is not None and undecided.round.roster_id not in committed:
                undecided.theta = None

    def _explain_aborts(self, roster: Roster, reason: str) -> None:
        attempts = self._attempts
        if roster.parts and not self._context.stopping:
            attempts.aborted += 1
        if attempts.aborted >= attempts.warns_at:
            attempts.warns_at *= 4
            message = (
                f"{attempts.aborted} rounds in a row were aborted, so the run does not advance; the last: {reason}"
            )
            self._events("warning", message=message)

    async def cancel_rounds(self, reason: str, flights: Sequence[Flight] | None = None) -> None:
        """Cancel the given rounds, or all rounds in flight, and resume training."""
        for flight in list(self._flights) if flights is None else flights:
            flight.end(reason)
            if flight.task is not None:
                if flight.round.has_commit:
                    flight.task.cancel()  # The task is only waiting for chunks.
                await asyncio.wait([flight.task])
            flight.commit = None
            flight.abort_error = flight.abort_error or RoundAborted(reason)
            await self.roll_back(flight)

    def excluded_reducers(self, members: Sequence[Member] = ()) -> list[PeerId]:
        """Return the peers that get no partition to reduce in the next roster, which has these ``members``."""
        penalised = self._context.penalties.of(Role.REDUCER)
        peers = {member.peer for member in members}
        if len(members) == 2 and self._me in slow_uplinks(members):
            return list(self.checks.liars)  # The round needs the other member anyway, and our link would delay it more.
        if 2 * len(peers.intersection(penalised)) > len(peers):
            # If most members have failed in our eyes, our own link was the cause. We would otherwise reduce alone.
            # A failed relay explains it too, if they are behind NAT and we are not. Then we do have to reduce.
            forgiven = {member.peer for member in members if member.reachable or not self._context.reachable}
            penalised = [peer for peer in penalised if peer not in forgiven]
        return [*self._unfit, *penalised, *self.checks.liars, *self.withholders]

    def new_head(self) -> None:
        """Forget the reducer failures of the previous base."""
        self._unfit.clear()
        self.helping.new_head()

    def forget(self, peer: PeerId) -> None:
        super().forget(peer)
        self.ratings.forget(peer)
        self.helping.forget(peer)


def _copied(theta: Floats, part: ChunkLayout, vectors: Vectors) -> Floats | None:
    """Copy a fragment's elements into a full-size array, or return None if neither the disk nor RAM has room."""
    try:
        return vectors.copy(theta, part.stretches())
    except REFUSED:
        return None
