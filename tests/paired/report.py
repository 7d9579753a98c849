"""Pairs the outcomes of two sides seed by seed, and writes the table."""

import math
from dataclasses import dataclass
from statistics import fmean

from atoll.organiser.compare.statistics import interval

from .sides import Outcome
from .trees import CannotCompare

MOST_LOSSES = 3
"""The seeds that are listed as the candidate's largest losses."""


@dataclass(frozen=True)
class Score:
    """One score of both sides. Each pair of values is that of the baseline and that of the candidate."""

    mean: tuple[float, float]
    worst_tenth: tuple[float, float]
    """The mean of each side's own worst seeds."""
    difference: float
    """The mean of the candidate's differences from the baseline."""
    interval: tuple[float, float] | None
    """Its 95 % confidence interval, or None for a single pair."""
    verdict: str


@dataclass(frozen=True)
class Comparison:
    """The comparison on one set. The scores are None if no seed has scores on both sides."""

    pairs: int
    merged: Score | None
    """In percent of all present compute. The differences are in points."""
    time: Score | None
    """As a multiple of the shortest possible time. The differences are in percent of the baseline's time."""
    losses: dict[int, float]
    """The seeds in which the candidate loses most of the merged share, with the difference in points."""
    unscored: tuple[list[int], list[int]]
    """For each side, the seeds without scores, which are left out on both."""
    failed: tuple[list[int], list[int]]
    """For each side, the seeds with a violation. Their scores count."""
    other_budget: list[int]
    """The seeds whose budgets differ, because each side has a whole number of its own rounds."""

    @property
    def new_failures(self) -> list[int]:
        """The seeds that fail, or have no scores, only with the candidate."""
        return sorted({seed for before, after in (self.failed, self.unscored) for seed in after if seed not in before})


def compare(baseline: dict[int, Outcome], candidate: dict[int, Outcome]) -> Comparison:
    """Compare the outcomes of the same seeds. Raises :class:`CannotCompare` if a pair has met different faults."""
    pairs = {
        seed: (baseline[seed], candidate[seed])
        for seed in baseline
        if baseline[seed].merged is not None and candidate[seed].merged is not None
    }
    for seed, (before, after) in pairs.items():
        if before.conditions != after.conditions:
            raise CannotCompare(
                f"seed {seed} had other machines or faults in the baseline. "
                "Name the baseline's commit instead of its saved results, and give no --set that changes them."
            )
    merged = time = None
    gains = {seed: after.merged - before.merged for seed, (before, after) in pairs.items()}
    if pairs:
        shares = [(before.merged, after.merged) for before, after in pairs.values()]
        merged = _score(shares, list(gains.values()), is_more_better=True)
        times = [(before.time, after.time) for before, after in pairs.values()]
        time = _score(times, [100 * (after / before - 1) for before, after in times], is_more_better=False)
    worst = sorted((seed for seed in gains if gains[seed] < 0), key=gains.get)[:MOST_LOSSES]
    return Comparison(
        len(pairs),
        merged,
        time,
        losses={seed: gains[seed] for seed in worst},
        unscored=tuple([seed for seed in side if side[seed].merged is None] for side in (baseline, candidate)),
        failed=tuple([seed for seed in side if side[seed].violations] for side in (baseline, candidate)),
        other_budget=[seed for seed, (before, after) in pairs.items() if before.budget != after.budget],
    )


def _score(pairs: list[tuple[float, float]], differences: list[float], *, is_more_better: bool) -> Score:
    sides = [sorted(values, reverse=not is_more_better) for values in zip(*pairs, strict=True)]
    tenth, found = math.ceil(len(pairs) / 10), interval(differences)
    if found.lower <= 0 <= found.upper:
        verdict = "no difference found"
    else:
        verdict = "better" if (found.mean > 0) == is_more_better else "worse"
    return Score(
        mean=tuple(fmean(values) for values in sides),
        worst_tenth=tuple(fmean(values[:tenth]) for values in sides),
        difference=found.mean,
        interval=(found.lower, found.upper) if len(pairs) > 1 else None,
        verdict=verdict,
    )


def describe(title: str, names: tuple[str, str], found: Comparison, candidate: dict[int, Outcome]) -> str:
    """Return the table of one set, and the seeds that deserve a look."""
    rows = [(f"{title}, {found.pairs} pairs", *names, "paired difference (95 % interval)")]
    if found.merged is not None and found.time is not None:
        rows += _rows("present compute merged", found.merged, "{:.1f} %", "points")
        rows += _rows("time to finish the budget", found.time, "{:.3f} x", "%")
    widths = [max(len(row[column]) for row in rows) for column in range(3)]
    lines = [
        f"{label:<{widths[0]}}  {before:>{widths[1]}}  {after:>{widths[2]}}  {difference}".rstrip()
        for label, before, after, difference in rows
    ]
    for name, unscored, failed in zip(names, found.unscored, found.failed, strict=True):
        if unscored:
            lines.append(f"  left out, because they crashed or had no quorum with {name}: seeds {_listed(unscored)}")
        if failed:
            lines.append(f"  FAILED with {name}: seeds {_listed(failed)}")
    for seed in found.failed[1]:
        lines += [f"  seed {seed}: {candidate[seed].violations[0]}", f"    replay: {candidate[seed].replay}"]
    if found.losses:
        losses = ", ".join(f"seed {seed} ({points:+.1f})" for seed, points in found.losses.items())
        lines += [f"  largest losses in points: {losses}", f"    replay: {candidate[next(iter(found.losses))].replay}"]
    return "\n".join(lines)


def _rows(label: str, score: Score, form: str, unit: str) -> list[tuple[str, ...]]:
    spread = "one pair has none" if score.interval is None else "{:+.1f} to {:+.1f}".format(*score.interval)
    difference = f"{score.difference:+.1f} {unit} ({spread}): {score.verdict}"
    return [
        (f"  {label}", *map(form.format, score.mean), difference),
        ("    worst tenth", *map(form.format, score.worst_tenth), ""),
    ]


def _listed(seeds: list[int]) -> str:
    return ", ".join(map(str, seeds))
