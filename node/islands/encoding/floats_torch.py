"""The device encoder of ``float32`` and ``float16``. :class:`.codecs_torch.Encoder` describes its functions."""

import torch
from torch import Tensor

from atoll.protocol.codecs import Float16, Float32
from atoll.protocol.codecs.float16 import MOST


def encode_chunks(codec: Float16 | Float32, chunks: Tensor) -> tuple[Tensor, Tensor]:
    values = chunks.clamp(-MOST, MOST).to(torch.float16) if isinstance(codec, Float16) else chunks.clone()
    return values.view(torch.uint8), magnitude_bits(chunks).amax()


def decode_chunks(codec: Float16 | Float32, payload: Tensor, n: int) -> Tensor:
    # Viewing bytes as a wider type requires alignment, which a row or slice may lack, so they are cloned.
    aligned = payload.clone(memory_format=torch.contiguous_format)
    return aligned.view(torch.float16 if isinstance(codec, Float16) else torch.float32).to(torch.float32)


def magnitude_bits(values: Tensor) -> Tensor:
    """Return the magnitudes of float32 values as int32, in which NaN and infinity rank above every finite number."""
    return values.view(torch.int32) & 0x7FFFFFFF
