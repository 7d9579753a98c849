"""The components from which a peer decides when a round starts and who coordinates it."""

from atoll.protocol.engine.heads.head_tracker import HeadTracker
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.wire.transport import PeerId

from .call_state import CallState
from .leader_election import LeaderElection
from .peer_progress import PeerProgress
from .progress_reporter import ProgressReporter
from .round_trigger import RoundTrigger


class Coordination:
    """What this peer knows of the others' heads and progress, the leader order, and its current matchmaking."""

    def __init__(self, context: Context, island_control: IslandControl) -> None:
        self.head_tracker = HeadTracker(context)
        self.election = LeaderElection(context, self.head_tracker)
        self.peer_progress = PeerProgress(context, island_control)
        self.trigger = RoundTrigger(context, self.head_tracker, self.election, self.peer_progress, island_control)
        self.reporter = ProgressReporter(context, self.head_tracker, self.peer_progress, self.election, self.trigger)
        self.call_state = CallState(context, self.election)

    def forget(self, peer: PeerId) -> None:
        """Drop all state about a peer that has been gone for a long time."""
        self.head_tracker.forget(peer)
        self.election.forget(peer)
        self.peer_progress.forget(peer)
        self.trigger.forget(peer)
