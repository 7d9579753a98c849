"""Opens the session of ``atoll node`` with its monitoring, and reports how that session ends."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from atoll.node.reporting.console import ConsoleEcho
from atoll.node.reporting.watch import NodeWatch
from atoll.protocol.base.shutdown import ending
from atoll.protocol.wire.address import RunAddress

from .checks.resources import check_before_waiting
from .names import public_name
from .options import Finish, NodeOptions, ObserverOptions
from .owner_limits import why_resting
from .removal import until_removed
from .session import Session, log_exit, logging_failure
from .session_start import SessionOptions, start_session


def display_name(options: NodeOptions, session: Session) -> str:
    """Return the name under which other peers see a node."""
    return options.name if options.name is not None else public_name(session.signer.peer_id)


@asynccontextmanager
async def node_session(
    options: NodeOptions, echo: Callable[[dict[str, Any]], None], *, box_pass: bytes = b""
) -> AsyncIterator[Session]:
    """Join the run, and yield a node's session. The block is cancelled if the node is removed or loses its admission.

    ``box_pass`` is that of :class:`.session_start.SessionOptions`.

    Raises:
        RunOver: The run has ended while the node waited for admission.
    """
    watch = NodeWatch(options.watch, echo, is_data_shared=options.data is None)
    opening = replace(
        session_options(options, watch),
        client_mode=options.client_mode,
        defers_model=True,
        box_pass=box_pass,
        check_stranger=partial(check_before_waiting, options),
        awaits_extension=options.finish is Finish.stay,
        why_resting=partial(why_resting, options),
    )
    if options.command is not None:
        opening = replace(opening, has_command=True, needs_data=False, check_stranger=None)
    async with watch, start_session(opening) as session:
        name = display_name(options, session)
        serving = watch.serving(
            session, options.address, name=name, reachable=not options.client_mode, phases=session.phases
        )
        with logging_exit(session):
            async with until_removed(session), serving:
                yield session


def session_options(options: NodeOptions | ObserverOptions, watch: NodeWatch) -> SessionOptions:
    """Return the options of a session that nodes and observers have in common."""
    return SessionOptions(
        address=options.address,
        state=options.state,
        name=options.name,
        listen=options.listen,
        announce=options.announce,
        upnp=options.upnp,
        caps=options.caps,
        seed=options.seed,
        timeout=options.timeout,
        data=options.data,
        val_data=options.val_data,
        echo=watch.on_event,
    )


@contextmanager
def logging_exit(session: Session) -> Iterator[None]:
    """Log an ``exit`` event, however the block ends."""
    with logging_failure(session.log):
        yield
    log_exit(session)


class ExitSummary(AbstractContextManager["ExitSummary"]):
    """Prints a volunteer's totals after the block, in which ``session`` closes. After a failure, it prints nothing."""

    def __init__(self, address: str, echo: ConsoleEcho) -> None:
        self._address = address
        self._echo = echo
        self.session: Session | None = None
        """The node's last session, if it has had one."""

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        is_cancelled = kind is asyncio.CancelledError  # A signal ends a node in this way while it rests or starts.
        session = self.session
        if session is None or not self._echo.is_for_people or not (kind is None or is_cancelled):
            return
        from atoll.node.reporting.wording.exit_summary import exit_summary

        is_interrupted = is_cancelled or ending().signal is not None
        contributor = session.signer.peer_id  # A box is credited under the id of its first node, which is this one.
        run = RunAddress.parse(self._address)
        with suppress(OSError):  # An unreadable folder must not change the exit code.
            lines = exit_summary(session.folder, session.phase, contributor, run, is_interrupted=is_interrupted)
            self._echo.finish_with(lines)
