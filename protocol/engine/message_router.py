"""Passes each control message to the components that it concerns."""

from atoll.protocol.wire.control_messages import (
    Aborted,
    Assist,
    Ballot,
    Busy,
    Committed,
    Control,
    Doubt,
    Heard,
    Invite,
    Join,
    Ping,
    Reassign,
    Receipt,
    Refuse,
    Relayed,
    Release,
    Report,
    SignedRoster,
)
from atoll.protocol.wire.transport import PeerId

from .commits.commit_inbox import CommitInbox
from .matchmaking.coordinator import Coordinator
from .matchmaking.member import RoundMember
from .rounds.round_runner import RoundRunner
from .shared.context import Context
from .trigger.coordination import Coordination


class MessageRouter:
    """Calls the handlers, which record and answer messages. Only the main loop starts rounds or changes the head."""

    def __init__(
        self,
        context: Context,
        coordination: Coordination,
        inbox: CommitInbox,
        runner: RoundRunner,
        member: RoundMember,
        coordinator: Coordinator,
    ) -> None:
        self._context = context
        self._directory = context.directory
        self._head_tracker = coordination.head_tracker
        self._election = coordination.election
        self._peer_progress = coordination.peer_progress
        self._trigger = coordination.trigger
        self._call_state = coordination.call_state
        self._inbox = inbox
        self._runner = runner
        self._member = member
        self._coordinator = coordinator

    def receive(self, peer: PeerId, message: Control) -> None:
        """Handle one control message of an admitted peer."""
        self._directory.heard(peer)
        if peer not in self._directory.known and not self._context.flights.has(peer):
            return  # The directory is full, so nothing is stored about this peer.
        self._head_tracker.note_message(peer)
        match message:
            case Report():
                self._peer_progress.hear(peer, message)
                self._head_tracker.learn(peer, message.head)
                self._context.hear_round(message)
                self._context.messenger.post(peer, Heard(self._context.head, self._context.last_round))
                if self._context.island is None:  # The sender lacks our record, and may be waiting for our call.
                    self._election.note_demotions(self._context.me, failures=1)
                self._election.tell_of_failures([peer])
                self._trigger.note_readiness(message)
            case Heard():
                self._election.answered(peer)
                self._head_tracker.learn(peer, message.head)
                self._context.hear_round(message)
            case Invite() if self._runner.helping.is_offered:
                self._runner.helping.on_invite(peer, message)
            case Assist():
                self._coordinator.on_helper_offer(peer, message)
            case Relayed() if peer in self._directory.known:
                self._directory.known[peer].relayed_share = message.share
            case Invite():
                self._member.on_invite(peer, message)
            case Refuse() if message.failures:
                if message.head == self._context.head:
                    self._election.note_demotions(peer, message.failures)
                    self._context.agenda.wake.set()
            case Join() | Busy() | Refuse():
                if isinstance(message, Refuse):
                    self._call_state.on_withdrawal(peer, message.call)
                self._coordinator.on_answer(peer, message)
            case Release():
                self._call_state.release(peer, message.call)
            case SignedRoster():
                self._runner.offer_roster(peer, message)
            case Ping() | Receipt() | Reassign() | Doubt() | Ballot() | Aborted():
                self._runner.receive(peer, message)
            case Committed():
                self._runner.helping.committed(message.commit)
                self._inbox.offer(peer, message.commit)
