"""Keeps a peer in a finished run until the others have reached its head."""

from atoll.protocol.base import waits
from atoll.protocol.wire.transport import PeerId

from .heads.head_tracker import HeadTracker
from .shared.context import Context


class RunEnd:
    """Decides when a peer that has applied the run's last commit may leave."""

    def __init__(self, context: Context, head_tracker: HeadTracker) -> None:
        self._context = context
        self._head_tracker = head_tracker
        self._transport = context.transport
        self._silence = context.silence
        self._resumed_at = float("-inf")
        self._finished_at: float | None = None

    def note_resumed(self) -> None:
        """Note that this process has just resumed from a stored state."""
        self._resumed_at = self._transport.now()

    def announce(self, linger: float) -> bool:
        """Announce that the run has finished, and return whether this peer has waited long enough for the others.

        It waits for at most ``linger`` seconds. If that is infinite, it stays even after all peers have its head.
        """
        now = self._transport.now()
        self._finished_at = self._finished_at or now
        self._context.agenda.look_at = now + waits.QUICK_POLL(self._silence)
        self._context.set_state("finished")
        if linger == float("inf"):
            return False
        return self._everyone_knows(linger) or now - self._finished_at > linger

    def _everyone_knows(self, linger: float) -> bool:
        """Return whether every recently heard peer has reached our head.

        A peer that was cut off from the last round is awaited too, because once everyone has left, nobody can tell it
        that the run is over.
        """
        since = self._transport.now() - linger
        if self._resumed_at > since:
            return False  # We do not know which peers the previous process heard, and they may be restarting too.
        awaited: list[PeerId] = []
        for peer, known in self._context.directory.known.items():
            was_heard = self._context.messenger.heard(peer) >= since
            is_present = was_heard or self._context.messenger.silent_for(peer, float("-inf")) <= self._silence
            is_leaving = known.record is not None and known.record.state == "leaving"
            if is_present and not is_leaving:
                awaited.append(peer)
        if self._transport.now() - self._context.base_since <= waits.REPEAT(self._silence):
            return False
        return all(self._head_tracker.claimed.get(peer) == self._context.head for peer in awaited)
