"""When a server that tunes its run looks at it, and when it may change it. Times are seconds from the run's start."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from atoll.bootstrap.hosting.tuning.adviser import LOOK_EVERY
from atoll.bootstrap.hosting.tuning.tuner import LOOKS, URGENT, Dates, adds_rounds
from atoll.protocol.rules.manifest import Manifest


@dataclass
class Cadence:
    """The intervals of the server's ``Tuner`` in a run that is planned to last ``duration``."""

    duration: float
    changed_at: float = -math.inf

    @property
    def look_every(self) -> float:
        return min(LOOK_EVERY, self.duration / LOOKS)

    def allows(self, now: float, values: Mapping[str, Any], manifest: Manifest, *, is_urgent: bool) -> bool:
        if is_urgent and adds_rounds(values, manifest):
            return True
        interval = Dates(0.0, self.duration).interval(now)
        if is_urgent:
            interval *= URGENT
        return now - self.changed_at >= interval
