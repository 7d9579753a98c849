"""A helper's side of a run: it offers its link to coordinators, and reduces in the rounds that list it."""

import asyncio
import contextlib
from collections.abc import Callable

from atoll.protocol.averaging.checks import Checks
from atoll.protocol.averaging.round import Round
from atoll.protocol.averaging.round_state import RoundServices
from atoll.protocol.base import waits
from atoll.protocol.base.errors import PeerMisbehaved, RoundAborted
from atoll.protocol.base.units import human_bytes
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.rules.commits import check_roster, verify_commit
from atoll.protocol.rules.round_slots import slot_after
from atoll.protocol.wire.control_messages import Aborted, Assist, Control, Invite, Reassign, Refuse, SignedRoster
from atoll.protocol.wire.messages import Commit, Roster, hash_of, roster_signing_bytes
from atoll.protocol.wire.transport import PeerId

SPARE_ROUNDS = 2
"""A helper takes this many more rounds at once than may be in flight, because some are about to be aborted."""


class HelperRound(Round):
    """A round in which this peer only reduces. It lasts until its commit is known, or its members have given up.

    Args:
        rate: The most bytes per second of averages to send, or 0 for no limit.
    """

    def __init__(
        self, services: RoundServices, roster: Roster, signature: bytes, roster_id: bytes, rate: float
    ) -> None:
        super().__init__(services, roster, signature, roster_id, None)
        self._rate = rate
        self._sent_by = self.state.started
        """The time by which the bytes so far are sent at that rate."""
        self.work.throttle = self._keep_rate if rate else None

    async def _keep_rate(self, size: int) -> None:
        self._sent_by += size / self._rate
        await asyncio.sleep(max(self._sent_by - self.services.transport.now(), 0))

    def receive(self, peer: PeerId, message: Control) -> None:
        if isinstance(message, Reassign | Aborted):
            super().receive(peer, message)

    async def _lead(self) -> None:
        while not self.outcome.done():
            self._abort_without_majority()
            await self.state.changed.wait(waits.POLL(self.state.silence))

    async def _fetch_missing_averages(self, commit: Commit) -> None:
        """The peer fetches the other partitions as it follows the commit."""


