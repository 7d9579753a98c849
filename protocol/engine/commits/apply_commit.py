"""Applies commits. A commit is applied completely, only on its parent, and is logged before the state changes."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.device_encoder import Encoded
from atoll.protocol.averaging.in_flight import Flight
from atoll.protocol.base import waits
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import Fault, PeerMisbehaved, TransportError, fault_of
from atoll.protocol.diloco.radial import TIMES
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.shared.past_rosters import RECENT
from atoll.protocol.engine.state.local_state import LocalState
from atoll.protocol.engine.training.island_update import OwnPart
from atoll.protocol.engine.trigger.coordination import Coordination
from atoll.protocol.rules.allotments import cursor_after
from atoll.protocol.rules.averaged_chunk import Averaged, check_all, outsized_in
from atoll.protocol.rules.commits import check_child, number_of
from atoll.protocol.rules.cost import shares_of, slow_uplinks
from atoll.protocol.rules.counting.budget import has_passed
from atoll.protocol.rules.counting.contributions import averaged_of, contributed
from atoll.protocol.rules.deadline import ASSUMED, encoded_size, transfer_seconds
from atoll.protocol.rules.group_share import group_share
from atoll.protocol.rules.leader_order import rank
from atoll.protocol.rules.offenders import clipped_of
from atoll.protocol.rules.shares import merged_shares_of
from atoll.protocol.sync.client import Declined
from atoll.protocol.sync.download import RETRIES
from atoll.protocol.sync.forks import averages, place_in
from atoll.protocol.wire.cursor import leased_at
from atoll.protocol.wire.messages import Body, Commit, Head, Member, Roster, hash_of
from atoll.protocol.wire.transport import PeerId

from .commit_inbox import CommitInbox
from .recent_commits import RecentCommits

Floats = NDArray[np.float32]
CROWD = 4.0
"""The largest factor by which the timeout for a commit's chunks grows when many peers fetch them at once."""
NEIGHBOURS = 3
"""In a crowd, the most peers outside a round, and the most members behind a relay, that are asked for its averages."""


