"""Matchmaking state: the round that a peer is coordinating or joining, until its roster is signed."""

import asyncio
from dataclasses import dataclass

from atoll.protocol.averaging.roster_builder import Calling
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.rules.commits import check_roster
from atoll.protocol.wire.control_messages import Invite, SignedRoster
from atoll.protocol.wire.messages import Roster, hash_of, roster_signing_bytes
from atoll.protocol.wire.transport import PeerId

from .leader_election import LeaderElection


@dataclass
class Invitation:
    """An invitation from another coordinator that this peer intends to accept."""

    coordinator: PeerId
    call: Invite


class CallState:
    """Tracks the single matchmaking that a peer takes part in at a time."""

    def __init__(self, context: Context, election: LeaderElection) -> None:
        self._context = context
        self._election = election
        self.calling: Calling | None = None
        """The matchmaking that this peer is coordinating, if any."""
        self.coordinator: PeerId | None = None
        """The coordinator whose call this peer has joined, or this peer if it is calling. If only one round runs at a
        time, the field stays set until that round ends."""
        self.invitation: Invitation | None = None
        """The invitation to accept next."""
        self.awaited: Invite | None = None
        """The accepted invitation whose signed roster is awaited."""
        self.signed: asyncio.Future[SignedRoster | None] | None = None
        """Resolves to that signed roster, or to None if none will come."""
        self.failed = False
        """Whether the coordinator ended the wait, by releasing this peer, withdrawing or signing an invalid roster."""
        self.was_released = False
        """Whether the coordinator released this peer."""

    def begin_call(self, calling: Calling) -> None:
        """Record that this peer has started matchmaking as coordinator."""
        self.calling = calling
        self.coordinator = self._context.me

    def end_call(self) -> None:
        """Stop accepting answers to this peer's invitation."""
        self.calling = None

    def enter(self, coordinator: PeerId, call: Invite) -> None:
        """Record that this peer accepted an invitation and now waits for the signed roster."""
        self.coordinator = coordinator
        self.awaited = call
        self.failed = False
        self.was_released = False
        self.signed = asyncio.get_running_loop().create_future()

    def stop_waiting(self) -> None:
        """Stop waiting for a signed roster."""
        self.signed = None
        self.awaited = None

    def reset(self) -> None:
        """Mark this peer as free to join or coordinate another round."""
        self.stop_waiting()
        self.coordinator = None

    def invite(self, invitation: Invitation) -> None:
        self.invitation = invitation

    def take_invitation(self) -> Invitation | None:
        """Remove and return the pending invitation."""
        invitation = self.invitation
        self.invitation = None
        return invitation

    def release(self, peer: PeerId, call: bytes) -> None:
        """Handle a coordinator's message that it releases this peer from the invitation with the nonce ``call``."""
        if self._awaits(peer, call) and self._is_waiting():
            self.was_released = True
            self._fail()
        invitation = self.invitation
        if invitation is not None and invitation.coordinator == peer and invitation.call.call == call:
            self.invitation = None

    def on_withdrawal(self, peer: PeerId, call: bytes) -> None:
        """Handle a coordinator that cannot run the round that it has called. It moves back in the leader order."""
        if self._awaits(peer, call):
            self._election.demote(peer)
            self._fail()

    def _awaits(self, coordinator: PeerId, nonce: bytes) -> bool:
        """Return whether this is the invitation that this peer has accepted."""
        return self.awaited is not None and self.awaited.call == nonce and coordinator == self.coordinator

    def _is_waiting(self) -> bool:
        return self.signed is not None and not self.signed.done()

    def offer_roster(self, sender: PeerId, signed: SignedRoster) -> None:
        """Validate and accept a signed roster if it is the awaited one. Another member may have forwarded it."""
        call = self.awaited
        roster = signed.roster
        coordinator = PeerId(roster.coordinator)
        if call is None or not self._awaits(coordinator, roster.nonce):
            return
        if not self._context.signer.verify(coordinator, roster_signing_bytes(hash_of(roster)), signed.signature):
            # Keep waiting, because the coordinator's genuine roster may still arrive.
            self._context.refuse(sender, "a roster whose signature does not verify")
            return
        try:
            self._check_roster(roster, call)
        except PeerMisbehaved as error:
            self._context.refuse(coordinator, str(error))
            self._context.penalties.impose(coordinator, Role.COORDINATOR, "it has signed an invalid roster")
            self._election.demote(coordinator)
            self._fail()
            return
        self.resolve(signed)

    def _check_roster(self, roster: Roster, invite: Invite) -> None:
        """Raise :class:`PeerMisbehaved` unless a roster is sound, and is the one that the invitation announced."""
        check_roster(roster, self._context.manifest, self._context.layout)
        if (roster.round, roster.leases, roster.fragment) != (invite.round, invite.leases, invite.fragment):
            raise PeerMisbehaved("a roster that does not match the invitation")
        if len({partition.reducer for partition in roster.parts}) < len(roster.parts):
            # Each partition needs a stream from every member, so several could exceed the reducer's quota of streams.
            raise PeerMisbehaved("a roster that gives one reducer several parts")
        if roster.rank != self._context.replica.rank:
            raise PeerMisbehaved(f"a roster with rank {roster.rank}, expected {self._context.replica.rank}")

    def _fail(self) -> None:
        """End the wait and blame the coordinator, unless the wait has already ended."""
        if self._is_waiting():
            self.failed = True
            self.resolve(None)

    def resolve(self, signed: SignedRoster | None) -> None:
        """End the wait for a signed roster. None means that none will come."""
        if self.signed is not None and not self.signed.done():
            self.signed.set_result(signed)
            if self._context.flights.is_concurrent:
                self._context.agenda.wake.set()
