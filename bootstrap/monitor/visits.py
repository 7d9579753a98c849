"""When each node last came and left, and when the run lacked nodes, in the database of the run's history."""

import sqlite3
from collections.abc import Mapping
from typing import NamedTuple

MAX_VISITS = 1000
"""The most nodes that are remembered after they have left."""
MAX_STANDSTILLS = 64

SCHEMA = """
CREATE TABLE IF NOT EXISTS visits (peer TEXT PRIMARY KEY, name TEXT, came_at REAL, left_at REAL);
CREATE TABLE IF NOT EXISTS standstills (time REAL PRIMARY KEY);
"""


class Visit(NamedTuple):
    """A node's newest stay in the run, in Unix times."""

    name: str
    came_at: float
    left_at: float | None
    """None while it is present."""


class Visits:
    """Remembers the nodes that have left. It writes only when somebody comes, leaves or gets another name."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        rows = db.execute("SELECT peer, name, came_at, left_at FROM visits ORDER BY left_at")
        visits = {peer: Visit(*fields) for peer, *fields in rows}
        self._present = {peer: visit for peer, visit in visits.items() if visit.left_at is None}
        self._unconfirmed = set(self._present)
        """Those that were present when the last monitor ended, and that this one has not seen."""
        self.ended = {peer: visit for peer, visit in visits.items() if visit.left_at is not None}
        """The visits of the nodes that have left, by peer id, in the order of their leaving."""
        self.standstills: list[float] = [time for (time,) in db.execute("SELECT time FROM standstills ORDER BY 1")]
        """The Unix times of the recent outer steps after which the run lacked nodes."""

    def note_present(self, names: Mapping[str, str], now: float) -> None:
        """Note the names of nodes that are present, by peer id."""
        self._unconfirmed -= names.keys()
        for peer, name in names.items():
            known = self._present.get(peer)
            if known is None:
                earlier = self.ended.pop(peer, None)
                visit = Visit(name or (earlier.name if earlier else ""), now, None)
            else:
                visit = known._replace(name=name or known.name)
            if visit != known:
                self._present[peer] = visit
                self._store(peer, visit)

    def end_others(self, present: Mapping[str, str], now: float, *, is_starting: bool) -> None:
        """Note that all other nodes have left. A monitor that ``is_starting`` may just not have found some yet."""
        if not is_starting:
            self._unconfirmed.clear()
        for peer in sorted(self._present.keys() - present.keys() - self._unconfirmed):
            self.ended[peer] = self._present.pop(peer)._replace(left_at=now)
            self._store(peer, self.ended[peer])
        while len(self.ended) > MAX_VISITS:
            oldest = next(iter(self.ended))
            del self.ended[oldest]
            self._db.execute("DELETE FROM visits WHERE peer = ?", (oldest,))

    def note_standstill(self, last_step_time: float) -> None:
        """Note that the run lacks nodes after the outer step of that time."""
        if last_step_time in self.standstills:
            return
        self.standstills = sorted([*self.standstills, last_step_time])[-MAX_STANDSTILLS:]
        self._db.execute("INSERT OR IGNORE INTO standstills VALUES (?)", (last_step_time,))
        self._db.execute("DELETE FROM standstills WHERE time < ?", (self.standstills[0],))

    def _store(self, peer: str, visit: Visit) -> None:
        self._db.execute("INSERT OR REPLACE INTO visits VALUES (?, ?, ?, ?)", (peer, *visit))
