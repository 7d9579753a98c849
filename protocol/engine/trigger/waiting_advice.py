"""Warns when a run cannot go on without its user: it lacks a quorum, or nobody can supply its state."""

import math

from atoll.protocol.base import waits
from atoll.protocol.base.event_log import missing as below_quorum
from atoll.protocol.base.event_log import quorum_remedy
from atoll.protocol.engine.heads.head_tracker import HeadTracker
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.storage.store import LOST
from atoll.protocol.wire.messages import GENESIS, better


class WaitingAdvice:
    """Times these conditions, and warns of those that last. Its checks are called periodically."""

    def __init__(self, context: Context, head_tracker: HeadTracker) -> None:
        self._context = context
        self._head_tracker = head_tracker
        self._events = context.events
        self._silence = context.silence
        self._below_quorum_since: float | None = None
        """The time since which the quorum has been missing, or infinity once the user has been told what to do."""
        self._unservable_head = GENESIS
        """The last head for which this peer warned that it cannot serve newcomers."""
        self._state_missing_since: float | None = None
        """The time since which a state that this peer once had, or was shown, has been missing. None if none is."""
        self._state_patience = waits.ADVICE(context.silence)
        """The seconds from then until the next warning."""

    def check_quorum(self, present: int) -> None:
        """Warn once if a run that expects many peers has had too few for a long time."""
        quorum = self._context.manifest.round.quorum
        now = self._context.transport.now()
        if present >= quorum or quorum <= 2:
            self._below_quorum_since = None
        elif self._below_quorum_since is None:
            self._below_quorum_since = now
        elif now - self._below_quorum_since > waits.ADVICE(self._silence):
            self._below_quorum_since = math.inf  # It warns again only after the quorum has returned.
            shortage = below_quorum(present, quorum)
            message = f"no round begins, because only {shortage}; start more nodes, or {quorum_remedy(present)}"
            self._events("warning", message=message)

    def check_last_copy(self) -> None:
        """If no other peer has our head, check that we can serve it.

        A peer that does not train makes no quorum, so the run can end with it once the others at its head are gone.
        """
        head = self._context.head
        head_age = self._context.transport.now() - self._context.base_since
        if head_age > self._silence and all(better(head, other) for other in self._head_tracker.claimed.values()):
            self.check_servable()

    def check_servable(self) -> None:
        """Warn once per head if a gap on our disk keeps newcomers from getting our state.

        Below the quorum no new checkpoint will close the gap. Only the user can decide to give up a state that exists
        only in this peer's memory.
        """
        store = self._context.store
        head = self._context.head
        if head == self._unservable_head or store.gives(head):
            return
        self._unservable_head = head
        message = (
            f"this peer cannot give newcomers the state of round {head.round} because its disk lacks commits; start "
            "another peer that has that state"
        )
        on_disk = store.best()
        # Suggest a restart only if the next process would not wait for a head that the disk has lost.
        if store.gives(on_disk) and not store.prefers(store.seen, on_disk):
            message += f". If there is none, restart this one, which then goes back to round {on_disk.round}"
        self._events("warning", message=message)

    def check_missing_state(self, now: float) -> None:
        """Advise the user when no peer has had the missing state for a long time.

        A peer that has seen a head never restarts from the initial weights. If nobody has that state any more it waits
        for ever, so the user must decide.
        """
        if not self._head_tracker.needs_lost_state() or self._context.has_ended:
            self._state_missing_since = None
            self._state_patience = waits.ADVICE(self._silence)
            return
        if self._state_missing_since is None:
            self._state_missing_since = now
        waited = now - self._state_missing_since
        if waited < self._state_patience or self._head_tracker.ahead or self._head_tracker.plan is not None:
            return
        self._state_patience *= 4
        silences = [self._context.messenger.silent_for(peer, float("-inf")) for peer in self._context.directory.known]
        in_contact = sum(silence <= self._silence for silence in silences)
        self._events(
            "warning",
            message=f"nobody has {self.missing_state()}: none of the {in_contact} peers in contact has offered it "
            f"for {waited:.0f} s. This peer joins no round until a peer with that state or a "
            "better one appears, so start every peer that may have it. If all have lost it, the run must begin "
            f"again: {self._how_to_begin_again()}",
        )

    def _how_to_begin_again(self) -> str:
        if self._head_tracker.lost_head != GENESIS:
            return "stop all peers, delete the folder store/ in the state folder of each, and start them"
        advice = "restart the peers that show this warning"
        if not self._context.fetcher.is_progress_proven:
            advice += f", or wait until they give up after {waits.UNPROVEN_LOG(self._silence):.0f} s"
        return advice

    def missing_state(self) -> str:
        """Describe the state that this peer must get before it joins a round."""
        lost_head = self._head_tracker.lost_head
        if lost_head == LOST and self._context.has_ended:
            return "the final state of the run, which has finished"
        if lost_head == GENESIS:
            shown = max(head.round for head in self._context.fetcher.shown.values())
            return f"the state of round {shown}, which it could not fetch"
        state = f"the state of round {lost_head.round}" if lost_head != LOST else "the state"
        return f"{state}, which this disk has lost"
