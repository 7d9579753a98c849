"""The parent's side of encoding on the trainer's device, and whether a run allows for it."""

from __future__ import annotations

import asyncio
import tempfile
import weakref
from collections.abc import Callable, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Literal, Protocol

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging import device_encoder as protocol
from atoll.protocol.averaging.island import Snapshot
from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.disk import disk_error
from atoll.protocol.base.errors import ConfigError, ResourceError
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.manifest import Manifest

from .channel import Coding, Commit, Encode, Encoded, Hold, Moved, Piece, Place, Read
from .leases import Leases, Orders, Tally
from .shared_memory import SharedMemory
from .supervisor import Supervisor
from .watchdog import answer_within

Floats = NDArray[np.float32]
SUPPORTED = ("int8", "int4", "sparse", "float16", "float32")
"""As :data:`.codecs_torch.SUPPORTED`, known without importing torch."""
ENCODE_TIMEOUT = 30.0
"""Seconds for encoding a fragment beside training, and those of ``SLOWEST``; a child that takes longer hangs, and is
ended."""
SLOWEST = 5e6
"""Parameters a second that any device encodes, or takes over with a commit: a core or two that others use as well."""
MAX_FAILURES = 2
"""Failures to encode in a row, for other reasons than memory, after which the host does it."""
READ_TIMEOUT = 10.0
"""Seconds for one window full of what goes to the disk."""


def coding_of(manifest: Manifest, encode: str, device: str) -> tuple[Coding | None, str]:
    """How a node encodes on its device, None for the host; and what to say about it, if anything.

    encode: auto, host or device (:class:`atoll.node.runtime.options.NodeOptions`). Raises :class:`ConfigError` where
    ``device`` is asked for and the run does not allow for it.
    """
    if encode == "host" or (encode == "auto" and device == "cpu"):
        return None, ""
    codec, rules = manifest.codec, manifest.round
    why = ""
    if codec.name not in SUPPORTED:
        why = f"the codec {codec.name} is only encoded on the host ({', '.join(SUPPORTED)} are on both)"
    elif rules.overlap and rules.merge in ("eager", "delay"):
        why = f'with round.merge = "{rules.merge}" training goes on from a point that only the host knows'
    elif rules.fragments > 1 and rules.overlap * rules.fragments > rules.inner_steps:
        why = "several rounds may be in flight at once, and a device keeps what one of them froze"
    if why and encode == "device":
        raise ConfigError(f"--encode device: {why}; use --encode auto or host")
    if why:
        return None, why
    lossy = not get_codec(codec.name).lossless and codec.error_feedback > 0
    layers = [list(layer) for layer in manifest.state.layers]
    decay = codec.error_feedback if lossy else None
    return Coding(encode == "device", codec.name, decay, manifest.state.chunk, layers, rules.packing), ""


def encoded_bytes(parameters: int, fragments: int, coding: Coding) -> int:
    """Bytes of the largest fragment's encoded contribution."""
    layout, codec = layout_of(parameters, fragments, coding), get_codec(coding.codec)
    parts = map(layout.fragment, range(layout.fragments))
    return max(sum(codec.encoded_size(part.size(i)) for i in range(part.count)) for part in parts)


def layout_of(parameters: int, fragments: int, coding: Coding) -> ChunkLayout:
    """How the parameters are cut."""
    return make_layout(parameters, coding.chunk, coding.layers, fragments, coding.packing)


class _Trainer(Protocol):
    """The parts of a :class:`.process_island.TrainerProcess` that its encoder shares."""

    life: int
    local: Floats
    folder: Path | None
    _memory: SharedMemory
    _supervisor: Supervisor
    _leases: Leases
    _tally: Tally
    _orders: Orders


