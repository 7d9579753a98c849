"""What the duties of a running bootstrap peer share."""

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.printable import printable
from atoll.protocol.joining.joined_run import JoinedRun
from atoll.protocol.libp2p.peers.peer_cache import PeerBook
from atoll.protocol.status.sources import Sources
from atoll.protocol.sync.files import FileServer

from .options import BootstrapOptions
from .own_address import OwnAddress
from .roles import Roles
from .server_watch import ServerWatch
from .sharing import FirstData, PhaseFiles

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport


@dataclass
class Server:
    """A bootstrap peer that has joined its run. Each duty in :data:`.duties.DUTIES` gets this object."""

    run: JoinedRun
    options: BootstrapOptions
    log: EventLog
    watch: ServerWatch
    own: OwnAddress
    book: PeerBook
    first_data: FirstData
    stack: contextlib.AsyncExitStack
    """It is closed when the server ends, after the tasks."""
    tasks: list[asyncio.Future[Any]]
    relayed: Callable[[], int] = int
    """Returns the bytes that the relay has forwarded."""

    def __post_init__(self) -> None:
        run, options = self.run, self.options
        self.folder = options.run.folder
        self.manifest = options.run.manifest
        """The run's first manifest. ``run.phases.newest.manifest`` has the settings in force."""
        self.transport = cast("HivemindTransport", run.transport)
        self.warn = partial(warn, self.log)
        """Prints a warning for the organiser, and logs it."""
        self.files = FileServer(run.transport, run.admits)
        pinned = options.run.files
        self.data = PhaseFiles(run.transport, self.files, self.folder, pinned, options.share_data, say, self.warn)
        self.roles = Roles(
            run.gossip, run.signer, self.folder, pinned, options.archive, self.data, self.log, self.book, self.warn
        )
        self.sources = Sources(run.transport, run.signer, self.manifest, self.folder, self.own.current, run.phases)
        """What the page shows. A duty may add what it knows."""

    def keep(self, work: Awaitable[object]) -> asyncio.Future[Any]:
        """Run ``work`` until the server ends. If it ends or fails first, so does the server."""
        self.tasks.append(asyncio.ensure_future(work))
        return self.tasks[-1]


def warn(log: EventLog, message: str) -> None:
    log.write("warning", message=message)
    say(f"warning: {printable(message)}")


def say(text: str) -> None:
    with contextlib.suppress(OSError):  # The peer keeps serving when its standard error is closed.
        print(f"atoll: {text}", file=sys.stderr, flush=True)
