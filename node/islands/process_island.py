"""The parent's side of the trainer: an :class:`Island` whose compute is a child process that owns the device.

The child may die (out of memory, a driver fault, the kernel's killer) without taking the peer down: it is started
again, with a smaller micro-batch when memory was the reason, and goes on from what ``local`` holds. Where there was
memory once and is none now, another program has it: that is waited for. One that hangs is ended first: when it does not
answer an order in time, or makes no step though it ought to (:mod:`.watchdog`). The parent never imports torch.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.node.data.cache import FOLDER
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, DataConfig, InnerConfig
from atoll.node.training.microbatch import FIRST_TRY
from atoll.protocol.averaging.island import Island, Progress, Run, Snapshot
from atoll.protocol.base.errors import AtollError, ResourceError
from atoll.protocol.diloco.overlap import move
from atoll.protocol.wire.messages import Span

from .channel import (
    Coding,
    Encoded,
    Freeze,
    Frozen,
    Move,
    Moved,
    Piece,
    Ready,
    Resume,
    Setup,
)
from .device_encoder import TrainerEncoder, encoded_bytes
from .lease_gate import Feed
from .leases import Leases, Orders, Spending, Tally
from .shared_memory import Counters, SharedMemory
from .supervisor import Hooks, Log, Supervisor


class TrainerProcess(Island):
    """One trainer child. Make it with :meth:`start`; end it with :meth:`close`.

    When the child dies, ``local`` holds the last state that is known (on a CPU the parameters as its last step left
    them, half an update included if it was killed in the middle of one; on CUDA those of the last freeze or resume) and
    the counters tell of that state; sample units that the child had taken are never handed out again. Where it encodes
    on its device (``encoder``) ``local`` holds the global parameters, and the counters are 0 then. If nobody asked for
    a freeze in between, the next child just trains on. If :meth:`freeze` raised :class:`ResourceError`, the
    island stays frozen until :meth:`resume`: the caller may write ``local`` first (``reload=True``), or freeze again
    to take what is there.
    """

    def __init__(
        self,
        model: AnyModelConfig,
        data: DataConfig,
        inner: InnerConfig,
        inner_steps: int,
        rounds: int,
        *,
        device: str = "auto",
        threads: int | None = None,
        micro_batch: int | None = None,
        overlap: bool = False,
        fragments: int = 1,
        coding: Coding | None = None,
        several: bool = False,
        folder: Path | None = None,
        log: Log | None = None,
        feed: Feed | None = None,
    ) -> None:
        """Allocates the shared memory; :meth:`start` makes the child as well."""
        self.device = device
        """As asked for; once the child is ready, the device it uses (``cpu``, ``cuda:0``)."""
        self.threads = 0
        """Threads that the child computes with on a CPU, once it is ready."""
        self.folder = folder
        self.encoder: TrainerEncoder | None = None
        spec = spec_of(model)
        encoded = encoded_bytes(spec.parameters, fragments, coding) if coding is not None else 0
        self._memory = SharedMemory.create(spec.parameters, frozen=overlap, encoded=encoded)
        self.local = self._memory.array
        self.frozen = self._memory.frozen
        setup = Setup(
            fd=self._memory.fd,
            parameters=spec.parameters,
            frozen=overlap,
            model=model.to_table(),
            data=data.to_table(),
            inner=inner.to_table(),
            inner_steps=inner_steps,
            rounds=rounds,
            fragments=fragments,
            device=device,
            threads=threads,
            micro_batch=micro_batch,
            patience=FIRST_TRY,
            coding=coding,
            encoded=encoded,
            cache=str(folder / FOLDER) if folder is not None else None,
            is_fed=feed is not None,
        )
        self._batch = inner.batch
        self._several = several
        self._orders = Orders()
        self._tally = Tally(self._memory)
        self._leases = Leases(
            self._memory,
            inner.batch,
            feed,
            lambda message: self._supervisor.send(message),
            lambda: self._supervisor.is_connected,
        )
        self._supervisor: Supervisor = Supervisor(
            setup,
            self._memory,
            self._leases,
            self._tally,
            self._orders,
            Hooks(self._on_starting, self._on_ready, self._on_reply, self._on_exit, self._on_loss),
            batch=inner.batch,
            total_parameters=spec.total_parameters,
            is_pretrained="weights" in model.pins(),
            log=log if log is not None else lambda event, fields: None,
        )

    @classmethod
    async def start(
        cls,
        model: AnyModelConfig,
        data: DataConfig,
        inner: InnerConfig,
        inner_steps: int,
        rounds: int,
        device: str = "auto",
        threads: int | None = None,
        micro_batch: int | None = None,
        overlap: bool = False,
        fragments: int = 1,
        coding: Coding | None = None,
        several: bool = False,
        folder: Path | None = None,
        log: Log | None = None,
        feed: Feed | None = None,
    ) -> TrainerProcess:
        """Start a child and wait until it is ready (2 to 10 s: it imports torch).

        inner_steps: H; rounds: of each fragment in the whole run (schedules). threads: of torch on a CPU, chosen by the
        model's size when ``None``. overlap: whether there will be snapshots (four more bytes a parameter). coding: how
        to encode on the device; None: on the host. several: whether rounds of several fragments may be in flight at
        once. folder: for a nameless file in which lies what is fetched from the device to be saved; None: the system's
        for temporary files. log: called with an event's name and fields (``warning``, ``trainer``, ``ended``).
        feed: prepares sharded data in the background; without it, the child reads the data itself.

        Raises :class:`DataError` when the data are missing or differ from the pin, :class:`ResourceError` when the
        device is absent or there is no memory.
        """
        self = cls(
            model,
            data,
            inner,
            inner_steps,
            rounds,
            device=device,
            threads=threads,
            micro_batch=micro_batch,
            overlap=overlap,
            fragments=fragments,
            coding=coding,
            several=several,
            folder=folder,
            log=log,
            feed=feed,
        )
        try:
            await self._supervisor.start()
        except BaseException:
            await self.close()
            raise
        return self

    @property
    def pid(self) -> int | None:
        """Process id of the child, ``None`` while there is none."""
        return self._supervisor.pid

    @property
    def restarts(self) -> int:
        """The number of times that the child has been restarted."""
        return self._supervisor.restarts

    @property
    def failed(self) -> AtollError | None:
        """Why the island cannot train at the moment (or, after too many restarts, ever); ``None`` while it can."""
        return self._supervisor.failure

    @property
    def lacks(self) -> str:
        if self._leases.is_starved:
            return "data"
        return "memory" if self._supervisor.lacks_memory else ""

    async def watch(self) -> None:
        """Returns never; raises once no child will be started any more, with the reason.

        :class:`ResourceError` after too many restarts in a row; what the child found, if starting it again cannot help
        (:class:`DataError` when the text is gone).
        """
        raise await self._supervisor.given_up()

    def progress(self) -> Progress:
        counters = self._tally.read()
        step_time = 0.0 if self.lacks else counters.step_time
        rate = self._batch * self._supervisor.setup.model["context"] / step_time if step_time else 0.0
        now = time.monotonic()
        trained = counters.stepping + counters.ran + (now - counters.begun if counters.begun else 0.0)
        held = counters.held + (now - counters.held_since if counters.held_since else 0.0)
        since = self._supervisor.ready_since
        return Progress(
            steps=counters.steps,
            tokens=counters.tokens,
            units=counters.units,
            leased=self._leases.remaining() // self._batch * self._batch,
            step_time=step_time,
            loss=counters.loss if counters.loss == counters.loss else None,
            fields={
                "tokens_per_s": rate,
                "rate": counters.rate,
                "micro_batch": counters.micro_batch,
                "skipped": counters.skipped,
                "restarts": self.restarts,
                "trained": trained,
                "held": held,
                "waited": max(now - since - trained - held, 0.0) if since else 0.0,
            },
        )

    def lease(self, spans: list[Span]) -> None:
        self._leases.add([(span.start, span.count) for span in spans if span.count])

    def revoke(self) -> None:
        self._leases.revoke()

    def keep(self) -> str:
        counters = self._tally.read()
        # What a freeze has interrupted is not to be found in θ: the next life begins with its samples.
        spans = self._leases.undrawn(self._batch if counters.ran else 0)
        return msgspec.json.encode(_Kept(counters.steps, counters.tokens, counters.units, spans)).decode()

    def restore(self, kept: str) -> None:
        if self._orders.count or self._leases.granted:
            raise ValueError("a trainer that has been given orders already")
        try:
            told = msgspec.json.decode(kept, type=_Kept)
        except msgspec.MsgspecError as error:
            raise ValueError(f"what was kept of the trainer is unreadable: {error}") from None
        # The child writes no counters before its first order, and reads them at each.
        counters = self._memory.read()
        counters.steps, counters.tokens, counters.units = told.steps, told.tokens, told.units
        self._memory.write(counters)
        self._tally.base = counters
        self.lease([Span(start, count) for start, count in told.spans])

    async def freeze(self) -> Snapshot:
        self._orders.is_training = False
        self._orders.limit(None, 0)
        answer = await self._supervisor.ask(Freeze(self._orders.next_number()))
        assert isinstance(answer, Frozen)
        self._orders.last_freeze = (answer.number, self.life)
        self._tally.base = self._tally.read()
        return self._snapshot(answer, 0.0)

    async def snapshot(self, ahead: int, parts: Sequence[slice], until: int | None = None) -> Snapshot:
        if self.frozen is None:
            raise ValueError("this trainer was started without room for snapshots")
        apart = self.encoder is not None
        self._orders.is_training = False
        self._orders.limit(None, 0)
        # What lies in a device's memory is copied whole, for ``local`` to be what the counters tell of: by way of
        # ``frozen``, beside training, unless parts of that are of other rounds in flight.
        store = self._several and not self._shares and not apart
        only = [(part.start, part.stop) for part in parts] if self._shares or apart or store else None
        answer = await self._supervisor.ask(Freeze(self._orders.next_number(), ahead, only, until, store))
        assert isinstance(answer, Frozen)
        self._orders.last_freeze = (answer.number, self.life)
        self._orders.is_training = True
        self._orders.limit(answer.steps + ahead if until is None else min(answer.steps + ahead, until), answer.steps)
        if not self._shares and not apart:
            counters = self._tally.read()
            counters.steps, counters.tokens, counters.units = answer.steps, answer.tokens, answer.units
            self._tally.base = counters
            if not store:
                async with self._supervisor.write_lock:
                    await asyncio.to_thread(self.local.__setitem__, slice(None), self.frozen)
        return self._snapshot(answer, answer.stopped)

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
        self._orders.outer_step = outer_step
        self._supervisor.wanted.set()
        before = self._tally.read().steps
        order = self._tally.spend(self._orders.next_number(), spent, of)
        if self._orders.is_training:
            # only a limit is lifted, or changed
            assert not reload
            assert not spent
            self._orders.limit(until, before)
        else:
            if not self._supervisor.is_unsettled or self._shares:
                self._tally.base = self._tally.read()  # else these may be of steps that are lost with the child
            self._orders.is_training = True
            limits = [self._tally.base.steps + ahead] if ahead is not None else []
            limits += [until - (before - self._tally.base.steps)] if until is not None else []
            self._orders.limit(min(limits, default=None), self._tally.base.steps)
        self._supervisor.send(Resume(order.number, reload, outer_step, self._orders.until, order.share, order.of))

    async def move(
        self, runs: list[Run], *, spent: float, outer_step: int, of: Snapshot | None, until: int | None = None
    ) -> Snapshot:
        self._orders.outer_step = outer_step
        self._orders.limit(None, 0)
        number = self._orders.next_number()
        spending = Spending.of_snapshot(number, spent, of)
        order = Move(number, [(run.start, run.stop, run.keep) for run in runs], spent, spending.of, outer_step, until)
        try:
            answer = await self._supervisor.ask(order)
        except ResourceError as error:
            # it may have begun all the same, and been ended for being slow
            if not await self._supervisor.has_exited() or self._memory.read().moved == number:
                self._orders.is_training = False
                raise ResourceError(f"the trainer ended while its parameters were being moved: {error}") from None
            await self._move_here(runs)
            # What the device had learnt since died with it, whether that has been written down yet or not.
            counters = self._tally.read() if self._shares else self._tally.base
            moved = Snapshot(counters.steps, counters.tokens, counters.units, self._leases.remaining())
            # The child that died has not followed it, and no next one will be asked to: its first counters have it off.
            self._tally.spend(number, spent, of)
            self._orders.limit(until, counters.steps)
            self._orders.until = spending.lowered(until, counters.steps)
            return moved
        assert isinstance(answer, Moved)
        self._orders.limit(until, answer.steps)
        self._orders.until = spending.lowered(until, answer.steps)
        if not self._shares:
            self._tally.base.spend(number, spent, spending.of)
            await self._move_here(runs)
        return Snapshot(answer.steps, answer.tokens, answer.units, self._leases.remaining(), answer.stopped)

    def rest(self) -> None:
        """End the child, and with it what it takes of the device, until it is wanted again: for a run that is over.
        Whoever asks it something before it is back is told as after a death."""
        self._supervisor.rest()

    async def close(self) -> None:
        """End the child (it holds nothing worth saving) and free the memory. Idempotent."""
        await self._supervisor.close()
        self._memory.close()

    @property
    def _shares(self) -> bool:
        """Whether the child trains in the very memory that ``local`` is, so that this side must leave it alone."""
        return self.device.startswith("cpu") and self.encoder is None

    def _snapshot(self, answer: Frozen, stopped: float) -> Snapshot:
        drawn = answer.drawn if answer.epoch == self._leases.epoch else 0
        return Snapshot(answer.steps, answer.tokens, answer.units, self._leases.granted - drawn, stopped)

    async def _move_here(self, runs: list[Run]) -> None:
        """Change ``local`` as the child changes its own, which is elsewhere or not there."""
        shift = self.frozen
        assert shift is not None

        def work() -> None:
            for run in runs:
                move(self.local[run.start : run.stop], run.keep, shift[run.start : run.stop])

        async with self._supervisor.write_lock:
            await asyncio.to_thread(work)

    async def _on_starting(self, ready: Ready) -> None:
        if self.encoder is not None and not ready.encodes:
            await asyncio.to_thread(self.encoder.end)

    def _on_ready(self, ready: Ready) -> None:
        self.device, self.threads = ready.device, ready.threads
        if ready.encodes and self.encoder is None:
            self.encoder = TrainerEncoder(self)
        elif not ready.encodes:
            self.encoder = None

    def _on_reply(self, message: Encoded | Piece) -> None:
        if self.encoder is not None:
            self.encoder.answered(message)

    def _on_exit(self, failure: ResourceError) -> None:
        if self.encoder is not None:
            self.encoder.died(failure)

    def _on_loss(self, counters: Counters) -> None:
        if self.encoder is not None:
            # and with it all that the device had learnt since the last commit
            counters.steps = counters.tokens = counters.units = 0
            self._tally.discard()
            # It was not to outrun a round in flight by more than so much; or, with 0, to make no more of what it had
            # to hand over, of which nothing is left.
            self._orders.until = self._orders.ahead or None
            self.life += 1
        elif not self._shares:
            # what the device had learnt since the last freeze or resume died with it
            counters.steps, counters.tokens, counters.units = (
                self._tally.base.steps,
                self._tally.base.tokens,
                self._tally.base.units,
            )
            counters.spent = self._tally.base.spent


_Natural = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]


class _Kept(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What :meth:`TrainerProcess.keep` tells."""

    steps: _Natural
    tokens: _Natural
    units: _Natural
    spans: list[tuple[_Natural, _Natural]]
    """Sample units ``[start, count]`` that are leased and not used."""
