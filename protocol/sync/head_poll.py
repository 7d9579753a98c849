"""Asks serving peers for their heads, without letting the silent ones delay a sync plan."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from atoll.protocol.base.errors import NetworkDown
from atoll.protocol.wire.transport import PeerId

from .messages import Heads


class HeadPoll:
    """Asks several peers for their heads concurrently, and collects their answers.

    Args:
        donors: The peers to ask.
        offer: Asks one peer.
        promising: Returns whether an answer is worth acting on.
    """

    def __init__(
        self,
        donors: Sequence[PeerId],
        offer: Callable[[PeerId], Awaitable[Heads | NetworkDown | None]],
        promising: Callable[[Heads], bool],
    ) -> None:
        self.donors = donors
        self.down: NetworkDown | None = None
        """The error, if our own network turned out to be down."""
        self._offer = offer
        self._promising = promising
        self._said: dict[PeerId, Heads] = {}
        self._hoped = asyncio.Event()
        loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._ask(peer), name=f"the head of {peer}") for peer in donors]

    @property
    def complete(self) -> bool:
        """Whether every request has finished or failed."""
        return all(task.done() for task in self._tasks)

    def offers(self) -> dict[PeerId, Heads]:
        """Return the answers so far, in the order of ``donors``."""
        return {peer: self._said[peer] for peer in self.donors if peer in self._said}

    def forget(self, peer: PeerId) -> None:
        """Discard a peer's answer."""
        self._said.pop(peer, None)

    async def first(self, more: float) -> None:
        """Wait for a promising answer and then ``more`` seconds for the rest, or until all requests have ended."""
        while not self.complete:
            self._hoped.clear()
            if any(self._promising(offer) for offer in self._said.values()):
                await asyncio.wait(self._tasks, timeout=more)
                return
            await self._hoped.wait()

    async def all(self) -> None:
        """Wait until every request has ended. Each has its own timeout."""
        await asyncio.gather(*self._tasks)

    async def close(self) -> None:
        """Cancel the outstanding requests."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _ask(self, peer: PeerId) -> None:
        try:
            answer = await self._offer(peer)
            if isinstance(answer, Heads):
                self._said[peer] = answer
            elif answer is not None:
                self.down = self.down or answer
        finally:
            asyncio.get_running_loop().call_soon(self._hoped.set)  # runs after this task is done
