"""Other programs' load on NVIDIA cards, from the driver's library NVML. Reading it takes no memory on a card."""

import contextlib
import os
import time
from collections import defaultdict
from statistics import fmean
from typing import Any

from . import windows
from .programs import foreign_loads, is_below_this_process
from .signals import READ_EVERY, SignalUnavailable

BUSY_PERCENT = 20
"""The share of a card's time that other programs must use together. Beside the trainer, a game gets about half."""
PID_NAMESPACE = "/proc/self/ns/pid"
HOST_NAMESPACE = 0xEFFFFFFC
"""The inode that Linux gives the PID namespace outside all containers."""
NAME_THEM = "list your games with --pause-for"


def is_in_container() -> bool:
    try:
        return os.stat(PID_NAMESPACE).st_ino != HOST_NAMESPACE
    except OSError:
        return False


class GpuLoad:
    """Watches the cards on which this node has trained. Until it has, one card without load is enough to start."""

    def __init__(self) -> None:
        self._own_cards: set[int] = set()
        """NVML's indices, which can differ from CUDA's."""
        self._is_open = False

    def read(self) -> str:
        """Describe the busiest program on a busy card, or return "". Raises :class:`SignalUnavailable`."""
        if windows.is_wsl():
            raise SignalUnavailable(f"WSL2 does not tell which program uses the card; {NAME_THEM}")
        if is_in_container():  # The driver gives the host's process ids, so the trainer would look like a game.
            raise SignalUnavailable("a container does not see the host's programs; start it with --pid=host")
        import pynvml

        try:
            if not self._is_open:
                pynvml.nvmlInit()
                self._is_open = True
            return self._read_cards(pynvml)
        except pynvml.NVMLError as error:
            self._close(pynvml)  # After sleep or a reset of the card, only a new start of NVML may work.
            if error.value == pynvml.NVML_ERROR_LIBRARY_NOT_FOUND:
                raise SignalUnavailable(f"only NVIDIA's driver tells which program uses a card; {NAME_THEM}") from None
            raise SignalUnavailable(f"NVIDIA's driver answers '{error}'; {NAME_THEM}") from None

    def _close(self, nvml: Any) -> None:
        if self._is_open:
            self._is_open = False
            with contextlib.suppress(nvml.NVMLError):
                nvml.nvmlShutdown()

    def _read_cards(self, nvml: Any) -> str:
        loads = {}
        failure = nvml.NVMLError(nvml.NVML_ERROR_GPU_NOT_FOUND)
        for index in range(nvml.nvmlDeviceGetCount()):
            try:
                loads[index] = _loads_on(nvml, index)
            except nvml.NVMLError as error:  # An old card beside the node's own one does not matter.
                failure = error
        training_on = {index for index, by_pid in loads.items() if any(map(is_below_this_process, by_pid))}
        self._own_cards = training_on or self._own_cards
        watched = self._own_cards or loads.keys()
        reasons = [_reason(loads[index]) for index in sorted(watched) if index in loads]
        if not reasons:
            raise failure
        if not self._own_cards and not all(reasons):
            return ""
        return next(filter(None, reasons), "")


def _loads_on(nvml: Any, index: int) -> dict[int, float]:
    """Return the percent of a card's time that each process has used since the last reading."""
    since = round((time.time() - READ_EVERY) * 1e6)  # A stored time lies in the future if the clock goes back.
    try:
        samples = nvml.nvmlDeviceGetProcessUtilization(nvml.nvmlDeviceGetHandleByIndex(index), since)
    except nvml.NVMLError as error:
        # These mean that there are no samples, or that a process has started between the binding's two calls.
        if error.value in (nvml.NVML_ERROR_NOT_FOUND, nvml.NVML_SUCCESS, nvml.NVML_ERROR_INSUFFICIENT_SIZE):
            return {}
        raise
    by_pid = defaultdict(list)
    for sample in samples:
        if sample.pid and sample.smUtil <= 100:  # Drivers leave unused entries in the buffer.
            by_pid[sample.pid].append(sample.smUtil)
    return {pid: fmean(percents) for pid, percents in by_pid.items()}


def _reason(by_pid: dict[int, float]) -> str:
    loads = foreign_loads(by_pid)
    return f"{loads.most_common(1)[0][0]} is using the GPU" if loads.total() >= BUSY_PERCENT else ""
