"""Optimizer state in 8 bits (arXiv:2110.02861).

AdamW's comes from bitsandbytes, which is installed by default only on Linux. It saves 6 bytes of device memory per
parameter. It is designed for CUDA and works slowly on a CPU. Muon's momentum needs no library, and saves 3 bytes.
"""

from collections.abc import Iterator
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.installation import pip_install
from atoll.node.models.config import InnerConfig
from atoll.protocol.base.errors import ResourceError

LEAST = 4096
"""bitsandbytes keeps 32-bit state for tensors with fewer elements than this."""
BLOCK = 256
"""The number of values of :class:`Int8State` that share a scale."""


class Int8State:
    """A float32 tensor, initially zero, that is kept as int8 with one scale per block.

    Evenly spaced levels suit a momentum. They would not suit AdamW's squared gradients, which are divisors.
    """

    def __init__(self, shape: tuple[int, ...], device: torch.device) -> None:
        self.shape = torch.Size(shape)
        blocks = -(-self.shape.numel() // BLOCK)
        self.levels = torch.zeros(blocks, BLOCK, dtype=torch.int8, device=device)
        self.scales = torch.zeros(blocks, 1, device=device)

    def read(self) -> Tensor:
        """Return the values as a new float32 tensor."""
        return self.levels.float().mul_(self.scales).view(-1)[: self.shape.numel()].view(self.shape)

    def write(self, values: Tensor) -> None:
        """Round ``values`` to the nearest levels and keep them."""
        blocks = F.pad(values.flatten(), (0, -values.numel() % BLOCK)).view(-1, BLOCK)
        largest = torch.linalg.vector_norm(blocks, torch.inf, dim=1, keepdim=True)
        self.scales.copy_(largest / 127).clamp_(min=torch.finfo(torch.float32).tiny)
        self.levels.copy_((blocks / self.scales).round_())


class AdamW8bit:
    """Like :class:`.optim.AdamW`, but with 8-bit moments for tensors of at least :data:`LEAST` elements.

    Raises:
        ResourceError: bitsandbytes is not installed or does not work on this machine.
    """

    def __init__(self, parameters: list[nn.Parameter], config: InnerConfig, weight_decay: float) -> None:
        self.optimizer = _library().optim.AdamW8bit(
            parameters,
            lr=config.adamw_lr,
            betas=(config.beta1, config.beta2),
            eps=1e-8,
            weight_decay=weight_decay,
            min_8bit_size=LEAST,
        )

    def step(self, lr: float) -> None:
        """Update the parameters from their ``grad`` with learning rate ``lr``."""
        for group in self.optimizer.param_groups:
            group["lr"] = lr
        self.optimizer.step()

    def configure(self, config: InnerConfig) -> None:
        self.optimizer.param_groups[0].update(betas=(config.beta1, config.beta2), weight_decay=config.weight_decay)

    def state(self) -> Iterator[Tensor]:
        settings = self.optimizer.param_groups[0]
        for number, parameter in enumerate(settings["params"]):
            state = self.optimizer.state[parameter]
            if not state:  # bitsandbytes allocates it at the first step.
                self.optimizer.init_state(settings, parameter, 0, number)
            steps = torch.tensor(state["step"])
            yield steps
            state["step"] = int(steps)  # The caller may have overwritten it.
            yield from (state[name] for name in ("state1", "state2", "absmax1", "absmax2") if name in state)


def _library() -> Any:
    try:
        import bitsandbytes
    except ImportError as error:
        raise ResourceError(
            f'inner.optimizer = "adamw8bit" needs the library bitsandbytes, which cannot be used here ({error}); '
            f"install it with: {pip_install('bitsandbytes>=0.50')}"
        ) from None
    return bitsandbytes
