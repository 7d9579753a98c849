"""Serves the run's web page from a bootstrap peer."""

from collections.abc import Callable
from typing import Any

from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.status.service import describe_event
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.watch.page_texts import PageTexts

from ..server import Server, say


async def serve_page(server: Server) -> None:
    """Start the monitoring, with the sources that the duties before it have added."""
    server.sources.audit_book = server.run.audits.book
    shown = PageTexts(server.folder, server.manifest, server.options.watch.recruiting).shown
    is_private = LinkFiles(server.folder).page_secret(server.run.phases.newest.manifest, shown) is not None
    # The bare URL would open a locked page. With --json, as under `atoll host`, the result names the page.
    events = monitor_events(server.log, say, is_url_shown=server.options.as_json or is_private)
    await server.stack.enter_async_context(server.watch.watching(server.sources, events))


def monitor_events(log: EventLog, say: Callable[[str], None], *, is_url_shown: bool = False) -> Events:
    """Return a function that writes the monitor's events to the event log and also passes them to ``say`` as text.

    ``is_url_shown`` means that the user is told elsewhere how to open the page, as by ``atoll host``.
    """

    def write(event: str, /, **fields: Any) -> None:
        log.write(event, **fields)
        if event == "web" and is_url_shown:
            return
        if text := describe_event({"event": event, **fields}):
            say(text)

    return write
