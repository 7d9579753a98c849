"""Remembers the latest commits, to resend them to members that missed the end of their round."""

from collections.abc import Iterator

from atoll.protocol.base import waits
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.wire.control_messages import Committed
from atoll.protocol.wire.messages import Commit, hash_of
from atoll.protocol.wire.transport import PeerId


class RecentCommits:
    """The newest commits that this process applied. It keeps as many as rounds may be in flight."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._commits: dict[bytes, tuple[Commit, float]] = {}
        """Each commit and the time at which it was applied, by roster id."""
        self._resent_at: dict[PeerId, float] = {}
        """The time at which each member was last sent a commit in reply to a ping."""

    def __contains__(self, roster: bytes) -> bool:
        return roster in self._commits

    def __iter__(self) -> Iterator[bytes]:
        """Iterate over the roster ids, oldest first."""
        return iter(self._commits)

    def has(self, peer: PeerId) -> bool:
        """Return whether a peer was a member of one of these rosters."""
        return any(_is_member(peer, commit) for commit, _ in self._commits.values())

    def add(self, commit: Commit) -> None:
        """Record a commit that has been applied."""
        self._commits[hash_of(commit.body.roster)] = commit, self._context.transport.now()
        while len(self._commits) > self._context.flights.width:
            oldest = next(iter(self._commits))
            del self._commits[oldest]
        self._resent_at.clear()

    def clear(self) -> None:
        """Forget all commits, because this peer switched to another chain."""
        self._commits.clear()

    def tell(self, peer: PeerId, roster: bytes) -> None:
        """Send the commit to a member that still pings its roster, unless the ping may just be late."""
        commit, applied_at = self._commits[roster]
        now = self._context.transport.now()
        since = applied_at if self._context.flights.is_concurrent else self._context.base_since
        since = max(since, self._resent_at.get(peer, since))
        # A commit is much larger than a ping, so only members get one, and at a limited rate.
        if now - since > waits.BRIEF(self._context.silence) and _is_member(peer, commit):
            self._resent_at[peer] = now
            self._context.messenger.post(peer, Committed(commit))


def _is_member(peer: PeerId, commit: Commit) -> bool:
    return any(member.peer == peer for member in commit.body.roster.members)
