"""Turns the records of one race into a table and a verdict, those of several seeds into means, and all into a plot."""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import numpy as np

from ..support.common import Row, table
from .course import CONDITIONS
from .settings import SYSTEMS

MAX_LATENESS = 0.03
MAX_BUSY = 0.85
"""On a fuller machine, messages wait for a core even if the steps are on time."""
MARGIN = 1.01
"""A loss curve is flat at its end. A target that is 1 % higher is crossed at a time that noise moves little."""
COLUMNS = [
    ("label", "", ""),
    ("to_loss", "s to the loss", ".0f"),
    ("sent", "MB by then", ".1f"),
    ("best", "lowest loss", ".3f"),
    ("seconds", "s in all", ".0f"),
    ("total", "MB in all", ".1f"),
    ("trained_tokens", "tokens", ","),
    ("kills", "kills", ""),
    ("lateness", "steps late", ".1%"),
    ("busy", "cores busy", ".0%"),
    ("commit", "commit", ""),
]
SUMMARY_COLUMNS = [
    ("label", "", ""),
    ("seeds", "seeds", ""),
    ("to_loss", "s to the loss", ""),
    ("sent", "MB by then", ""),
    ("best", "lowest loss", ""),
]


def label(record: Row) -> str:
    return " ".join([record["system"], *record["changes"]])


def lowest_loss(record: Row) -> float:
    # The first loss is finite, and min() never replaces it by the NaN of a run that has diverged.
    return min(loss for _, loss in record["losses"])


def falling_curve(record: Row) -> list[tuple[float, float]]:
    """Return the points at which the loss is lower than ever before. An organiser would keep the best weights."""
    curve = [tuple(record["losses"][0])]
    for at, loss in record["losses"]:
        if loss < curve[-1][1]:
            curve.append((at, loss))
    return curve


def time_to(record: Row, target: float) -> float | None:
    """Return the seconds until the loss was ``target``, or None if it never was.

    The time is interpolated, so that a system which saves its weights less often is not late for that reason.
    """
    curve = falling_curve(record)
    if curve[0][1] <= target:
        return 0.0
    for (start, high), (end, low) in pairwise(curve):
        if low <= target:
            return start + (end - start) * (high - target) / (high - low)
    return None


def has_kept_pace(record: Row) -> bool:
    return record["lateness"] <= MAX_LATENESS and record["busy"] <= MAX_BUSY


def common_loss(records: Sequence[Row]) -> float:
    """Return a low loss that all have reached. A case that was cut off has not had its chance, and sets none."""
    finished = [record for record in records if record["is_finished"]]
    return MARGIN * max(map(lowest_loss, finished or records))


def lines(records: Sequence[Row], loss: float | None) -> list[str]:
    """Describe the records of one course. Without a ``loss``, each comparison uses one that both sides reach."""
    target = loss or common_loss(records)
    rows = [_row(record, target) for record in records]
    course = records[0]["course"]
    found = [f"{course['condition']} nodes, seed {course['seed']}, to a loss of {target:.3f}", table(rows, COLUMNS)]
    ours = next((record for record in records if label(record) == "atoll"), None)
    for record in records:
        if ours is not None and record["system"] != "atoll":
            found.append(_verdict(ours, record, loss or common_loss([ours, record])))
    for record in records:
        if not record["is_finished"]:
            found.append(f"{label(record)} was cut off before it had trained the budget")
        if not has_kept_pace(record):
            found.append(f"warning: the machine did not keep the pace for {label(record)}, so its times do not count")
    return found


def summary(races: Sequence[Sequence[Row]], loss: float | None) -> list[str]:
    """Give each system's mean and range over the seeds of one condition, with one target for all of them."""
    records = [record for race in races for record in race]
    target = loss or common_loss(records)
    rows = []
    for name in sorted({label(record) for record in records}):
        seeds = [_row(record, target) for record in records if label(record) == name]
        row: Row = {"label": name, "seeds": len(seeds)}
        for key, style in (("to_loss", ".0f"), ("sent", ".0f"), ("best", ".3f")):
            row[key] = _mean_and_range([seed[key] for seed in seeds], style)
        rows.append(row)
    return [
        f"{records[0]['course']['condition']} nodes, all seeds, to a loss of {target:.3f}",
        table(rows, SUMMARY_COLUMNS),
    ]


def _mean_and_range(values: Sequence[float | None], style: str) -> str:
    reached = [value for value in values if value is not None]
    if len(reached) < len(values):
        # A mean of the seeds that reached the target would flatter the system.
        return f"missed in {len(values) - len(reached)}"
    return f"{fmean(reached):{style}} ({min(reached):{style}} to {max(reached):{style}})"


def _row(record: Row, target: float) -> Row:
    times, sent = zip(*record["traffic"], strict=True)
    seconds = time_to(record, target)
    return record | {
        "label": label(record),
        "to_loss": seconds,
        "sent": None if seconds is None else float(np.interp(seconds, times, sent)) / 1e6,
        "best": lowest_loss(record),
        "seconds": times[-1],
        "total": sent[-1] / 1e6,
        "kills": len(record["kills"]),
    }


def _verdict(ours: Row, theirs: Row, target: float) -> str:
    our_time = time_to(ours, target)
    their_time = time_to(theirs, target)
    name = label(theirs)
    if our_time is None and their_time is None:
        return f"neither atoll nor {name} reached {target:.3f}"
    if our_time is None:
        return f"atoll loses to {name}: only {name} reached {target:.3f}, in {their_time:.0f} s"
    if their_time is None:
        return f"atoll beats {name}: only atoll reached {target:.3f}, in {our_time:.0f} s"
    times = f"{our_time:.0f} s against {their_time:.0f} s to {target:.3f}"
    if our_time == their_time:
        return f"atoll ties with {name}: {times}"
    if our_time < their_time:
        return f"atoll beats {name}: {times}, {their_time / our_time:.2f} times as soon"
    return f"atoll loses to {name}: {times}, {our_time / their_time:.2f} times as long"


def plot(records: Sequence[Row], path: Path, loss: float | None) -> None:
    """Draw the loss against the time, with a panel for each condition and a line for each system and seed."""
    from matplotlib.figure import Figure

    groups = {name: [one for one in records if one["course"]["condition"] == name] for name in CONDITIONS}
    groups = {name: group for name, group in groups.items() if group}
    titles = {"equal": "Equal, reliable nodes", "unequal": "Unequal speeds, a slow link and kills"}
    figure = Figure(figsize=(5.5 * len(groups), 3.8), layout="constrained")
    panels = figure.subplots(1, len(groups), sharey=True, squeeze=False)[0]
    for panel, (name, group) in zip(panels, groups.items(), strict=True):
        # A system has the same colour in each panel, and its variants take the colours after those.
        colours = list(dict.fromkeys([*SYSTEMS, *map(label, group)]))
        legend = {}
        for record in group:
            note = "" if has_kept_pace(record) else " (pace not kept)"
            curve = zip(*falling_curve(record), strict=True)
            (legend[label(record) + note],) = panel.plot(*curve, color=f"C{colours.index(label(record))}", linewidth=1)
        panel.axhline(loss or common_loss(group), color="grey", linestyle=":")
        panel.set(title=titles[name], xlabel="seconds since the first step", xlim=0)
        panel.legend(legend.values(), legend.keys())
    lowest = min(map(lowest_loss, records))
    # The first seconds fall from 5.5, and would leave little room for the part in which the systems differ.
    panels[0].set(ylabel="lowest validation loss so far", ylim=(0.97 * lowest, 1.7 * lowest))
    figure.savefig(path, dpi=130)
