"""Runs the compiler beside a trainer, with a low priority and a time limit. This module does not import torch.

The trainer starts a small guard, which starts :mod:`.shallow_copy`. The guard kills its process group when the work
ends, the time is up or the trainer dies, so that not even a C compiler that hangs is left behind.
"""

import contextlib
import os
import select
import signal
import sys
import threading
from typing import Any

import msgspec

from atoll.node.sizing.device import Fit
from atoll.protocol.base.child_process import BlockingChild, ChildFailed, call, line
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.process_limits import lower_priority

from ..options import COMPILE_TIMEOUT

WORKER = "atoll.node.training.passes.shallow_copy"
NICENESS = 5
"""With a much lower priority, the compiler would not finish in time on a busy machine."""


class Order(msgspec.Struct, frozen=True):
    """What to compile. Everything that torch's cache depends on must be as in the trainer."""

    model: dict[str, Any]
    """The ``[model]`` table."""
    depth: int
    """The number of blocks to build."""
    device: str
    threads: int
    fit: Fit
    """The trainer's settings, and the memory that it leaves to the compiler."""
    passes: list[tuple[int, int, int]]


class CompilerProcess:
    """Fills torch's cache of compiled code. Always end it with :meth:`close`."""

    def __init__(self, order: Order) -> None:
        self._guard = BlockingChild(__name__, WORKER, COMPILE_TIMEOUT, NICENESS, msgspec.json.encode(order).decode())

    def has_ended(self) -> bool:
        """Return whether :meth:`objection` would not block."""
        return bool(select.select([self._guard.channel], [], [], 0)[0])

    def objection(self) -> str:
        """Return why the code is not in the cache, or an empty string."""
        with self._guard.channel.makefile("rb") as stream:
            text = stream.readline()
        return msgspec.json.decode(text, type=str) if text.endswith(b"\n") else "the compiler's process was ended"

    def close(self) -> None:
        """Kill all its processes. Calling this twice is safe."""
        if self._guard.process.returncode is None:  # Afterwards, the id may belong to another group.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._guard.process.pid, signal.SIGKILL)
            self._guard.close(1.0)


def _guard(worker: str, seconds: str, niceness: str, order: str) -> None:
    threading.Thread(target=_end_with_trainer, daemon=True).start()
    lower_priority(int(niceness))
    try:
        objection = call(worker, order, kind=str, timeout=float(seconds))
    except ChildFailed as error:
        objection = f"the compiler {error}"
    except AtollError as error:
        objection = f"the compiler could not load the model: {error}"
    os.write(0, line(objection[:400]))


def _end_with_trainer() -> None:
    with contextlib.suppress(OSError):
        os.read(0, 1)  # The trainer sends nothing, so this returns when the channel closes.
    os.killpg(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    try:
        _guard(*sys.argv[1:])
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)
