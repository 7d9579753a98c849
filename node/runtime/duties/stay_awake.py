"""Keeps the computer awake while a node trains, unless it runs on its battery."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from atoll.protocol.base.shutdown import aside

from ..own_pc import sleep_lock
from ..own_pc.power import is_on_battery
from ..own_pc.sleep_lock import SleepLock

LOOK_EVERY = 2.0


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
    try:
        while True:
            if is_working() and not await _may_be_unplugged():
                lock.hold()
            else:
                lock.release()
            await asyncio.sleep(LOOK_EVERY)
    finally:
        lock.release()


async def _may_be_unplugged() -> bool:
    try:
        return await aside(is_on_battery)
    except (OSError, RuntimeError):  # The firmware has failed, or the machine has no thread to spare.
        return True
