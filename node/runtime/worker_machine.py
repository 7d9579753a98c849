"""``atoll node`` on a further machine of ``--nnodes``, which runs only ranks. Machine 0 runs the peer."""

import time
from collections.abc import Callable, Sequence
from typing import Any

from atoll.node.islands.ranks.member import Member
from atoll.protocol.wire.address import RunAddress

from .options import NodeOptions


async def run_worker_machine(
    options: NodeOptions, devices: Sequence[str], echo: Callable[[dict[str, Any]], None]
) -> int:
    """Run ranks on ``devices`` until the node on machine 0 ends, and return the exit code. Raises AtollError."""

    def log(event: str, fields: dict[str, Any]) -> None:
        echo({"t": time.time(), "event": event, **fields})

    run = RunAddress.parse(options.address).run_id.hex()
    await Member(options.world, run, devices, options.threads or None, log).run()
    log("exit", {"code": 0, "reason": "the node on machine 0 has ended"})
    return 0
