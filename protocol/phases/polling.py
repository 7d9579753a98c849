"""Asks several peers the same question, without waiting long for those that are gone."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

from atoll.protocol.base.errors import TransportError


async def poll[Asked, Answer](
    peers: Sequence[Asked], ask: Callable[[Asked], Awaitable[Answer | None]], silence: float, limit: float | None = None
) -> dict[Asked, Answer]:
    """Return the answers that are not None, in the order of their arrival.

    The first may take ``limit`` seconds, and the others a tenth of the failure timeout ``silence`` more. A peer whose
    request fails is left out.
    """
    answers: dict[Asked, Answer] = {}

    async def ask_one(peer: Asked) -> None:
        with contextlib.suppress(TransportError):
            answer = await ask(peer)
            if answer is None:
                return
            if not answers and not timeout.expired():
                timeout.reschedule(asyncio.get_running_loop().time() + silence / 10)
            answers[peer] = answer

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit) as timeout, asyncio.TaskGroup() as group:
            for peer in peers:
                group.create_task(ask_one(peer))
    return answers
