"""A stand-in for NVIDIA's library NVML, below the real binding ``pynvml``. It follows the API reference."""

import ctypes
import time
from dataclasses import dataclass, field

import pynvml


@dataclass
class Card:
    loads: list[tuple[int, int]] = field(default_factory=list)
    """The process id and the percent of each sample."""
    error: int = 0


class FakeNvml:
    def __init__(self, monkeypatch, cards=1):
        self.cards = [Card() for _ in range(cards)]
        self.init_error = 0
        self.starts = 0
        self._is_open = False
        monkeypatch.setattr(pynvml, "nvmlLib", self)
        monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})

    def nvmlInitWithFlags(self, flags):
        self.starts += 1
        self._is_open = not self.init_error
        return self.init_error

    def nvmlShutdown(self):
        self._is_open = False
        return 0

    def nvmlErrorString(self, code):
        return f"error {code}".encode()

    def nvmlDeviceGetCount_v2(self, count):
        count._obj.value = len(self.cards)
        return 0 if self._is_open else pynvml.NVML_ERROR_UNINITIALIZED

    def nvmlDeviceGetHandleByIndex_v2(self, index, handle):
        ctypes.cast(handle, ctypes.POINTER(ctypes.c_size_t))[0] = index.value + 1
        return 0

    def nvmlDeviceGetProcessUtilization(self, handle, samples, count, since):
        card = self.cards[ctypes.cast(handle, ctypes.c_void_p).value - 1]
        if card.error:
            return card.error
        now = round(time.time() * 1e6)
        if not card.loads or since.value >= now:
            return pynvml.NVML_ERROR_NOT_FOUND
        count._obj.value = len(card.loads)
        if samples is None:
            return pynvml.NVML_ERROR_INSUFFICIENT_SIZE
        for sample, (pid, percent) in zip(samples, card.loads, strict=True):
            sample.pid = pid
            sample.smUtil = percent
            sample.timeStamp = now
        return 0
