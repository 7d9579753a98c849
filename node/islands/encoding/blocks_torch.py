"""The device encoder of ``int8`` and ``int4``. :class:`.codecs_torch.Encoder` describes its functions."""

import functools
import itertools

import torch
from torch import Tensor

from atoll.protocol.codecs import Int4, Int8
from atoll.protocol.codecs.int8 import BLOCK
from atoll.protocol.codecs.kernels_numba import INT4_LEVELS

from .floats_torch import magnitude_bits

_LEVELS = [float(level) for level in INT4_LEVELS]


def encode_chunks(codec: Int4 | Int8, chunks: Tensor) -> tuple[Tensor, Tensor]:
    count, n = chunks.shape
    rows = as_blocks(chunks)
    worst = magnitude_bits(rows).amax(dim=2)
    exact = worst.view(torch.float32) / torch.full((1,), 127.0, device=chunks.device)
    # Above the limit, these bits overflow or denote NaN. The caller then rejects the chunk through ``worst``.
    bits = (exact.view(torch.int32) + 0xFFFF) >> 16
    scales = torch.where(bits == 0, torch.ones_like(exact), (bits << 16).view(torch.float32))
    quotients = rows / scales[:, :, None]
    heads = write_scales(bits)
    if isinstance(codec, Int8):
        levels = quotients.round_().to(torch.int8).view(count, -1)[:, :n]
        return torch.cat([heads, levels.contiguous().view(torch.uint8)], dim=1), worst.amax()
    codes = _codes(quotients)
    octets = codes[:, :, : BLOCK // 2] | (codes[:, :, BLOCK // 2 :] << 4)
    whole = n // BLOCK
    parts = [heads, octets[:, :whole].reshape(count, -1)]
    if n % BLOCK:
        half = (n % BLOCK + 1) // 2
        parts.append(codes[:, whole, :half] | (codes[:, whole, half : 2 * half] << 4))
    return torch.cat(parts, dim=1), worst.amax()


def decode_chunks(codec: Int4 | Int8, payload: Tensor, n: int) -> Tensor:
    count, blocks = len(payload), -(-n // BLOCK)
    scales = (read_scales(payload, blocks) << 16).view(torch.float32)
    data = payload[:, 2 * blocks :]
    if isinstance(codec, Int8):
        levels = data.contiguous().view(torch.int8).to(torch.float32)
    else:
        whole = n // BLOCK
        rows = data[:, : whole * BLOCK // 2].reshape(count, whole, BLOCK // 2)
        rest = data[:, whole * BLOCK // 2 :]
        blocked = torch.cat([rows & 15, rows >> 4], dim=2).view(count, -1)
        codes = torch.cat([blocked, rest & 15, rest >> 4], dim=1)[:, :n]
        levels = _levels(payload.device)[codes.to(torch.int64)]
    return levels * scales.repeat_interleave(BLOCK, dim=1)[:, :n]


def as_blocks(chunks: Tensor) -> Tensor:
    """Return [count, n] chunks as [count, blocks, 64], padded with zeros."""
    count, n = chunks.shape
    padded = torch.nn.functional.pad(chunks, (0, -n % BLOCK)) if n % BLOCK else chunks
    return padded.reshape(count, -1, BLOCK)


def write_scales(bits: Tensor) -> Tensor:
    """Return the 16 bits of each block's scale, int32 [count, blocks], as the bytes that open the payloads."""
    return torch.stack([bits & 0xFF, bits >> 8], dim=2).to(torch.uint8).view(len(bits), -1)


def read_scales(payload: Tensor, blocks: int) -> Tensor:
    """Return what :func:`write_scales` was given."""
    pairs = payload[:, : 2 * blocks].reshape(len(payload), blocks, 2).to(torch.int32)
    return pairs[:, :, 0] | (pairs[:, :, 1] << 8)


def _codes(quotients: Tensor) -> Tensor:
    """Return the uint8 code of the nearest level for each value. Ties go to the level nearer to zero."""
    code = torch.zeros_like(quotients, dtype=torch.uint8)
    for low, high in itertools.pairwise(_LEVELS):
        middle = (low + high) / 2
        code += quotients > middle if middle > 0 else quotients >= middle
    return code


@functools.cache
def _levels(device: torch.device) -> Tensor:
    """Return the ``int4`` levels on a device, cached because each copy would make the host wait."""
    return torch.tensor(_LEVELS, dtype=torch.float32, device=device)
