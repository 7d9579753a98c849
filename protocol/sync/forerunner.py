"""Takes a commit's averages from a fast peer while that peer downloads them from slow ones.

If each fast peer took its own copy over the slow uplinks, all would finish late, and none could serve the others.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from atoll.protocol.base import waits
from atoll.protocol.base.errors import TransportError
from atoll.protocol.wire.transport import PeerId

from .download import Downloader, Piece


class Forerunner(NamedTuple):
    """A peer that should be downloading the same averages, and the bytes per second that we would get without it."""

    peer: PeerId
    rate: float


async def trail(
    downloader: Downloader,
    forerunner: Forerunner,
    pieces: Sequence[Piece],
    deliver: Callable[[int, bytes], None],
    is_needed: Callable[[], bool],
) -> bool:
    """Fetch pieces from a forerunner as it gets them, while it ``is_needed``. Return whether it has kept up.

    Nothing shows in advance that it is downloading. It is therefore given up once it has delivered nothing for a
    failure timeout, or is that far behind its ``rate``.
    """
    now, silence = downloader.transport.now, downloader.silence
    on_time_until = delivered_at = now()
    missing = list(pieces)
    while missing and is_needed():
        seconds_left = min(delivered_at, on_time_until) + silence - now()
        if seconds_left <= 0:
            return False
        asked = [replace(piece, holders=0) for piece in missing]
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(seconds_left):
                await downloader.collect(asked, [forerunner.peer], deliver)
        missing = [piece for piece in asked if not piece.done]
        if arrived := sum(piece.limit for piece in asked if piece.done):
            delivered_at = now()
            on_time_until += arrived / forerunner.rate
        else:
            await asyncio.sleep(waits.QUICK_POLL(silence))
    return True
