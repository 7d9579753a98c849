"""Keeps a Mac from going to sleep, which it does when nobody uses it, however busy it is."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator

CAFFEINATE = "/usr/bin/caffeinate" if sys.platform == "darwin" else None
LOOK_EVERY = 1.0


@contextlib.contextmanager
def staying_awake(on_warning: Callable[[str], None]) -> Iterator[None]:
    """Prevent idle sleep within the block, on macOS. The display may still sleep."""
    with contextlib.ExitStack() as stack:
        if CAFFEINATE is not None:
            # With -w, it also ends if this process is killed.
            command = [CAFFEINATE, "-i", "-w", str(os.getpid())]
            try:
                process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL))
                stack.callback(process.kill)
            except OSError as error:
                on_warning(f"cannot run {CAFFEINATE} ({error.strerror}); turn off this Mac's sleep in System Settings")
        yield


async def stay_awake_until(is_over: Callable[[], bool], on_warning: Callable[[str], None]) -> None:
    """Do :func:`staying_awake` until ``is_over`` returns true, or the task is cancelled."""
    with staying_awake(on_warning):
        while CAFFEINATE is not None and not is_over():  # noqa: ASYNC110 - the condition has no event
            await asyncio.sleep(LOOK_EVERY)
