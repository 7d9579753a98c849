"""Tracks the heads that other peers claim, and which of them are worth catching up with."""

import asyncio
import math

from atoll.protocol.base import waits
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.membership.backoff import Backoff
from atoll.protocol.rules.cost import slow_uplinks
from atoll.protocol.sync.plan import Plan
from atoll.protocol.wire.messages import GENESIS, Body, Head, better
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId

from .split_watch import SplitWatch


class HeadTracker:
    """The heads that other peers claim, and how far this peer trusts each claim."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._anchor_tracker = context.anchor_tracker
        self._silence = context.silence
        self._wake = context.agenda.wake
        self._reached = context.agenda.reached
        self.claimed: dict[PeerId, Head] = {}
        """The head that each peer last claimed."""
        self.ahead: dict[PeerId, Head] = {}
        """The claims worth verifying: heads that are better than ours, or that descend from the organiser's anchor."""
        self.doubts = Backoff(context.transport.now, context.silence, waits.LONGEST_DISTRUST(context.silence))
        """Backoff for peers that claimed a head that could not be fetched."""
        self._unresponsive: dict[PeerId, bool] = {}
        """The backed-off peers that did not answer at all, which does not disprove their claims. The value says whether
        the peer has had its early retry since it last answered."""
        self.lost_head = GENESIS
        """The best head that this peer has ever had. It joins no round while its head is worse."""
        self.waits_at: Head | None = None
        """A head at which this peer joins no round, because the chain is reported to have finished beyond it."""
        self.invited_at: Head | None = None
        """The head at which this peer was last invited to a round."""
        self._gives_up_at = math.inf
        """The time at which this peer stops waiting for the state of a log that may be fabricated."""
        self._has_given_up = False
        self.better_since: float | None = None
        """The time at which a better head than ours first became known."""
        self.verification: asyncio.Task[None] | None = None
        """The task that is verifying the better heads, if any."""
        self.plan: Plan | None = None
        """A verified sync plan to a better head, if any."""
        self.split = SplitWatch(context)

    def refresh_claims(self) -> None:
        """Recompute which claims are worth verifying, after our head or the organiser's anchor has changed."""
        if self._context.replica is None:
            return
        self.ahead = {
            peer: head
            for peer, head in self.claimed.items()
            if self._anchor_tracker.worth(peer, head, self._context.head) and peer not in self.doubts
        }
        self._anchor_tracker.say(self._context.head)
        self._wake.set()

    def is_here(self, peer: PeerId) -> bool:
        """Return whether a peer last claimed our head or, with several rounds in flight, one of our recent heads."""
        head = self.claimed.get(peer)
        return head is not None and self._context.flights.knows(head, self._context.head)

    def holders(self, body: Body) -> list[PeerId]:
        """Return the peers whose claimed heads may include a commit, except for its members with slow uplinks."""
        spared = {*slow_uplinks(body.roster.members), *self._context.messenger.unreachable()}
        # A lighter head is on another fork, however long that is.
        heavy = {peer: head for peer, head in self.claimed.items() if head.weight >= body.weight}
        claimants = (peer for peer, head in heavy.items() if head.height >= body.height)
        return [peer for peer in claimants if peer not in spared and peer not in self.doubts]

    def note_record(self, peer: PeerId, record: Record) -> None:
        """Take the head and anchor from a peer's record."""
        self._anchor_tracker.told(peer, record.anchor, record.anchored)
        claimed = self.claimed.get(peer)
        # Records lag behind, so a better head that the peer reported directly takes precedence.
        if claimed is None or better(record.head, claimed):
            claimed = record.head
        # An old claim is judged again, because the record may tell of an anchor, or the peer's backoff may have ended.
        # In a run that stands still, no other news would come.
        self.learn(peer, claimed)

    def learn(self, peer: PeerId, head: Head) -> None:
        """Record the head that a peer claims."""
        own = self._context.head
        has_left_our_head = self.claimed.get(peer) == own and head != own
        if has_left_our_head:
            self._wake.set()  # The peer may have been ahead of us in the leader order.
        self.claimed[peer] = head
        if peer in self.doubts:
            return
        if self._anchor_tracker.worth(peer, head, own):
            self.ahead[peer] = head
            self._wake.set()
        else:
            self.ahead.pop(peer, None)

    def must_catch_up(self) -> bool:
        """Return whether a better head has been known for so long that its commit will no longer arrive by itself."""
        if not self.ahead:
            self.better_since = None
            return False
        now = self._context.transport.now()
        self.better_since = self.better_since or now
        # Wait longer if one of our rounds in flight may be about to produce the next commit.
        is_commit_coming = self._context.flights.at(self._context.head.outer_step) is not None
        patience = waits.VOTE if is_commit_coming else waits.BRIEF
        return self._reached(self.better_since + patience(self._silence))

    def distrust(self, peer: PeerId, *, mute: bool = False, longer: bool = True) -> None:
        """Ignore a peer's claims for an exponentially growing time, because it did not deliver the head it claimed.

        Args:
            peer: The peer to back off from.
            mute: The peer neither answered nor was heard recently. It is retried as soon as it sends a message, because
                a peer behind NAT may be reachable only then.
            longer: Whether the backoff grows. Pass False if the peer delivered part of the data.
        """
        self.claimed.pop(peer, None)
        self.ahead.pop(peer, None)
        self.doubts.add(peer, longer=longer)
        if not mute:
            self._unresponsive.pop(peer, None)
        elif peer in self._context.directory.known:
            self._unresponsive.setdefault(peer, False)

    def note_message(self, peer: PeerId) -> None:
        """Lift the backoff of an unresponsive peer that has sent a message. It gets only one such early retry."""
        if self._unresponsive.get(peer) is False:
            self._unresponsive[peer] = True
            self.doubts.lift(peer)

    def trust(self, peer: PeerId) -> None:
        """Clear a peer's backoff, because a head that it claimed was verified and reached."""
        self._unresponsive.pop(peer, None)
        self.doubts.discard(peer)

    def answered(self, peer: PeerId) -> None:
        """Record that a peer answered the request for its head."""
        self._unresponsive.pop(peer, None)

    def needs_lost_state(self) -> bool:
        """Return whether this peer must regain a lost state before it joins a round.

        That is so if it once had a better head, or if it was shown an outer step while it had no head. In the second
        case any outer step will do, and the wait is bounded unless that step is proven to be no stranger's invention.
        """
        if self.lost_head != GENESIS and self._context.store.prefers(self.lost_head, self._context.head):
            return True
        if self._context.head == self.waits_at:
            return True
        if not self._lacks_shown_state():
            return False
        is_proven = self._context.fetcher.is_progress_proven
        if not self._context.is_at_download:
            return is_proven or not self._gives_up()
        # Any head of the others would do. A call shows that the checkpoint is one, because waiting peers never call.
        if is_proven and self.invited_at != self._context.head:
            return True
        is_on_offer = bool(self.ahead) and not self._has_given_up
        return is_on_offer or not self._gives_up()

    def _lacks_shown_state(self) -> bool:
        context = self._context
        has_no_step = context.is_at_download or context.head.outer_step == context.genesis.outer_step
        return has_no_step and bool(context.fetcher.shown)

    def _gives_up(self) -> bool:
        """Return whether the wait for an unproven state is over, and warn once when it is."""
        if not self._has_given_up and self._reached(self._gives_up_at):
            self._has_given_up = True
            doubt = ", and in an open run without an anchor they may be fabricated"
            if self._context.fetcher.is_progress_proven:
                doubt = ""
            self._context.events(
                "warning",
                message=f"nobody has delivered the state of the rounds that this peer was shown within "
                f"{waits.UNPROVEN_LOG(self._silence):.0f} s{doubt}. It now joins rounds without that state, and still "
                "switches to a heavier chain if it can fetch one",
            )
        return self._has_given_up

    def note_attempt(self) -> None:
        """Record that an attempt to catch up has ended. The first that leaves a shown state lacking starts the wait.

        A long download thus does not use up the wait, and further logs, from whichever identity, do not extend it.
        """
        if self._lacks_shown_state():
            limit = self._context.transport.now() + waits.UNPROVEN_LOG(self._silence)
            self._gives_up_at = min(self._gives_up_at, limit)

    def note_lost_state(self, head: Head) -> None:
        """Record that this peer once had ``head`` and has lost its state."""
        self.lost_head = head

    def note_verifying(self, task: asyncio.Task[None]) -> None:
        """Record the task that has started verifying the better heads."""
        self.verification = task

    def note_verified(self) -> None:
        """Record that the verification has finished."""
        self.verification = None
        if self.plan is None:
            self.note_attempt()

    def set_plan(self, plan: Plan | None) -> None:
        """Store the sync plan that was found, or None."""
        self.plan = plan

    def clear_plan(self) -> None:
        """Clear the sync plan, because catching up with it starts now."""
        self.better_since = None
        self.plan = None

    def verify_now(self) -> None:
        """Verify the better heads at once. Their commits were announced while this peer was catching up."""
        self.better_since = -math.inf

    def new_head(self) -> None:
        """Reset the catch-up timer after our head has changed."""
        self.better_since = None
        if self._context.is_at_download:
            self.note_attempt()  # The download was the first attempt, and its sources may be gone.

    def forget(self, peer: PeerId) -> None:
        for table in (self.claimed, self.ahead, self._unresponsive):
            table.pop(peer, None)
        self.doubts.discard(peer)
