"""The device encoder of ``int2``. :class:`.codecs_torch.Encoder` describes its functions.

All sums are taken over integers, so the order in which a device adds does not matter.
"""

import torch
from torch import Tensor

from atoll.protocol.codecs import Int2
from atoll.protocol.codecs.int8 import BLOCK
from atoll.protocol.codecs.kernels_numba import INT2_LEAST_EXPONENT

from .blocks_torch import as_blocks, read_scales, write_scales
from .floats_torch import magnitude_bits


def encode_chunks(codec: Int2, chunks: Tensor) -> tuple[Tensor, Tensor]:
    n = chunks.shape[1]
    rows = as_blocks(chunks)
    magnitudes = magnitude_bits(rows)
    worst = magnitudes.amax(dim=2)
    exponents = (worst >> 23).clamp_(min=INT2_LEAST_EXPONENT)
    factors = ((265 - exponents) << 23).view(torch.float32)
    sizes = magnitudes.view(torch.float32).mul_(factors[:, :, None]).to(torch.int32)
    lengths = torch.arange(n, 0, -BLOCK, device=chunks.device).clamp_(max=BLOCK)
    totals, squares = _sums(sizes), _sums(sizes * sizes)
    has_zero = _sums(sizes != 0) < lengths
    thresholds = torch.where(has_zero, 2 * squares, 3 * squares) // (4 * totals).clamp_(min=1)
    is_large = sizes > thresholds.to(torch.int32)[:, :, None]

    large_totals, large_counts = _sums(sizes * is_large), _sums(is_large)
    small_totals, small_counts = totals - large_totals, lengths - large_counts
    divisors = (small_counts * large_totals).clamp_(min=1)
    levels = ((32 * small_totals * large_counts + divisors) // (2 * divisors)).masked_fill_(has_zero, 0)
    products = 16 * large_totals + levels * small_totals
    level_squares = 256 * large_counts + levels * levels * small_counts
    unbiased = squares.float() / products.clamp(min=1).float()
    ceilings = (3 * products).float() / (2 * level_squares).clamp_(min=1).float()
    units = torch.minimum(torch.minimum(unbiased, ceilings), sizes.amax(dim=2).float() * 0.0625)
    large = units * ((exponents - 7) << 23).view(torch.float32)
    words = ((large.view(torch.int32) + 0x40000) >> 19 << 4) | levels.to(torch.int32)

    codes = is_large.to(torch.uint8) | ((rows.view(torch.int32) < 0).to(torch.uint8) << 1)
    whole = n // BLOCK
    parts = [write_scales(words), _packed(codes[:, :whole])]
    if n % BLOCK:
        parts.append(_packed(codes[:, whole:, : n % BLOCK + -n % 4]))
    return torch.cat(parts, dim=1), worst.amax()


def decode_chunks(codec: Int2, payload: Tensor, n: int) -> Tensor:
    blocks, whole = -(-n // BLOCK), n // BLOCK
    words = read_scales(payload, blocks)[:, :, None]
    large = (words >> 4 << 19).view(torch.float32)
    small = large * 0.0625 * (words & 15).float()
    rest = 2 * blocks + whole * BLOCK // 4
    rows = payload[:, 2 * blocks : rest].reshape(len(payload), whole, BLOCK // 4)
    codes = as_blocks(torch.cat([_unpacked(rows), _unpacked(payload[:, None, rest:])], dim=1))
    magnitudes = torch.where((codes & 1).bool(), large, small)
    return torch.where(codes > 1, -magnitudes, magnitudes).flatten(1)[:, :n].contiguous()


def _sums(blocks: Tensor) -> Tensor:
    """Return the sum of each block as int64. Summing in int64 would copy all values first."""
    return blocks.sum(dim=2, dtype=torch.int32).long()


def _packed(codes: Tensor) -> Tensor:
    """Pack [count, blocks, 4h] codes as [count, blocks · h] bytes. Byte j holds code j of each quarter of its block."""
    first, second, third, fourth = codes.chunk(4, dim=2)
    return (first | (second << 2) | (third << 4) | (fourth << 6)).flatten(1)


def _unpacked(octets: Tensor) -> Tensor:
    """Unpack [count, blocks, h] bytes to [count, blocks · 4h] codes."""
    return torch.cat([(octets >> shift) & 3 for shift in (0, 2, 4, 6)], dim=2).flatten(1)
