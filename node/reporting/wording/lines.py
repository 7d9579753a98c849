"""Words a peer's events for its user. :mod:`..event_lines` has the detailed lines, which ``--verbose`` shows.

Round numbers, inner steps and the traffic begin again after a change or a restart, so these lines leave them out.
"""

from typing import Any

from atoll.protocol.base.units import format_count, format_duration, format_progress, several, share_done
from atoll.protocol.rules.counting.padding import fill_of

from ..event_lines import ALONE, describe, describe_progress, outer_step, ticket_lasts

Event = dict[str, Any]

OF_A_STEP = ("evaluation", "metrics", "published")
"""The results by which an organiser picks an outer step to export or to rewind to. Their lines name it."""
NUMBERED = ("helped", "void", "lie", "phase", "resync", "recovered", "audit")
"""The events whose detailed line begins with a counter and a colon."""
TOKEN_FIELDS = ("tokens", "run_tokens", "credited", "tokens_per_s", "lost_tokens", "lost_averaged")
"""The fields of events that count tokens with their padding."""


class Wording:
    """Follows the events of one peer, and describes them with the run's progress.

    Args:
        unit: What the run counts.
        is_verbose: Whether to return the detailed lines.
    """

    def __init__(self, unit: str = "tokens", *, is_verbose: bool = False) -> None:
        self._unit = unit
        self._is_verbose = is_verbose
        self._outer_steps: int | None = None
        self._phase: Event = {}
        self._seconds_left: float | None = None
        self._lone_in_a_row = 0
        self._fill = 1.0
        self._passes = 0

    def note(self, event: Event) -> None:
        """Remember what later lines need to know of an event."""
        kind = event["event"]
        if kind in ("start", "progress"):
            self._fill = fill_of(event)
        if kind in ("start", "phase"):
            self._outer_steps = event.get("rounds")
            self._seconds_left = None
        if kind == "phase":
            self._phase = event
        elif kind == "progress":
            self._seconds_left = event.get("eta")
        elif _is_pass(event):
            self._passes += 1
        elif kind == "commit" and event.get("averaged", True):
            self._lone_in_a_row = self._lone_in_a_row + 1 if event.get("lone") else 0

    def line(self, event: Event) -> str | None:
        """Return the line for an event, or None if it has none."""
        kind = event["event"]
        if kind == "progress":
            return self.progress_line(event)
        event = _without_padding(event, self._fill)
        detailed = describe(event, self._outer_steps)
        if self._is_verbose or detailed is None:
            return detailed
        if kind == "commit":
            return self._commit(event)
        if kind == "looking":
            return "looking for the run"
        if kind == "start":
            return _joining(event)
        if kind == "ticket":
            lasts = ticket_lasts(event)
            return lasts and f"this node's invitation expires in {lasts}"
        if kind == "resumed":
            return f"resuming from the state folder at {self._position(event)}"
        if kind == "anchor":
            return None
        if _is_pass(event) and self._passes > 1:
            return None
        if kind == "exit" and event.get("finished"):
            return "this node has left the run"
        news = detailed.partition(": ")[2]
        if kind in OF_A_STEP and self._outer_steps:
            position = self._position(event, event.get("tokens"), self._seconds_left)
            return f"{position}: {news} (step {event.get('outer_step')})"
        if kind == "void":
            return f"a round was {news}"
        if kind == "phase":
            return news.replace(outer_step(event, event.get("rounds")), self._position(event), 1)
        return news if kind in NUMBERED else detailed

    def progress_line(self, event: Event) -> str:
        """Describe a ``progress`` event."""
        event = _without_padding(event, fill_of(event))
        if self._is_verbose:
            return describe_progress(event, self._outer_steps, self._unit)
        parts = [str(event.get("state", "?"))]
        if event.get("loss") is not None:
            parts.append(f"loss {event['loss']:.3f}")
        if event.get("tokens_per_s"):
            parts.append(f"{event['tokens_per_s']:,.0f} {self._unit}/s")
        if event.get("skipped"):
            parts.append(f"{event['skipped']} steps skipped (gradient not finite)")
        position = self._position(event, event.get("run_tokens"), event.get("eta"))
        if event.get("outer_step") == 0 and event.get("steps"):
            position = _before_first_round(event)
        line = f"{position}: {', '.join(parts)}"
        if event.get("credited"):
            line += f"; contributed {describe_credit(event['credited'], event.get('share'), self._unit)}"
        return line

    def _position(self, event: Event, tokens: int | None = None, seconds_left: float | None = None) -> str:
        if not self._outer_steps:  # A node that rests from its start has not said how long the run is.
            return outer_step(event)
        step = event.get("outer_step") or 0
        done = share_done(step, self._outer_steps, self._phase.get("outer_step", 0), self._phase.get("done"))
        return format_progress(done, tokens, seconds_left, self._unit)

    def _commit(self, event: Event) -> str | None:
        from atoll.protocol.rules.shares import LIMITS, NEARLY_ALL

        if not event.get("averaged", event.get("outer_step") != 0):
            return None
        nodes = several(len(event.get("members") or []), "node")
        line = f"{self._position(event, event.get('tokens'), self._seconds_left)}: averaged by {nodes}"
        if not event.get("took_part", True):
            line += " without this one"
        if event.get("lone") and self._lone_in_a_row <= 1:
            line += f"; {ALONE}"
        counted = event.get("counted")
        if counted is not None and counted < NEARLY_ALL:
            line += f"; {100 * counted:.0f} % of this node's work counts"
            limit = LIMITS.get(str(event.get("limit")))
            if limit:
                line += f" ({limit})"
        return line


def _joining(event: Event) -> str:
    name = event.get("run_name") or "run"
    run = "the run" if name == "run" else f"the run {name}"  # A manifest that nobody has named is called "run".
    return f"{event.get('name') or 'this node'} joins {run} on {event.get('device', '?')}"


def _before_first_round(event: Event) -> str:
    """Describe a node's own progress, because the run's stays at zero until its first round."""
    steps = f"{several(event['steps'], 'step')} taken"
    seconds = event.get("round_eta")
    if not seconds:
        return f"{steps} for the first round"
    return f"{steps}, first round in about {format_duration(max(round(seconds), 1))}"


def _without_padding(event: Event, fill: float) -> Event:
    if fill == 1:
        return event
    return event | {key: round(event[key] * fill) for key in TOKEN_FIELDS if isinstance(event.get(key), int | float)}


def describe_credit(tokens: int, share: float | None, unit: str = "tokens") -> str:
    """Describe a volunteer's total, such as ``1.2M tokens (25 % of all)``."""
    text = f"{format_count(tokens)} {unit}"
    if not share:
        return text
    decimals = 0 if share >= 0.1 else 2
    return f"{text} ({100 * share:.{decimals}f} % of all)"


def _is_pass(event: Event) -> bool:
    return bool(event["event"] == "audited" and not event.get("failures") and not event.keys() & {"share", "claim"})
