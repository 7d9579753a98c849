"""Ends a node that was removed from its run or has lost its admission, whatever it is doing."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from atoll.protocol.base.shutdown import ending
from atoll.protocol.membership.admission import TicketAdmission

from .peer_runner import STOP_TIMEOUT
from .session import Session


@contextlib.asynccontextmanager
async def until_removed(session: Session) -> AsyncIterator[None]:
    """Cancel the block and raise the reason if the node is removed or loses its admission.

    A peer that runs leaves by itself, and gets the time for it. This is for a node that starts, rests or stands by.
    """
    admission = session.transport.admission

    async def watch() -> None:
        await admission.ended()
        has_lapsed = isinstance(admission, TicketAdmission) and admission.has_lapsed
        is_shut_out = has_lapsed or session.signer.peer_id in admission.dismissed  # It may be the ticket instead.
        if is_shut_out and ending().signal is None:
            scope.reschedule(asyncio.get_running_loop().time() + STOP_TIMEOUT)

    try:
        async with asyncio.timeout(None) as scope:
            watching = asyncio.create_task(watch())
            yield
    except TimeoutError:
        if scope.expired():
            admission.check()
        raise
    finally:
        watching.cancel()
