"""Moves weights between a user's module and the memory that is shared with the peer process."""

import math
from collections.abc import Iterator
from pathlib import Path

import torch

from atoll.node.models.module import Inventory, Shapes, is_variance, read_frozen
from atoll.node.models.spec import Floats
from atoll.protocol.base.errors import ConfigError

from .tensors import ModuleTensors
from .world import World


class Weights:
    """The averaged tensors of a module as one flat float32 vector. All ranks have to call the methods together.

    Args:
        tensors: The module's tensors.
        inventory: The run's list of tensors, which fixes their order.
        world: The ranks that hold the module.
        shared: The vector that is shared with the peer process. Only the leader has one.
    """

    def __init__(self, tensors: ModuleTensors, inventory: Inventory, world: World, shared: Floats | None) -> None:
        self._tensors, self._inventory, self._world = tensors, inventory, world
        self._shared = torch.from_numpy(shared) if shared is not None else None
        self._base: dict[str, torch.Tensor] = {}
        """On the leader, what the module held after the last exchange, in the module's own types."""

    def write_change(self) -> None:
        """Write how the weights have changed since the last exchange into shared memory."""
        self._tensors.reshard()
        for name, shape, place in self._places():
            now = self._tensors.read_real(name)
            if now.shape != shape:
                raise ConfigError(f"the shape of {name} has changed from {list(shape)} to {list(now.shape)}")
            if place is not None:
                place.copy_(now).sub_(self._base[name].float())
                if now.dtype is not torch.float32:
                    # A large constant, such as a mask, may be infinite in half precision without having changed.
                    place.masked_fill_((now == self._base[name]).to(place.device), 0.0)
                self._base[name] = now

    def load(self, *, is_base: bool = True) -> None:
        """Load the weights in shared memory into the module.

        Args:
            is_base: Whether later changes are measured from these weights.
        """
        self._tensors.reshard()
        for name, shape, place in self._places():
            values = self._from_leader(name, place, shape, torch.float32)
            if is_variance(name):
                values = values.clamp(min=0)  # A lossy codec may have pushed a tiny variance below zero.
            self._tensors.write(name, values)
            if is_base and place is not None:
                self._base[name] = values.to(self._tensors[name].dtype.to_real(), copy=True)

    def forget_base(self) -> None:
        """Free the copy from which changes are measured, because the run has finished."""
        self._base.clear()

    def load_frozen(self, path: str) -> None:
        """Load the run's frozen tensors from a file on the leader's machine."""
        stored: dict[str, torch.Tensor] = {}
        self._world.on_leader(lambda: stored.update(read_frozen(Path(path), self._inventory)), type(None))
        marked = set(self._inventory.marked)
        # A marked one is a counter inside an averaged submodule, which the loop may have restored.
        self.load_from(stored, {name: shape for name, shape in self._inventory.frozen.items() if name not in marked})

    def load_from(self, stored: dict[str, torch.Tensor], shapes: Shapes) -> None:
        """Move the tensors in ``shapes`` from the leader's ``stored`` into the module."""
        for name, shape in shapes.items():
            # Ranks are assumed to agree on the types of their tensors, as DDP and FSDP2 require.
            own = torch.float32 if name in self._inventory.parameters else self._tensors[name].dtype
            values = stored.pop(name).to(own) if self._world.is_leader else None
            self._tensors.write(name, self._from_leader(name, values, shape, own))

    def _from_leader(
        self, name: str, values: torch.Tensor | None, shape: tuple[int, ...], dtype: torch.dtype
    ) -> torch.Tensor:
        """Return what this rank has to write for the leader's ``values``. Shards travel between the devices instead."""
        is_scattered = self._tensors.is_scattered(name)
        if values is None:
            values = torch.empty(shape, dtype=dtype, device=self._tensors[name].device if is_scattered else "cpu")
        return values if is_scattered else self._world.broadcast(values)

    def _places(self) -> Iterator[tuple[str, tuple[int, ...], torch.Tensor | None]]:
        start = 0
        for name, shape in self._inventory.averaged.items():
            stop = start + math.prod(shape)
            yield name, shape, self._shared[start:stop].view(shape) if self._shared is not None else None
            start = stop
