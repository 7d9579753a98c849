"""Keeps the computer awake while a node trains or a server runs, unless it runs on its battery."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator

from ..own_pc import sleep_lock
from ..own_pc.power import is_on_battery
from ..own_pc.signals import Probe, Signal
from ..own_pc.sleep_lock import SleepLock

LOOK_EVERY = 0.5


@contextlib.contextmanager
def staying_awake(on_warning: Callable[[str], None]) -> Iterator[None]:
    """Prevent sleep within the block. A server uses this."""
    lock = SleepLock(on_warning)
    mains = _mains_probe()
    has_ended = threading.Event()

    def keep_holding() -> None:
        while not has_ended.wait(LOOK_EVERY):
            _update(lock, mains, is_working=True)

    thread = threading.Thread(target=keep_holding, daemon=True, name="atoll sleep lock")
    try:
        if sleep_lock.CAFFEINATE is not None:
            lock.hold()  # Also on battery: unlike logind's lock, it cannot hold up the suspend of an empty laptop.
        elif sleep_lock.ways():
            thread.start()
        yield
    finally:
        has_ended.set()
        if thread.is_alive():
            thread.join()
        lock.release()


async def stay_awake_while(is_working: Callable[[], bool], lock: SleepLock) -> None:
    """Hold ``lock`` whenever the node works and has mains power, until cancelled."""
    if not sleep_lock.ways():
        return
    mains = _mains_probe()
    try:
        while True:
            _update(lock, mains, is_working=is_working())
            await asyncio.sleep(LOOK_EVERY)
    finally:
        lock.release()


def _mains_probe() -> Probe:
    # It asks for mains power, so that a reading which fails cannot keep a laptop awake in a bag.
    return Probe(Signal("mains power", lambda: "" if is_on_battery() else "plugged in"))


def _update(lock: SleepLock, mains: Probe, *, is_working: bool) -> None:
    mains.poll(time.monotonic())
    if is_working and mains.reason:
        lock.hold()
    else:
        lock.release()
