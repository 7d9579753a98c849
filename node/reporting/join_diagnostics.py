"""Reports within seconds why no peer of the run answers, because the wait itself can last a minute."""

import asyncio
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport

AFTER = 3.0
"""Seconds without an answer before the first report."""
PAUSE = 10.0
"""The minimum seconds between two reports, because the reasons may change with every attempt."""
SHOWN = 4
"""The maximum number of reasons in one line. A returning node may know many peers."""

Reasons = Mapping[str, str]
"""Maps a peer id to the addresses that were tried and why they failed."""


async def report_join_failures(transport: HivemindTransport, tell: Callable[[Reasons], None]) -> None:
    """Call ``tell`` whenever the reasons change, until a peer of the run answers.

    Calls are at least :data:`PAUSE` seconds apart. If any was made, a last one without reasons marks the success.
    """
    told: Reasons = {}
    await asyncio.sleep(AFTER)
    while not transport.joined:
        reasons = {str(peer): why for peer, why in transport.unreached().items()}
        if reasons and reasons != told:
            tell(reasons)
            told = reasons
            await asyncio.sleep(PAUSE)
        else:
            await asyncio.sleep(0.5)
    if told:
        tell({})


def format_reasons(reasons: Reasons) -> str:
    """Format the reasons as one line."""
    if not reasons:
        return "the run answers"
    shown = list(reasons.values())[:SHOWN]
    more = f"; and {len(reasons) - SHOWN} more" if len(reasons) > SHOWN else ""
    return f"nobody in the run answers yet, still trying: {'; '.join(shown)}{more}"
