"""The processes that together are one peer: a single process, or all ranks of ``torch.distributed``."""

import contextlib
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import msgspec
import torch
import torch.distributed as dist

from atoll.protocol.base.errors import AtollError, error_named

TIMEOUT = timedelta(days=365)
"""How long ranks wait for the leader, which may be waiting for other peers. A rank's death is noticed at once."""


class World:
    """Collective operations on a gloo group of atoll's own. Rank 0 is the leader, which talks to the peer process.

    Every rank has to call the same methods in the same order. With one process they do not communicate.

    Args:
        is_distributed: Whether to include the other ranks of the default process group, if there is one.
    """

    def __init__(self, is_distributed: bool) -> None:
        is_distributed = is_distributed and dist.is_available() and dist.is_initialized()
        self.rank, self.size = (dist.get_rank(), dist.get_world_size()) if is_distributed else (0, 1)
        self._group: Any = dist.new_group(backend="gloo", timeout=TIMEOUT) if self.size > 1 else None

    @property
    def is_leader(self) -> bool:
        return self.rank == 0

    def add_up(self, *values: int) -> list[int]:
        """Return the sum of each value over all ranks."""
        if self.size == 1:
            return list(values)
        if self._group is None:  # The script has caught its dismissal, and goes on.
            raise SystemExit(0)
        sums = torch.tensor(values, dtype=torch.int64, device="cpu")
        dist.all_reduce(sums, group=self._group)
        return sums.tolist()

    def broadcast(self, tensor: torch.Tensor) -> torch.Tensor:
        """Overwrite a contiguous CPU tensor with the leader's, and return it."""
        if self.size > 1 and tensor.numel():
            dist.broadcast(tensor.view(-1).view(torch.uint8), 0, group=self._group)
        return tensor

    def on_leader[T](self, work: Callable[[], T], kind: type[T]) -> T:
        """Call ``work`` on the leader, and return its result or raise its :class:`AtollError` on every rank.

        If a node dismisses the leader, all ranks exit.

        Args:
            work: The function to call.
            kind: The type of its result, which is sent as JSON.
        """
        if self.size == 1:
            return work()
        if self.is_leader:
            try:
                result = work()
            except AtollError as error:
                self._share(b"!" + msgspec.json.encode([type(error).__name__, str(error)]))
                raise
            except SystemExit as exit:
                if exit.code == 0:
                    self._share(b".")
                    self.close()
                raise
            self._share(b"=" + msgspec.json.encode(result))
            return result
        data = self._share(b"")
        if data == b".":
            self.close()
            raise SystemExit(0)
        if data.startswith(b"!"):
            raise error_named(*msgspec.json.decode(data[1:]))
        return msgspec.json.decode(data[1:], type=kind)

    def close(self) -> None:
        """End the group's threads. One that still frees a tensor when Python exits would abort the process."""
        group, self._group = self._group, None
        if group is not None and dist.is_initialized():
            with contextlib.suppress(ValueError):  # The script has destroyed its groups, and made new ones.
                dist.destroy_process_group(group)

    def _share(self, data: bytes) -> bytes:
        (size,) = self.add_up(len(data))
        buffer = bytearray(data or size)
        self.broadcast(torch.frombuffer(buffer, dtype=torch.uint8))
        return bytes(buffer)
