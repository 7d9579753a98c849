"""The state that a trainer keeps on its device so that only encoded bytes have to leave it.

That state is the global weights, the error-feedback residual and the snapshots of rounds. A contribution is ``global −
local + decay · residual``, encoded by :mod:`.codecs_torch`. The float32 operations match those of
:class:`atoll.protocol.averaging.replica.Replica` one by one, so the bytes equal those encoded on the host. The outer
step stays on the host, and the new global weights return through the shared memory.

Per parameter, this takes 4 bytes for the global weights and, with a lossy codec, 4 for the residual. A snapshot takes 4
bytes per parameter of the round's fragment. Without overlap, a snapshot is needed only after an aborted round, and it
is then kept on the host if the device has no room.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass

import torch
from torch import Tensor

from atoll.protocol.diloco.layout import ChunkLayout

from . import codecs_torch

PIECE = 1 << 22
"""The number of elements processed at a time. Temporaries take about 20 bytes per element, or 50 with ``sparse``."""


@dataclass(frozen=True)
class Batch:
    """Adjacent chunks of equal size.

    They cover the weights from ``start`` to ``stop``. ``place`` is their offset among the fragment's elements, and
    ``byte`` their offset in its encoded payloads.
    """

    first: int
    count: int
    size: int
    start: int
    place: int
    byte: int

    @property
    def stop(self) -> int:
        return self.start + self.count * self.size


class DeviceReplica:
    """Holds the global weights, the residual and snapshots on the same device as the local weights.

    Two threads may call its methods: the training thread, and one that serves :meth:`encode` and :meth:`read`.

    Args:
        flat: The local weights as a float32 vector.
        layout: The division of the weights into fragments and chunks.
        codec: The name of the codec.
        decay: The decay of the error-feedback residual, or None if there is no residual.
        memory: The vectors from :meth:`allocate`, for the global weights and, with a decay, the residual.
    """

    def __init__(
        self, flat: Tensor, layout: ChunkLayout, codec: str, decay: float | None, memory: Sequence[Tensor]
    ) -> None:
        self.flat, self.layout, self.codec = flat, layout, codec
        self.params = memory[0]
        self.residual = memory[1] if decay is not None else None
        self._decay = torch.full((1,), decay if decay is not None else 0.0, device=flat.device)
        self.head = ""
        """The hex id of the commit that the residual belongs to, or an empty string if there is none."""
        self._brought: tuple[int, Tensor | None] | None = None
        """The number of the last freeze and its snapshot. Without a snapshot, training is paused and ``flat`` is used.
        """
        self._fragment = 0
        self._kept: dict[int, Tensor] = {}
        """The snapshots of aborted rounds, by freeze number."""
        self._lock = threading.Lock()

    @staticmethod
    def allocate(parameters: int, device: torch.device, decay: float | None) -> list[Tensor]:
        """Allocate the ``memory`` argument of the constructor. torch raises its own error if the device is full."""
        return [torch.zeros(parameters, device=device) for _ in range(1 if decay is None else 2)]

    # --- state --------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def reset(self, head: str = "") -> None:
        """Set the global weights to the local weights, zero the residual and drop all snapshots."""
        with self._lock:
            self.params.copy_(self.flat)
            if self.residual is not None:
                self.residual.zero_()
            self._forget()
            self.head = head
            self._settle()

    @torch.no_grad()
    def place(self, what: str, values: Tensor) -> None:
        """Copy ``values`` from the host into the residual (``"residual"``) or the local weights (``"theta"``)."""
        with self._lock:
            target = self.flat if what == "theta" else self.residual
            if target is not None:
                target.copy_(values)
            self._settle()

    @torch.no_grad()
    def read(self, what: str, start: int, out: Tensor) -> str:
        """Copy part of ``"residual"`` or ``"theta"`` into the host tensor ``out``, and return the residual's commit
        id."""
        with self._lock:
            source = self.flat if what == "theta" else self.residual
            if source is None:
                return ""
            out.copy_(source[start : start + out.numel()])
            return self.head

    # --- a round ------------------------------------------------------------------------------------------------

    def freeze(self, number: int) -> None:
        """Record that training is paused, so the next round uses the local weights without a copy."""
        with self._lock:
            self._brought = (number, None)
            self._settle()

    @torch.no_grad()
    def snapshot(self, number: int, parts: Sequence[tuple[int, int]]) -> None:
        """Copy the ranges of the local weights that the next round averages, so that training can continue."""
        with self._lock:
            self._brought = None  # Free the old snapshot first, so that its memory can be reused.
            self._brought = (number, self._copied(parts))
            self._settle()

    def go_on(self) -> None:
        """Record that training continues, which invalidates a freeze that has no snapshot."""
        with self._lock:
            if self._brought is not None and self._brought[1] is None:
                self._brought = None

    @torch.no_grad()
    def encode(self, number: int, fragment: int, out: Tensor, share: float = 1.0) -> tuple[bool, int]:
        """Encode a fragment's contribution, chunk by chunk.

        Args:
            number: The number of the freeze whose weights are encoded.
            fragment: The index of the fragment.
            out: The uint8 host tensor that receives the payloads.
            share: If below 1, the local weights are first moved so that the pseudo-gradient is scaled by this factor.
                Training must be paused.

        Returns:
            Whether the codec accepts every value (otherwise ``out`` is undefined), and the bytes copied to the host.

        Raises:
            LookupError: ``number`` is not the current freeze, or ``share`` is below 1 for a snapshot.
            torch.OutOfMemoryError: Not even one chunk fits on the device.
        """
        with self._lock:
            if self._brought is None or self._brought[0] != number:
                raise LookupError(f"freeze {number} is not what is frozen here")
            self._fragment = fragment
            part, values = self.layout.fragment(fragment), self._brought[1]
            if share < 1:
                if values is not None:
                    raise LookupError(f"freeze {number} is a copy; only parameters that stand still are shortened")
                factor = torch.full((1,), share, dtype=torch.float32, device=self.flat.device)
                for stretch in part.stretches():
                    self.flat[stretch].sub_(self.params[stretch]).mul_(factor).add_(self.params[stretch])
            with suppress(torch.OutOfMemoryError):
                return self._encoded(part, values, out, PIECE)
            # Training has left too little memory, so encode one chunk at a time.
            if self.flat.device.type == "cuda":
                torch.cuda.empty_cache()
            return self._encoded(part, values, out, 1)

    @torch.no_grad()
    def hold(self, numbers: Sequence[int]) -> None:
        """Keep the weights of these freezes until the next commit, and drop all others.

        A copy that does not fit on the device goes to the host. If it does not fit there either, it is dropped, and
        :meth:`commit` reports that.
        """
        with self._lock:
            for gone in self._kept.keys() - set(numbers):
                del self._kept[gone]
            if self._brought is None or self._brought[0] not in numbers:
                return
            number, values = self._brought
            if values is None:
                parts = [(stretch.start, stretch.stop) for stretch in self.layout.fragment(self._fragment).stretches()]
                for place in (self.flat.device, torch.device("cpu")):
                    with suppress(RuntimeError):  # This includes running out of memory.
                        values = self._copied(parts, place)
                        break
            if values is not None:
                self._kept[number] = values
            self._settle()

    @torch.no_grad()
    def commit(
        self,
        fragment: int,
        mine: Sequence[int],
        others: Sequence[int],
        new: Tensor,
        *,
        source: int | None,
        lost: bool,
        dropped: bool,
        head: str,
    ) -> bool:
        """Apply a commit to one fragment.

        :class:`atoll.protocol.averaging.device_encoder.Outcome` describes ``lost``, ``dropped`` and a missing source.

        Args:
            fragment: The index of the fragment.
            mine: The chunks whose average includes this peer's contribution. Their local weights keep only the
                later steps, and their residual becomes the codec's error.
            others: The chunks averaged without this peer. Their local weights shift with the global weights.
            new: All new global weights, on the host. Only this fragment is read.
            source: The number of the freeze that was contributed.
            head: The hex id of the commit.

        Returns:
            False if the weights of ``source`` are no longer available, which is handled like ``lost``.
        """
        with self._lock:
            part, known = self.layout.fragment(fragment), True
            values: Tensor | None = None
            if mine and source is not None and not lost:
                brought = self._brought is not None and self._brought[0] == source
                values = self._brought[1] if brought and self._brought else self._kept.get(source)
                known = brought or values is not None
            if source is None or lost or not known:
                # The residual was sent with the contribution, and the codec's error on it is unknown.
                if self.residual is not None:
                    for batch in self._batches(part, mine, PIECE):
                        self._span(self.residual, batch).zero_()
                mine, others = [], [*mine, *others]
            if lost or not known:
                self._take_over(part, new)
            else:
                for batch in self._batches(part, mine, PIECE):
                    self._averaged(batch, values, self._up(new, batch))
                for batch in self._batches(part, others, PIECE):
                    now, theta, old = self._up(new, batch), self._span(self.flat, batch), self._params(batch)
                    theta.add_(now - old)
                    old.copy_(now)
                for stretch in part.stretches() if dropped else ():
                    self.flat[stretch].copy_(self.params[stretch])
            self._forget()
            self.head = head
            self._settle()
            return known

    # --- one batch of chunks ------------------------------------------------------------------------------------

    def _encoded(self, part: ChunkLayout, values: Tensor | None, out: Tensor, at_once: int) -> tuple[bool, int]:
        moved = 0
        for batch in self._batches(part, range(part.count), at_once):
            payload, sound = codecs_torch.encode_rows(self.codec, self._contribution(batch, values))
            moved += 1
            if not bool(sound):
                return False, moved
            here = out[batch.byte : batch.byte + payload.numel()]
            here.copy_(payload.view(-1))
            moved += here.numel()
        return True, moved

    def _contribution(self, batch: Batch, values: Tensor | None) -> Tensor:
        """Return ``global − local + decay · residual`` as float32 [chunks, chunk size].

        ``values`` is a snapshot of the local weights, or None to use the current ones.
        """
        theta = self._span(self.flat, batch) if values is None else self._frozen(values, batch)
        x = self._params(batch) - theta
        if self.residual is not None:
            x.add_(self._span(self.residual, batch) * self._decay)
        return x.view(batch.count, batch.size)

    def _averaged(self, batch: Batch, values: Tensor | None, new: Tensor) -> None:
        if self.residual is not None:
            x = self._contribution(batch, values)
            payload, _ = codecs_torch.encode_rows(self.codec, x)
            x.sub_(codecs_torch.decode_rows(self.codec, payload, batch.size))
            self._span(self.residual, batch).copy_(x.view(-1))
        theta = self._span(self.flat, batch)
        if values is None:
            theta.copy_(new)
        else:
            theta.add_(new - self._frozen(values, batch))
        self._params(batch).copy_(new)

    def _take_over(self, part: ChunkLayout, new: Tensor) -> None:
        for stretch in part.stretches():
            self.params[stretch].copy_(new[stretch])
            self.flat[stretch].copy_(self.params[stretch])

    def _batches(self, part: ChunkLayout, indices: Sequence[int], at_once: int) -> Iterator[Batch]:
        """Yield the given chunks of a fragment in order, in batches of at most ``at_once`` elements or of one chunk."""
        wanted = set(indices)
        place = byte = 0
        batch: Batch | None = None
        for index in range(part.count):
            span, size = part.span(index), part.size(index)
            if index in wanted:
                joins = (
                    batch is not None
                    and batch.first + batch.count == index
                    and batch.stop == span.start
                    and batch.size == size
                    and (batch.count + 1) * size <= at_once
                )
                if batch is not None and joins:
                    batch = Batch(batch.first, batch.count + 1, size, batch.start, batch.place, batch.byte)
                else:
                    if batch is not None:
                        yield batch
                    batch = Batch(index, 1, size, span.start, place, byte)
            place += size
            byte += codecs_torch.payload_size(self.codec, size)
        if batch is not None:
            yield batch

    def _span(self, vector: Tensor, batch: Batch) -> Tensor:
        return vector[batch.start : batch.stop]

    def _params(self, batch: Batch) -> Tensor:
        return self._span(self.params, batch)

    def _frozen(self, values: Tensor, batch: Batch) -> Tensor:
        return values[batch.place : batch.place + batch.count * batch.size].to(self.flat.device)

    def _up(self, new: Tensor, batch: Batch) -> Tensor:
        # Copies from page-locked memory are asynchronous. commit() waits for all of them at its end.
        return self._span(new, batch).to(self.flat.device, non_blocking=True)

    def _copied(self, parts: Sequence[tuple[int, int]], place: torch.device | None = None) -> Tensor:
        sizes = [stop - start for start, stop in parts]
        copy = torch.empty(sum(sizes), dtype=self.flat.dtype, device=place or self.flat.device)
        for piece, (start, stop) in zip(copy.split(sizes), parts, strict=True):
            piece.copy_(self.flat[start:stop])
        return copy

    def _forget(self) -> None:
        self._kept.clear()
        self._brought = None

    def _settle(self) -> None:
        """Wait for the device to finish, because the other thread uses a separate CUDA stream."""
        if self.flat.device.type == "cuda":
            torch.cuda.synchronize(self.flat.device)


def side_stream(device: torch.device) -> Callable[[], AbstractContextManager[object]]:
    """Return a factory of contexts that run work on a separate CUDA stream. On other devices they do nothing."""
    if device.type != "cuda":
        return nullcontext
    stream = torch.cuda.Stream(device)
    return lambda: torch.cuda.stream(stream)
