"""Keeps the computer awake while a node trains, unless it runs on its battery."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator

from ..own_pc import sleep_lock
from ..own_pc.power import is_on_battery
from ..own_pc.signals import Probe, Signal
from ..own_pc.sleep_lock import SleepLock

LOOK_EVERY = 0.5


@contextlib.contextmanager
def staying_awake(on_warning: Callable[[str], None]) -> Iterator[None]:
    """Prevent idle sleep within the block, on macOS. A server uses this."""
    lock = SleepLock(on_warning)
    try:
        if sleep_lock.CAFFEINATE is not None:
            lock.hold()
        yield
    finally:
        lock.release()


async def stay_awake_while(is_working: Callable[[], bool], lock: SleepLock) -> None:
    """Hold ``lock`` whenever the node works and has mains power, until cancelled."""
    if not sleep_lock.ways():
        return
    # It asks for mains power, so that a reading which fails cannot keep a laptop awake in a bag.
    mains = Probe(Signal("mains power", lambda: "" if is_on_battery() else "plugged in"))
    try:
        while True:
            mains.poll(time.monotonic())
            if is_working() and mains.reason:
                lock.hold()
            else:
                lock.release()
            await asyncio.sleep(LOOK_EVERY)
    finally:
        lock.release()
