"""Times a card's matrix products, and remembers in which precision each kind of card is fastest.

The compute capability does not tell. A GTX 1660 has that of an RTX 2060, but lacks its tensor cores.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
from pathlib import Path

import torch

from atoll.protocol.base.errors import StateError
from atoll.protocol.base.state_folder import state_home

SIZES = 64, 128, 256, 512, 1024, 2048, 4096
"""The sides of the matrices. Three of the largest take 200 MB in float32."""
LONG_ENOUGH = 0.005
"""The seconds of a pass from which the cost of starting its kernels no longer matters."""
LEAST_GROWTH = 4
"""How much longer a pass must take than that of the previous size, which has an eighth of the work. Otherwise its time
is mostly spent waiting, as on a card that a game is using."""
REPEATS = 5
CLEARLY_FASTER = 1.25
"""How much faster another precision must be to replace the usual one, so that noise never decides."""

_fastest: dict[str, torch.dtype] = {}


def product_speed(device: torch.device, dtype: torch.dtype) -> float:
    """Return the operations per second in the three products of a linear layer's passes. This takes about a second."""
    previous = math.inf
    for size in SIZES:
        # Random values draw more power than constants, and so show the clock rate of real training.
        inputs, weights = torch.randn(2, size, size, device=device, dtype=dtype)
        seconds = min(_pass_seconds(inputs, weights) for _ in range(REPEATS))
        if seconds >= max(LONG_ENOUGH, LEAST_GROWTH * previous):
            break
        previous = seconds
    return 3 * 2 * size**3 / seconds


def _pass_seconds(inputs: torch.Tensor, weights: torch.Tensor) -> float:
    start = torch.cuda.Event(enable_timing=True)
    end = torch.cuda.Event(enable_timing=True)
    stream = torch.cuda.current_stream(inputs.device)
    start.record(stream)
    # Each arrangement of the operands has kernels of its own, and only some of them may be slow.
    for left, right in ((inputs, weights.T), (inputs, weights), (inputs.T, weights)):
        torch.mm(left, right)
    end.record(stream)
    end.synchronize()
    return max(start.elapsed_time(end) / 1000, 1e-6)


def time_precisions(device: torch.device, usual: torch.dtype, other: torch.dtype) -> None:
    """Find out which of two precisions a card should train in, and keep the answer for :func:`timed_precision`."""
    is_other = product_speed(device, other) > CLEARLY_FASTER * product_speed(device, usual)
    kind = _kind(device)
    _fastest[kind] = other if is_other else usual
    with contextlib.suppress(OSError, StateError):  # The next process then times the card again.
        _file(kind).parent.mkdir(parents=True, exist_ok=True)
        _file(kind).write_text(str(_fastest[kind]))


def timed_precision(device: torch.device, candidates: tuple[torch.dtype, ...]) -> torch.dtype | None:
    """Return the candidate that has proved fastest on this kind of card, if it was timed. This opens no context."""
    kind = _kind(device)
    if kind not in _fastest:
        by_name = {str(dtype): dtype for dtype in candidates}
        with contextlib.suppress(OSError, StateError, KeyError, UnicodeDecodeError):
            _fastest[kind] = by_name[_file(kind).read_text()]
    return _fastest.get(kind)


def forget_timings() -> None:
    """Make this process read the stored answers again."""
    _fastest.clear()


def _kind(device: torch.device) -> str:
    """Return what the speed depends on: the card, and the libraries that come with torch."""
    return f"{torch.cuda.get_device_properties(device).name} {torch.__version__}"


def _file(kind: str) -> Path:
    return state_home() / "precisions" / hashlib.sha256(kind.encode()).hexdigest()[:16]
