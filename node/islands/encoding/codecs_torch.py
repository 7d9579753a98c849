"""torch implementations of all codecs except ``lowrank``, so that only encoded bytes have to leave a GPU.

They produce the same bytes as :mod:`atoll.protocol.codecs` (docs/spec/codecs.md), using only operations that follow
IEEE 754 on both CPU and CUDA: one division, comparisons and integer arithmetic. Every divisor is a tensor on the
device, because dividing a CUDA tensor by a Python number multiplies by the reciprocal. Nothing is compiled, because
torch.compile may fuse and reorder operations.

The reducer and the outer step stay on the CPU, in the protocol's kernels.
"""

from __future__ import annotations

import functools
import itertools

import numpy as np
import torch
from torch import Tensor

from atoll.node.sizing.device import DEVICE_CODECS
from atoll.protocol.codecs import DENSER, Sparse, get_codec
from atoll.protocol.codecs.base import LIMIT_BITS
from atoll.protocol.codecs.float16 import MOST
from atoll.protocol.codecs.int8 import BLOCK
from atoll.protocol.codecs.kernels import probe, subnormals_on
from atoll.protocol.codecs.kernels_numba import INT4_LEVELS

from . import sparse_torch

SUPPORTED = DEVICE_CODECS

_LEVELS = [float(level) for level in INT4_LEVELS]


def encode_rows(name: str, rows: Tensor) -> tuple[Tensor, Tensor]:
    """Encode chunks of equal size without waiting for the device.

    Args:
        name: The name of the codec.
        rows: The chunks, contiguous float32 [count, n].

    Returns:
        The payloads, uint8 [count, payload size], and a bool tensor that says whether the codec accepts every value. If
            it does not, the payloads are undefined.
    """
    _supported(name)
    if rows.dtype != torch.float32 or rows.ndim != 2 or not rows.is_contiguous() or not rows.numel():
        raise ValueError(f"expected contiguous rows of float32, found {rows.dtype} of {tuple(rows.shape)}")
    payload, worst = _encoded(name, rows)
    return payload, worst <= int(LIMIT_BITS)


def decode_rows(name: str, payload: Tensor, n: int) -> Tensor:
    """Decode the output of :func:`encode_rows` to float32 [count, n]. It is not validated, so never pass peer data."""
    _supported(name)
    _subnormals(payload)
    return _decoded(name, payload, n)


def defect(name: str, device: torch.device) -> str:
    """Return why ``device`` cannot encode exactly like the protocol's codec, or an empty string if it can.

    The check encodes and decodes about ten thousand values of all magnitudes, which takes milliseconds.
    """
    codec = get_codec(name)
    try:
        for count, n in ((2, 5000), (1, BLOCK), (1, 4 * BLOCK + 37)):
            values = probe(count * n, n).reshape(count, n)
            payload, sound = encode_rows(name, torch.from_numpy(values.copy()).to(device))
            back = decode_rows(name, payload, n).cpu().numpy()
            if not bool(sound):
                return f"{device} rejects valid values when encoding {name}"
            for row, given, found in zip(values, payload.cpu().numpy(), back, strict=True):
                expected, exact = bytes(codec.encode(row)), np.empty(n, np.float32)
                codec.decode(expected, n, exact)
                if given.tobytes() != expected:
                    return f"{device} encodes {name} differently from the protocol"
                if found.tobytes() != exact.tobytes():
                    return f"{device} decodes {name} differently from the protocol"
            spoilt = torch.from_numpy(values.copy()).to(device)
            spoilt[-1, -1] = torch.nan
            if bool(encode_rows(name, spoilt)[1]):
                return f"{device} fails to reject NaN when encoding {name}"
        if device.type == "cpu" and _flushes():
            return "torch's threads flush subnormal numbers to zero; look for a library built with -ffast-math"
    except Exception as error:  # No error is fatal, because the host can still encode.
        return f"{device} cannot encode {name}: {type(error).__name__}: {' '.join(str(error).splitlines()[:1])}"
    return ""


def payload_size(name: str, n: int) -> int:
    """Return the size in bytes of a payload of ``n`` values."""
    return get_codec(name).encoded_size(n)


