"""Follows a server to a new address, which the run's page shows."""

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.node.lookup import directions
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.wire.address import RunAddress, peer_of

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport

FIRST_PAUSE = 2.0
MAX_PAUSE = 60.0
"""The seconds between two requests to the page double from :data:`FIRST_PAUSE` up to this."""


@dataclass
class ServerMoves:
    """Asks the page while a server does not answer.

    Only the addresses of the servers in ``run`` are taken from it. Whoever changes its answer therefore cannot lead a
    running peer to another run or to another server.

    Args:
        run: The address with which the peer has started.
        page: The URL of the run's page.
        state: The folder in which that URL is remembered, or None for the default one.
    """

    run: RunAddress
    page: str
    state: Path | None
    _has_warned: bool = field(default=False, init=False)

    async def follow(self, transport: HivemindTransport, warn: Callable[[str], None]) -> None:
        """Run until cancelled."""
        delay = RetryDelay(FIRST_PAUSE, MAX_PAUSE)
        while True:
            await asyncio.sleep(delay.next() * random.uniform(0.8, 1.2))
            is_switched_on = transport.daemon_pid is not None
            if is_switched_on and transport.unreached().keys() & self.run.peer_ids:
                with contextlib.suppress(AtollError):  # The page is usually down with its server.
                    await self._ask(transport, warn)
            else:
                delay.reset()

    async def _ask(self, transport: HivemindTransport, warn: Callable[[str], None]) -> None:
        shown = await run_in_thread(self._shown)
        if shown.run_id != self.run.run_id:
            if not self._has_warned:
                warn(f"{self.page} now shows another run, {shown.run_id.hex()[:12]}; this node stays in its own")
            self._has_warned = True
            return
        for server in transport.unreached().keys() & shown.peer_ids & set(self.run.peer_ids):
            addresses = [address for address in shown.peers if peer_of(address) == server]
            first_addresses = [address for address in self.run.peers if peer_of(address) == server]
            # The first addresses stay, so that a wrong answer cannot cut this peer off from a server that returns.
            if not transport.move_seed(server, [*addresses, *first_addresses]):
                continue
            await run_in_thread(partial(self._remember, shown))
            if addresses != first_addresses:
                warn(f"a server has moved to {', '.join(addresses)} according to {self.page}; dialling it there")

    def _shown(self) -> RunAddress:
        from atoll.node.lookup.page import page_url  # The HTTP client is slow to import.
        from atoll.node.lookup.resolver import ask_and_note

        return ask_and_note(page_url(self.page), directions.read(self.run, self.state).secret).address

    def _remember(self, shown: RunAddress) -> None:
        from atoll.node.lookup.memory import PageMemory

        with contextlib.suppress(AtollError):
            memory = PageMemory(self.page, self.state)
            known = memory.read()
            if known is not None and known.run_id == shown.run_id and set(known.peer_ids) == set(shown.peer_ids):
                memory.write(RunAddress(known.run_id, shown.peers, known.invitation))
            directions.remember(self.run, self.state)


def load_server_moves(run: RunAddress, folders: Sequence[Path]) -> ServerMoves | None:
    """Use the shortcuts that are saved for a run in ``folders`` or the default one, and return who follows its page."""
    directions.add_saved_shortcuts(run, folders)
    for state in (*folders, None):
        page = directions.read(run, state).page
        if page is not None:
            return ServerMoves(run, page, state)
    return None
