"""Works out which runs are still missing, and summarises the finished runs row by row."""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from .jobs import SWEEP_SEED, Job, aa_row, job
from .link import ROUND_TRIPS, STEP_TRIPS, Link, unpack_transfers, wall_times
from .rows import Row
from .statistics import FIXED, Paired, adding, paired

Find = Callable[[Job], Mapping[str, Any] | None]
"""Looks up a job's result. Returns None if the job has not finished."""


@dataclass(frozen=True)
class Terms:
    """Settings that apply to all rows."""

    tokens: int | None
    seeds: int
    """The number of seeds for rows that do not set their own."""
    max_seeds: int
    """Seeds are added up to this number while a row's interval is too wide for its margin."""


@dataclass(frozen=True)
class Line:
    """The results of one row so far."""

    row: Row
    results: Mapping[int, Mapping[str, Any]] = field(default_factory=dict)
    """The finished runs, by seed."""
    planned: int = 0
    """The number of seeds requested so far."""
    difference: Paired | None = None
    tried: Mapping[str, float | None] = field(default_factory=dict)
    """The loss at each finished point of the sweep, or None where the run diverged."""

    @property
    def whole(self) -> list[Mapping[str, Any]]:
        """The results of the runs that did not diverge. A diverged run records no measurements."""
        return [result for result in self.results.values() if result["loss"] is not None]

    @property
    def losses(self) -> dict[int, float]:
        return {seed: result["loss"] for seed, result in self.results.items() if result["loss"] is not None}

    @property
    def loss(self) -> float | None:
        return statistics.fmean(self.losses.values()) if self.losses else None

    @property
    def diverged(self) -> bool:
        return any(result["loss"] is None for result in self.results.values())

    @property
    def verdict(self) -> str:
        if self.row.margin is None or not self.results:
            return ""
        if self.diverged:
            return "not met"
        return self.difference.verdict(self.row.margin) if self.difference is not None else "undecided"

    def mean(self, key: str) -> float:
        return statistics.fmean(result[key] for result in self.whole)


def settle(row: Row, terms: Terms, find: Find) -> tuple[Row | None, list[Job], dict[str, float | None]]:
    """Resolve a row's sweep.

    Returns:
        The row with the best sweep values (None while sweep runs are missing), the missing sweep runs, and the loss at
            each finished point.
    """
    tried: dict[str, float | None] = {}
    missing: list[Job] = []
    best: tuple[float, Row] | None = None
    for variant in row.variants():
        wanted = job(variant, SWEEP_SEED, terms.tokens)
        result = find(wanted)
        if result is None:
            missing.append(wanted)
            continue
        loss = result["loss"]
        tried[", ".join(f"{key} {value:g}" for key, value in variant.chosen.items())] = loss
        if loss is not None and (best is None or loss < best[0]):
            best = (loss, variant)
    if not row.sweep or row.chosen:
        return row, [], {}
    if missing:
        return None, missing, tried
    # If every point diverged, the row runs unswept, and the report shows what happens.
    return best[1] if best is not None else row, [], tried


def survey(rows: Sequence[Row], terms: Terms, find: Find) -> tuple[list[Line], list[Job]]:
    """Return one line per row, and the runs to make next. The second list is empty when the comparison is complete."""
    settled = {row.name: settle(row, terms, find) for row in rows}
    for row in rows:
        if row.repeats and row.against is not None:
            reference = settled[row.against][0]
            settled[row.name] = (aa_row(reference) if reference is not None else None, [], {})
    jobs = [wanted for _, missing, _ in settled.values() for wanted in missing]
    seeds = {row.name: row.seeds or terms.seeds for row in rows}
    _raise_references(rows, seeds)
    if not jobs:
        lines = _lines(rows, settled, seeds, terms, find)
        # Seed counts are not stored, so each call adds the extra seeds again, one at a time.
        while more := [row.name for row in rows if _wants_more(row, lines, seeds, terms)]:
            for name in more:
                seeds[name] += 1
            _raise_references(rows, seeds)
    for row in rows:
        chosen = settled[row.name][0]
        if chosen is None:
            continue
        for seed in range(seeds[row.name]):
            wanted = job(chosen, seed, terms.tokens)
            if find(wanted) is None:
                jobs.append(wanted)
    unique: dict[str, Job] = {}
    for wanted in jobs:
        unique.setdefault(wanted.key(""), wanted)
    # Sweeps run first, then one seed at a time, so an interrupted comparison has complete pairs.
    ordered = sorted(unique.values(), key=lambda wanted: (wanted.seed != SWEEP_SEED, wanted.seed))
    return list(_lines(rows, settled, seeds, terms, find).values()), ordered