class Helping:
    """Runs the rounds of a peer that reduces without training. It needs no particular head, as averaging has no state.

    Args:
        checks: Keeps the evidence of its averages.
        services_for: Returns the services for the round of a roster and its roster id.
    """

    def __init__(
        self, context: Context, checks: Checks, services_for: Callable[[Roster, bytes], RoundServices]
    ) -> None:
        self._context = context
        self._checks = checks
        self._services_for = services_for
        self._manifest = context.manifest
        self._rounds: dict[bytes, HelperRound] = {}
        self._answered: dict[PeerId, bytes] = {}
        """The last call of each coordinator that got an offer, until its roster arrives."""
        self.has_answered = False
        """Whether this process has made an offer, and so may be named in a roster."""
        self._has_warned = False
        self.is_offered = context.island is None and context.transport.caps.is_helper and context.manifest.round.helpers
        """Whether this peer is a helper."""

    @property
    def is_willing(self) -> bool:
        """Whether this peer is a helper that offers any of its rate now."""
        return self.is_offered and self._context.transport.caps.helper_share > 0

    @property
    def stated_rate(self) -> float:
        """The bytes per second that a relay offers in all as a helper, which its record states, or else 0."""
        caps = self._context.transport.caps
        return caps.helper_share * caps.helping if self.is_offered and caps.relay else 0.0

    @property
    def _rate(self) -> float:
        """The bytes per second that it offers. Each stage of a run gets an equal part of its link."""
        rate = self.stated_rate or self._context.transport.caps.helping
        return rate / self._manifest.whole.stages.count

    def on_invite(self, peer: PeerId, call: Invite) -> None:
        """Answer an invitation with an offer, or decline it."""
        if self._can_help(call):
            self._answered[peer] = call.call
            self.has_answered = True
            self._context.messenger.post(peer, Assist(call.call, self._rate))
        else:
            self._context.messenger.post(peer, Refuse(call.call, self._context.head))

    def _can_help(self, invite: Invite) -> bool:
        context = self._context
        if invite.leases or invite.fragment >= context.layout.fragments:
            return False
        if slot_after(invite.base, invite.fragment, context.layout) < context.head.outer_step:
            return False  # A commit has already taken that slot.
        return (
            self.is_willing
            and context.reachable
            and not context.stopping
            and self._can_take_another_round()
            and self._has_room_for_evidence(invite.fragment)
        )

    def _can_take_another_round(self) -> bool:
        running = sum(not current.outcome.done() for current in self._rounds.values())
        return running < self._manifest.round.in_flight + SPARE_ROUNDS

    def _has_room_for_evidence(self, fragment: int) -> bool:
        """Return whether the evidence of a whole fragment fits. Without it, this peer would fail the checks."""
        context = self._context
        rules = self._manifest.round
        members = min(len(context.directory.candidates()), rules.max_group)
        contributions = members * rules.in_flight * self._manifest.whole.stages.count
        size = 0
        if rules.robust:
            size = contributions * sum(context.layout.wire(fragment).payload_sizes(context.codec))
        has_room = self._checks.evidence.has_room(size)
        if not has_room and not self._has_warned:
            message = f"this peer does not help with the rounds; that needs {human_bytes(size)} more free disk space"
            context.events("warning", message=message)
        self._has_warned = not has_room
        return has_room

    def offer_roster(self, signed: SignedRoster) -> None:
        """Start the round of a roster that follows an offer. Raises :class:`PeerMisbehaved` if it is invalid."""
        context = self._context
        roster = signed.roster
        coordinator = PeerId(roster.coordinator)
        has_offered = self._answered.get(coordinator) == roster.nonce
        is_listed = any(helper.peer == context.me for helper in roster.helpers)
        if not (has_offered and is_listed):
            return
        roster_id = hash_of(roster)
        if not context.signer.verify(coordinator, roster_signing_bytes(roster_id), signed.signature):
            raise PeerMisbehaved("a roster whose signature does not verify")
        del self._answered[coordinator]
        check_roster(roster, self._manifest, context.layout)
        # Each partition takes a stream from every member, so a reducer may have only one.
        if len({partition.reducer for partition in roster.parts}) < len(roster.parts):
            raise PeerMisbehaved("a roster that gives one reducer several parts")
        if self._can_take_another_round():
            current = HelperRound(
                self._services_for(roster, roster_id), roster, signed.signature, roster_id, self._rate
            )
            self._rounds[roster_id] = current
            context.flights.helped[roster_id] = current
            context.tasks.spawn(self._run(current))

    async def _run(self, current: HelperRound) -> None:
        context = self._context
        roster = current.roster
        try:
            with contextlib.suppress(RoundAborted):
                await current.run()
                reduced = sum(partition.count for partition in roster.parts if partition.reducer == current.me)
                sent, received = current.carried
                context.events(
                    "helped",
                    round=roster.round,
                    members=len(roster.members),
                    share=reduced / len(current.state.averages.chunks),
                    bytes_sent=sent,
                    bytes_received=received,
                )
                # The averages stay until this peer has logged the commit, which saves it their download.
                while context.head.outer_step <= current.slot and context.transport.now() < current.state.ends:  # noqa: ASYNC110
                    await asyncio.sleep(waits.POLL(context.silence))
        finally:
            del self._rounds[current.roster_id]
            del context.flights.helped[current.roster_id]
            current.release()

    def committed(self, commit: Commit) -> None:
        """End a round with its commit. Raises :class:`PeerMisbehaved` if that is invalid."""
        current = self._rounds.get(hash_of(commit.body.roster)) if self._rounds else None
        if current is not None and not current.outcome.done():
            verify_commit(commit, self._manifest, self._context.layout, self._context.signer)
            current.committed(commit)

    def new_head(self) -> None:
        """Leave the rounds whose slot another commit has taken."""
        for current in self._rounds.values():
            if current.slot < self._context.head.outer_step:
                current.state.abort("its helper has left")

    def forget(self, peer: PeerId) -> None:
        self._answered.pop(peer, None)
