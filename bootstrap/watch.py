"""Serves the run's web page from a bootstrap peer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from atoll.monitoring.service import describe_event
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.refusal_log import Events


def monitor_events(log: EventLog, say: Callable[[str], None], *, is_url_shown: bool = False) -> Events:
    """Return a function that writes the monitor's events to the event log and also passes them to ``say`` as text.

    ``is_url_shown`` means that the user sees the page's URL anyway, as in the terminal of ``atoll host``.
    """

    def write(event: str, /, **fields: Any) -> None:
        log.write(event, **fields)
        if event == "web" and is_url_shown:
            return
        if text := describe_event({"event": event, **fields}):
            say(text)

    return write
