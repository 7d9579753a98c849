"""Looks at the machine's GPUs from a short-lived process, so that the caller never holds torch in its own memory.

``python -m atoll.node.runtime.device_survey`` prints the survey as JSON.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
from typing import TypeVar

import msgspec

from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.process_limits import PR_SET_PDEATHSIG, prctl

TIMEOUT = 180.0
"""Seconds that the process may take. Loading torch from a cold disk is slow, and a failed card can hang the driver."""
DRIVER_FILES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""The device files of the NVIDIA, AMD and WSL drivers."""

T = TypeVar("T")


class Card(msgspec.Struct, frozen=True):
    """The JSON form of :class:`atoll.node.training.device.Gpu`."""

    device: str
    name: str
    total: int
    free: int
    precision: str
    problem: str = ""
    fix: str = ""


class Survey(msgspec.Struct, frozen=True):
    """The JSON form of :class:`atoll.node.training.device.Devices`. The default describes a machine without a GPU."""

    torch: str = ""
    build: str = ""
    driver: str = ""
    gpus: tuple[Card, ...] = ()
    problem: str = ""
    fix: str = ""

    def usable(self, device: str) -> list[Card]:
        """Return the working cards that a value of ``--device`` allows, those with the most free memory first."""
        allowed = [gpu for gpu in self.gpus if device in ("auto", gpu.device, gpu.device.partition(":")[0])]
        return sorted((gpu for gpu in allowed if not gpu.problem), key=lambda gpu: -gpu.free)


def may_have_gpu() -> bool:
    """Return whether the machine shows any sign of a GPU. Without one, a survey would only cost seconds."""
    is_apple = sys.platform == "darwin" and platform.machine() == "arm64"
    return is_apple or shutil.which("nvidia-smi") is not None or any(map(os.path.exists, DRIVER_FILES))


def survey_devices() -> Survey:
    """Return the machine's GPUs. This blocks for seconds. Raises :class:`ResourceError` if the process fails."""
    return _ask(Survey)


def _ask(kind: type[T], *arguments: str, timeout: float = TIMEOUT) -> T:
    command = [sys.executable, "-P", "-m", __name__, *arguments]
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout, check=False)
    except subprocess.TimeoutExpired:
        raise ResourceError(f"torch did not answer within {timeout:.0f} s; check the GPU's driver") from None
    try:
        return msgspec.json.decode(done.stdout.splitlines()[-1], type=kind)
    except (IndexError, msgspec.DecodeError):
        reason = "".join(done.stderr.decode("utf-8", "replace").strip().splitlines()[-1:])
        raise ResourceError(
            f"torch failed ({reason or f'exit code {done.returncode}'}); check its installation and the GPU's driver"
        ) from None


def _main() -> None:
    prctl(PR_SET_PDEATHSIG, 9)
    from atoll.node.training.device import describe_devices

    print(msgspec.json.encode(describe_devices()).decode())


if __name__ == "__main__":
    _main()
