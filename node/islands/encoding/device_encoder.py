"""The parent's side of encoding contributions on the trainer's device, and the check whether a run allows it."""

import asyncio
import tempfile
import weakref
from collections.abc import Callable, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Literal, Protocol

import numpy as np
from numpy.typing import NDArray

from atoll.node.sizing.device import DEVICE_CODECS
from atoll.protocol.averaging import device_encoder as protocol
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.disk import disk_error
from atoll.protocol.base.errors import ConfigError, ResourceError
from atoll.protocol.base.vectors import Vectors, copy_into
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.manifest import Manifest

from ..shared_memory import SharedMemory
from ..trainer.channel import ApplyCommit, Coding, Encode, Encoded, Hold, Moved, Place, Read, ReadResult
from ..trainer.leases import Leases, Orders, Tally
from ..trainer.supervisor import Supervisor

Floats = NDArray[np.float32]
SUPPORTED = DEVICE_CODECS
"""A copy of :data:`.codecs_torch.SUPPORTED` that does not need torch."""
ENCODE_TIMEOUT = 30.0
"""Seconds allowed for encoding a fragment during training, plus the time implied by ``SLOWEST``. A child that takes
longer is treated as hung and killed."""
SLOWEST = 5e6
"""The lowest assumed speed of encoding or applying a commit, in parameters per second: one or two shared cores."""
MAX_FAILURES = 2
"""The number of consecutive encoding failures after which the host takes over. Running out of memory switches at once.
"""
READ_TIMEOUT = 10.0
"""Seconds allowed for reading one window of state from the device."""


def coding_of(manifest: Manifest, encode: str, device: str) -> tuple[Coding | None, str]:
    """Decide whether a node encodes on its device.

    Args:
        manifest: The run's manifest.
        encode: ``auto``, ``host`` or ``device`` (see :class:`atoll.node.runtime.options.NodeOptions`).
        device: The requested training device.

    Returns:
        The settings for the child, or None to encode on the host, and the reason if the run forces that.

    Raises:
        ConfigError: ``encode`` is ``device``, but the run does not allow it.
    """
    if encode == "host" or (encode == "auto" and device == "cpu"):
        return None, ""
    codec, rules = manifest.codec, manifest.round
    why = ""
    if codec.name not in SUPPORTED:
        why = f"the codec {codec.name} is only encoded on the host ({', '.join(SUPPORTED)} also work on the device)"
    elif manifest.state.exact:
        why = "the float32 chunks of state.exact are only encoded on the host"
    elif rules.overlap and rules.merge in ("eager", "delay"):
        why = f'with round.merge = "{rules.merge}" training continues from weights that only the host has'
    elif rules.fragments > 1 and rules.overlap * rules.fragments > rules.inner_steps:
        why = "several rounds may be in flight at once, but the device keeps the snapshot of only one"
    if why and encode == "device":
        raise ConfigError(f"--encode device: {why}; use --encode auto or host")
    if why:
        return None, why
    lossy = not get_codec(codec.name).lossless and codec.error_feedback > 0
    layers = [list(layer) for layer in manifest.state.layers]
    decay = codec.error_feedback if lossy else None
    return Coding(encode == "device", codec.format, decay, manifest.state.chunk, layers, rules.packing), ""


def encoded_bytes(parameters: int, fragments: int, coding: Coding) -> int:
    """Return the size in bytes of the largest fragment's encoded contribution."""
    layout, codec = layout_of(parameters, fragments, coding), get_codec(coding.codec)
    parts = map(layout.fragment, range(layout.fragments))
    return max(sum(codec.encoded_size(part.size(i)) for i in range(part.count)) for part in parts)


def layout_of(parameters: int, fragments: int, coding: Coding) -> ChunkLayout:
    """Return the division of the parameters into fragments and chunks."""
    return make_layout(parameters, coding.chunk, coding.layers, fragments, coding.packing)


