"""Words the notifications. They are plain text, and all text from peers has passed :func:`.conditions.inert`."""

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from atoll.protocol.status.results.commands import STATE_FOLDER
from atoll.protocol.status.results.drift import DRIFT
from atoll.protocol.status.updates import PhaseRow
from atoll.protocol.status.view.judgements import state_of
from atoll.protocol.status.view.sentences import describe_date

from ..sentences import describe_run_progress
from ..server_traffic import TrafficTotal
from ..view import MonitorView
from .conditions import CONDITIONS, DAY, Finding, inert
from .tracker import Change

_NOTE_TITLES = {
    "data": "More data would help",
    "budget": "A longer budget would help",
    "attendance": "The run aims to end early",
    "link": "A faster server would help",
    "late": "The run will end late",
}


class Message(NamedTuple):
    title: str
    body: str
    tone: Literal["info", "success", "warning"] = "info"


def describe_change(change: Change, view: MonitorView, address: str, folder: str = STATE_FOLDER) -> Message:
    """Return the message about an alert. ``address`` is the run's, without an invitation, and ``folder`` the peer's."""
    condition, finding = CONDITIONS[change.kind], change.finding
    if finding is None:
        return Message(_title(view.run.name, condition.ending.rstrip(".")), _progress(view), "success")
    if change.kind == "finished":
        lines = [describe_end(finding, view.run.export, address, folder), "", _progress(view), *_figures(view)]
        return Message(_title(view.run.name, condition.title), "\n".join(lines), "success")
    return Message(
        _title(view.run.name, condition.title), _with_command(finding.text, finding.command, address), "warning"
    )


def describe_end(finding: Finding, export: str | None, address: str, folder: str) -> str:
    """Return the verdict with its command, and the command that exports the model."""
    parts = [_with_command(finding.text, finding.command, address, folder)]
    if export:
        parts.append(_with_command("To export the model:", export, address, folder))
    return "\n\n".join(parts)


def with_address_file(text: str, folder: str) -> str:
    """Shorten the commands in a text for a server's own terminal, by naming the file that holds the run's address."""
    file = Path(folder, "address")
    try:
        address = file.read_text(errors="replace").strip()
    except OSError:
        return text
    return text.replace(f" {shlex.quote(address)} ", f" {shlex.quote(f'@{file}')} ")


def _with_command(text: str, command: str | None, address: str, folder: str = STATE_FOLDER) -> str:
    if not command:
        return text
    values = {"ADDRESS": address, STATE_FOLDER: folder}
    placeholder = re.compile(rf"\b(ADDRESS|{STATE_FOLDER})\b")
    filled = [placeholder.sub(lambda word: shlex.quote(values[word[0]]), line, count=1) for line in command.split("\n")]
    key = os.path.join(folder, "owner.key")
    if os.path.exists(key):  # The organiser has not moved it off the server.
        filled = [line.replace("--key owner.key", f"--key {shlex.quote(key)}") for line in filled]
    return "\n".join([text, "", *filled])


def describe_news(phases: Sequence[PhaseRow], notes: Mapping[str, str], name: str, now: float) -> dict[str, Message]:
    """Return, by a key that stays the same, the messages about the server's changes of the last day and its notes."""
    news = {}
    for phase in phases:
        if phase.is_tuned and now - phase.time < DAY:
            summary = inert(phase.summary, 500)  # A stolen server chooses the reason.
            news[phase.id] = Message(_title(name, "The server has tuned the run"), f"It was {summary}.")
    for kind, text in notes.items():
        title = _NOTE_TITLES.get(kind.partition(" ")[0], "A note from the server")
        news[f"note {kind}"] = Message(_title(name, title), text)
    return news


def describe_day(view: MonitorView, traffic: TrafficTotal | None = None) -> Message:
    """Return the daily summary."""
    lines = [_progress(view), *_figures(view)]
    if traffic is not None:
        lines.append(traffic.describe())
    lines += [f"Still open: {row.title}. {row.text}" for row in view.alerts]
    return Message(_title(view.run.name, "Daily summary"), "\n".join(lines))


def _title(name: str, text: str) -> str:
    return f"{name}: {text}"


def _progress(view: MonitorView) -> str:
    text = f"{describe_run_progress(view)}: the run is {state_of(view)}"
    return " ".join(filter(None, [f"{text}.", describe_date(view)]))


def _figures(view: MonitorView) -> list[str]:
    lines = []
    for name, loss in (("Validation", view.validation_loss), ("Training", view.train_loss)):
        if loss is not None:
            lines.append(f"{name} loss: {loss.value:.4g} (lowest: {loss.lowest:.4g})")
    if DRIFT in view.metrics:
        lines.append(f"Drift from the base: {view.metrics[DRIFT][1]:.3g}")
    lines.append(f"Volunteers' nodes: {len(view.live):,} present, and {len(view.contributors):,} have contributed")
    published = view.publication
    if published is not None and published.url is not None:
        lines.append(f"Outer step {published.outer_step:,} is at {published.url}")
    return lines
