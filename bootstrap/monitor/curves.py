"""The losses and named metrics of a run by outer step, in the database of its history."""

import sqlite3

from atoll.protocol.status.series import METRIC, Point
from atoll.protocol.watch.named_metrics import MAX_METRICS

CURVE_POINTS = 300
"""The most points in a downsampled curve."""
TRAIN = "loss/train"
VALIDATION = "loss/validation"
LOSSES = TRAIN, VALIDATION

# The column is_validation holds the number of the series. The metrics have those from 2 on.
SCHEMA = """
CREATE TABLE IF NOT EXISTS losses (
    is_validation INTEGER, outer_step INTEGER, value REAL, PRIMARY KEY (is_validation, outer_step)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS series (name TEXT PRIMARY KEY, number INTEGER);
"""


class Curves:
    """Series of values. They have the same names as in TensorBoard, and an unknown series is empty."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._numbers: dict[str, int] = {TRAIN: 0, VALIDATION: 1} | dict(db.execute("SELECT name, number FROM series"))
        self._sampled: dict[str, tuple[int, dict[int, Point]]] = {}
        """For each series that has been read, the outer steps per point and the points by their index."""
        self._changed_from: dict[str, int] = {}

    @property
    def metrics(self) -> list[str]:
        """The names of the metrics in alphabetical order."""
        return sorted(series.removeprefix(METRIC) for series in self._numbers if series not in LOSSES)

    def has_room_for(self, series: str, metrics: int = MAX_METRICS) -> bool:
        return series in self._numbers or len(self._numbers) < len(LOSSES) + metrics

    def set(self, series: str, outer_step: int, value: float) -> None:
        if series not in self._numbers:
            self._db.execute("INSERT INTO series VALUES (?, ?)", (series, len(self._numbers)))
            self._numbers[series] = len(self._numbers)
        self._db.execute("INSERT OR REPLACE INTO losses VALUES (?, ?, ?)", (self._numbers[series], outer_step, value))
        self._changed_from[series] = min(self._changed_from.get(series, outer_step), outer_step)

    def cut(self, outer_step: int) -> None:
        """Remove the values after an outer step."""
        self._db.execute("DELETE FROM losses WHERE outer_step > ?", (outer_step,))
        self._sampled.clear()

    def points(self, series: str, first: int, limit: int) -> list[Point]:
        """Return up to ``limit`` points, from outer step ``first`` on."""
        query = "SELECT outer_step, value FROM losses WHERE is_validation = ? AND outer_step >= ? ORDER BY 1 LIMIT ?"
        return self._db.execute(query, (self._numbers.get(series), first, limit)).fetchall()

    def last(self, series: str) -> Point | None:
        """Return the point with the highest outer step."""
        query = "SELECT outer_step, value FROM losses WHERE is_validation = ? ORDER BY 1 DESC LIMIT 1"
        point: Point | None = self._db.execute(query, (self._numbers.get(series),)).fetchone()
        return point

    def sampled(self, series: str) -> list[Point]:
        """Return at most :data:`CURVE_POINTS` means over equal ranges of outer steps.

        Only the ranges that have changed since the previous call are read again.
        """
        stride, points = self._sampled.get(series, (0, {}))
        if (not stride or series in self._changed_from) and (last := self.last(series)) is not None:
            first = self._changed_from.get(series, 0)
            if (wanted := 1 << (last[0] // CURVE_POINTS).bit_length()) != stride:
                stride, points, first = wanted, {}, 0
            rows = self._db.execute(
                "SELECT outer_step / ?1, max(outer_step), avg(value) FROM losses "
                "WHERE is_validation = ?2 AND outer_step >= ?3 GROUP BY 1",
                (stride, self._numbers[series], first // stride * stride),
            )
            points |= {index: (step, float(f"{value:.5g}")) for index, step, value in rows}
            self._sampled[series] = stride, points
            self._changed_from.pop(series, None)
        return sorted(points.values())
