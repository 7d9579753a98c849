"""What is known of a run at one moment. These classes hold facts, and :mod:`.judgements` draws the conclusions."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from atoll.protocol.watch.outlook import Outlook

from ..audits import Audits
from ..compute.use import ComputeUse
from ..updates import PeerRow, PhaseRow

SERVER_NAMES = ("archive", "bootstrap")
"""The names that a server gives itself in its records."""
LIVE = ("training", "averaging", "waiting")
"""The states of nodes that count towards the quorum."""
STARTING = ("starting", "joining")


@dataclass(frozen=True, kw_only=True)
class RunView:
    """What one look at a run shows."""

    peers: Sequence[PeerRow]
    """The admitted peers that are present."""
    quorum: int | None
    """None if the manifest is unavailable."""
    stages: int
    is_complete: bool
    """Whether all outer steps have been taken."""
    phase: PhaseRow | None
    """The newest phase, unless it is the first."""
    needs_upgrade: bool = False
    """Whether the newest phase has the rules of an earlier protocol, under which nobody trains."""
    problems: Sequence[str]
    """Why a run with stages cannot train."""
    compute: ComputeUse | None
    """Where the compute of the recent rounds went."""
    was_diverged: bool | None = None
    """The result of the last vote in which any node took part, if the collector remembers one."""
    outlook: Outlook | None = None
    """The run's date and forecast. A single look has them only from the run's server."""
    audits: Audits | None = None
    """None if the run's newest phase is unknown."""
    names: Mapping[str, str] = field(default_factory=dict)
    """The known names by peer id, also of peers that have left."""

    @cached_property
    def live(self) -> list[PeerRow]:
        """The nodes that can take part in a round."""
        return [peer for peer in self.peers if peer.state in LIVE and not peer.is_observer]
