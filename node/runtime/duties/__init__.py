"""The background tasks of a node's or an observer's peer. They may import the same packages as ``runtime``.

A duty is a module with ``async def run(context: DutyContext)``, which :data:`..peer_runner.DUTIES` names. It returns
at once if it does not apply, and is cancelled at the end. If it raises, the peers leave and that error ends the node.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from atoll.node.reporting.divergence import DivergenceDetector
    from atoll.protocol.engine.peer import Peer

    from ..session import Session
    from .identity import IdentityCheck
    from .progress import ProgressReporter


@dataclass
class DutyContext:
    """A session, the peers of its chains, and what their duties share."""

    session: Session
    is_training: bool
    asks_reachability: bool
    reporter: ProgressReporter
    divergence: DivergenceDetector
    identity: IdentityCheck
    peers: list[Peer] = field(default_factory=list)

    @property
    def peer(self) -> Peer:
        """The peer of the session's own chain. Only an observer of several stages has others."""
        return self.peers[0]

    def warn(self, message: str) -> None:
        self.session.event("warning", message=message)
