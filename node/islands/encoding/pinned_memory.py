"""Page-locks host memory, so that copies to and from a CUDA device bypass the driver's staging buffer.

Memory that is shared with another process cannot come from torch's pinned allocator, but ``cudaHostRegister`` can lock
existing pages. They stay locked until :func:`unlock` is called or the process exits.
"""

import contextlib
from collections.abc import Sequence
from typing import Any

import torch
from numpy.typing import NDArray

from atoll.protocol.base.vectors import is_on_disk

PORTABLE = 1
"""``cudaHostRegisterPortable``, which locks the pages for every CUDA context of the process."""


def lock(memory: Sequence[NDArray[Any]], device: torch.device) -> str:
    """Page-lock arrays for copies to and from ``device``. This does nothing unless it is a CUDA device.

    Each array must start at a page that it shares with no other. Locking allocates all of its pages.

    Returns:
        The reason for a failure, or an empty string. After a failure, some arrays may be unlocked. Copies of those are
            slower but still correct.
    """
    if device.type != "cuda":
        return ""
    try:
        with torch.cuda.device(device):
            runtime: Any = torch.cuda.cudart()
            for array in memory:
                if not array.nbytes:
                    continue  # CUDA refuses empty ranges.
                if is_on_disk(array):
                    continue  # Offloaded pages must remain reclaimable.
                error = int(runtime.cudaHostRegister(array.ctypes.data, array.nbytes, PORTABLE))
                if error:
                    _forget_error(device)
                    return f"cudaHostRegister of {array.nbytes / 2**20:.0f} MiB gave error {error}"
    except Exception as error:  # Locking is only an optimisation, so no error is fatal.
        return f"{type(error).__name__}: {' '.join(str(error).splitlines()[:1])}"
    return ""


def unlock(memory: Sequence[NDArray[Any]], device: torch.device) -> None:
    """Undo :func:`lock`. Call this before unmapping memory in a process that keeps running. Unlocked arrays are
    skipped."""
    if device.type != "cuda":
        return
    with contextlib.suppress(Exception), torch.cuda.device(device):
        runtime: Any = torch.cuda.cudart()
        for array in memory:
            if array.nbytes and int(runtime.cudaHostUnregister(array.ctypes.data)):
                _forget_error(device)


def _forget_error(device: torch.device) -> None:
    """Launch a kernel to consume the error that a failed CUDA runtime call leaves for the thread's next launch."""
    with contextlib.suppress(RuntimeError):
        torch.zeros(1, device=device)
