"""What a loop is told of the run: its outer steps and changes, and the peer's events."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from atoll.node.reporting.console import ConsoleEcho


@dataclass(frozen=True)
class Commit:
    """An outer step of the run, as a callback of :meth:`Run.on_commit` receives it."""

    outer_step: int
    """The number of outer steps up to and including this one."""
    fragment: int
    """The fragment that was averaged."""
    id: str
    """The commit's hash, in hex."""
    samples: int
    """The samples that all peers have contributed to the run so far."""
    contributors: tuple[str, ...]
    """The ids of the peers whose updates are in this average."""


@dataclass(frozen=True)
class Change:
    """The start of a new phase of the run, as a callback of :meth:`Run.on_change` receives it."""

    phase: int
    """The number of the phase. The run's first one is 0."""
    outer_step: int
    """The outer step at which the loop continues."""
    is_rewind: bool
    """Whether the weights went back to an earlier outer step, so that the optimizer's state should be reset."""


def event_handler(echo: ConsoleEcho, commits: list[Commit], *, is_json: bool) -> Callable[[dict[str, Any]], None]:
    """Return a function that prints the peer's events, and appends each outer step to ``commits``.

    It must not refer to the run, or a run that was never closed would stay alive in a cycle.
    """

    def on_event(event: dict[str, Any]) -> None:
        # What the loop has reported itself is not printed again.
        if is_json or not (event["event"] == "metrics" or event.get("source") == "loop"):
            echo(event)
        if event["event"] == "commit" and event["averaged"]:
            contributors = tuple(peer for peer, share in event["contributors"].items() if share)
            commits.append(Commit(event["outer_step"], event["fragment"], event["id"], event["tokens"], contributors))

    return on_event
