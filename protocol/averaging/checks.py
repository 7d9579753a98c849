"""What a peer's checks of reducers need and find, beyond the single round that :mod:`.checking` works in."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from atoll.protocol.base.refusal_log import Events
from atoll.protocol.wire.transport import PeerId, Transport

from .evidence import Evidence
from .proofs import Lie

IGNORED = 8, 64
"""For how many commits a member's doubts are ignored after its first false one, and at most."""
REMEMBERED = 4096
"""The most liars, and the most false accusers, that a peer remembers."""
RESERVE = 12
"""The most bytes for each parameter in a checkpoint and a commit, which are written while evidence is kept."""


class Checks:
    """One peer's evidence, and its knowledge of liars and false accusers.

    Args:
        transport: The network.
        events: Receives a ``lie`` event for each new liar.
        folder: The folder for scratch files, or None to keep all evidence in RAM.
        parameters: The size of the model. Evidence leaves enough of the disk for a commit and a checkpoint.
    """

    def __init__(self, transport: Transport, events: Events, folder: Path | None = None, parameters: int = 0) -> None:
        self.evidence = Evidence(transport, events, folder, RESERVE * parameters)
        self.liars: dict[PeerId, None] = {}
        """The peers that are known to have lied. They get no partition again, and do not coordinate."""
        self.on_proof: Callable[[bytes], None] = lambda proof: None
        """Called with the first proof against each liar (:func:`.proofs.open_proof`)."""
        self.on_fault: Callable[[PeerId], None] = lambda peer: None
        """Called with a reducer that has failed a check without leaving a proof. Its round may be over."""
        self._events = events
        self._accusers: dict[PeerId, tuple[int, int]] = {}
        """Per false accuser, the commits for which it is ignored, and the height at which that ends."""

    def convict(self, lie: Lie, proof: bytes) -> None:
        """Record a proven lie."""
        if (peer := PeerId(lie.peer)) not in self.liars:
            self.exclude(peer)
            self._events("lie", **lie._asdict())
            self.on_proof(proof)

    def exclude(self, liar: PeerId) -> None:
        """Record a liar, whoever has the proof."""
        self.liars[liar] = None
        if len(self.liars) > REMEMBERED:
            del self.liars[next(iter(self.liars))]

    def discredit(self, accuser: PeerId, height: int) -> int:
        """Ignore a member that has doubted a correct average on a head of this height. Return for how many commits."""
        commits = min(max(2 * self._accusers.pop(accuser, (0, 0))[0], IGNORED[0]), IGNORED[1])
        self._accusers[accuser] = commits, height + commits
        if len(self._accusers) > REMEMBERED:
            del self._accusers[next(iter(self._accusers))]
        return commits

    def is_credible(self, accuser: PeerId, height: int) -> bool:
        """Return whether a member's doubts count on a head of this height."""
        return accuser not in self.liars and height >= self._accusers.get(accuser, (0, 0))[1]
