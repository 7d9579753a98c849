"""Builds small swarms, and runs them to their end."""

import asyncio
from typing import Any

from ..swarm import Swarm, manifest

SILENCE = 2.0


def run(swarm: Swarm, *, names: list[str] | None = None, limit: float = 600.0) -> None:
    """Until the named peers (all that train, by default) have finished; fails the test when they do not, or when an
    invariant was broken."""

    def over() -> bool:
        wanted = names or [name for name, lives in swarm.lives.items() if lives[-1].island is not None]
        return all(swarm.life(name).done or swarm.life(name).error is not None for name in wanted)

    async def main() -> bool:
        while not over() and swarm.network.loop.time() < limit:
            await asyncio.sleep(0.5)
        return over()

    assert swarm.network.run(main()), f"not finished after {limit} virtual seconds: {swarm.heads()}"
    swarm.check_samples()
    assert swarm.violations == []


def build(count: int, *, seed: int = 0, steps: dict[str, float] | None = None, **changes: Any) -> Swarm:
    swarm = Swarm(manifest(**changes), seed=seed, steps=steps or {})
    for index in range(count):
        swarm.add(f"p{index}")
    return swarm
