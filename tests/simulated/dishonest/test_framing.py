"""A dishonest quarter cannot make honest members lose their partitions."""

import asyncio

import pytest

from atoll.protocol.averaging.reducing.partition_work import PartitionWork
from atoll.protocol.wire.control_messages import Ping

from ..support.elastic_swarms import elastic_swarm, until

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_two_members_that_send_as_late_as_a_reducer_allows_do_not_get_it_replaced(monkeypatch):
    rules = {"quorum": 3, "first_lease": 640, "max_lease": 6400, "silence": 10.0}
    swarm = elastic_swarm([0.4] * 8, nodes=8, parameters=65536, bandwidth=6_400_000, latency=0.003, rules=rules)
    swarm.hosts["p7"].bandwidth(upload=2_500, download=6_400_000)
    liars, gate, attacked = ("sim-p0", "sim-p1"), PartitionWork._gate, set()
    swarm.ignored |= {"p0", "p1"}

    def hold_back(work, part):
        current = work._state
        leader, me = current.presence.leader_order[0], current.peers[current.me]
        honest = [each for each in current.roster.parts if current.peers[each.reducer] not in liars]
        victim = next((each for each in honest if each.reducer != leader), None)
        if me not in liars or swarm.best.outer_step < 3 or part != victim:
            return gate(work, part)
        attacked.add(current.roster.round)
        silence = current.silence
        allowance = (current.times.deadline - 4 * silence) / 2 / part.count

        async def sleep_until(seconds):
            await asyncio.sleep(max(current.started + seconds - current.services.transport.now(), 0))

        async def wait(position):
            number = position + 1 - part.first
            if me == liars[0] and number < part.count:
                await sleep_until(silence + allowance * number - 0.1)
            elif me == liars[1] and number == part.count:  # It adds its own share of the allowed delay.
                await sleep_until(silence + allowance * (number - 1) + silence / 7 - 0.18)
                current.services.messenger.post_all(current.peers, Ping(current.roster_id))
                await asyncio.sleep(0.05)

        return wait

    async def main():
        await until(lambda: len(attacked) >= 3)
        await asyncio.sleep(22)

    monkeypatch.setattr(PartitionWork, "_gate", hold_back)
    swarm.network.run(main(), limit=600)
    assert swarm.named("reassign") == []
