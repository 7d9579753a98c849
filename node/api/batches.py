"""Hashes the first batches of a loop, which peers compare in :mod:`atoll.node.runtime.batch_check`."""

import struct
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from blake3 import blake3
from torch import nn

from atoll.node.runtime.batch_check import HASH_BYTES, STEPS

from .world import World

MOST_VALUES = 1 << 14
"""About this many values of a larger tensor are hashed."""


class BatchHashes:
    """Watches the first steps after joining. A step is known by the inputs of its first forward pass with gradients.

    If those are hidden, as inside compiled code, or are always the same, it is known by its loss. Equal losses show
    equal batches only for peers that start from the same weights on the same hardware.

    Args:
        model: The module. A loop may call any of its submodules instead.
    """

    def __init__(self, model: nn.Module) -> None:
        self._hashes: set[bytes] = set()
        """The hashes of the inputs so far."""
        self._steps = 0
        self._hook = _Hook()
        self._handles = [module.register_forward_pre_hook(self._hook, with_kwargs=True) for module in _hookable(model)]

    def end_step(self, loss: float | None) -> bytes | None:
        """Return the hash of the step that has ended, unless it has none or the first steps are over."""
        if self._steps >= STEPS:
            return None
        self._steps += 1
        found, self._hook.inputs = self._hook.inputs, None
        if self._steps == STEPS:
            self.close()
        if found is None or found in self._hashes:
            # Losses in half precision, and round numbers such as a mean reward, are often equal by chance.
            if loss is None or not abs(loss) < 1e30 or not (bits := struct.pack("<f", loss))[0]:
                return None
            found = bits
        else:
            self._hashes.add(found)
        # Without the step's number, loops that draw from a few inputs, such as start states, would look alike.
        return blake3(bytes([self._steps]) + found).digest(HASH_BYTES)

    def are_equal_on(self, world: World) -> bool:
        """Return whether the first steps have just ended, and all ranks had the same inputs. All ranks call this."""
        if self._steps != STEPS or world.size == 1:
            return False
        self._steps += 1
        own = int.from_bytes(blake3(b"".join(sorted(self._hashes))).digest(5), "little")
        return world.add_up(own) == [own * world.size] and len(self._hashes) >= STEPS / 2

    def close(self) -> None:
        """Remove the hooks from the model."""
        while self._handles:
            self._handles.pop().remove()


class _Hook:
    """Hashes the first tensors that it sees, until ``inputs`` is reset."""

    def __init__(self) -> None:
        self.inputs: bytes | None = None

    def __call__(self, module: nn.Module, args: Any, kwargs: Any = None) -> None:
        if torch.compiler.is_compiling() or self.inputs is not None or not torch.is_grad_enabled():
            return
        digest, is_empty = blake3(), True
        try:
            for tensor in _tensors((args, kwargs)):
                values = tensor.detach().reshape(-1)[:: tensor.numel() // MOST_VALUES | 1]
                values = values.bfloat16() if values.is_floating_point() else values
                digest.update(values.to("cpu", torch.float64).numpy().tobytes())
                is_empty = False
        except RuntimeError, TypeError:
            return  # The values cannot be read, as under torch.vmap.
        self.inputs = None if is_empty else digest.digest(HASH_BYTES)

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copied or pickled model a hook that does nothing."""
        return _Hook, (), {"inputs": b""}


def _hookable(module: nn.Module) -> Iterator[nn.Module]:
    if isinstance(module, torch.jit.ScriptModule) or module._compiled_call_impl is not None:
        return
    yield module
    if "_orig_mod" not in module._modules:
        for child in module.children():
            yield from _hookable(child)


def _tensors(value: object) -> Iterator[torch.Tensor]:
    if type(value) is torch.Tensor and not value.is_complex():
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors(item)
