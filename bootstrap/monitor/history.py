"""The history of a run in an SQLite file: phases, commits, losses, aborted rounds and each peer's contribution."""

import sqlite3
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from atoll.protocol.rules.offenders import COMMITS, Riding, Standing, free_riders, standings
from atoll.protocol.status.stored import DIVERGED_QUERY, HISTORY_FILE
from atoll.protocol.status.updates import CommitRow, FailureRow, PhaseRow, contributors_in

from . import visits
from .curves import LOSSES, SCHEMA, Curves

KEPT_ROSTERS = 1024
"""The number of recent commits whose members are kept, so that a fork or a rewind can take back their credit."""
MAX_FAILURES = 1000
MAX_CONTRIBUTORS = 10_000
PER_PHASE = 1 << 40
"""Each phase is a chain of its own, so stored heights and aborted rounds are raised by this times its number."""

_SCHEMA = """
CREATE TABLE IF NOT EXISTS run (id TEXT, failures INTEGER);
CREATE TABLE IF NOT EXISTS phases (number INTEGER PRIMARY KEY, row BLOB);
CREATE TABLE IF NOT EXISTS flags (name TEXT PRIMARY KEY, value INTEGER);
CREATE TABLE IF NOT EXISTS contributors (peer TEXT PRIMARY KEY, name TEXT, tokens REAL, rounds INTEGER);
"""
_CHAIN_SCHEMA = """
CREATE TABLE IF NOT EXISTS commits{0} (
    height INTEGER PRIMARY KEY, id TEXT, round INTEGER, outer_step INTEGER, tokens INTEGER, weight INTEGER, time REAL,
    seconds REAL, members INTEGER
);
CREATE TABLE IF NOT EXISTS rosters{0} (height INTEGER PRIMARY KEY, credits BLOB);
CREATE TABLE IF NOT EXISTS clipping{0} (height INTEGER PRIMARY KEY, shares BLOB);
CREATE TABLE IF NOT EXISTS idling{0} (height INTEGER PRIMARY KEY, kinds BLOB);
CREATE TABLE IF NOT EXISTS failures{0} (round INTEGER PRIMARY KEY, time REAL, reason TEXT);
"""
"""The tables of one chain. From stage 1 on, their names end in the number of the stage."""
_BY_HEIGHT = "commits", "rosters", "clipping", "idling"


class Contributor(NamedTuple):
    name: str
    tokens: int
    rounds: int