def _decoded(name: str, payload: Tensor, n: int) -> Tensor:
    """Decode uint8 [count, size] payloads of ``n`` values each to float32 [count, n]."""
    # Viewing bytes as a wider type requires alignment, which a row or slice may lack, so they are cloned.
    if name == "float16":
        return payload.clone(memory_format=torch.contiguous_format).view(torch.float16).to(torch.float32)
    if name == "float32":
        return payload.clone(memory_format=torch.contiguous_format).view(torch.float32)
    if isinstance(codec := get_codec(name), Sparse):
        return sparse_torch.decode(payload, n, codec.density)
    count, blocks = len(payload), -(-n // BLOCK)
    pairs = payload[:, : 2 * blocks].reshape(count, blocks, 2).to(torch.int32)
    scales = ((pairs[:, :, 0] | (pairs[:, :, 1] << 8)) << 16).view(torch.float32)
    data = payload[:, 2 * blocks :]
    if name == "int8":
        levels = data.contiguous().view(torch.int8).to(torch.float32)
    else:
        whole = n // BLOCK
        rows = data[:, : whole * BLOCK // 2].reshape(count, whole, BLOCK // 2)
        rest = data[:, whole * BLOCK // 2 :]
        blocked = torch.cat([rows & 15, rows >> 4], dim=2).view(count, -1)
        codes = torch.cat([blocked, rest & 15, rest >> 4], dim=1)[:, :n]
        levels = _levels(payload.device)[codes.to(torch.int64)]
    return levels * scales.repeat_interleave(BLOCK, dim=1)[:, :n]


def _encoded(name: str, chunks: Tensor) -> tuple[Tensor, Tensor]:
    """Return the uint8 [count, size] payloads of ``chunks``, and the bits of the largest magnitude as a device
    tensor."""
    _subnormals(chunks)
    count, n = chunks.shape
    if name not in ("int8", "int4"):
        worst = (chunks.view(torch.int32) & 0x7FFFFFFF).amax()
        if isinstance(codec := get_codec(name), Sparse):
            return sparse_torch.encode(chunks, codec.density), worst
        # Values that the caller rejects through ``worst`` may be encoded as anything.
        values = chunks.clamp(-MOST, MOST).to(torch.float16) if name == "float16" else chunks.clone()
        return values.view(torch.uint8), worst
    blocks = -(-n // BLOCK)
    rows = torch.nn.functional.pad(chunks, (0, blocks * BLOCK - n)) if n % BLOCK else chunks
    rows = rows.reshape(count, blocks, BLOCK)
    # Compare magnitudes as integers, because NaN and the infinities then rank above every finite number.
    worst = (rows.view(torch.int32) & 0x7FFFFFFF).amax(dim=2)
    exact = worst.view(torch.float32) / torch.full((1,), 127.0, device=chunks.device)
    # Above the limit, these bits overflow or denote NaN. The caller then rejects the chunk through ``worst``.
    bits = (exact.view(torch.int32) + 0xFFFF) >> 16
    scales = torch.where(bits == 0, torch.ones_like(exact), (bits << 16).view(torch.float32))
    quotients = rows / scales[:, :, None]
    heads = torch.stack([bits & 0xFF, bits >> 8], dim=2).to(torch.uint8).view(count, 2 * blocks)
    if name == "int8":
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


def _codes(quotients: Tensor) -> Tensor:
    """Return the uint8 code of the nearest level for each value. Ties go to the level nearer to zero."""
    code = torch.zeros_like(quotients, dtype=torch.uint8)
    for low, high in itertools.pairwise(_LEVELS):
        middle = (low + high) / 2
        code += quotients > middle if middle > 0 else quotients >= middle
    return code


def _subnormals(tensor: Tensor) -> None:
    # torch's CUDA kernels keep subnormals. On the CPU, each thread's control register decides. torch's pool threads
    # inherit theirs when they start and cannot be changed later, so _flushes() checks them.
    if tensor.device.type == "cpu":
        torch.set_flush_denormal(False)
        subnormals_on()


def _flushes() -> bool:
    """Return whether any thread of torch's pool flushes subnormals. The tensor is large enough to reach every
    thread."""
    smallest = torch.full((torch.get_num_threads() << 16,), torch.finfo(torch.float32).tiny)
    return bool((smallest * 0.5 == 0).any())


@functools.cache
def _levels(device: torch.device) -> Tensor:
    """Return the ``int4`` levels on a device, cached because each copy would make the host wait."""
    return torch.tensor(_LEVELS, dtype=torch.float32, device=device)


def _supported(name: str) -> None:
    if name not in SUPPORTED and name not in DENSER:
        raise ValueError(f"{name} is not encoded on the device; expected one of {', '.join(SUPPORTED)}")
