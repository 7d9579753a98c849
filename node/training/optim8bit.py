"""AdamW with 8-bit state (arXiv:2110.02861) from bitsandbytes, which is installed by default only on Linux.

It saves 6 bytes of device memory per parameter. It is designed for CUDA and works slowly on a CPU.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from atoll.node.models.config import InnerConfig
from atoll.protocol.base.errors import ResourceError

LEAST = 4096
"""bitsandbytes keeps 32-bit state for tensors with fewer elements than this."""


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


def _library() -> Any:
    try:
        import bitsandbytes
    except ImportError as error:
        raise ResourceError(
            f'inner.optimizer = "adamw8bit" needs the library bitsandbytes, which cannot be used here ({error}); '
            "install it with: pip install 'atoll[bitsandbytes]'"
        ) from None
    return bitsandbytes
