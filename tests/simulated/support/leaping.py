"""A scenario in which a peer catches up from a checkpoint."""

import asyncio
from collections.abc import Callable
from typing import Any

import numpy as np

from atoll.protocol.wire.messages import Body
from tests.support.patching import override

from ..swarm import Swarm
from .anchored import until


def contributions(swarm: Swarm, name: str, since: float) -> list[float]:
    """When it applied averages with a part of its own."""
    return [
        at
        for at, who, fields in swarm.named("commit")
        if who == name and at > since and fields["contributors"].get(f"sim-{name}", 0) > 0
    ]


def leap(
    swarm: Swarm, every: int, *, signed: bool = False, when_back: Callable[[Any], None] = lambda peer: None
) -> list[tuple[np.ndarray, np.ndarray]]:
    """p2 is cut off when it has applied the commit after a checkpoint, trains on, and comes back when the others have
    written the next one. It leaps to that, for the averages between are more bytes. Its Δ before and after.

    signed: it is cut off later, when it has signed the next commit, whose averages hold its contribution. when_back:
    called with the peer before it comes back."""
    moved: list[tuple[np.ndarray, np.ndarray]] = []

    async def main() -> None:
        await until(swarm, lambda: swarm.life("p2").peer.head.outer_step == every + 1)
        peer, island = swarm.life("p2").peer, swarm.life("p2").island
        assert island is not None
        while signed and not any(flight.round.voter.signed for flight in peer._flights):
            await asyncio.sleep(0.001)
        cut = swarm.network.cut("p2", ["p0", "p1"])
        along = peer._catch_up._island_update.fast_forward

        async def watched(before: np.ndarray, bodies: list[Body]) -> None:
            was = before - island.local
            await along(before, bodies)
            moved.append((was, peer.replica.params - island.local))

        override(peer._catch_up._island_update, "fast_forward", watched)
        await until(swarm, lambda: swarm.life("p0").peer.head.outer_step >= 2 * every + 2)
        when_back(peer)
        cut.heal()
        await until(swarm, lambda: any(name == "p2" for _, name, _ in swarm.named("resync")), 60)
        back = swarm.network.loop.time()
        await until(swarm, lambda: bool(contributions(swarm, "p2", back)), 60)

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    return moved
