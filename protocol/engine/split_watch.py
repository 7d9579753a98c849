"""Keeps the smaller side of a network split on its own chain while it sees the other side only through an archive.

A node that switched could not join the other side's rounds. It would fork again with its next commit and switch again,
and every switch costs a download, its leases and its uncommitted steps.
"""

from __future__ import annotations

from atoll.protocol.base import waits
from atoll.protocol.sync.fetcher import Plan
from atoll.protocol.wire.messages import Head, better
from atoll.protocol.wire.transport import PeerId

from .context import Context

ROUNDS = 3
"""A chain counts as stopped if it has not grown for this many of our own rounds plus :data:`.waits.STOPPED_CHAIN`."""
TIMEOUTS = waits.STOPPED_CHAIN.times  # The released name.


class SplitWatch:
    """Decides whether to postpone the switch to a better fork that no node within reach trains on."""

    def __init__(self, core: Context) -> None:
        self._context = core
        self._other: tuple[Head, float] | None = None
        """The head of the fork that we stay away from, and the time at which we first saw that head."""
        self._runner = ROUNDS

    def switched(self) -> None:
        """Record that this peer has left its chain."""
        self._other = None

    def postpones(self, plan: Plan, holders: list[PeerId]) -> bool:
        """Return whether to stay on our own chain for now, because both it and the plan's fork are growing apart.

        Args:
            plan: A verified sync plan.
            holders: The serving peers that claim a head on the plan's chain.
        """
        core, period = self._context, self._context.period.longer()
        if core.island is None or period is None or not self._is_heavier_fork(plan) or self._is_decided(plan):
            return False
        if any(better(plan.offered[peer], core.head) and self._may_train(peer) for peer in holders):
            return False
        if plan.head.weight == core.head.weight:
            return True  # That chain has only granted more leases, and switching would drop our steps for nothing.
        now, known = core.transport.now(), self._other
        patience = self._runner * period + waits.STOPPED_CHAIN(core.silence)
        if core.elapsed() > patience:
            return False
        if known is None or known[0] != plan.head:
            self._other = plan.head, now
        elif now - known[1] > patience:
            self._runner *= 2  # The other side may only have longer rounds.
            return False
        if known is None:
            core.events(
                "warning",
                message=f"the run has split: a better chain is at round {plan.head.round}, but none of its nodes is "
                "within reach. This node stays on its own chain, whose work is lost when the two sides meet; check "
                "the network between them",
            )
        return True

    def _is_heavier_fork(self, plan: Plan) -> bool:
        own, chain = self._context.head, (plan.base, *plan.path)
        # The verified part of a long fork may no longer reach down to our height.
        is_compared = self._other is not None or any(head.height <= own.height for head in chain)
        return is_compared and own not in chain and better(plan.head, own)

    def _is_decided(self, plan: Plan) -> bool:
        """Return whether one of the chains has ended, or the organiser has anchored another one than ours by hand."""
        core, guide = self._context, self._context.guide
        if core.finished or plan.head.outer_step >= core.manifest.outer_steps:
            return True
        return guide.newest is not None and not guide.anchors.is_delegated and not guide.holds(core.head.id)

    def _may_train(self, peer: PeerId) -> bool:
        known = self._context.directory.known.get(peer)
        return known is None or known.record is None or known.record.state not in ("serving", "observing")
