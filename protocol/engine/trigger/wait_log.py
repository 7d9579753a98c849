"""Tells the debug log why this peer calls no round."""

import logging
import math
from collections.abc import Callable

from .who_calls import Due, Situation, Wait

log = logging.getLogger(__name__)

REPEAT_AFTER = 30.0
"""The seconds after which an unchanged reason is logged again. The trigger decides anew on every report."""


class WaitLog:
    """Logs the trigger's decisions when they change. ``clock`` returns the peer's time."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._reason: Wait | None = None
        self._logged_at = -math.inf

    def note_wait(self, reason: Wait | None, known: Situation | None = None) -> None:
        if reason is None or not log.isEnabledFor(logging.DEBUG):
            return
        now = self._clock()
        if reason is self._reason and now < self._logged_at + REPEAT_AFTER:
            return
        self._reason = reason
        self._logged_at = now
        figures = "" if known is None else f" ({_figures(known)})"
        log.debug("no round yet: %s%s", reason.value, figures)

    def note_call(self, due: Due, known: Situation) -> None:
        self._reason = None
        log.debug("calling %s (%s)", "a round" if due is Due.ROUND else "a round for leases", _figures(known))


def _figures(known: Situation) -> str:
    ready = [report for report in known.live.values() if report.ready]
    figures = [
        f"outer step {known.outer_step}",
        f"{len(known.live)} live",
        f"{len(ready)} ready",
        f"quorum {known.manifest.round.quorum}",
    ]
    if 0 < known.seconds_left < math.inf:
        figures.append(f"due in {known.seconds_left:.1f} s")
    return ", ".join(figures)
