"""Remembers the latest commits, to resend them to members that missed the end of their round."""

from __future__ import annotations

from collections.abc import Iterator

from atoll.protocol.base import waits
from atoll.protocol.wire.control_messages import Committed
from atoll.protocol.wire.messages import Commit, hash_of
from atoll.protocol.wire.transport import PeerId

from .context import Context


class RecentCommits:
    """The newest commits that this process applied. It keeps as many as rounds may be in flight."""

    def __init__(self, core: Context) -> None:
        self._context = core
        self._transport = core.transport
        self._flights = core.flights
        self._ended: dict[bytes, tuple[Commit, float]] = {}
        """Each commit and the time at which it was applied, by roster id."""
        self._told: dict[PeerId, float] = {}
        """The time at which each member was last sent a commit in reply to a ping."""

    def __contains__(self, roster: bytes) -> bool:
        return roster in self._ended

    def __iter__(self) -> Iterator[bytes]:
        """Iterate over the roster ids, oldest first."""
        return iter(self._ended)

    def has(self, peer: PeerId) -> bool:
        """Return whether a peer was a member of one of these rosters."""
        return any(member.peer == peer for commit, _ in self._ended.values() for member in commit.body.seal.members)

    def add(self, commit: Commit) -> None:
        """Record a commit that has been applied."""
        self._ended[hash_of(commit.body.seal)] = commit, self._transport.now()
        while len(self._ended) > self._flights.width:
            del self._ended[next(iter(self._ended))]
        self._told.clear()

    def clear(self) -> None:
        """Forget all commits, because this peer switched to another chain."""
        self._ended.clear()

    def tell(self, peer: PeerId, roster: bytes) -> None:
        """Send the commit to a member that still pings its roster, unless the ping may just be late."""
        commit, ended = self._ended[roster]
        now, pause = self._transport.now(), waits.BRIEF(self._context.silence)
        since = ended if self._flights.several else self._context.base_since
        if now - max(since, self._told.get(peer, since)) <= pause:
            return
        # A commit is much larger than a ping, so only members get one, and at a limited rate.
        if any(member.peer == peer for member in commit.body.seal.members):
            self._told[peer] = now
            self._context.messenger.post(peer, Committed(commit))


Ends = RecentCommits  # The released name.
