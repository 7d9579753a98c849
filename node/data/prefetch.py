"""Estimates from which a node decides how early to download and tokenise its data."""

import math
from collections.abc import Iterable, Iterator

from .mixture import Mixture
from .schedule import Part, Schedule

WINDOW = 300.0
"""Seconds after which a measurement counts for 1/e."""


class Speed:
    """An amount per second, in which recent measurements count most.

    Args:
        assumed: The speed before anything is measured.
    """

    def __init__(self, assumed: float = 0.0) -> None:
        self._assumed, self._amount, self._seconds = assumed, 0.0, 0.0

    def add(self, amount: float, seconds: float) -> None:
        """Record that ``amount`` took ``seconds``."""
        kept = math.exp(-seconds / WINDOW)
        self._amount, self._seconds = self._amount * kept + amount, self._seconds * kept + seconds

    @property
    def per_second(self) -> float:
        return self._amount / self._seconds if self._amount > 0 and self._seconds > 0 else self._assumed


def parts_ahead(schedule: Schedule | Mixture, spans: Iterable[tuple[int, int]], units: float) -> Iterator[Part]:
    """Yield the parts that the first ``units`` of some spans need, each once and in order. An epoch is the most."""
    seen: set[Part] = set()
    left = min(units, schedule.units)
    for count, parts in schedule.needs(spans):
        if left <= 0:
            return
        yield from (part for part in parts if part not in seen)
        seen.update(parts)
        left -= count
