"""The parent's bookkeeping for the trainer child: leased sample units, step counters and the current orders.

This state outlives each child, so that a restarted child can be told where to continue.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.diloco.overlap import left
from atoll.protocol.wire.messages import Span

from ..shared_memory import Counters, SharedMemory
from .channel import Grant, Resize, Revoke, ToChild
from .lease_gate import Feed, LeaseGate, Spans
from .unit_history import UnitHistory


class Leases:
    """Tracks the leased sample units and grants them to the child.

    Leases come in generations. A revocation or the death of the child starts a new one, and the child counts the
    units that it draws from zero in each.

    Args:
        memory: The shared memory, in which the child counts the units that it has drawn.
        batch: The number of units in a step.
        feed: Prepares sharded data in the background. With a feed, units are granted only once they can be read.
        send: Sends a message to the child, if there is one.
        is_connected: Returns whether a child is accepting messages.
    """

    def __init__(
        self,
        memory: SharedMemory,
        batch: int,
        feed: Feed | None,
        send: Callable[[ToChild], None],
        is_connected: Callable[[], bool],
    ) -> None:
        self._memory, self._send, self._is_connected = memory, send, is_connected
        self.use(batch, feed)
        self.epoch = 0
        """The number of the current generation."""
        self.granted = 0
        """The number of units leased in this generation."""
        self._spans: Spans = []
        """The spans of this generation that the child may still need."""
        self._passed = 0
        """The number of units of this generation that were drawn and then removed from ``_spans``."""
        self._history = UnitHistory()

    def use(self, batch: int, feed: Feed | None) -> None:
        """Set the batch and the feed. Nothing may be leased."""
        self.batch = batch
        """The most units in a step."""
        self.share = float(batch)
        """The mean number of units in a step."""
        self._is_resized = False
        self._gate = LeaseGate(feed, batch) if feed is not None else None
        if feed is not None:
            feed.on_ready = self.release

    def resize(self, share: float) -> None:
        """Change the mean number of units in a step."""
        self.batch = math.ceil(share)
        self.share = share
        self._is_resized = True
        self._send(Resize(share))
        if self._gate is not None:
            self._gate.batch = self.batch
            self.release()

    @property
    def last_batch(self) -> int:
        """The units of the step that was begun last."""
        return self._memory.read().batch or self.batch

    @property
    def is_starved(self) -> bool:
        """Whether the child has waited too long for the data of its lease."""
        return self._gate is not None and self._gate.is_starved

    def add(self, new: Spans) -> None:
        """Append spans to the lease."""
        if not new:
            return
        if self._gate is not None:
            new = self._gate.feed.assign(new)
        # The last batch stays, because it is saved as unused if its step is interrupted.
        drawn = self._drawn() - self.last_batch
        while self._spans and self._passed + self._spans[0][1] <= drawn:
            self._passed += self._spans.pop(0)[1]
        self._spans += new
        self._history.trim(self._memory.read().finished)
        self._history.add(new)
        self.granted += sum(count for _, count in new)
        self._grant(new)

    def grant_all(self) -> None:
        """Grant the whole lease to a new child."""
        if self._is_resized:
            self._send(Resize(self.share))
        if self._spans:
            self._grant(self._spans)

    def _grant(self, spans: Spans) -> None:
        if self._gate is None:
            self._send(Grant(spans))
        self.release()

    def release(self) -> None:
        """Grant the child the leased units whose data has become readable."""
        if self._gate is not None and self._is_connected():
            drawn = self._drawn()
            spans = self.undrawn(self.last_batch)
            if ready := self._gate.release(spans, self.granted - sum(count for _, count in spans), drawn):
                self._send(Grant(ready))

    def revoke(self) -> None:
        """Drop all leased units."""
        self._settle_history()
        self._history.revoke()
        self._begin_generation([])
        self._send(Revoke(self.epoch))

    def restart(self, finished: int | None = None) -> None:
        """Start a new generation with the units that a dead child did not draw.

        ``finished`` is the counter of that name for the weights that have survived the child, if it has lost steps.
        """
        undrawn = self.undrawn()
        self._settle_history()
        self._history.cut(self._memory.read().finished if finished is None else finished)
        self._history.add(undrawn)
        self._begin_generation(undrawn)

    def history(self, finished: int) -> tuple[Span, ...]:
        """Return the units of the newest steps at the time when the counter ``finished`` had this value."""
        self._settle_history()
        return self._history.before(finished)

    def replace_history(self, spans: Spans) -> None:
        """Set the units of the finished steps. The child must not be training."""
        self._history.reset(spans, self._memory.read().finished)
        self._history.add(self.undrawn())

    def _settle_history(self) -> None:
        counters = self._memory.read()
        if counters.epoch == self.epoch:
            self._history.settle(counters.finished_before)

    def remaining(self) -> int:
        """Return the number of leased units that have not been drawn."""
        return self.granted - self._drawn()

    def usable(self) -> int:
        """Return the number of remaining units whose data the child can read now."""
        return self.remaining() if self._gate is None else self._gate.released - self._drawn()

    def _drawn(self) -> int:
        """Return the number of units drawn in this generation, which is 0 until the child has learned of it."""
        counters = self._memory.read()
        return counters.drawn if counters.epoch == self.epoch else 0

    def undrawn(self, back: int = 0) -> Spans:
        """Return the remaining units in order, preceded by the last ``back`` units that were drawn."""
        drawn = max(self._drawn() - back - self._passed, 0)
        spans: Spans = []
        for start, count in self._spans:
            skip = min(drawn, count)
            drawn -= skip
            if skip < count:
                spans.append((start + skip, count - skip))
        return spans

    def _begin_generation(self, spans: Spans) -> None:
        self.epoch += 1
        if self._gate is not None:
            self._gate.reset()
        self._spans, self._passed, self.granted = spans, 0, sum(count for _, count in spans)


class Spending(NamedTuple):
    """An order to deduct committed work from the counters (see
    :meth:`atoll.node.islands.shared_memory.Counters.spend`)."""

    number: int
    share: float
    of: tuple[int, int, int] | None

    @classmethod
    def of_snapshot(cls, number: int, share: float, of: Snapshot | None) -> Spending:
        return cls(number, share, (of.steps, of.tokens, of.units) if of is not None else None)

    def lowered(self, until: int | None, steps: int) -> int | None:
        """Return the step limit ``until`` as it stands after this deduction from a counter of ``steps``."""
        if until is None:
            return None
        return until - steps + left(steps, self.share, self.of[0] if self.of is not None else None)


class Tally:
    """The parent's view of the shared counters, including deductions that the child has not applied yet."""

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory
        self._pending: list[Spending] = []
        self.is_owned = True
        """Whether the parent may write the counters, because no child does."""
        self.base = memory.read()
        """The counters that match the weights in the shared memory at the last freeze or resume."""

    def read(self) -> Counters:
        """Return the counters with all pending deductions applied."""
        counters = self._memory.read()
        self._pending = [spending for spending in self._pending if spending.number > counters.spent]
        for spending in self._pending:
            counters.spend(spending.number, spending.share, spending.of)
        return counters

    def spend(self, number: int, share: float, of: Snapshot | None) -> Spending:
        """Record the deduction of order ``number``. It is applied at once if there is no child to apply it."""
        spending = Spending.of_snapshot(number, share, of)
        self._pending.append(spending)
        if self.is_owned:
            self.settle()
        return spending

    def discard(self) -> None:
        """Forget the pending deductions, because the work that they refer to is lost."""
        self._pending = []

    def settle(self) -> None:
        """Write the pending deductions into the shared counters. No child may be writing them."""
        self._memory.write(self.read())
        self.base = self._memory.read()
        self._pending = []


@dataclass
class Orders:
    """What the child has been told to do."""

    count: int = 0
    """The number of orders so far, which is also the number of the last one."""
    is_training: bool = False
    """Whether the child should train: it was resumed and has not been frozen since."""
    outer_step: int = 0
    until: int | None = None
    """The step count at which the child pauses while a round is in flight or the run is finishing."""
    ahead: int | None = None
    """The number of steps that remained to ``until`` when it was set."""
    last_freeze: tuple[int, int] = (0, 0)
    """The number of the last freeze or snapshot, and the island's ``life`` at that time."""

    def next_number(self) -> int:
        """Return the number for a new order."""
        self.count += 1
        return self.count

    def limit(self, until: int | None, steps: int) -> None:
        """Record that the child, whose counter stands at ``steps``, pauses at ``until``."""
        self.until = until
        self.ahead = None if until is None else max(until - steps, 0)
