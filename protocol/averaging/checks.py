"""The state of a peer's checks that outlasts a round: its evidence, the known liars and the false accusers.

:mod:`.checking` runs the checks of one round.
"""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from atoll.protocol.base.refusal_log import Events
from atoll.protocol.wire.transport import PeerId, Transport

from .evidence import Evidence
from .proofs import Lie

FIRST_IGNORED_COMMITS = 8
"""For how many commits a member's doubts are ignored after its first false one. Each further one doubles that."""
MAX_IGNORED_COMMITS = 64
MAX_REMEMBERED = 4096
"""The most liars, and the most false accusers, that a peer remembers. The oldest is forgotten first."""
RESERVED_BYTES_PER_PARAMETER = 12
"""The disk space that evidence leaves free for a checkpoint and a commit, which are written while it is kept."""


class _Penalty(NamedTuple):
    """How long a false accuser is ignored."""

    commits: int = 0
    until_height: int = 0


class Checks:
    """One peer's evidence, and its knowledge of liars and false accusers.

    Args:
        transport: The network.
        events: Receives a ``lie`` event for each new liar.
        folder: The folder for scratch files, or None to keep all evidence in RAM.
        parameters: The size of the model. Evidence leaves enough of the disk for a commit and a checkpoint.
    """

    def __init__(self, transport: Transport, events: Events, folder: Path | None = None, parameters: int = 0) -> None:
        self.evidence = Evidence(transport, events, folder, RESERVED_BYTES_PER_PARAMETER * parameters)
        self.liars: dict[PeerId, None] = {}
        """The peers that are known to have lied. They get no partition again, and do not coordinate."""
        self.on_proof: Callable[[bytes], None] = lambda proof: None
        """Called with the first proof against each liar (:func:`.proofs.open_proof`)."""
        self.on_fault: Callable[[PeerId], None] = lambda peer: None
        """Called with a reducer that has failed a check without leaving a proof. Its round may be over."""
        self._events = events
        self._accusers: dict[PeerId, _Penalty] = {}

    def convict(self, lie: Lie, proof: bytes) -> None:
        """Record a proven lie."""
        peer = PeerId(lie.peer)
        if peer not in self.liars:
            self.exclude(peer)
            self._events("lie", **lie._asdict())
            self.on_proof(proof)

    def exclude(self, liar: PeerId) -> None:
        """Record a liar, whoever has the proof."""
        self.liars[liar] = None
        if len(self.liars) > MAX_REMEMBERED:
            del self.liars[next(iter(self.liars))]

    def discredit(self, accuser: PeerId, height: int) -> int:
        """Ignore a member that has doubted a correct average on a head of this height. Return for how many commits."""
        previous = self._accusers.pop(accuser, _Penalty())
        # A doubt makes every member check, so false ones are ignored for 8, 16, 32 and then 64 commits.
        doubled = max(2 * previous.commits, FIRST_IGNORED_COMMITS)
        commits = min(doubled, MAX_IGNORED_COMMITS)
        self._accusers[accuser] = _Penalty(commits, height + commits)
        if len(self._accusers) > MAX_REMEMBERED:
            del self._accusers[next(iter(self._accusers))]
        return commits

    def is_credible(self, accuser: PeerId, height: int) -> bool:
        """Return whether a member's doubts count on a head of this height."""
        return accuser not in self.liars and height >= self._accusers.get(accuser, _Penalty()).until_height
