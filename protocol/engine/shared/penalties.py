"""Penalties: a peer that has failed in a role, such as reducer, is not relied on in that role for a while.

A penalty needs evidence of a fault, and mere lateness is not a fault. A penalty changes only this peer's own choices
and excludes nobody: a penalised peer still trains, is invited and votes.

A certain fault is penalised at once, with :meth:`Penalties.impose`. What may be mere lateness is recorded with
:meth:`Penalties.miss`. A miss has the effect of a penalty until the next commit, and then becomes a penalty unless the
peer has done its part meanwhile.

A candidate misses by not calling a round that is long due, and a member by not answering a call or by claiming to be
busy for too long. A coordinator's faults include an invalid, early or narrow roster, and a reducer's a failed partition
or check.
"""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from atoll.protocol.wire.transport import PeerId

FIRST_PENALTY = 4
"""The rounds for which a first penalty lasts. Each further one lasts twice as long as the one before."""
MAX_BAN = 6
"""No penalty lasts longer than ``2 ** MAX_BAN`` rounds."""


class Role(Enum):
    """What a peer can fail at, and what a penalty in that role does."""

    CANDIDATE = "candidate"
    """When it is its turn to call a round, the next candidate waits only briefly."""
    COORDINATOR = "coordinator"
    """It goes last in the leader order, and we refuse its invitations until we have been ready for a long time."""
    MEMBER = "member"
    """Its claims to be busy are ignored, and its answer is hardly waited for.

    Its reports make no round due, unless it is in the last roster or is needed for a quorum.
    """
    REDUCER = "reducer"
    """It gets no partition."""


class Penalty(NamedTuple):
    """A peer's latest penalty in one role."""

    repeats: int
    """The number of its earlier penalties in that role."""
    until: float
    reason: str


class Penalties:
    """The penalties that one peer has imposed.

    Args:
        now: The clock.
        round_seconds: Returns how long a round is. Rounds can be seconds or hours apart.
    """

    def __init__(self, now: Callable[[], float], round_seconds: Callable[[], float]) -> None:
        self._now = now
        self._round_seconds = round_seconds
        self.imposed: dict[tuple[PeerId, Role], Penalty] = {}
        self._open_misses: dict[tuple[PeerId, Role], str] = {}
        """What peers have not done on this base, and may still do."""

    def impose(self, peer: PeerId, role: Role, reason: str, *, wasted: float = 0.0) -> None:
        """Penalise a peer for a fault that has ``wasted`` so many seconds.

        A penalty lasts a number of rounds. Each is taken to last the usual time, or twice ``wasted`` if that is longer.
        """
        last = self.imposed.get((peer, role))
        repeats = 0 if last is None else last.repeats + 1
        rounds = min(FIRST_PENALTY * 2**repeats, 2**MAX_BAN)  # 4, 8, 16, 32 and then 64
        round_seconds = max(self._round_seconds(), 2 * wasted)
        self.imposed[peer, role] = Penalty(repeats, self._now() + rounds * round_seconds, reason)

    def miss(self, peer: PeerId, role: Role, reason: str) -> None:
        """Stop relying on a peer that may only be late. It is penalised unless it settles before the next commit."""
        self._open_misses[peer, role] = reason

    def settle(self, peer: PeerId, role: Role) -> None:
        """Note that a peer was only late. A penalty for an earlier fault goes on."""
        self._open_misses.pop((peer, role), None)

    def excuse(self, peer: PeerId, role: Role) -> None:
        """End a peer's miss or penalty, because it has done its part. The next penalty still doubles in length."""
        self.settle(peer, role)
        last = self.imposed.get((peer, role))
        if last is not None:
            self.imposed[peer, role] = last._replace(until=min(last.until, self._now()))

    def new_head(self) -> None:
        """Penalise the peers that have still not done their part on the previous base."""
        open_misses = self._open_misses
        self._open_misses = {}
        for (peer, role), reason in open_misses.items():
            self.impose(peer, role, reason)

    def left_chain(self) -> None:
        """Forget the open misses on a chain that this peer leaves. They had probably left it first."""
        self._open_misses.clear()

    def has(self, peer: PeerId, role: Role) -> bool:
        """Return whether a peer is not relied on in a role."""
        if (peer, role) in self._open_misses:
            return True
        last = self.imposed.get((peer, role))
        return last is not None and last.until > self._now()

    def reason(self, peer: PeerId, role: Role) -> str | None:
        """Return the reason for a peer's open miss in a role, or else for its latest penalty, even an expired one."""
        if (peer, role) in self._open_misses:
            return self._open_misses[peer, role]
        last = self.imposed.get((peer, role))
        return None if last is None else last.reason

    def of(self, role: Role) -> list[PeerId]:
        """Return the peers that are not relied on in a role."""
        recorded = dict.fromkeys([*self.imposed, *self._open_misses])
        return [peer for peer, failed_role in recorded if failed_role is role and self.has(peer, role)]

    def forget(self, peer: PeerId) -> None:
        for role in Role:
            self.imposed.pop((peer, role), None)
            self._open_misses.pop((peer, role), None)
