"""Shows the penalties as the five ``Backoff`` attributes of 0.1.0 and 0.2.0, such as ``Succession.hasty``."""

from __future__ import annotations

from atoll.protocol.engine.shared.penalties import FIRST_PENALTY, Penalties, Role
from atoll.protocol.membership.backoff import Backoff
from atoll.protocol.wire.transport import PeerId

from .leader_election import BUSY, HASTY

_ANY_OTHER = "a program has imposed it"
_KINDS = {
    "reluctant": (Role.CANDIDATE, _ANY_OTHER),
    "hasty": (Role.COORDINATOR, HASTY),
    "sealless": (Role.COORDINATOR, _ANY_OTHER),
    "misleading": (Role.MEMBER, BUSY),
    "deaf": (Role.MEMBER, _ANY_OTHER),
}
"""The role and the reason of each kind. ``_ANY_OTHER`` also stands for all reasons without a kind of their own."""


class PenaltyView(Backoff):
    """Reads and changes the penalties of one kind. A peer has one penalty per role, so its latest fault decides."""

    def __init__(self, penalties: Penalties, kind: str) -> None:
        self._penalties = penalties
        self._role, self._reason = _KINDS[kind]

    def _is_of_kind(self, peer: PeerId) -> bool:
        reason = self._penalties.reason(peer, self._role)
        if self._reason == _ANY_OTHER:
            return reason not in (None, BUSY, HASTY)
        return reason == self._reason

    def add(self, peer: PeerId, *, least: float = 0.0, longer: bool = True) -> None:
        imposed = self._penalties.imposed
        last = imposed.get((peer, self._role))
        if last is not None and not longer:
            imposed[peer, self._role] = last._replace(repeats=last.repeats - 1)
        self._penalties.settle(peer, self._role)
        self._penalties.impose(peer, self._role, self._reason, wasted=least / (2 * FIRST_PENALTY))

    def lift(self, peer: PeerId) -> None:
        if self._is_of_kind(peer):
            self._penalties.excuse(peer, self._role)

    def discard(self, peer: PeerId) -> None:
        if self._is_of_kind(peer):
            self._penalties.settle(peer, self._role)
            self._penalties.imposed.pop((peer, self._role), None)

    def clear(self) -> None:
        ever_penalised = [peer for peer, _ in self._penalties.imposed]
        for peer in self.members() + ever_penalised:
            self.discard(peer)

    def __contains__(self, peer: PeerId) -> bool:
        return self._penalties.has(peer, self._role) and self._is_of_kind(peer)

    def members(self) -> list[PeerId]:
        return [peer for peer in self._penalties.of(self._role) if self._is_of_kind(peer)]
