"""Finds, reads and writes the tensors of a user's module, whether it is plain, compiled, replicated or sharded."""

import re
import sys
from collections.abc import Iterable, Mapping
from typing import Any, Literal

import torch
from torch import nn

from atoll.node.models.module import SAMPLED, Inventory, Shapes
from atoll.protocol.base.errors import ConfigError, UsageError
from atoll.protocol.rules.tables.state_section import MAX_TENSORS

Mark = Literal["trained", "averaged", "frozen", "local"]
"""What happens to a tensor, if that does not follow from its kind."""

_WRAPPERS = re.compile(r"(?<![^.])(_orig_mod|_checkpoint_wrapped_module)\.")
"""What ``torch.compile`` and activation checkpointing insert into the names of tensors."""


class ModuleTensors:
    """The tensors of a module's state dict, by their names without wrappers. A tied tensor has its first name.

    With FSDP2, all ranks have to call the methods together.

    Raises:
        UsageError: ``model`` is not a module.
        ConfigError: atoll cannot average the module.
    """

    def __init__(self, model: nn.Module) -> None:
        if not isinstance(model, nn.Module):
            raise UsageError(f"the model must be a torch.nn.Module, not {type(model).__name__}")
        self.wrapped = model
        """The module as it was given."""
        while isinstance(model, nn.parallel.DistributedDataParallel | nn.DataParallel) or "_orig_mod" in model._modules:
            (model,) = model.children()
        self.module = model
        """The module without its outer wrappers."""
        self.class_name = type(model).__name__.removeprefix("FSDP")
        self._places: dict[str, tuple[nn.Module, str]] = {}
        self.scan()

    def scan(self) -> list[str]:
        """Find the tensors anew, and return the names of those whose submodule has been replaced."""
        model, before = self.module, self._places
        self._sharded: list[Any] = [module for module in model.modules() if _is_a(module, "fsdp", "FSDPModule")]
        self._places = {}
        self.aliases: dict[str, str] = {}
        self.reshard()
        first_names: dict[int, str] = {}
        for path, module in model.named_modules(remove_duplicate=False):
            if _is_a(module, "fsdp", "FullyShardedDataParallel"):
                raise ConfigError("FullyShardedDataParallel hides the model's tensors; use fully_shard (FSDP2) instead")
            for key, tensor in (*module._parameters.items(), *module._buffers.items()):
                if tensor is None or key in module._non_persistent_buffers_set:
                    continue
                name = _WRAPPERS.sub("", f"{path}.{key}" if path else key)
                _check(name, tensor)
                if (first := first_names.setdefault(id(tensor), name)) == name:
                    self._places[name] = module, key
                else:
                    self.aliases[name] = first
        if len(self._places) > MAX_TENSORS:
            raise ConfigError(f"the model has {len(self._places):,} tensors, and the maximum is {MAX_TENSORS:,}")
        return [name for name, (module, _) in self._places.items() if name in before and before[name][0] is not module]

    @property
    def names(self) -> list[str]:
        """The names of the tensors, in the module's order."""
        return list(self._places)

    @property
    def modules(self) -> dict[str, nn.Module]:
        """The modules by their paths without wrappers, parents first. The model's own path is empty."""
        named = self.module.named_modules(remove_duplicate=False)
        # A wrapper has the same path as the module inside it, which comes later and replaces it.
        return {_WRAPPERS.sub("", f"{path}.").removesuffix("."): module for path, module in named}

    @property
    def device_name(self) -> str:
        """The name of the device that holds the first tensor."""
        device = self[self.names[0]].device
        return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type

    @property
    def is_tensor_parallel(self) -> bool:
        """Whether the tensors are divided among ranks, but not by FSDP2. Such ranks need the same batches."""
        return not self._sharded and any(_is_a(self[name], "tensor", "DTensor") for name in self._places)

    @property
    def may_divide_heads(self) -> bool:
        """Whether tensor parallelism may be in use, with which an attention layer counts only its rank's heads."""
        tensors: list[Any] = [self[name] for name in self._places]
        has_several_axes = any(_is_a(one, "tensor", "DTensor") and one.device_mesh.ndim > 1 for one in tensors)
        return self.is_tensor_parallel or has_several_axes

    def __contains__(self, name: str) -> bool:
        return name in self._places

    def __getitem__(self, name: str) -> torch.Tensor:
        """Return the tensor that the module holds now. A module may replace its buffers at any time."""
        module, key = self._places[name]
        tensor = module._parameters[key] if key in module._parameters else module._buffers[key]
        assert tensor is not None
        return tensor

    def inventory(self, *, check_values: bool = False, marks: Mapping[str, Mark] | None = None) -> Inventory:
        """List the tensors.

        Args:
            check_values: Treat buffers that are not finite, such as attention masks, as frozen.
            marks: The tensors that are not treated according to their kind.
        """
        marks = marks or {}
        parameters: Shapes = {}
        buffers: Shapes = {}
        frozen: Shapes = {}
        embeddings = []
        for name, (module, key) in self._places.items():
            tensor, group, mark = self[name], frozen, marks.get(name)
            if mark == "local":
                continue
            is_trained = tensor.requires_grad or (mark == "trained" and tensor.dtype.to_real().is_floating_point)
            if tensor.numel() and key in module._parameters and mark == "averaged" and tensor.is_floating_point():
                group = buffers
            elif tensor.numel() and key in module._parameters and is_trained and mark != "frozen":
                group = parameters
                if isinstance(module, nn.Embedding | nn.EmbeddingBag):
                    embeddings.append(name)
            elif tensor.numel() and key in module._buffers and tensor.is_floating_point():
                group = frozen if check_values and not self.read(name).float().isfinite().all() else buffers
            # A complex parameter is averaged as pairs of real numbers.
            group[name] = (*tensor.shape, 2) if group is parameters and tensor.is_complex() else tuple(tensor.shape)
        if not parameters and "frozen" not in marks.values():
            raise ConfigError("the model has no parameter that requires gradients, so there is nothing to train")
        aliases = {alias: first for alias, first in self.aliases.items() if marks.get(first) != "local"}
        local = [name for name, mark in marks.items() if mark == "local"]
        return Inventory(
            parameters,
            buffers,
            frozen,
            aliases,
            tuple(embeddings),
            local=(*local, *(alias for alias in self.aliases if alias not in aliases)),
            marked=tuple(name for name, mark in marks.items() if mark != "local"),
        )

    def is_parameter(self, name: str) -> bool:
        module, key = self._places[name]
        return key in module._parameters

    def sample(self, name: str, *, is_whole: bool) -> torch.Tensor:
        """Return some values from all over a tensor, on the CPU. Their positions depend only on its size.

        Args:
            name: The tensor's name.
            is_whole: Whether to sample all of a sharded tensor, instead of this rank's part.
        """
        tensor: Any = self[name].detach()
        part = tensor.full_tensor() if is_whole and _is_a(tensor, "tensor", "DTensor") else self._own_part(name)
        # Multiples of the golden ratio are evenly spread, and do not line up with rows or columns.
        positions = [(number * 0x9E3779B97F4A7C15 % 2**64) * part.numel() >> 64 for number in range(SAMPLED)]
        index = torch.tensor(positions if part.numel() else [], dtype=torch.int64, device=part.device)
        return part.reshape(-1)[index].cpu()

    def reshard(self) -> None:
        """Make FSDP2 drop the gathered copies of parameters that it keeps after a forward pass."""
        for module in self._sharded:
            module.reshard()

    def read(self, name: str) -> torch.Tensor:
        """Return a copy of a whole tensor on the CPU, in its own type."""
        tensor: Any = self[name].detach()
        whole = tensor.full_tensor() if _is_a(tensor, "tensor", "DTensor") else tensor
        return whole.to("cpu", copy=True, memory_format=torch.contiguous_format)

    def read_real(self, name: str) -> torch.Tensor:
        """Return the same as :meth:`read`, but a complex tensor as pairs of real numbers."""
        tensor = self.read(name)
        return torch.view_as_real(tensor) if tensor.is_complex() else tensor

    def is_scattered(self, name: str) -> bool:
        """Return whether :meth:`write` gives every rank its part of rank 0's values, and ignores their own."""
        tensor: Any = self[name]
        if not _is_a(tensor, "tensor", "DTensor"):
            return False
        ranks = tensor.device_mesh.mesh.flatten().tolist()
        return ranks[0] == 0 and len(ranks) == torch.distributed.get_world_size()

    def write(self, name: str, values: torch.Tensor) -> None:
        """Copy a whole tensor into the module. It must be the same on all ranks, unless :meth:`is_scattered`."""
        tensor: Any = self[name].detach()
        if tensor.is_complex() and not values.is_complex():
            values = torch.complex(values[..., 0], values[..., 1])
        if _is_a(tensor, "tensor", "DTensor"):
            from torch.distributed.tensor import distribute_tensor

            values = distribute_tensor(values.to(tensor.device, tensor.dtype), tensor.device_mesh, tensor.placements)
        tensor.copy_(values)

    def save(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        """Return CPU copies of this rank's parts of some tensors, for :meth:`restore`."""
        self.reshard()
        return {name: self._own_part(name).to("cpu", copy=True) for name in names}

    def restore(self, saved: dict[str, torch.Tensor]) -> None:
        """Put back exactly what :meth:`save` returned."""
        self.reshard()
        for name, values in saved.items():
            self._own_part(name).copy_(values)

    def _own_part(self, name: str) -> torch.Tensor:
        tensor: Any = self[name].detach()
        return tensor.to_local() if _is_a(tensor, "tensor", "DTensor") else tensor


def _is_a(value: object, package: str, name: str) -> bool:
    """Check for a class of ``torch.distributed`` without importing its package, which takes a second."""
    kind = getattr(sys.modules.get(f"torch.distributed.{package}"), name, None)
    return kind is not None and isinstance(value, kind)


def _check(name: str, tensor: torch.Tensor) -> None:
    if nn.parameter.is_lazy(tensor):
        raise ConfigError(f"{name} belongs to a lazy module and has no shape yet; run one forward pass first")
    if tensor.is_meta:
        raise ConfigError(f"{name} is on the meta device; allocate the model first, for example with to_empty()")
    if tensor.layout is not torch.strided:
        raise ConfigError(f"{name} is a sparse tensor; make it dense, or register it with persistent=False")
