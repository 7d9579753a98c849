"""The monitor process: stores a peer's updates, serves the web page, and feeds the loggers and receivers.

It reads the lines of :mod:`atoll.protocol.status.updates` from its channel, which is its standard input, and answers
with notices. When the channel ends, it stores what it has and exits, so it never outlives the peer for long.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sqlite3
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from atoll.protocol.base.child_process import line as encode
from atoll.protocol.base.printable import printable, repair_text
from atoll.protocol.status.results.answers import read_answers
from atoll.protocol.status.updates import Lock, Notice, Settings, Unlock, Update
from atoll.protocol.watch.credits import SavedCredits

from .advice import read_advice, read_notes
from .alerts.conditions import Finding
from .alerts.messages import describe_change, describe_day, describe_end, describe_news, with_address_file
from .alerts.receivers import Outbox, open_receivers
from .alerts.tracker import Alerts
from .board import Board
from .history import History
from .loggers import Loggers, Notify
from .publication import read_publication
from .recorder import Recorder
from .server_traffic import read_month_use, read_traffic

NICENESS = 10
"""The process runs at a low priority, so that training gets the CPU first."""
MAX_CONNECTIONS = 900
"""Further viewers get status 503. This stays below the usual limit of 1,024 open files."""
MAX_LINE = 1 << 26
CLOSE_LOGGERS = 30.0


async def serve(notify: Notify) -> None:
    """Process the standard input until it ends."""
    lines = asyncio.StreamReader(MAX_LINE)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    settings = msgspec.json.decode(await lines.readline(), type=Settings)

    def warn(message: str) -> None:
        notify(Notice("warning", {"message": printable(message)}))

    folder = Path(os.fsdecode(settings.folder))
    history, loggers = History.open(folder, settings.run.run_id, warn), Loggers(settings, notify)
    outboxes = [Outbox(receiver, warn) for receiver in open_receivers(settings.notify)]
    alerts = Alerts(folder if outboxes else None)
    board = Board(
        settings.run,
        history,
        loggers.write,
        credits=SavedCredits(folder).read,
        advice=lambda: read_advice(folder),
        publication=lambda: read_publication(folder),
        alerts=alerts,
        answers=lambda: read_answers(folder),
        recorder=Recorder(folder),
    )
    shown_folder = repair_text(str(Path.cwd() / folder))
    printed_verdict = ""

    def print_verdict(address: str) -> None:
        """Print each new verdict at once, without the pauses that limit the notifications."""
        nonlocal printed_verdict
        for row in board.current().alerts:
            if row.kind == "finished" and row.text != printed_verdict:
                printed_verdict = row.text
                text = describe_end(Finding(row.text, row.command), board.run.export, address, shown_folder)
                notify(Notice("verdict", {"message": with_address_file(text, shown_folder)}))

    def tell(update: Update) -> None:
        changes = board.judge(update.expiries, read_month_use(folder, board.current().updated))
        print_verdict(update.address)
        view = board.current()
        if update.timetable is not None:
            notify(Notice("outlook", {}, view.outlook))
        messages = [describe_change(change, view, update.address, shown_folder) for change in changes]
        news = describe_news(update.phases, read_notes(folder), view.run.name, view.updated)
        messages += [news[key] for key in alerts.take_news(news)]
        if alerts.take_summary(view.updated):
            messages.append(describe_day(view, read_traffic(folder)))
        for message in messages:
            for outbox in outboxes:
                outbox.put(message)

    has_warned = False
    lock = settings.lock
    board.view()  # Read the stored curves before the first viewer asks.
    async with _page(board, settings.listener, lambda: lock):
        while (line := await lines.readline()).endswith(b"\n"):
            update = msgspec.json.decode(line, type=Update | Lock | Unlock)
            if not isinstance(update, Update):
                lock = update if isinstance(update, Lock) else None
                continue
            try:
                board.apply(update)
            except sqlite3.Error as error:
                if not has_warned:
                    warn(f"the run's history cannot be stored in {folder}: {error}")
                has_warned = True
            with contextlib.suppress(sqlite3.Error):  # A full disk must not keep the organiser from hearing of it.
                tell(update)
    board.log_losses(0.0)
    history.close()
    loggers.close(CLOSE_LOGGERS)


@contextlib.asynccontextmanager
async def _page(board: Board, listener: int | None, lock: Callable[[], Lock | None]) -> AsyncIterator[None]:
    """Serve the page on an inherited socket for the duration of the block."""
    if listener is None:
        yield
        return
    import uvicorn

    from .web import create_app

    config = uvicorn.Config(
        create_app(board, lock),
        http="h11",
        ws="none",
        lifespan="off",
        log_level="error",
        access_log=False,
        server_header=False,
        limit_concurrency=MAX_CONNECTIONS,
    )
    server = uvicorn.Server(config)
    # uvicorn would replace the handler of SIGTERM, and stop the page while the process lives on.
    server.capture_signals = contextlib.nullcontext  # type: ignore[method-assign,assignment]
    serving = asyncio.create_task(server.serve([socket.socket(fileno=listener)]))
    try:
        yield
    finally:
        server.should_exit = server.force_exit = True
        await asyncio.wait([serving], timeout=1.0)


def main() -> None:
    os.nice(NICENESS)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # A service manager signals all processes; the peer ends this one.

    def notify(notice: Notice) -> None:
        with contextlib.suppress(OSError):
            os.write(0, encode(notice))

    asyncio.run(serve(notify))


if __name__ == "__main__":
    main()