class History:
    """Stores the history of one run. Its memory use does not grow with the length of the run.

    Changes become durable with :meth:`flush`. The methods raise ``sqlite3.Error`` if the disk fails.

    Args:
        path: The database file, or None to keep the history in memory.
        run_id: The run's id in hex.

    Raises:
        sqlite3.DatabaseError: The file is damaged or belongs to another run.
    """

    def __init__(self, path: Path | None, run_id: str) -> None:
        self.contributors_version = 0
        """Rises whenever the result of :meth:`contributors` may have changed."""
        # The state folder has its own lock, and some network drives do not support the locks of SQLite.
        self._db = sqlite3.connect(":memory:" if path is None else f"{path.absolute().as_uri()}?nolock=1", uri=True)
        try:
            self._db.executescript(SCHEMA + visits.SCHEMA + _SCHEMA + _CHAIN_SCHEMA.format(""))
            tables = self._db.execute("SELECT substr(name, 9) FROM sqlite_master WHERE name GLOB 'failures*'")
            self._suffixes: list[str] = [suffix for (suffix,) in tables]
            for suffix in self._suffixes:  # The stored history of an earlier release may have fewer tables.
                self._db.executescript(_CHAIN_SCHEMA.format(suffix))
            stored = self._db.execute("SELECT id FROM run").fetchone()
            if stored is None:
                self._db.execute("INSERT INTO run VALUES (?, 0)", (run_id,))
            elif stored[0] != run_id:
                raise sqlite3.DatabaseError("it belongs to another run")
            self.flush()
            rows = self._db.execute("SELECT row FROM phases ORDER BY number")
            self.phases = [_phase_of(row) for (row,) in rows]
            """The phases after the first."""
            self.curves = Curves(self._db)
            self.visits = visits.Visits(self._db)
        except sqlite3.Error:
            self._db.close()
            raise

    @classmethod
    def open(cls, folder: Path, run_id: str, warn: Callable[[str], None]) -> History:
        """Open the history in a state folder. An unusable file is renamed, and an unusable disk is not written to."""
        path = folder / HISTORY_FILE
        try:
            try:
                return cls(path, run_id)
            except sqlite3.OperationalError:
                raise
            except sqlite3.DatabaseError as error:
                kept = path.replace(path.with_suffix(".old"))
                warn(f"the history in {path} cannot be used ({error}); it was renamed to {kept.name}")
                return cls(path, run_id)
        except (sqlite3.Error, OSError) as error:
            warn(f"the history cannot be stored in {path} ({error}); it will be lost when this process ends")
            return cls(None, run_id)

    @property
    def is_diverged(self) -> bool:
        """Whether most nodes reported a divergence when nodes last answered. It outlasts the nodes."""
        return self._db.execute(DIVERGED_QUERY).fetchone() is not None

    @is_diverged.setter
    def is_diverged(self, value: bool) -> None:
        if value != self.is_diverged:
            self._db.execute("INSERT OR REPLACE INTO flags VALUES ('diverged', ?)", (value,))

    @property
    def tokens_per_sample(self) -> float | None:
        """What the nodes with a user's own loop last reported, if they count tokens. It outlasts the nodes."""
        row = self._db.execute("SELECT value FROM flags WHERE name = 'tokens_per_sample'").fetchone()
        return None if row is None else float(row[0])

    @tokens_per_sample.setter
    def tokens_per_sample(self, value: float) -> None:
        self._db.execute("INSERT OR REPLACE INTO flags VALUES ('tokens_per_sample', ?)", (value,))

    @property
    def ended_at_step(self) -> int | None:
        """The outer step at which the run was last seen finished. An extension leaves it as it is."""
        row = self._db.execute("SELECT value FROM flags WHERE name = 'ended_at_step'").fetchone()
        return None if row is None else int(row[0])

    @ended_at_step.setter
    def ended_at_step(self, value: int) -> None:
        if value != self.ended_at_step:
            self._db.execute("INSERT OR REPLACE INTO flags VALUES ('ended_at_step', ?)", (value,))

    def flush(self) -> None:
        self._db.commit()

    def close(self) -> None:
        self._db.close()

    # --- phases

    def is_beyond(self, phases: Sequence[PhaseRow]) -> bool:
        """Return whether the stored phases continue these. An owner's shorter line can also win against a server's."""
        ids = [phase.id for phase in phases]
        return len(ids) < len(self.phases) and ids == [phase.id for phase in self.phases[: len(ids)]]

    def follow(self, phases: Sequence[PhaseRow]) -> bool:
        """Store a run's phases, and return whether any was new. Commits and losses that they abandon are removed."""
        pairs = zip(self.phases, phases, strict=False)
        known = next((n for n, (old, new) in enumerate(pairs) if old.id != new.id), min(len(self.phases), len(phases)))
        if known == len(phases):
            self.phases[:known] = phases  # The rows that an earlier release has stored lack some fields.
            return False
        # A stored phase that has lost against another with its number is abandoned too.
        step, first = min(one.outer_step for one in (*self.phases[known:], *phases[known:])), phases[known].number
        for suffix in self._suffixes:
            query = f"SELECT min(height) FROM commits{suffix} WHERE outer_step > ? OR height >= ?"
            if (height := self._db.execute(query, (step, first * PER_PHASE)).fetchone()[0]) is not None:
                self._remove_commits(suffix, height)
        self.curves.cut(step)
        if any(one.action == "rewind" for one in phases[known:]):
            self.is_diverged = False
        self._db.execute("DELETE FROM phases WHERE number >= ?", (first,))
        rows = [(one.number, msgspec.msgpack.encode(one)) for one in phases[known:]]
        self._db.executemany("INSERT INTO phases VALUES (?, ?)", rows)
        self.phases = list(phases)
        return True

    @property
    def _offset(self) -> int:
        return PER_PHASE * max((one.number for one in self.phases if one.status == "running"), default=0)

    # --- commits

    def _suffix(self, stage: int) -> str:
        """Return the ending of the names of a chain's tables, and create them if they are missing."""
        if (suffix := str(stage or "")) not in self._suffixes:
            self._db.executescript(_CHAIN_SCHEMA.format(suffix))
            self._suffixes.append(suffix)
        return suffix

    def add_chain(self, chain: Sequence[CommitRow], stage: int = 0) -> list[CommitRow]:
        """Store consecutive commits of a stage, and return those that were new.

        If they conflict with stored commits, the heavier chain is kept, as it is by the peers.
        """
        offset, suffix = self._offset, self._suffix(stage)
        chain = [msgspec.structs.replace(commit, height=offset + commit.height % PER_PHASE) for commit in chain]
        first, last = chain[0], chain[-1]
        commits, rosters, clipping, idling = (name + suffix for name in _BY_HEIGHT)
        query = f"SELECT height, id FROM {commits} WHERE height BETWEEN ? AND ?"
        stored = dict(self._db.execute(query, (first.height - 1, last.height)))
        ids = {first.height - 1: first.parent} | {commit.height: commit.id for commit in chain}
        conflict = next((height for height, commit in ids.items() if stored.get(height, commit) != commit), None)
        if conflict is not None:
            tip = self._db.execute(f"SELECT weight, height FROM {commits} ORDER BY height DESC LIMIT 1").fetchone()
            if (last.weight, last.height) < tip:
                return []
            self._remove_commits(suffix, conflict)
        new = [commit for commit in chain if stored.get(commit.height) != commit.id]
        for commit in new:
            self._db.execute(
                f"INSERT OR REPLACE INTO {commits} VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
                (
                    commit.height,
                    commit.id,
                    commit.round,
                    commit.outer_step,
                    commit.tokens,
                    commit.weight,
                    commit.time,
                    commit.seconds,
                    len(commit.members),
                ),
            )
            roster = commit.height, msgspec.msgpack.encode(commit.credits)
            self._db.execute(f"INSERT OR REPLACE INTO {rosters} VALUES (?, ?)", roster)
            self._credit(commit.credits, 1)
            for table, marks in ((clipping, commit.clipped), (idling, commit.idle)):
                if marks:
                    row = commit.height, msgspec.msgpack.encode(marks)
                    self._db.execute(f"INSERT OR REPLACE INTO {table} VALUES (?, ?)", row)
        for table, kept in ((clipping, COMMITS), (idling, COMMITS), (rosters, KEPT_ROSTERS)):
            oldest = f"SELECT height FROM {commits} ORDER BY height DESC LIMIT 1 OFFSET ?"
            self._db.execute(f"DELETE FROM {table} WHERE height <= ({oldest})", (kept,))
        self._trim("contributors", "tokens", MAX_CONTRIBUTORS)
        return new

    def _remove_commits(self, suffix: str, height: int) -> None:
        """Remove a chain's commits from a stored height on, and take back their credit."""
        for row in self._rows(f"SELECT credits FROM rosters{suffix} WHERE height >= ?", height):
            self._credit(msgspec.msgpack.decode(row["credits"]), -1)
        for table in _BY_HEIGHT:
            self._db.execute(f"DELETE FROM {table}{suffix} WHERE height >= ?", (height,))

    def _credit(self, members: dict[str, int], sign: int) -> None:
        self.contributors_version += 1
        self._db.executemany(
            "INSERT INTO contributors VALUES (?1, '', ?2, ?3) "
            "ON CONFLICT (peer) DO UPDATE SET tokens = tokens + ?2, rounds = rounds + ?3",
            [(peer, float(sign * tokens), sign) for peer, tokens in members.items() if tokens],
        )

    def _trim(self, table: str, order: str, keep: int) -> None:
        if (extra := self._db.execute(f"SELECT count(*) FROM {table}").fetchone()[0] - keep) > 0:
            query = f"DELETE FROM {table} WHERE rowid IN (SELECT rowid FROM {table} ORDER BY {order} LIMIT ?)"
            self._db.execute(query, (extra,))

    def commits(self, limit: int) -> list[dict[str, Any]]:
        """Return the newest commits, newest first."""
        return self._rows(
            f"SELECT height / {PER_PHASE} AS phase, height % {PER_PHASE} AS height, id, round, outer_step, tokens, "
            "weight, time, seconds, members FROM commits ORDER BY commits.height DESC LIMIT ?",
            limit,
        )

    def time_of(self, outer_step: int) -> float | None:
        """Return the Unix time of the newest commit up to an outer step, if one is stored."""

        def newest_below(height: int) -> tuple[int, float | None]:
            query = "SELECT outer_step, time FROM commits WHERE height < ? ORDER BY height DESC LIMIT 1"
            row = self._db.execute(query, (height,)).fetchone()
            return (0, None) if row is None else (row[0], row[1])

        # Only heights have an index, and a scan for an old step would take longer as the run ages.
        heights = range((len(self.phases) + 1) * PER_PHASE)
        height = bisect_right(heights, outer_step, key=lambda height: newest_below(height)[0])
        return newest_below(height - 1)[1]

    def _rows(self, query: str, *values: int) -> list[dict[str, Any]]:
        cursor = self._db.execute(query, values)
        names = [column[0] for column in cursor.description]
        return [dict(zip(names, row, strict=True)) for row in cursor]

    def name_contributors(self, names: Iterable[tuple[str, str]]) -> None:
        """Store the names of contributors, given as pairs of peer id and name. Empty ones are ignored."""
        query = "UPDATE contributors SET name = ?2 WHERE peer = ?1 AND ?2 NOT IN (name, '')"
        if self._db.executemany(query, names).rowcount > 0:
            self.contributors_version += 1

    def contributors(self) -> dict[str, Contributor]:
        """Return everybody whose tokens are in a stored commit, by peer id."""
        rows = self._db.execute("SELECT peer, name, tokens, rounds FROM contributors WHERE tokens > 0")
        return {peer: Contributor(name, int(tokens), rounds) for peer, name, tokens, rounds in rows}

    def standings(self) -> dict[str, Standing]:
        """Return how robust merging has treated the contributors of the recent commits, by peer id."""
        rows = self._db.execute(f"{self._all('SELECT height, shares FROM clipping')} ORDER BY height")
        return standings(msgspec.msgpack.decode(shares) for _, shares in rows)

    def free_riders(self) -> dict[str, Riding]:
        """Return the free riders in the recent commits, by peer id."""
        found: dict[str, Riding] = {}
        decode = msgspec.msgpack.decode
        for suffix in self._suffixes:
            if idle := dict(self._db.execute(f"SELECT height, kinds FROM idling{suffix}")):
                query = f"SELECT height, credits FROM rosters{suffix} ORDER BY height DESC LIMIT {COMMITS}"
                commits = []
                for height, credits in self._db.execute(query).fetchall()[::-1]:
                    kinds = decode(idle[height]) if height in idle else {}
                    commits.append((contributors_in(decode(credits), kinds), kinds))
                found |= free_riders(commits)
        return found

    def _all(self, query: str) -> str:
        """Extend a query that ends in the name of a chain's table to all chains."""
        return " UNION ALL ".join(query + suffix for suffix in self._suffixes)

    # --- aborted rounds

    def add_failures(self, failures: Sequence[FailureRow]) -> None:
        """Store aborted rounds. Every member reports the same round, and the first report is kept."""
        for stage in {failure.stage for failure in failures}:
            table, prefix = f"failures{self._suffix(stage)}", f"stage {stage}: " if stage else ""
            own = (one for one in failures if one.stage == stage)
            rows = [(self._offset + one.round % PER_PHASE, one.time, prefix + one.reason) for one in own]
            added = self._db.executemany(f"INSERT OR IGNORE INTO {table} VALUES (?, ?, ?)", rows).rowcount
            self._db.execute("UPDATE run SET failures = failures + ?", (added,))
            self._trim(table, "time", MAX_FAILURES)

    def failures(self, limit: int) -> list[dict[str, Any]]:
        """Return the newest aborted rounds, newest first."""
        query = self._all(f"SELECT round % {PER_PHASE} AS round, time, reason FROM failures")
        return self._rows(f"{query} ORDER BY time DESC LIMIT ?", limit)

    def failure_count(self) -> int:
        return int(self._db.execute("SELECT failures FROM run").fetchone()[0])

    # --- losses

    def set_loss(self, is_validation: bool, outer_step: int, value: float) -> None:
        self.curves.set(LOSSES[is_validation], outer_step, value)

    def losses(self, is_validation: bool, first: int, limit: int) -> list[tuple[int, float]]:
        """Return up to ``limit`` pairs of outer step and loss, from outer step ``first`` on."""
        return self.curves.points(LOSSES[is_validation], first, limit)

    def last_loss(self, is_validation: bool) -> tuple[int, float] | None:
        """Return the highest outer step that has a loss, and that loss."""
        return self.curves.last(LOSSES[is_validation])

    def curve(self, is_validation: bool) -> list[tuple[int, float]]:
        """Return the loss as at most :data:`CURVE_POINTS` means over equal ranges of outer steps."""
        return self.curves.sampled(LOSSES[is_validation])


def _phase_of(row: bytes) -> PhaseRow:
    try:
        return msgspec.msgpack.decode(row, type=PhaseRow)
    except (msgspec.DecodeError, TypeError) as error:
        raise sqlite3.DatabaseError(f"a stored phase is damaged: {error}") from None