class TrainerEncoder(protocol.Encoder):
    """Encoding by a :class:`.process_island.TrainerProcess`, as long as its children do it."""

    def __init__(self, trainer: _Trainer) -> None:
        self._trainer = trainer
        setup = trainer._supervisor.setup
        assert setup.coding is not None
        self._codec = get_codec(setup.coding.codec)
        self._layout = layout_of(setup.parameters, setup.fragments, setup.coding)
        self._waiting: dict[int, asyncio.Future[Encoded | Piece]] = {}
        self._window = asyncio.Lock()
        """Held while something is fetched through the window."""
        self._failures = 0
        """Of encoding, in a row."""
        self._last: Callable[[], protocol.Encoded | None] = lambda: None
        """What was encoded last, as long as somebody has it."""

    async def begin(self, params: Floats, *, commit_id: bytes, residual: Floats | None, theta: Floats | None) -> None:
        await self._place("params", params, commit_id)
        try:
            if residual is not None:
                await self._place("residual", residual, commit_id)
            if theta is not None:
                await self._place("theta", theta, commit_id)
        finally:
            # What the next child would begin with.
            await self._write(params, [slice(0, len(params))])

    async def encode(self, fragment: int, share: float = 1.0) -> protocol.Encoded | None:
        trainer = self._trainer
        freeze, life = trainer._orders.last_freeze
        if life != trainer.life:
            raise ResourceError("the trainer has died since it was frozen")
        limit = ENCODE_TIMEOUT + self._layout.fragment(fragment).parameters / SLOWEST
        answer = await self._serve(Encode(trainer._orders.next_number(), freeze, fragment, share), limit)
        assert isinstance(answer, Encoded)
        if answer.failed:
            error = ResourceError(f"the trainer could not encode on its device: {answer.failed}")
            self._failures += 1
            if answer.crowded or self._failures >= MAX_FAILURES:
                # Else the peer would have nothing to bring, round after round.
                trainer._supervisor.needs_host_encoding = True
                await trainer._supervisor.stop_child(error)
            raise error
        self._failures = 0
        if not answer.sound:
            return None
        part, memory = self._layout.fragment(fragment), trainer._memory.encoded
        ends = list(accumulate((self._codec.encoded_size(part.size(i)) for i in range(part.count)), initial=0))

        def payload(index: int, out: bytearray | None = None, /) -> BytesLike:
            # A copy: what a stream still holds must not change when the next round is encoded.
            encoded = memory[ends[index] : ends[index + 1]]
            if out is None:
                return encoded.tobytes()
            copy = memoryview(out)[: len(encoded)]
            copy[:] = encoded.data
            return copy

        made = protocol.Encoded(fragment, payload, answer.moved, freeze, life)
        self._last = weakref.ref(made)
        return made

    def hold(self, wanted: Sequence[protocol.Encoded]) -> None:
        life = self._trainer.life
        self._trainer._supervisor.send(Hold([one.freeze for one in wanted if one.life == life]))

    async def commit(
        self, outcome: protocol.Outcome, params: Floats, *, spent: float, of: Snapshot | None, outer_step: int,
        ahead: int | None,
    ) -> tuple[Snapshot, bool]:  # fmt: skip
        trainer, source = self._trainer, outcome.source
        # Before anything else: whoever begins a new life from here on begins it there.
        await self._write(params, self._layout.fragment(outcome.fragment).stretches())
        trainer._orders.outer_step = outer_step
        order = trainer._tally.spend(trainer._orders.next_number(), spent, of)
        until = trainer._tally.read().steps + ahead if ahead is not None else None
        trainer._orders.limit(until, trainer._tally.read().steps)
        trainer._orders.is_training = True
        message = Commit(
            order.number, outcome.fragment, list(outcome.mine), list(outcome.others),
            source.freeze if source is not None else None, outcome.lost, outcome.dropped, outcome.rule.merge.value,
            outcome.rule.alpha, outcome.commit_id.hex(), spent, order.of, outer_step, until,
        )  # fmt: skip
        try:
            answer = await trainer._supervisor.ask(
                message, self._layout.fragment(outcome.fragment).parameters / SLOWEST
            )
        except ResourceError:
            trainer._orders.is_training = False
            raise
        assert isinstance(answer, Moved)
        if not answer.known:
            trainer._orders.limit(None, 0)
        moved = Snapshot(answer.steps, answer.tokens, answer.units, trainer._leases.remaining(), answer.stopped)
        return moved, answer.known

    async def residual(self, commit_id: bytes) -> Floats | None:
        coding = self._trainer._supervisor.setup.coding
        if coding is None or coding.decay is None:
            return None
        folder = self._trainer.folder
        try:
            # In memory it would take, at each checkpoint, what encoding on the device saves.
            with tempfile.TemporaryFile(dir=folder) as file:
                if not await self._read("residual", commit_id.hex(), lambda start, piece: file.write(piece.data)):
                    return None
                file.flush()
                return np.memmap(file, np.float32, "r")
        except OSError as error:
            raise disk_error(folder or Path(tempfile.gettempdir()), error) from None

    async def theta(self) -> Floats:
        values = np.empty(self._trainer._supervisor.setup.parameters, np.float32)

        def take(start: int, piece: Floats) -> None:
            values[start : start + len(piece)] = piece

        await self._read("theta", None, take)  # into memory: training stands still for it
        if self._trainer._orders.last_freeze[1] != self._trainer.life:
            # The next child has θ only once it is told to go on.
            raise ResourceError("the trainer has died since it was frozen")
        return values

    def end(self) -> None:
        """The host encodes from now on: free the memory for encoded bytes, once no round sends them any more."""
        free, last = self._trainer._memory.release, self._last()
        if last is None:
            free()
        else:
            weakref.finalize(last, free).atexit = False

    # --- messages -------------------------------------------------------------------------------------------------

    def answered(self, message: Encoded | Piece) -> None:
        """The child has answered."""
        waiting = self._waiting.get(message.number)
        if waiting is not None and not waiting.done():
            waiting.set_result(message)

    def died(self, failure: ResourceError) -> None:
        """The child has ended: nothing will be answered any more."""
        for waiting in self._waiting.values():
            if not waiting.done():
                waiting.set_exception(failure)

    async def _serve(self, order: Encode | Read, limit: float) -> Encoded | Piece:
        """Send, and wait for the answer. Raises :class:`ResourceError` when there is no child, it dies, or it does not
        answer in time; what was to be encoded is then not to be had, and it is ended."""
        trainer = self._trainer
        if trainer._supervisor.failure is not None:
            raise ResourceError(f"there is no trainer: {trainer._supervisor.failure}")
        waiting = self._waiting[order.number] = asyncio.get_running_loop().create_future()
        trainer._supervisor.send(order)
        try:
            return await answer_within(waiting, limit)
        except TimeoutError:
            what = "encode a contribution" if isinstance(order, Encode) else "give what goes to the disk"
            error = ResourceError(f"the trainer did not {what} within {limit:.0f} s")
            del self._waiting[order.number]  # nobody waits for it any more
            if isinstance(order, Encode):
                await trainer._supervisor.stop_child(error, limit, limit)
            raise error from None
        finally:
            self._waiting.pop(order.number, None)

    async def _place(self, what: Literal["params", "theta", "residual"], values: Floats, commit_id: bytes) -> None:
        await self._write(values, [slice(0, len(values))])
        order = Place(self._trainer._orders.next_number(), what, commit_id.hex())
        await self._trainer._supervisor.ask(order, len(values) / SLOWEST)

    async def _write(self, values: Floats, parts: Sequence[slice]) -> None:
        """Into what the next child would begin with."""
        local = self._trainer.local

        def work() -> None:
            for part in parts:
                local[part] = values[part]

        async with self._trainer._supervisor.write_lock:
            await asyncio.to_thread(work)

    async def _read(
        self, what: Literal["theta", "residual"], head: str | None, take: Callable[[int, Floats], object]
    ) -> bool:
        """Fetch a vector through the window: ``take`` gets, in a thread, where each piece begins and the piece. False
        when the vector is, or becomes meanwhile, that of another head. Raises :class:`ResourceError` when the child
        cannot give it."""
        trainer, window = self._trainer, self._trainer._memory.window
        parameters = trainer._supervisor.setup.parameters
        async with self._window:
            for start in range(0, parameters, len(window)):
                stop = min(start + len(window), parameters)
                piece = await self._serve(Read(trainer._orders.next_number(), what, start, stop), READ_TIMEOUT)
                assert isinstance(piece, Piece)
                if piece.failed:
                    raise ResourceError(f"the trainer could not read what goes to the disk: {piece.failed}")
                if head is not None and piece.head != head:
                    return False
                await asyncio.to_thread(take, start, window[: stop - start])
        return True
