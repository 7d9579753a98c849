"""A peer that stays keeps nothing about those that left long ago."""

import asyncio
from collections import deque

import pytest

from atoll.protocol.membership.directory import EXPIRES_IN

from ..support.elastic_swarms import elastic_swarm, play, until

pytestmark = [pytest.mark.slow, pytest.mark.long]

PRUNED_WHEN_USED = {"peer._probes._uplink_probe._quota._asked", "peer.state_server._left"}
"""These drop their old entries at the next request, so they hold only the last peers that have asked."""


def places_that_name(peers, root):
    """Return the paths of the dictionaries and sets under ``root`` that have one of ``peers`` in a key."""
    found, seen, todo = set(), set(), deque([("peer", root)])
    while todo:
        path, value = todo.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, dict | set):
            parts = [part for key in value for part in (key if isinstance(key, tuple) else [key])]
            if any(isinstance(part, str) and part in peers for part in parts):
                found.add(path)
        if isinstance(value, dict):
            todo.extend((f"{path}[]", item) for item in value.values())
        elif isinstance(value, list | tuple):
            todo.extend((f"{path}[]", item) for item in value)
        elif is_atolls(value):
            names = [*getattr(value, "__dict__", ()), *getattr(value, "__slots__", ())]
            todo.extend((f"{path}.{name}", getattr(value, name, None)) for name in names)
    return found


def is_atolls(value):
    return type(value).__module__.startswith("atoll.")


def test_no_table_names_a_peer_that_left_long_ago():
    swarm = elastic_swarm([0.3] * 2)
    guests = [f"guest{number}" for number in range(8)]

    async def commits(count):
        height = swarm.best.height
        await until(lambda: swarm.best.height >= height + count)

    async def main():
        for number, name in enumerate(guests):
            swarm.steps[name] = 0.3 if number % 3 else 3.0
            swarm.add(name, reachable=number % 4 != 3)
            await commits(3)
            await asyncio.sleep(number)
            if number % 2:
                swarm.crash(name)
            else:
                swarm.life(name).peer.stop()
        await asyncio.sleep(4 * EXPIRES_IN)

    play(swarm, main())
    left = {swarm.hosts[name].peer_id for name in guests}
    for name in ("p0", "p1"):
        assert places_that_name(left, swarm.life(name).peer) <= PRUNED_WHEN_USED
