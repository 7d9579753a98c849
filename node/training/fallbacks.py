"""The slower settings that a sharded trainer falls back to. This module does not import torch.

A single device changes its settings between two attempts at a step. Ranks cannot, because the others are inside a
collective when one fails, so the supervisor starts them again with these.
"""

import msgspec

OVERFLOWS_UNSCALED = "the model overflows in float16 even without loss scaling"
TOO_LARGE_IN_FLOAT32 = f"{OVERFLOWS_UNSCALED}, and in float32 it exceeds the memory"
"""The message with which a trainer ends for good, because the next one would start in float16 again."""
OVERFLOWS = f"{OVERFLOWS_UNSCALED}, so training restarts in float32"
"""The message with which ranks ask for :attr:`Fallbacks.float32`."""
NO_PEER_TO_PEER = "NCCL_P2P_DISABLE"
"""The variable that makes NCCL copy between cards through the host's memory."""


class Fallbacks(msgspec.Struct, frozen=True):
    """What earlier worlds have found to be necessary."""

    checkpointing: bool = False
    float32: bool = False
    no_peer_to_peer: bool = False
