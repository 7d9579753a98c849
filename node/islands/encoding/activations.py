"""Encodes and decodes the activations and gradients of a lane on the trainer's device."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from atoll.protocol.base.errors import NonFinite
from atoll.protocol.codecs import MAX_MAGNITUDE
from atoll.protocol.rules.stages import Activations

from .codecs_torch import decode_rows, encode_rows


class ActivationCodec:
    """The wire format that ``stages.activations`` names."""

    def __init__(self, name: Activations) -> None:
        self._name = name

    def encode(self, values: Tensor) -> bytes:
        """Return the payload for a tensor. Raises :class:`NonFinite` if a neighbour would refuse it."""
        if self._name == "bfloat16":
            rounded = values.to(torch.bfloat16).contiguous()
            payload, is_sound = rounded.view(torch.uint8), rounded.abs().max() <= MAX_MAGNITUDE
        else:
            payload, is_sound = encode_rows(self._name, values.float().contiguous().view(1, -1))
        if not bool(is_sound):
            raise NonFinite("an activation or its gradient is NaN, infinite or too large")
        return payload.cpu().numpy().tobytes()

    def decode(self, payload: bytes, shape: Sequence[int], device: torch.device) -> Tensor:
        """Return the float32 tensor in a payload that the lane protocol has checked."""
        data = torch.frombuffer(bytearray(payload), dtype=torch.uint8).to(device)
        if self._name == "bfloat16":
            return data.view(torch.bfloat16).float().view(*shape)
        return decode_rows(self._name, data[None], math.prod(shape)).reshape(*shape)
