"""A simulated island that trains by cheap arithmetic under the virtual clock and records every sample that it uses."""

import asyncio
import json
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache

import numpy as np

from atoll.node.islands.trainer.supervisor import FREEZE_STEPS, FREEZE_TIMEOUT
from atoll.node.islands.trainer.watchdog import LIMIT_IN_STEPS, SLACK
from atoll.protocol.averaging.island import Island, Progress
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.diloco.overlap import left
from atoll.protocol.wire.messages import Span

NOISES, NOISE_VALUES = 257, 1 << 23
"""Different noises of a step; fewer of a large model, of so many values together."""
START = 5.0
"""Seconds that a trainer child takes to start again."""


@lru_cache(maxsize=4)
def _noises(parameters: int) -> np.ndarray:
    rows = max(min(NOISES, NOISE_VALUES // parameters), 3)
    return np.float32(0.002) * np.random.default_rng(parameters).standard_normal((rows, parameters), np.float32)


def noise(unit: int, parameters: int) -> np.ndarray:
    """What a step that begins with that sample unit adds to θ, float32[parameters]."""
    noises = _noises(parameters)
    row: np.ndarray = noises[(unit * 2654435761 >> 7) % len(noises)]
    return row


class SimulatedIsland(Island):
    """Trains one step every ``step_time`` virtual seconds while it has a lease and is not paused.

    A step pulls θ towards ``target`` and adds noise drawn from its sample units, so that every peer's Δ differs and
    the run has a loss (the distance to the target) that falls.
    """

    pull = 0.01
    """With 0 a step does not depend on θ."""

    def __init__(
        self,
        parameters: int,
        *,
        step_time: float = 0.1,
        batch: int = 4,
        tokens_per_unit: int = 10,
        target: np.ndarray | None = None,
        freeze_time: float = 0.0,
        overlap: bool = False,
        several: bool = False,
    ) -> None:
        self.local = np.zeros(parameters, np.float32)
        self.frozen = np.zeros(parameters, np.float32) if overlap else None
        self.several = several
        """Whether rounds of several fragments may be in flight at once."""
        self.target = np.ones(parameters, np.float32) if target is None else target
        self.step_time = step_time
        self.batch = batch
        self.share = float(batch)
        """The sample units in a step, on average. Each step takes a whole number."""
        self._owed = 0.0
        self.is_parked = self.is_retired = False
        """Whether its node has freed the device, and whether it then has nothing more to hand in."""
        self.tokens_per_unit = tokens_per_unit
        self.freeze_time = freeze_time
        self.pending: list[range] = []
        """Sample units whose progress is in θ and has not been committed."""
        self.used: list[range] = []
        """Every unit ever trained on by this incarnation."""
        self.brought: tuple[np.ndarray, tuple[range, ...]] = (self.local.copy(), ())
        """θ and the pending units at the last freeze or snapshot: what the next roster is given."""
        self.brought_count = 0
        """Units ever used until then."""
        self.brought_steps = 0
        """Inner steps since the last contribution then, by its own count."""
        self._ends: list[int] = []
        """Units ever used after each step."""
        self.paused = True
        self.closed = False
        self.in_flight = 0
        """Steps made between a snapshot and the end of its round."""
        self.fail_next = False
        """The next freeze, snapshot or move fails, as when a trainer child has died."""
        self.fail_always = False
        self.cut: list[range] = []
        """Units that steps had taken which a hang cut off."""
        self._hung = False
        """Whether its trainer child answers nothing, and makes no step, until it is ended for that."""
        self._silent: float | None = None
        """Since when it ought to have made a step and has not, if it hangs."""
        self._up = 0.0
        """When its present child is ready."""
        self._fed = 0.0
        """The same of the first one for which there is memory again."""
        self.revoked = 0
        """Units of leases that were taken back unused: their chain was left."""
        self.revokes: list[int] = []
        """Units ever used when leases were taken back, each time."""
        self.restored: list[range] = []
        """Leases that an earlier life of its process had not used, and had saved."""
        self._restored_pending: list[range] = []
        self._time: Callable[[], float] | None = None
        """The virtual clock."""
        self._spans: deque[Span] = deque()
        self._leased = 0
        self._units = 0
        self._ever = 0
        self._steps = 0
        self._since = 0.0
        self._begun = 0.0
        """Seconds of the step that a freeze found running: a trainer ends it first, and loses nothing."""
        self._until: int | None = None
        self._ahead: int | None = None
        """How many more steps that was when it was said."""
        self._still = 0.0
        """Since when it stands at its limit; 0 while it does not."""
        self._stood = 0.0
        """Seconds for which it has stood there and not told so."""
        self.idle = 0.0
        """Seconds for which it has stood still for rounds, paused or at its limit, in all."""
        self._froze_at = 0.0

    @property
    def count(self) -> int:
        """Units ever trained on."""
        return sum(map(len, self.used))

    def units(self, start: int, stop: int) -> tuple[range, ...]:
        """Of the units ever used, in order, those from number ``start`` to before ``stop``."""
        found, at = [], 0
        for span in self.used:
            first, last = max(start - at, 0), min(stop - at, len(span))
            if first < last:
                found.append(span[first:last])
            at += len(span)
        return tuple(found)

    def steps_in(self, start: int, stop: int) -> int:
        """Steps that ended with one of the units ever used from number ``start`` to before ``stop``."""
        return bisect_right(self._ends, stop) - bisect_right(self._ends, start)

    def _now(self) -> float:
        if self._time is None:
            self._time = asyncio.get_running_loop().time
        return self._time()

    @property
    def leased(self) -> int:
        """Sample units leased and unused."""
        return self._leased

    @property
    def held(self) -> list[range]:
        """The same, one by one."""
        return [range(span.start, span.start + span.count) for span in self._spans]

    def used_in(self, stretch: int) -> tuple[range, ...]:
        """Units that it used between two times that leases were taken back: before the first, stretch 0, and so on."""
        marks = [0, *self.revokes, self.count]
        return self.units(marks[stretch], marks[stretch + 1])

    @property
    def hangs(self) -> bool:
        """Whether its trainer child hangs, or is being started again."""
        self._advance()
        return self._hung or self._now() < self._up

    @property
    def lacks(self) -> str:
        if self.is_parked:
            return "the end of its pause" if self.is_retired else ""
        return "memory" if self._now() < self._fed else ""

    @property
    def is_paused(self) -> bool:
        return self.is_parked

    def park(self) -> None:
        """Stop training, as a node does that rests. Rounds can still average its steps."""
        self._advance()
        self.is_parked = True

    def unpark(self) -> None:
        self._advance()
        self.is_parked = self.is_retired = False

    @property
    def next_unit(self) -> int | None:
        """The first sample unit of the step in progress, or None without samples."""
        self._advance()
        return self._spans[0].start if self._spans else None

    def starve(self) -> None:
        """Its trainer child dies, and until :meth:`feed` there is no memory for another. Its parameters stay."""
        self._advance()
        self._up = self._fed = float("inf")

    def feed(self) -> None:
        """There is memory again."""
        self._up = self._fed = self._now() + START

    def hang(self) -> None:
        """Its trainer child answers nothing from now on. It is ended as a real one is: when it has made no step for
        long though it ought to (:mod:`atoll.node.islands.trainer.watchdog`), or does not answer an order. Its
        parameters stay."""
        self._advance()
        self._hung, self._silent = True, None
        if self._ought():
            first = self._spans[0]
            count = min(self.batch, first.count)
            self._spans[0] = Span(first.start + count, first.count - count)
            if count == first.count:
                self._spans.popleft()
            self._leased -= count
            self.cut.append(range(first.start, first.start + count))
        self._watch()

    def _ought(self) -> bool:
        return not self.paused and self._leased > 0 and (self._until is None or self._steps < self._until)

    def _watch(self) -> None:
        """What the watchdog of a trainer that hangs does until now."""
        if not self._ought():
            self._silent = None
            return
        now = self._now()
        if self._silent is None:
            self._silent = now
        if now >= self._silent + SLACK + LIMIT_IN_STEPS * self.step_time:
            self._ended(self._silent + SLACK + LIMIT_IN_STEPS * self.step_time)

    def _ended(self, at: float) -> None:
        """Its child was ended then, and another is being started."""
        self._hung, self._silent, self._up = False, None, at + START

    async def _answer(self) -> bool:
        """Wait for an answer of the child, as long as a real one is waited for; whether it came."""
        if self._hung:
            await asyncio.sleep(FREEZE_TIMEOUT + FREEZE_STEPS * self.step_time)
            if self._hung:
                self._ended(self._now())
        return self._now() >= self._up

    def _advance(self) -> None:
        """Do the steps that the clock and the lease allow."""
        if self._hung and not self.closed:
            self._watch()
        if self.paused or self.closed or self._hung:
            return
        now = self._now()
        self._since = now if self.is_parked else max(self._since, min(self._up, now))
        if now - self._since < self.step_time:
            return
        for _ in range(int((now - self._since) / self.step_time)):
            if self._until is not None and self._steps >= self._until:
                self._still = self._still or self._since
                break
            if not self._leased:
                self._since = now
                break
            self.in_flight += self._until is not None
            size, self._owed = divmod(self._owed + self.share, 1)
            self._train(self._take(int(size)))
            self._steps += 1
            self._ends.append(self._ever)
            self._since += self.step_time

    def _train(self, first: int) -> None:
        """Make the step that begins with that sample unit."""
        self.local += np.float32(self.pull) * (self.target - self.local)
        self.local += noise(first, len(self.local))

    def _take(self, count: int) -> int:
        """Use up to so many units; the first of them."""
        first = self._spans[0].start
        while self._spans and count:
            span = self._spans.popleft()
            take = min(span.count, count)
            count -= take
            for ledger in (self.pending, self.used):
                if ledger and ledger[-1].stop == span.start:
                    ledger[-1] = range(ledger[-1].start, span.start + take)
                else:
                    ledger.append(range(span.start, span.start + take))
            self._leased -= take
            self._units += take
            self._ever += take
            if take < span.count:
                self._spans.appendleft(Span(span.start + take, span.count - take))
        return first

    @property
    def standing(self) -> bool:
        """Whether it does not train because of a round: paused, or as far ahead of it as it may be."""
        self._advance()
        is_at_limit = self._until is not None and self._steps >= self._until
        return self.paused or is_at_limit

    def progress(self) -> Progress:
        self._advance()
        return Progress(self._steps, self._units * self.tokens_per_unit, self._units, self._leased, self.step_time)

    def set_batch(self, batch: float) -> None:
        """A step takes time in proportion to its units."""
        self._advance()
        self.step_time *= batch / self.share
        self.share, self.batch = batch, round(batch)

    def lease(self, spans: list[Span]) -> None:
        self._advance()
        if not self._spans:
            self._since = self._now()
        self._spans.extend(spans)
        self._leased = sum(span.count for span in self._spans)
        if self._hung:
            self._watch()

    def revoke(self) -> None:
        self.revoked += self._leased
        self.revokes.append(self.count)
        self._spans.clear()
        self._leased = 0

    def _fail(self) -> None:
        if self.fail_next or self.fail_always:
            self.fail_next, self.paused = False, True
            raise ResourceError("the trainer died")

    async def _dead(self) -> None:
        """An order to a child that hangs, or is not there."""
        self.paused = True
        await self._answer()
        raise ResourceError("the trainer hung, and is being started again")

    def _snapshot(self) -> Snapshot:
        self.brought, self.brought_count = (self.local.copy(), tuple(self.pending)), self.count
        self.brought_steps = self._steps
        history = tuple(Span(units.start, len(units)) for units in [*self._restored_pending, *self.used][-256:])
        return Snapshot(self._steps, self._units * self.tokens_per_unit, self._units, self._leased, history=history)

    def keep(self) -> str:
        assert self.paused
        pending = [[units.start, units.stop] for units in self.pending]
        spans = [[span.start, span.count] for span in self._spans]
        return json.dumps({"steps": self._steps, "pending": pending, "spans": spans})

    def restore(self, kept: str) -> None:
        told = json.loads(kept)
        self.pending = [range(start, stop) for start, stop in told["pending"]]
        self._restored_pending = list(self.pending)
        self._units = sum(map(len, self.pending))
        self._steps = told["steps"]
        self.restored = [range(start, start + count) for start, count in told["spans"]]
        self.lease([Span(start, count) for start, count in told["spans"]])

    async def freeze(self) -> Snapshot:
        self._advance()
        if self.hangs:
            await self._dead()
        self._fail()
        if not self.paused and self._leased and self._until is None:
            self._begun = self._now() - self._since
        self._froze_at = self._froze_at if self.paused else self._now()
        self.paused = True
        if self.freeze_time:
            await asyncio.sleep(self.freeze_time)
        return self._snapshot()

    async def snapshot(self, ahead: int, parts: Sequence[slice], until: int | None = None) -> Snapshot:
        assert self.frozen is not None
        assert not self.paused
        self._advance()
        if self.hangs:
            await self._dead()
        self._fail()
        if not self.several:
            self.frozen.fill(np.nan)  # of no use to anyone but the fragment
        for part in parts:
            self.frozen[part] = self.local[part]
        if self._until is None:
            self._stood = 0.0
        self._limit(self._steps + ahead if until is None else min(self._steps + ahead, until))
        return self._snapshot()

    def _limit(self, until: int | None) -> None:
        if self._still:
            stood = self._now() - self._still
            self._stood += stood
            self.idle += stood
            self._since = self._now()
        self._until, self._still = until, 0.0
        self._ahead = None if until is None else max(until - self._steps, 0)

    def _spend(self, spent: float, of: Snapshot | None) -> None:
        """The oldest go first."""
        drop = self._units - left(self._units, spent, of.units if of is not None else None)
        self._units -= drop
        while drop:
            oldest = self.pending[0]
            take = min(drop, len(oldest))
            drop -= take
            if take == len(oldest):
                del self.pending[0]
            else:
                self.pending[0] = oldest[take:]
        self._steps = left(self._steps, spent, of.steps if of is not None else None)

    async def move(
        self, runs: list[slice], *, spent: float, outer_step: int, of: Snapshot | None, until: int | None = None
    ) -> Snapshot:
        assert self.frozen is not None
        assert not self.paused
        self._advance()
        await self._answer()  # if none comes, the peer moves the parameters itself
        if self.fail_next or self.fail_always:
            self.local[:] = np.nan
        self._fail()
        for run in runs:
            self.local[run] += self.frozen[run]
        before = (self._steps, self._units * self.tokens_per_unit, self._units, self._leased)
        self._spend(spent, of)
        self._limit(until - (before[0] - self._steps) if until is not None else None)
        stood, self._stood = self._stood, 0.0
        return Snapshot(*before, stood)

    async def resume(
        self,
        *,
        reload: bool,
        spent: float,
        outer_step: int,
        of: Snapshot | None = None,
        ahead: int | None = None,
        until: int | None = None,
    ) -> None:
        assert self.paused or not (reload or spent)
        self._advance()
        before = self._steps
        self._spend(spent, of)
        limits = [self._steps + ahead] if ahead is not None else []
        limits += [until - (before - self._steps)] if until is not None else []
        self._limit(min(limits, default=None))
        if self.paused:
            self.idle += self._now() - self._froze_at if self._froze_at else 0.0
            self._froze_at = 0.0
            self._since = self._now() - (0.0 if reload else self._begun)
            self._begun = 0.0
        self.paused = False
        if self._hung:
            self._watch()

    async def close(self) -> None:
        self.closed = True