class _Trainer(Protocol):
    """The parts of a :class:`atoll.node.islands.process_island.TrainerProcess` that its encoder shares."""

    life: int
    local: Floats
    folder: Path | None
    _memory: SharedMemory
    _supervisor: Supervisor
    _leases: Leases
    _tally: Tally
    _orders: Orders


class TrainerEncoder(protocol.Encoder):
    """Encodes contributions in the child of a :class:`atoll.node.islands.process_island.TrainerProcess`."""

    def __init__(self, trainer: _Trainer) -> None:
        self._trainer = trainer
        setup = trainer._supervisor.setup
        assert setup.coding is not None
        self._codec = get_codec(setup.coding.codec)
        self._layout = layout_of(setup.parameters, setup.fragments, setup.coding)
        self._waiting: dict[int, asyncio.Future[Encoded | ReadResult]] = {}
        self._window = asyncio.Lock()
        """Held while a vector is read through the shared memory's window."""
        self._failures = 0
        """The number of consecutive encoding failures."""
        self._last: Callable[[], protocol.Encoded | None] = lambda: None
        """A weak reference to the last encoded contribution."""

    async def begin(self, params: Floats, *, commit_id: bytes, residual: Floats | None, theta: Floats | None) -> None:
        await self._place("params", params, commit_id)
        try:
            if residual is not None:
                await self._place("residual", residual, commit_id)
            if theta is not None:
                await self._place("theta", theta, commit_id)
        finally:
            # A restarted child starts from the shared weights, so they must be the global weights again.
            await self._write(params, [slice(0, len(params))])

    async def encode(self, fragment: int, share: float = 1.0) -> protocol.Encoded | None:
        trainer = self._trainer
        freeze, life = trainer._orders.last_freeze
        if life != trainer.life:
            raise ResourceError("the trainer has died during the round")
        limit = ENCODE_TIMEOUT + self._layout.fragment(fragment).parameters / SLOWEST
        answer = await self._serve(Encode(trainer._orders.next_number(), freeze, fragment, share), limit)
        assert isinstance(answer, Encoded)
        if answer.failed:
            error = ResourceError(f"the trainer could not encode on its device: {answer.failed}")
            self._failures += 1
            if answer.crowded or self._failures >= MAX_FAILURES:
                # Switch to the host, or the peer would have no contribution in any round.
                trainer._supervisor.needs_host_encoding = True
                await trainer._supervisor.stop_child(error)
            raise error
        self._failures = 0
        if not answer.sound:
            return None
        part, memory = self._layout.fragment(fragment), trainer._memory.encoded
        ends = list(accumulate((self._codec.encoded_size(part.size(i)) for i in range(part.count)), initial=0))

        def payload(index: int, out: bytearray | None = None, /) -> BytesLike:
            # Copy the bytes, because a stream may still hold them when the next round is encoded.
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
        self,
        outcome: protocol.Outcome,
        params: Floats,
        *,
        spent: float,
        of: Snapshot | None,
        outer_step: int,
        ahead: int | None,
    ) -> tuple[Snapshot, bool]:
        trainer, source = self._trainer, outcome.source
        # Write the new global weights first, so that a restarted child starts from them.
        await self._write(params, self._layout.fragment(outcome.fragment).stretches())
        trainer._orders.outer_step = outer_step
        order = trainer._tally.spend(trainer._orders.next_number(), spent, of)
        until = trainer._tally.read().steps + ahead if ahead is not None else None
        trainer._orders.limit(until, trainer._tally.read().steps)
        trainer._orders.is_training = True
        message = ApplyCommit(
            order.number,
            outcome.fragment,
            list(outcome.mine),
            list(outcome.others),
            source.freeze if source is not None else None,
            outcome.lost,
            outcome.dropped,
            outcome.commit_id.hex(),
            spent,
            order.of,
            outer_step,
            until,
        )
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
            # Use a file. A copy in RAM at each checkpoint would undo the saving of encoding on the device.
            with tempfile.TemporaryFile(dir=folder) as file:
                if not await self._read("residual", commit_id.hex(), lambda start, piece: file.write(piece.data)):
                    return None
                file.flush()
                return np.memmap(file, np.float32, "r")
        except OSError as error:
            raise disk_error(folder or Path(tempfile.gettempdir()), error) from None

    async def theta(self) -> Floats:
        values = Vectors(self._trainer.folder).zeros(self._trainer._supervisor.setup.parameters)

        def take(start: int, piece: Floats) -> None:
            copy_into(values[start : start + len(piece)], piece)

        await self._read("theta", None, take)
        if self._trainer._orders.last_freeze[1] != self._trainer.life:
            # A restarted child loads its weights only when it is resumed, so the values are invalid.
            raise ResourceError("the trainer has died during the round")
        return values

    def end(self) -> None:
        """Free the shared memory for encoded bytes once no round is sending them. The host encodes from now on."""
        free, last = self._trainer._memory.release, self._last()
        if last is None:
            free()
        else:
            weakref.finalize(last, free).atexit = False

    # --- messages -------------------------------------------------------------------------------------------------

    def answered(self, message: Encoded | ReadResult) -> None:
        """Deliver the child's answer to the request that is waiting for it."""
        waiting = self._waiting.get(message.number)
        if waiting is not None and not waiting.done():
            waiting.set_result(message)

    def died(self, failure: ResourceError) -> None:
        """Fail all pending requests, because the child has exited."""
        for waiting in self._waiting.values():
            if not waiting.done():
                waiting.set_exception(failure)

    async def _serve(self, order: Encode | Read, limit: float) -> Encoded | ReadResult:
        """Send a request to the child's encoding thread and return the answer.

        Raises:
            ResourceError: There is no child, it dies, or it does not answer within ``limit`` seconds. A child that
                times out while encoding is killed.
        """
        trainer = self._trainer
        if trainer._supervisor.failure is not None:
            raise ResourceError(f"there is no trainer: {trainer._supervisor.failure}")
        waiting = self._waiting[order.number] = asyncio.get_running_loop().create_future()
        trainer._supervisor.send(order)
        try:
            return await trainer._supervisor.answer(waiting, type(order).__name__, limit)
        except TimeoutError as late:
            limit = late.args[0]  # The watchdog may have doubled it.
            what = "encode a contribution" if isinstance(order, Encode) else "return its state for saving"
            error = ResourceError(f"the trainer did not {what} within {limit:.0f} s")
            del self._waiting[order.number]  # Nothing awaits this future any more.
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
        """Copy ``parts`` of ``values`` into the shared weights, from which a restarted child starts."""
        local = self._trainer.local

        def work() -> None:
            for part in parts:
                copy_into(local[part], values[part])

        async with self._trainer._supervisor.write_lock:
            await asyncio.to_thread(work)

    async def _read(
        self, what: Literal["theta", "residual"], head: str | None, take: Callable[[int, Floats], object]
    ) -> bool:
        """Read a vector from the device, one window at a time.

        Args:
            what: The local weights (``theta``) or the error-feedback residual.
            head: The hex id of the commit that the vector must belong to, or None for any.
            take: Called in a thread with the offset and the values of each piece.

        Returns:
            False if the vector belongs to another commit, or comes to during the read.

        Raises:
            ResourceError: The child cannot provide the vector.
        """
        trainer, window = self._trainer, self._trainer._memory.window
        parameters = trainer._supervisor.setup.parameters
        async with self._window:
            for start in range(0, parameters, len(window)):
                stop = min(start + len(window), parameters)
                piece = await self._serve(Read(trainer._orders.next_number(), what, start, stop), READ_TIMEOUT)
                assert isinstance(piece, ReadResult)
                if piece.failed:
                    raise ResourceError(f"the trainer could not read its state for saving: {piece.failed}")
                if head is not None and piece.head != head:
                    return False
                await asyncio.to_thread(take, start, window[: stop - start])
        return True
