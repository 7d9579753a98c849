"""Decides whether and when a trainer child that has ended is started again."""

import asyncio

from atoll.protocol.base.errors import AtollError, ResourceError
from atoll.protocol.base.host_limits import MemoryLimit, free_memory
from atoll.protocol.base.retry import retry_delay

from .watchdog import Watchdog

MAX_RESTARTS = 5
"""The most consecutive restarts. The count resets after a child has lived for ``HEALTHY`` seconds. A death does not
count if more frugal settings may help, or if memory ran out after some child had trained."""
HEALTHY = 600.0
RESTART_DELAY = 0.5
"""Seconds before the first restart. The delay doubles each time, so that a crash loop does not occupy a core."""
LONGEST_DELAY = 300.0
"""The longest delay between two attempts to start a child during a memory shortage, in seconds."""
MORE_ROOM = 1.05
"""The factor by which the free memory under a limit must grow, before a child that it has killed twice is restarted."""
LOOK_EVERY = 2.0
LONGEST_WAIT = 3600.0
"""Seconds after which a child is started without more room, in case something else has killed the last ones."""


class Restarts:
    """What one trainer's earlier children have shown. A stage passes it on from one supervisor to the next."""

    def __init__(self) -> None:
        self.delay = 0.0
        """Seconds to wait before the next child is started."""
        self.was_ready = False
        """Whether any child has become ready."""
        self.has_trained = False
        """Whether any child that has ended made a step."""
        self.recompute = False
        """Whether a stage ran out of memory while it kept its activations."""
        self.may_compile = True
        """False once the compiler or its code is blamed for the end of a child."""
        self.may_fix_shapes = True
        """The same for packed passes and CUDA graphs."""
        self.watchdog = Watchdog()
        self.forgive()

    def forgive(self) -> None:
        """Forget the failures so far, because their cause is gone."""
        self._in_a_row = self._counted = self._shortages = 0
        self._room: int | None = None
        """The free bytes that a cgroup's limit left after it had killed the last child, if it did."""
        self.awaits_room = False
        """Whether the next child starts only when that limit leaves more."""

    def has_just_failed(self, lived: float) -> bool:
        """Return whether a child that has ended after ``lived`` seconds is the second in a row to fail."""
        return self._counted > 0 and lived <= HEALTHY

    def note_limit(self, limit: MemoryLimit | None) -> None:
        """Note the limit under which the last child was killed although it could not shrink, or None if it was not.

        One death may be due to another program's brief need. A second one without more room shows that none fits.
        """
        room = None if limit is None else limit.free
        self.awaits_room = room is not None and self._room is not None and room <= MORE_ROOM * self._room
        self._room = room

    async def wait(self) -> None:
        """Wait until the next child is due."""
        await asyncio.sleep(self.delay)
        for _ in range(round(LONGEST_WAIT / LOOK_EVERY)):
            if not self.awaits_room or free_memory() > MORE_ROOM * (self._room or 0):
                return
            await asyncio.sleep(LOOK_EVERY)

    def count(self, failure: AtollError, lived: float, *, is_shrunk: bool, is_waiting: bool) -> AtollError | None:
        """Count the end of a child. Set ``delay`` and return None, or return the error with which to give up.

        Args:
            failure: Why the child ended.
            lived: The seconds for which it ran.
            is_shrunk: Whether the next child needs less memory.
            is_waiting: Whether memory is missing that an earlier child had.
        """
        if lived > HEALTHY:
            self.forgive()
        self._in_a_row += 1
        self._shortages += is_waiting
        self._counted += not is_shrunk and not is_waiting
        if self._counted > MAX_RESTARTS or not isinstance(failure, ResourceError):
            kind = ResourceError if isinstance(failure, ResourceError) else type(failure)
            again = f"was started {self._in_a_row} times in a row and failed again" if self._in_a_row > 1 else "failed"
            return kind(f"the trainer {again}: {failure}")
        doublings = self._shortages if is_waiting else max(self._counted - 1, 0)
        self.delay = retry_delay(RESTART_DELAY, LONGEST_DELAY, doublings)
        return None
