"""Encodes with the torch module that a codec names, so that only encoded bytes have to leave a GPU.

The modules give the same bytes as :mod:`atoll.protocol.codecs` (docs/spec/codecs.md), using only operations that follow
IEEE 754 on both CPU and CUDA: one division, comparisons and integer arithmetic. Every divisor is a tensor on the
device, because dividing a CUDA tensor by a Python number multiplies by the reciprocal. Nothing is compiled, because
torch.compile may fuse and reorder operations.

The reducer and the outer step stay on the CPU, in the protocol's kernels.
"""

import importlib
from typing import Any, Protocol, cast

import numpy as np
import torch
from torch import Tensor

from atoll.node.sizing.device import DEVICE_CODECS
from atoll.protocol.codecs import DENSER, get_codec
from atoll.protocol.codecs.base import LIMIT_BITS
from atoll.protocol.codecs.int8 import BLOCK
from atoll.protocol.codecs.kernels import probe, subnormals_on

SUPPORTED = DEVICE_CODECS


class Encoder(Protocol):
    """The functions of a module that a codec names as its ``device_encoder``. Neither may wait for the device."""

    def encode_chunks(self, codec: Any, chunks: Tensor) -> tuple[Tensor, Tensor]:
        """Return the uint8 [count, size] payloads of float32 [count, n] chunks, and the bits of the largest magnitude.

        The caller rejects the payloads if that magnitude is too large or NaN, so they may then hold anything.
        """

    def decode_chunks(self, codec: Any, payload: Tensor, n: int) -> Tensor:
        """Decode uint8 [count, size] payloads of ``n`` values each to float32 [count, n]."""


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
    return _encoder(name).decode_chunks(get_codec(name), payload, n)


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


def _encoded(name: str, chunks: Tensor) -> tuple[Tensor, Tensor]:
    _subnormals(chunks)
    return _encoder(name).encode_chunks(get_codec(name), chunks)


def _encoder(name: str) -> Encoder:
    return cast(Encoder, importlib.import_module(f".{get_codec(name).device_encoder}", __package__))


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


def _supported(name: str) -> None:
    if name not in SUPPORTED and name not in DENSER:
        raise ValueError(f"{name} is not encoded on the device; expected one of {', '.join(SUPPORTED)}")
