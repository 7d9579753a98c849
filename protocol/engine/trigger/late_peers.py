"""Makes a due round wait for peers that are still downloading the last commit.

A peer that misses a round can fetch its averages only after the commit. If the next round follows at once, the peer
misses that round too, and so on for ever. A due round therefore waits for the late peer while the others train.
``_longest_wait`` limits the wait: a peer that needs far longer to fetch a commit than the run needs to make one could
not keep up anyway.
"""

from collections.abc import Callable, Container

from atoll.protocol.base import waits
from atoll.protocol.engine.heads.head_tracker import HeadTracker
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.rules.pace import most_slow
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import better
from atoll.protocol.wire.transport import PeerId

LATE_COMMITS = 2
"""A round waits for peers that seem at most this many commits behind. One commit is allowed for an outdated record."""
CATCHING_UP = 32
"""The limit that replaces :data:`LATE_COMMITS` for a peer that fetches commits no faster than the run makes them.
Such a peer would never catch up unless the rounds paused for it. The limit also applies if the live peers lack a fast
majority, because their round would take far longer than the wait."""
LATE_MARGIN = 1.5
"""How long after the last outer step a round waits for a late peer, as a multiple of the interval between rounds. It
exceeds 1 because the peer needs time for its requests and its report, besides the download."""
LONGEST_TRANSFER = 3
"""A round's duration counts for at most this many times its ideal transfer time. Any excess is put down to a fault."""


class LatePeers:
    """Decides whether a due round should still wait.

    Args:
        planned_interval: Returns the planned seconds between two rounds.
    """

    def __init__(self, context: Context, head_tracker: HeadTracker, planned_interval: Callable[[], float]) -> None:
        self._context = context
        self._head_tracker = head_tracker
        self._planned_interval = planned_interval
        self._messenger = context.messenger
        self._silence = context.silence
        self._reached = context.agenda.reached
        self._round_seconds = 0.0
        """The duration of the last round that averaged with this peer."""
        self._asked_at = float("-inf")
        """When this peer last asked the late peers for a sign of life."""
        self._awaited: list[PeerId] = []
        """The peers that were late when the round first became due, and still are."""
        self._due_at: float | None = None
        """When the round first became due, or None if no round has been due since the last outer step."""
        self._noted_head = context.genesis
        self._noted_heights: dict[PeerId, int] = {}
        """The height that each peer claimed when this peer reached ``_noted_head``."""
        self._not_gaining: set[PeerId] = set()
        """The peers that have advanced during the last outer step, but no more than the run has."""

    def note_round(self, seconds: float, ideal: float) -> None:
        """Record the ``seconds`` that a round took, and its ``ideal`` transfer time."""
        self._round_seconds = min(seconds, LONGEST_TRANSFER * ideal)

    def note_head(self) -> None:
        """Compare the others' progress with the run's, once for each outer step."""
        head = self._context.head
        if head.outer_step == self._noted_head.outer_step:
            # A round for leases can precede a due round, and its members do not all apply it at the same moment.
            members = [PeerId(member.peer) for member in self._context.rosters.members]
            self._awaited = list(dict.fromkeys([*self._awaited, *members]))
            return
        heights = {peer: claimed.height for peer, claimed in self._head_tracker.claimed.items()}
        new_commits = head.height - self._noted_head.height
        self._not_gaining = {
            peer for peer, before in self._noted_heights.items() if 0 < heights.get(peer, 0) - before <= new_commits
        }
        self.forget_lateness()
        self._noted_head = head
        self._noted_heights = heights

    def forget_lateness(self) -> None:
        """Let the next due round find out anew who is late."""
        self._due_at = None

    def should_wait(self, live: dict[PeerId, Report], slow: Container[PeerId] = ()) -> bool:
        """Return whether a round that is due for the ``live`` peers should wait for others. Some peers are ``slow``."""
        context = self._context
        if context.flights.is_concurrent or not self._context.manifest.round.nodes:
            return False
        if len(live) >= self._context.manifest.round.max_group:
            return False  # The roster has no room for late peers.
        now = context.transport.now()
        if self._due_at is None:
            # A peer that turns up later does not prolong the wait. If it misses this round, the next one waits for it.
            self._awaited = list(context.directory.recent(self._messenger.unreachable()))
            self._due_at = now
            self._asked_at = float("-inf")
        had_time_to_answer = now > self._due_at + waits.SLOW_ANSWER(self._silence)
        self._awaited = [peer for peer in self._awaited if peer not in live and self._is_behind(peer)]
        if had_time_to_answer:
            self._awaited = [peer for peer in self._awaited if not self._is_silent(peer)]
        lacks_fast_majority = sum(peer in slow for peer in live) > most_slow(len(live), context.manifest)
        if not any(self._is_within_reach(peer, is_needed=lacks_fast_majority) for peer in self._awaited):
            return False
        if now > self._asked_at + waits.KEEP_ALIVE(self._silence):
            # A late peer may report to other candidates, so we send it our report. It answers that if it is alive.
            self._asked_at = now
            self._messenger.post_all(self._awaited, live[context.me])
        # Look again soon, because a late peer's arrival does not always wake the main loop.
        self._reached(now + waits.QUICK_POLL(self._silence))
        # The wait counts from the last outer step. A later lease-only commit takes no time to fetch, so it only
        # ensures a brief wait.
        last_outer_step_at = now - context.elapsed()
        full_wait_ends = last_outer_step_at + self._longest_wait()
        brief_wait_ends = context.base_since + waits.SLOW_ANSWER(self._silence)
        return not self._reached(max(full_wait_ends, brief_wait_ends))

    def _is_silent(self, peer: PeerId) -> bool:
        return self._messenger.silent_for(peer, float("-inf")) > self._silence

    def _is_behind(self, peer: PeerId) -> bool:
        """Return whether a peer can be reached, and lacks some of our commits."""
        claimed = self._head_tracker.claimed.get(peer)
        if claimed is None or self._messenger.failing(peer):
            return False
        # ``better`` includes a peer on a losing fork, even a longer one, because it is about to switch to our chain.
        return better(self._context.head, claimed)

    def _is_within_reach(self, peer: PeerId, *, is_needed: bool) -> bool:
        """Return whether a peer lacks so few commits that the round waits for it."""
        # A peer that is closing the gap by itself is awaited only once it is within ``LATE_COMMITS`` of our head.
        needs_waiting = is_needed or peer in self._not_gaining
        max_commits = CATCHING_UP if needs_waiting else LATE_COMMITS
        return self._head_tracker.claimed[peer].height >= self._context.head.height - max_commits

    def _longest_wait(self) -> float:
        """Return the seconds after the last outer step at which the round stops waiting."""
        context = self._context
        seconds = self._planned_interval()
        if context.manifest.trains_through:
            # If rounds are planned every 60 s and the last took 80 s to average, the wait ends after 1.5 * 80 = 120 s.
            seconds = LATE_MARGIN * max(seconds, self._round_seconds)
        if not (context.rosters.can_wait or context.is_flushing):
            # Wait only briefly, because what the others train meanwhile would exceed the budget.
            seconds = min(seconds, waits.BRIEF(self._silence))
        return seconds
