"""Keeps a Mac from going to sleep, which it does when nobody uses it, however busy it is."""

import asyncio
import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator

from . import Running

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


async def run(running: Running) -> None:
    if running.is_training:
        with staying_awake(running.warn):
            while CAFFEINATE is not None and not running.peer.finished:  # noqa: ASYNC110 - the condition has no event
                await asyncio.sleep(LOOK_EVERY)
