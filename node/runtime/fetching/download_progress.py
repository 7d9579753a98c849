"""Turns the progress of downloads into ``download`` events, from which a console shows the remaining time."""

import time
from collections.abc import Callable

from atoll.protocol.base.printable import printable

REPORT_EVERY = 2.0
"""Seconds between two events of a download that the node waits for."""
BACKGROUND_EVERY = 30.0
"""Seconds between two events of the downloads that nobody waits for."""


class DownloadProgress:
    """Limits the events of downloads. One that has been reported also reports its end.

    Args:
        event: Logs an event.
        every_end: Whether even a download that is too short for other events reports its end.
    """

    def __init__(self, event: Callable[..., None], *, every_end: bool = False) -> None:
        self._event, self._every_end = event, every_end
        self._due = {False: 0.0, True: 0.0}
        self._unfinished: set[str] = set()

    def report(self, name: str, done: int, total: int, *, is_background: bool = False) -> None:
        """Note that ``done`` of the ``total`` bytes of a download are here. A total of 0 is unknown."""
        now, is_over = time.monotonic(), 0 < total <= done
        if now < self._due[is_background] and not (is_over and (self._every_end or name in self._unfinished)):
            return
        self._due[is_background] = now + (BACKGROUND_EVERY if is_background else REPORT_EVERY)
        (self._unfinished.discard if is_over else self._unfinished.add)(name)
        more = {"background": True} if is_background else {}
        self._event("download", file=printable(name), done=done, total=total, **more)