class CommitApplier:
    """Applies commits, whether or not this peer was a member of their round.

    Args:
        on_new_head: Awaited after the head has changed.
    """

    def __init__(
        self,
        context: Context,
        coordination: Coordination,
        local: LocalState,
        *,
        on_new_head: Callable[[], Awaitable[None]],
    ) -> None:
        self._context = context
        self._island_control = local.island_control
        self._island_update = local.island_update
        self._checkpoint_saver = local.checkpoint_saver
        self._progress_saver = local.progress_saver
        self._election = coordination.election
        self._trigger = coordination.trigger
        self.inbox = CommitInbox(context, coordination.head_tracker, coordination.call_state)
        self._restorer = local.restorer
        self.recent_commits = RecentCommits(context)
        self._on_new_head = on_new_head
        self._transport = context.transport
        self._me = context.me
        self._manifest = context.manifest
        self._layout = context.layout
        self._island = context.island
        self._directory = context.directory
        self._flights = context.flights
        self._events = context.events
        self._refuse = context.refuse
        self.contributed = 0
        """This peer's tokens that commits have averaged since the process started."""

    async def apply_round(self, flight: Flight, chunks: list[bytes] | None = None) -> None:
        """Apply the commit of one of this peer's rounds. ``chunks`` are its averages, if fetched elsewhere."""
        current = flight.round
        commit = flight.commit
        assert commit is not None
        averaged = current.averaged(commit) if chunks is None else chunks
        own_part = OwnPart(current.me, None if flight.was_reset else self._frozen_of(flight), flight.counters)
        seconds = self._transport.now() - flight.started
        if commit.body.chunks:
            self._trigger.note_round(seconds, current.state.times.ideal)
        await self.apply(hash_of(commit.body), commit, averaged, own_part, seconds)

    def _frozen_of(self, flight: Flight) -> Floats | Encoded | None:
        """Return this peer's frozen contribution to a round."""
        assert self._island is not None
        if flight.is_copied or isinstance(flight.round.state.theta, Encoded):
            return flight.round.state.theta
        if not self._flights.is_concurrent:
            return self._island_control.theta()
        return self._island.frozen if flight.ahead else self._island.local

    async def apply(
        self, commit_id: bytes, commit: Commit, chunks: list[bytes], own_part: OwnPart, seconds: float
    ) -> None:
        """Validate and log a commit, take its outer step (:meth:`Replica.apply`), and resume training.

        ``seconds`` is the round's duration, for the log.
        """
        body = commit.body
        await self._checkpoint_saver.done()
        checked = await self._check(commit_id, commit, chunks)
        if checked is None:
            return
        try:
            await self._transport.offload(self._context.store.append, commit, chunks)
        except REFUSED as error:
            self._events("warning", message=f"the commit was not logged: {error}")
        plan = await self._island_update.prepare(body, own_part)
        self._context.is_applying = True
        try:
            applied = await self._transport.offload(
                self._context.replica.apply,
                body,
                commit_id,
                chunks,
                # This also matches an earlier incarnation, whose contribution included the residual that it saved.
                me=number_of(self._me, body.roster),
                rule=plan.rule,
                frozen=own_part.frozen if not isinstance(own_part.frozen, Encoded) else None,
                local=plan.local,
                shift=plan.shift,
                checked=checked,
                is_spent=plan.is_spent,
            )
            self._note_members(body, own_part.me)
            self._report_outliers(body, checked)
            island_fields = await self._island_update.finish(commit_id, body, own_part, plan, applied)
        finally:
            self._context.is_applying = False
        self._log_commit(commit_id, commit, seconds, island_fields, took_part=own_part.me is not None)
        self._context.link.applied(body)
        self.recent_commits.add(commit)
        self._flights.note_head(self._context.head)
        await self._on_new_head()
        is_last = bool(chunks) and self._context.finished
        if has_passed(body, self._manifest.state.checkpoint_every, self._manifest) or is_last:
            self._checkpoint_saver.begin()

    async def _check(self, commit_id: bytes, commit: Commit, chunks: list[bytes]) -> list[Averaged] | None:
        """Validate a commit and return its averages, or None if it cannot be applied now.

        An invalid commit is rejected permanently.
        """
        body = commit.body
        offload = self._transport.offload
        try:
            check_child(body, self._context.replica.position, self._manifest, self._layout)
            checked = await offload(check_all, body, chunks, self._layout, self._context.codec, self._manifest.merging)
        except PeerMisbehaved as error:
            await self._reject(commit_id, commit, str(error))
            return None
        if await self._context.replica.digest(self._transport) != body.state:
            if await self._restorer.recover(body.state):
                if self._island is not None:
                    await self._island_control.reload()
                self.inbox.requeue(commit_id, commit)
            elif self._context.is_at_download:
                # Either may be false. Catching up fetches the checkpoint that the better chain attests.
                self.inbox.note_missing_chunks(commit_id, commit)
                if self._island is not None:
                    await self._island_control.unfreeze(body.fragment)
            else:
                # The state rebuilt from disk does not match the commit either, so the commit is wrong.
                await self._reject(commit_id, commit, "it attests a state that is not its parent's")
            return None
        expected = self._context.replica.rank
        if body.roster.rank != expected:
            await self._reject(commit_id, commit, f"its rank is {body.roster.rank}, expected {expected}")
            return None
        return checked

    async def load_recent_rosters(self, left: Head | None = None) -> None:
        """Learn the leader order, the batch and our link's rates from the last logged commits.

        A peer needs this whenever it reaches a head without applying its commits: after a restart, or after it has
        ``left`` another head for it.
        """
        store = self._context.store
        lowest = max(self._context.head.height - RECENT + 1, 1)
        seen = await self._transport.offload(store.chain, left.id, lowest) if left is not None else []
        own: Member | None = None
        rosters: list[Roster] = []
        for entry in await self._transport.offload(store.chain, self._context.head.id, lowest):
            commit = await self._transport.offload(store.commit, entry.id)
            if commit is None or commit.body.roster.run != self._manifest.run_id:
                continue
            rosters.append(commit.body.roster)
            if entry not in seen:
                self._election.note_roster(commit.body.roster)
                self._context.rosters.note_commit(commit.body)
                own = next((member for member in commit.body.roster.members if member.peer == self._me), own)
        self._election.recall_links(rosters)
        has_measured = left is not None and self._context.rates.download > 0
        if own is not None and self._manifest.round.pace == "majority" and not has_measured:
            self._context.rates.recall(own.upload, own.download)

    def _note_members(self, body: Body, me: int | None) -> None:
        """Update the records of the commit's members, and pass this peer's new leases to the island."""
        self._election.committed(PeerId(body.roster.coordinator))
        self._election.note_roster(body.roster)
        self._context.rosters.note_commit(body)
        for member in body.roster.members:
            if member.weight:
                self._trigger.contributed(PeerId(member.peer))
            if member.peer != self._me:
                self._directory.heard(PeerId(member.peer))
        if self._island is not None and me is not None:
            self._progress_saver.is_restored = False
            self.contributed += averaged_of(body.roster, body.chunks, self._layout)[me]
            self._island.lease([lease.span for lease in body.leases if lease.member == me])

    def _report_outliers(self, body: Body, averages: list[Averaged]) -> None:
        """Report members whose contribution had an outsized norm. Merging limits their influence, but users should
        know."""
        for number, times in outsized_in(body, averages).items():
            reason = (
                f"the norm of a tensor in its contribution is {times:.3g} times the largest of "
                f"the others, and is capped at {TIMES:.0f} times. Unless this is an attack, its training has diverged"
            )
            peer = PeerId(body.roster.members[number].peer)
            if peer == self._me:
                self._events("warning", message=f"this peer's own contribution: {reason}")
            else:
                self._refuse(peer, reason)

    async def _reject(self, commit_id: bytes, commit: Commit, reason: str) -> None:
        """Permanently reject a commit that is invalid despite a majority of signatures, and resume training."""
        body = commit.body
        self._refuse(PeerId(body.roster.coordinator), f"the commit of round {body.round}: {reason}")
        self.inbox.refute(commit_id, commit)
        if self._island is not None:
            await self._island_control.unfreeze(body.fragment)

    def _log_commit(
        self, commit_id: bytes, commit: Commit, seconds: float, island_fields: dict[str, Any], *, took_part: bool
    ) -> None:
        body = commit.body
        names = [member.peer for member in body.roster.members]
        shares = contributed(body.roster, body.chunks, self._layout)
        fields = island_fields | self._optional_fields(body, names)
        self._events(
            "commit",
            round=body.roster.round,
            fragment=body.fragment,
            outer_step=body.outer_step,
            height=body.height,
            id=commit_id.hex(),
            parent=body.parent.hex(),
            members=names,
            contributors=dict(zip(names, shares, strict=True)),
            tokens=body.tokens,
            weight=body.weight,
            seconds=seconds,
            lone=len(names) == 1,
            votes=len(commit.votes),
            cursor=leased_at(cursor_after(body)),
            took_part=took_part,
            averaged=bool(body.chunks),
            **fields,
        )

    def _optional_fields(self, body: Body, names: list[str]) -> dict[str, Any]:
        """Return the fields of the ``commit`` event that only some runs or rounds have."""
        fields: dict[str, Any] = {}
        if self._manifest.round.robust:
            fields["clipped"] = clipped_of(body)
        counted = merged_shares_of(body, self._manifest).get(self._me)
        if counted is not None:
            fields["counted"] = counted.share
            fields["limit"] = counted.limit
        if self._manifest.batch and self._island is not None:
            fields["batch"] = round(self._context.rosters.batch, 2)
        if body.roster.slow:
            fields["slow"] = [names[member] for member in body.roster.slow]
        if body.roster.helpers:
            reduced = shares_of(body.roster.parts)
            # As reducers, helpers are numbered after the members.
            helpers = enumerate(body.roster.helpers, len(names))
            fields["helpers"] = {helper.peer: reduced[number] for number, helper in helpers}
        if self._manifest.outer.group_scaling:
            fields["group_share"] = float(group_share(body, self._manifest))
        return fields

    async def follow(self, commit_id: bytes, commit: Commit) -> None:
        """Fetch and apply a commit on our head whose round we were not in, or had aborted."""
        body = commit.body
        try:
            check_child(body, self._context.replica.position, self._manifest, self._layout)
        except PeerMisbehaved as error:
            self._refuse(PeerId(body.roster.coordinator), str(error))
            self.inbox.refute(commit_id, commit)
            return
        started = self._transport.now()
        try:
            chunks = await self._fetch_averages(body)
        except (TransportError, TimeoutError) as error:
            # Any peer at that head has the chunks, so ordinary catching up will get them.
            reason = str(error) or "the download took too long"
            self._events("warning", message=f"could not fetch a chunk of a commit: {reason}")
            were_busy = isinstance(error, Declined) and error.retry
            if fault_of(error) is not Fault.LOCAL and not were_busy:
                self.inbox.note_missing_chunks(commit_id, commit)
            return
        self.inbox.note_fetched(commit)
        await self.apply_late(commit_id, commit, chunks, self._transport.now() - started)

    async def _fetch_averages(self, body: Body) -> list[bytes]:
        """Download a commit's averaged chunks. Raises TransportError or TimeoutError."""
        wire = self._layout.wire(body.fragment, body.roster.rank)
        size = encoded_size(wire, self._manifest.codec.format, body.roster.members)
        ideal_seconds = transfer_seconds(size, 2, self._context.rates.download or ASSUMED)
        # With more peers than fit in a group, each member serves more of them at once. The factor is capped, because
        # identities are free and must not make us wait much longer for a fake commit.
        groups = (len(self._directory.known) + 1) / self._manifest.round.max_group
        crowding = min(max(groups, 1.0), CROWD)
        delays = self._donors(body.roster, ideal_seconds)
        for_transfer = 4 * crowding * ideal_seconds
        until_last_is_asked = max(delays.values(), default=0)
        timeout = waits.FETCH(self._context.silence) + for_transfer + until_last_is_asked
        async with asyncio.timeout(timeout):
            return await self._context.fetcher.chunks(body, list(delays), self._flights.recent, delays)

    def _donors(self, roster: Roster, ideal_seconds: float) -> dict[PeerId, float]:
        """Return the peers to ask for a commit's averages, each with the seconds to wait before that.

        They are asked in this order:

        1. The roster's peers that need no circuit.
        2. In a crowd, a few neighbours outside the round, who pass the averages on.
        3. The roster's peers behind the relay, and in a crowd only a few of them.
        4. The members with slow uplinks, because the download ends only with the last chunk.
        """
        context = self._context
        in_round = [PeerId(peer) for peer in roster.peers if peer != self._me]
        direct = [peer for peer in in_round if context.is_direct(peer)]
        relayed = [peer for peer in in_round if peer not in direct]
        neighbours: list[PeerId] = []
        if context.is_crowded:
            # The same peers are chosen every time, so that their connections are reused.
            nearness = partial(rank, self._manifest.run_id, self._me.encode())
            outside = [peer for peer in self._directory.candidates() if peer not in in_round]
            reachable = [peer for peer in outside if not self._directory.hidden(peer)]
            neighbours = sorted(reachable, key=nearness)[:NEIGHBOURS]
            relayed = sorted(relayed, key=lambda peer: (context.messenger.failing(peer), nearness(peer)))[:NEIGHBOURS]
        one_download = ideal_seconds + waits.LATENCY(context.silence)
        slow = slow_uplinks(roster.members)
        # A helper has only the averages that it has made, until it has fetched the others itself.
        sources = direct if context.is_crowded else [peer for peer in direct if number_of(peer, roster) is not None]
        relay_delay = 0.0
        if any(not context.messenger.failing(peer) and peer not in slow for peer in sources):
            attempts = 1 + RETRIES if neighbours else 1
            relay_delay = attempts * one_download
        delays = dict.fromkeys(direct, 0.0)
        delays |= dict.fromkeys(neighbours, one_download)
        delays |= dict.fromkeys(relayed, relay_delay)
        slow_delay = relay_delay + 2 * one_download
        return {peer: slow_delay if peer in slow else delay for peer, delay in delays.items()}

    async def apply_late(self, commit_id: bytes, commit: Commit, chunks: list[bytes], seconds: float) -> None:
        """Apply a commit on our head outside its round.

        If this peer was in the roster, its frozen contribution has been averaged and is removed from the local weights.
        All other local progress is carried over.
        """
        body = commit.body
        me = place_in(body, self._me, self._context.nonce)
        undecided = self._flights.in_doubt_of(hash_of(body.roster))
        frozen = undecided.theta if undecided is not None else None
        counters = undecided.counters if undecided is not None else None
        # Without the frozen weights, the averaged work cannot be told from what was trained since.
        lost = averages(body, me) and frozen is None
        if lost:
            self._events("warning", message="progress since an aborted round that was committed after all is dropped")
        elif self._progress_saver.was_handed_over(body) and self._island is not None:
            self._events("warning", message="the inner steps that were saved have been averaged; they are dropped")
            self._island.revoke()  # Some of the leased samples are in that average too.
            self._progress_saver.is_restored = False
            lost = True
        own_part = OwnPart(me, None if lost else frozen, counters, lost)
        await self.apply(commit_id, commit, chunks, own_part, seconds)