def _raise_references(rows: Sequence[Row], seeds: dict[str, int]) -> None:
    """Give each reference at least as many seeds as the rows compared with it, because losses are paired by seed."""
    against = {row.name: row.against for row in rows}
    for row in rows:
        name = row.name
        while (reference := against[name]) is not None and seeds[reference] < seeds[name]:
            seeds[reference] = seeds[name]
            name = reference


def _lines(
    rows: Sequence[Row],
    settled: Mapping[str, tuple[Row | None, list[Job], dict[str, float | None]]],
    seeds: Mapping[str, int],
    terms: Terms,
    find: Find,
) -> dict[str, Line]:
    lines: dict[str, Line] = {}
    for row in rows:
        chosen, _, tried = settled[row.name]
        results = {}
        if chosen is not None:
            for seed in range(max(seeds[row.name], terms.max_seeds)):
                result = find(job(chosen, seed, terms.tokens))
                if result is not None:
                    results[seed] = result
        lines[row.name] = Line(chosen or row, results, seeds[row.name], None, tried)
    for name, line in lines.items():
        if line.row.against is not None:
            margin, first = line.row.margin, line.row.seeds or terms.seeds
            quantile = adding(margin) if margin is not None and first < terms.max_seeds else FIXED
            difference = paired(line.losses, lines[line.row.against].losses, quantile)
            lines[name] = Line(line.row, line.results, line.planned, difference, line.tried)
    return lines


def _wants_more(row: Row, lines: Mapping[str, Line], seeds: Mapping[str, int], terms: Terms) -> bool:
    line = lines[row.name]
    if row.against is None or row.margin is None or line.diverged or seeds[row.name] >= terms.max_seeds:
        return False
    enough = len(line.results) >= seeds[row.name] and len(lines[row.against].results) >= seeds[row.name]
    return enough and (line.difference is None or not line.difference.sharp(row.margin))


def step_seconds(lines: Sequence[Line], given: float | None) -> dict[str, float]:
    """Return the duration of one tick in seconds, by row name.

    A row with real nodes uses its measured step time. A simulated row uses ``scenario.step_time``, else ``given``, else
    the median CPU time of an inner step over all runs with the same model and inner optimizer. A data-parallel step is
    divided among the peers, because each machine would compute its own part of the batch.
    """
    samples: dict[str, list[float]] = {}
    for line in lines:
        if line.row.scenario.method != "data-parallel" and not line.row.scenario.real:
            samples.setdefault(_kind(line), []).extend(r["step_seconds"] for r in line.whole)
    found = {}
    for line in lines:
        said = line.row.scenario.step_time or given
        if line.row.scenario.real and line.whole:
            found[line.row.name] = statistics.median(r["step_seconds"] for r in line.whole)
        elif said is not None:
            found[line.row.name] = said
        elif samples.get(_kind(line)):
            found[line.row.name] = statistics.median(samples[_kind(line)])
        elif whole := line.whole:
            share = line.row.scenario.peers if line.row.scenario.method == "data-parallel" else 1
            found[line.row.name] = statistics.median(r["step_seconds"] for r in whole) / share
    return found


def curve(line: Line, seconds: float | None, link: Link) -> dict[str, list[float]]:
    """Return a row's ``loss``, ``tokens``, ``bytes`` and ``seconds`` curves, averaged over its seeds.

    Only points that every seed has are used, and the last one is always the end of the run. Seeds can lack points
    because a real node deleted a checkpoint before it was copied.

    Args:
        line: The row's results.
        seconds: The duration of a tick. With None, a simulated row gets no ``seconds`` curve.
        link: The link on which simulated time is computed. Rows with real nodes use their measured time.
    """
    trips = STEP_TRIPS if line.row.scenario.method == "data-parallel" else ROUND_TRIPS
    curves = list[dict[float, Mapping[str, Any]]]()
    for result in line.whole:
        points = [dict(point) for point in result["curve"]]
        if seconds is not None and not line.row.scenario.real:
            ticks = [point["tick"] for point in points]
            times = wall_times(ticks, unpack_transfers(result["transfers"]), seconds, link, trips)
            for point, at in zip(points, times, strict=True):
                point["seconds"] = at
        *middle, end = points
        found: dict[float, Mapping[str, Any]] = {math.inf: end}
        found |= {point.get("outer_step", index): point for index, point in enumerate(middle)}
        curves.append(found)
    shared = sorted(set.intersection(*map(set, curves))) if curves else []
    return {
        key: [statistics.fmean(points[at][key] for points in curves) for at in shared if key in curves[0][at]]
        for key in ("loss", "tokens", "bytes", "seconds")
    }


def _kind(line: Line) -> str:
    return repr((dict(line.row.manifest.model), dict(line.row.manifest.inner)))
