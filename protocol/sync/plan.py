"""The parts of a sync plan, which :mod:`.planner` finds and :mod:`.fetcher` follows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from atoll.protocol.rules.position import Position
from atoll.protocol.wire.messages import Commit, Head
from atoll.protocol.wire.transport import PeerId


@dataclass(frozen=True)
class Step:
    """A verified commit of a sync plan, and the chain's position after it."""

    commit: Commit
    position: Position


@dataclass(frozen=True)
class Start:
    """A checkpoint to start from. Its digest is attested by the signed commit that follows it."""

    position: Position
    digest: bytes
    hashes: bytes
    """The concatenated 32-byte blob hashes, from which the digest is computed."""
    donors: list[PeerId]


@dataclass(frozen=True)
class Plan:
    """A sync plan: a starting state, and the verified commits that lead from it to a better head."""

    head: Head
    base: Head
    """The head of the starting state: :attr:`checkpoint` if that is set, or else a state the caller can restore."""
    checkpoint: Start | None
    steps: list[Step]
    """The commits from ``base`` to ``head``. ``Fetcher.replay`` fetches their chunks."""
    donors: list[PeerId]
    anchored: bytes = b""
    """The id of the anchored commit, if ``head`` was shown to descend from it."""
    lineage: Sequence[bytes] = ()
    """The bodies between the anchor and ``base`` that prove this descent, unless the caller already has them."""
    path: Sequence[Head] = ()
    """The verified heads that were examined on the chain to ``head``, including those that the plan skips."""
    leapt: Sequence[Step] = ()
    """The verified commits below ``base`` that are skipped by starting from a checkpoint, as far as they were read."""
    offered: Mapping[PeerId, Head] = field(default_factory=dict)
    """The best head that each serving peer claims to have."""
