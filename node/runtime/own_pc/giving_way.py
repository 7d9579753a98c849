"""Decides when a node pauses for the machine's owner, for ``--give-way`` and ``--pause-for``.

It watches load and programs, and not the keyboard, because Linux has no single way to tell whether somebody is there.
"""

import math
import time
from collections.abc import Callable, Sequence
from functools import cache, partial

from . import programs, windows
from .gpu_load import GpuLoad, is_in_container
from .power import is_on_battery
from .signals import Probe, Signal

QUIET_FOR = 60.0
"""Seconds without any signal after which the node trains again. A loading screen is shorter."""
MAX_QUIET_FOR = 480.0
TOO_SOON = 300.0
"""A node that is interrupted within so many seconds of its return waits twice as long before the next one."""
BATTERY = "the battery"
CPU_LOAD = "other programs' load on the CPU"
GPU_LOAD = "other programs' load on the GPU"
NAMED_PROGRAMS = "the programs of --pause-for"


class Debounce:
    """Keeps a reason until the signals have been quiet for a while, so that a node does not flap."""

    def __init__(self) -> None:
        self.reason = ""
        self._quiet_for = QUIET_FOR
        self._needed_at = -math.inf
        self._confirmed_at = -math.inf
        """When the reason that is shown was last the present one."""
        self._released_at = -math.inf

    def update(self, reason: str, now: float) -> None:
        """Take the present reason, which is empty if there is none."""
        if reason:
            self._needed_at = now
            if not self.reason:
                is_too_soon = now - self._released_at < TOO_SOON
                self._quiet_for = min(2 * self._quiet_for, MAX_QUIET_FOR) if is_too_soon else QUIET_FOR
            # Two busy programs would otherwise take turns in the log.
            if not self.reason or now - self._confirmed_at >= QUIET_FOR:
                self.reason = reason
            if reason == self.reason:
                self._confirmed_at = now
        elif self.reason and now - self._needed_at >= self._quiet_for:
            self.reason = ""
            self._released_at = now


class GivingWay:
    """Watches the signals that a node's options ask for.

    Args:
        gives_way: Whether to watch the battery and the load on the node's device.
        names: The programs for which the node pauses.
        has_gpu: Whether the node is expected to train on a GPU.
    """

    def __init__(self, gives_way: bool, names: Sequence[str], has_gpu: bool) -> None:
        self.has_gpu = has_gpu
        """Whether the node trains on a GPU. Set it once that is certain."""
        self._hold = Debounce()
        self._told: set[str] = set()
        """The subjects of the signals whose failure the user has heard of, and any blind spot."""
        self._is_wsl = windows.is_wsl()
        self._is_in_container = not self._is_wsl and is_in_container()  # WSL2 also has a PID namespace of its own.
        signals = []
        if gives_way:
            signals.append(Signal(BATTERY, _read_battery))
            signals.append(Signal(GPU_LOAD, GpuLoad().read, readings=3))
            signals.append(Signal(CPU_LOAD, programs.CpuLoad().read, readings=3))
        if names:
            signals.append(Signal(NAMED_PROGRAMS, partial(programs.running, names)))
        if names and self._is_wsl:
            signals.append(Signal("the Windows programs of --pause-for", partial(windows.running, names)))
        self._probes = [Probe(signal) for signal in signals]

    @property
    def probes(self) -> list[Probe]:
        """The probes that apply to the node's device."""
        other_load = CPU_LOAD if self.has_gpu else GPU_LOAD
        return [probe for probe in self._probes if probe.signal.subject != other_load]

    @property
    def blind_spot(self) -> str:
        """What the working probes miss here without noticing it, as "cause; fix", or an empty string."""
        subjects = {probe.signal.subject for probe in self.probes}
        if self._is_wsl and CPU_LOAD in subjects:
            return "this node cannot see the load of Windows programs on the CPU; specify them with --pause-for"
        if self._is_in_container and subjects & {CPU_LOAD, NAMED_PROGRAMS}:
            return "this node gives way only to programs in its own container; start that with --pid=host"
        return ""

    def poll(self, now: float | None = None) -> str:
        """Return why the owner needs the machine, or an empty string. Call it every second; it never blocks."""
        now = time.monotonic() if now is None else now
        reason = ""
        for probe in self.probes:
            probe.poll(now)
            reason = reason or probe.reason
            if probe.signal.subject == BATTERY and probe.reason:
                break  # Asking the driver would keep a laptop's GPU from powering down.
        self._hold.update(reason, now)
        return self._hold.reason

    def report_problems(self, on_warning: Callable[[str], None]) -> None:
        """Say once of each signal that it cannot be read, and what the node still sees."""
        for probe in self.probes:
            if probe.problem and probe.signal.subject not in self._told:
                self._told.add(probe.signal.subject)
                on_warning(self.describe_problem(probe))
        blind_spot = self.blind_spot
        if blind_spot and blind_spot not in self._told:
            self._told.add(blind_spot)
            on_warning(blind_spot)

    def describe_problem(self, probe: Probe) -> str:
        """Return why a probe has failed, in the form "cause; fix"."""
        cause, separator, fix = probe.problem.partition("; ")
        seen = " and ".join(other.signal.subject for other in self.probes if not other.problem) or "nothing else"
        return f"this node cannot see {probe.signal.subject}, because {cause}. It watches {seen}{separator}{fix}"


@cache
def shared_watch(gives_way: bool, names: tuple[str, ...], device: str) -> GivingWay:
    """Return this process's watch, so that a rest lasts from the line for a seat into the run, and into the next."""
    from atoll.node.islands.device_survey import may_have_gpu

    return GivingWay(gives_way, names, may_have_gpu() if device == "auto" else device != "cpu")


def _read_battery() -> str:
    return "the computer runs on its battery" if is_on_battery() else ""
