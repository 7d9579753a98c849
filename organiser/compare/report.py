"""Formats a comparison as a terminal table, as Markdown and as JSON."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.table import Table

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.units import human_bytes, human_count, human_time

from .analysis import Line, curve, step_seconds
from .link import Link
from .token_cost import TokenCost, token_cost

COLUMNS = (
    "row",
    "seeds",
    "tokens",
    "rounds",
    "loss",
    "against",
    "difference",
    "margin",
    "verdict",
    "sent",
    "wall time",
)


def build(lines: Sequence[Line], link: Link, given_step: float | None) -> dict[str, Any]:
    """Return the report as JSON-compatible values. The other functions of this module format that report."""
    steps = step_seconds(lines, given_step)
    rows = []
    for line in lines:
        row, difference = line.row, line.difference
        seconds = steps.get(row.name)
        entry: dict[str, Any] = {
            "name": row.name,
            "title": row.title,
            "seeds": sorted(line.results),
            "planned_seeds": line.planned,
            "losses": {str(seed): result["loss"] for seed, result in sorted(line.results.items())},
            "loss": line.loss,
            "diverged": line.diverged,
            "against": row.against,
            "difference_percent": difference and difference.mean,
            "half_width_percent": difference.half_width if difference and difference.seeds > 1 else None,
            "paired_seeds": difference.seeds if difference else 0,
            "margin_percent": row.margin,
            "verdict": line.verdict,
            "chosen": dict(row.chosen),
            "tried": dict(line.tried),
            "sweep_points": len(row.variants()),
            "at_the_end": [key for key, value in row.chosen.items() if _at_the_end(value, row.sweep.get(key, ()))],
            "scenario": row.scenario.to_table(),
            "commits": sorted({result["commit"] for result in line.results.values()}),
            "code": sorted({result["code"] for result in line.results.values()}),
        }
        if (cost := token_cost(line, lines)) is not None:
            entry["token_cost"] = cost._asdict()
        if line.whole:
            means = curve(line, seconds, link)
            entry |= {key: line.mean(key) for key in ("tokens", "bytes", "commits", "voids", "lost")} | {
                "rounds": line.mean("commits"),
                "commits": entry["commits"],
                "step_seconds": seconds,
                "wall_seconds": means["seconds"][-1] if means["seconds"] else None,
                "curve": means,
                "cpu_seconds": line.mean("cpu_seconds"),
            }
            if row.scenario.real:
                entry["utilisation"] = [result["utilisation"] for result in line.whole]
        rows.append(entry)
    return {"link": str(link), "rows": rows}


def _at_the_end(value: float, tried: Sequence[float]) -> bool:
    return len(tried) > 1 and value in (min(tried), max(tried))


def cells(entry: Mapping[str, Any]) -> list[str]:
    """Return the text of one table row, in the order of :data:`COLUMNS`."""
    difference, half = entry["difference_percent"], entry["half_width_percent"]
    change = "" if difference is None else f"{difference:+.2f} %" + (f" ± {half:.2f}" if half is not None else "")
    wall = entry.get("wall_seconds")
    done, planned = len(entry["seeds"]), entry["planned_seeds"]
    if (paired := entry["paired_seeds"]) and paired < done:
        change += f" ({paired} of {done} seeds)"
    loss = f"{entry['loss']:.4f}" if entry["loss"] is not None else ""
    if entry["diverged"]:
        loss += " diverged"
    seeds = str(done) if done >= planned else f"{done} of {planned}"
    if not done and entry["tried"] and len(entry["tried"]) < entry["sweep_points"]:
        seeds = f"sweep: {len(entry['tried'])} of {entry['sweep_points']}"
    return [
        entry["title"],
        seeds,
        human_count(entry["tokens"]) if "tokens" in entry else "",
        f"{entry['rounds']:.0f}" if "rounds" in entry else "",
        loss.strip(),
        entry["against"] or "",
        change,
        f"{entry['margin_percent']:g} %" if entry["margin_percent"] is not None else "",
        entry["verdict"],
        human_bytes(entry["bytes"]) if "bytes" in entry else "",
        human_time(wall) if wall is not None else "",
    ]


_NOTES = (
    "Loss: nats per byte of the final global weights on the whole held-out text, averaged over seeds. "
    "Difference: the mean change in loss from the reference row at equal seeds. From two seeds on, ± gives its 95 % "
    "confidence interval (Student's t; wider if --max-seeds may add seeds). If the reference lacks some seeds, the "
    "number of paired seeds follows. Verdict: met if the whole interval is below the margin (a margin of 0 % asks for "
    "a lower loss). Sent: contributions and averages of all peers (for data-parallel, float32 all-reduces). "
    "Wall time: simulated on {link}."
)
_REAL = (
    " Run by real nodes: {rows}; for these rows, the loss is taken at the last outer step, sent counts all traffic "
    "between nodes, and wall time is measured on this machine's loopback from the first commit on."
)
_ENDS = (
    " A sweep's best value was the lowest or highest one tried, so a better value may lie outside its range. "
    "A token cost is then a lower bound. A --study of your own can widen the range of: {rows}."
)
_COSTS = (
    "\n\nToken cost, a row's tokens divided by those with which tuned data-parallel training reaches its loss: {rows}."
)


def notes(report: Mapping[str, Any]) -> str:
    """Return the text below the table, which explains the columns."""
    real = [entry["name"] for entry in report["rows"] if entry["scenario"]["real"]]
    ends = [f"{entry['title']}: {', '.join(keys)}" for entry in report["rows"] if (keys := entry["at_the_end"])]
    costs = [f"{entry['name']} {TokenCost(**cost)}" for entry in report["rows"] if (cost := entry.get("token_cost"))]
    return (
        _NOTES.format(link=report["link"])
        + (_REAL.format(rows=", ".join(real)) if real else "")
        + (_ENDS.format(rows="; ".join(ends)) if ends else "")
        + (_COSTS.format(rows="; ".join(costs)) if costs else "")
    )


NARROW = ("row", "seeds", "loss", "difference", "verdict", "wall time")
"""The columns shown in a terminal that is narrower than :data:`WIDE` characters."""
WIDE = 130


def render(report: Mapping[str, Any], width: int) -> Table:
    """Return the table for a terminal that is ``width`` characters wide."""
    table = Table(row_styles=["", "dim"])
    shown = [index for index, column in enumerate(COLUMNS) if width >= WIDE or column in NARROW]
    for index in shown:
        left = COLUMNS[index] in ("row", "against", "verdict")
        table.add_column(COLUMNS[index], justify="left" if left else "right", no_wrap=index > 0)
    for entry in report["rows"]:
        texts = cells(entry)
        table.add_row(*(texts[index] for index in shown))
    return table


def markdown(report: Mapping[str, Any]) -> str:
    lines = ["| " + " | ".join((*COLUMNS, "commit")) + " |", "|---" * (len(COLUMNS) + 1) + "|"]
    for entry in report["rows"]:
        lines.append("| " + " | ".join([*cells(entry), " ".join(entry["commits"])]) + " |")
    sweeps = [
        f"- {entry['name']}: " + "; ".join(f"{k}: {'diverged' if v is None else f'{v:.4f}'}" for k, v in tried.items())
        for entry in report["rows"]
        if (tried := entry["tried"])
    ]
    text = "\n".join([*lines, "", notes(report), ""])
    return text + ("\nSweep losses (run with a separate seed):\n\n" + "\n".join(sweeps) + "\n" if sweeps else "")


def write(report: Mapping[str, Any], folder: Path) -> None:
    """Write ``compare.json`` and ``compare.md`` to ``folder``. Each file is replaced atomically."""
    replace_file(
        folder / "compare.json", json.dumps(report, indent=1, allow_nan=False).encode() + b"\n", is_private=False
    )
    replace_file(folder / "compare.md", markdown(report).encode(), is_private=False)
