"""Keeps the smaller side of a network split on its own chain while it sees the other side only through an archive.

A node that switched could not join the other side's rounds. It would fork again with its next commit and switch again,
and every switch costs a download, its leases and its uncommitted steps.
"""

from atoll.protocol.base import waits
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.sync.plan import Plan
from atoll.protocol.wire.messages import Head, better
from atoll.protocol.wire.transport import PeerId

ROUNDS = 3
"""A chain counts as stopped if it has not grown for this many of our own rounds plus :data:`.waits.STOPPED_CHAIN`."""


class SplitWatch:
    """Decides whether to postpone the switch to a better fork that no node within reach trains on."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._fork_head: Head | None = None
        """The head of the fork that we stay away from."""
        self._fork_grew_at = 0.0
        """The time at which we first saw that head."""
        self._rounds = ROUNDS

    def switched(self) -> None:
        """Record that this peer has left its chain."""
        self._fork_head = None

    def postpones(self, plan: Plan, holders: list[PeerId]) -> bool:
        """Return whether to stay on our own chain for now, because the plan's fork is out of reach and ours may grow.

        Args:
            plan: A verified sync plan.
            holders: The serving peers that claim a head on the plan's chain.
        """
        context = self._context
        if context.island is None or not self._is_heavier_fork(plan) or self._is_decided(plan):
            return False
        if any(better(plan.offered[peer], context.head) and self._may_train(peer) for peer in holders):
            return False  # A node of that fork is within reach, so we could join its rounds.
        if plan.head.weight == context.head.weight:
            return True  # That chain has only granted more leases, and switching would drop our steps for nothing.
        period = context.period.longer()
        if period is None:
            return False
        patience = self._rounds * period + waits.STOPPED_CHAIN(context.silence)
        now = context.transport.now()
        if context.elapsed() > patience:
            return False  # Our own chain has stopped.
        is_new_split = self._fork_head is None
        if self._fork_head != plan.head:
            self._fork_head = plan.head
            self._fork_grew_at = now
        elif now - self._fork_grew_at > patience:
            # The fork seems to have stopped. It may only have longer rounds, so be more patient next time.
            self._rounds *= 2
            return False
        if is_new_split:
            context.events(
                "warning",
                message=(
                    "the run has split: there is a better history, but none of its nodes is within reach. This node "
                    "stays with its own history, whose work is lost when the two sides meet; check the network "
                    "between them"
                ),
            )
        return True

    def _is_heavier_fork(self, plan: Plan) -> bool:
        own = self._context.head
        chain = (plan.base, *plan.path)
        # The verified part of a long fork may no longer reach down to our height.
        is_compared = self._fork_head is not None or any(head.height <= own.height for head in chain)
        return is_compared and own not in chain and better(plan.head, own)

    def _is_decided(self, plan: Plan) -> bool:
        """Return whether one of the chains has ended, or the organiser has anchored another one than ours by hand."""
        context = self._context
        anchor_tracker = context.anchor_tracker
        if context.finished or plan.head.outer_step >= context.manifest.outer_steps:
            return True
        return (
            anchor_tracker.newest is not None
            and not anchor_tracker.anchors.is_delegated
            and not anchor_tracker.holds(context.head.id)
        )

    def _may_train(self, peer: PeerId) -> bool:
        known = self._context.directory.known.get(peer)
        if known is None or known.record is None:
            return True
        # An archive or observer is "joining" too while it catches up, but has never taken a step.
        only_follows = known.record.state == "joining" and not known.record.step_time
        return not only_follows and known.record.state not in ("serving", "observing")
