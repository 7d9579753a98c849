"""An outsider counts a run's latest single-peer commits from verified logs."""

import asyncio

from atoll.protocol.status.follower import AGAIN, Follower
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transport import PeerId, Stream
from tests.sim.network import SimTransport

from ...sim.signer import FastSigner
from ..support.peer_records import records_of
from ..swarm import Swarm, manifest

PATIENCE = 5.0


def test_lone_commits_are_counted_until_somebody_joins_and_again_when_it_is_gone() -> None:
    swarm = Swarm(
        manifest(round={"quorum": 1}, budget={"rounds": 10**6}, state={"checkpoint_every": 100}), seed=2
    )  # whose logs reach down to the first commit
    swarm.add("p0")
    visitor = swarm.network.host("visitor")

    def counting(transport: SimTransport) -> Follower:
        return Follower(transport, swarm.manifest, FastSigner(PeerId("visitor")))

    def expected() -> int:
        count = 0
        for commit in reversed(swarm.chain(swarm.life("p0").peer.head.id)):
            if len(commit.body.roster.members) > 1:
                break
            count += 1
        return count

    async def program(transport: SimTransport) -> None:
        goes_on = counting(transport)

        async def look() -> None:
            """Whoever goes on from what it has counted finds what one finds who begins, and takes less of the log."""
            head, count, before = swarm.life("p0").peer.head, expected(), goes_on.verified
            anew = counting(transport)
            records = records_of(swarm.manifest, head, "sim-nobody", "sim-p0")
            assert await anew.lone_commits(head, records, PATIENCE) == count
            assert await goes_on.lone_commits(head, records, PATIENCE) == count
            if before and count:
                assert goes_on.verified - before <= head.height - heights[-1] < anew.verified
            heights.append(head.height)
            before = goes_on.verified
            assert await goes_on.lone_commits(head, records, PATIENCE) == count
            assert goes_on.verified == before, "the same head is not counted twice"

        heights: list[int] = []
        for count in (2, 4):
            while len(swarm.commits) < count:
                await asyncio.sleep(0.1)
            await look()
        swarm.add("p1")
        async with asyncio.timeout(60):
            while expected():
                await asyncio.sleep(0.1)
        await look()
        swarm.crash("p1")
        async with asyncio.timeout(60):
            while expected() < 2:
                await asyncio.sleep(0.1)
        await look()
        await asyncio.sleep(10)
        await look()
        assert expected() > 2
        swarm.crash("p0")
        head = swarm.life("p0").peer.head
        assert (
            await counting(transport).lone_commits(head, records_of(swarm.manifest, head, "sim-p0"), PATIENCE) is None
        )

    async def main() -> None:
        await visitor.run(program)

    swarm.network.run(main())
    assert swarm.violations == []


def test_who_gives_no_log_is_left_alone_for_a_while() -> None:
    swarm = Swarm(manifest(round={"quorum": 1}), seed=3)
    asked: list[float] = []
    visitor, other = swarm.network.host("visitor"), swarm.network.host("other")

    async def silent(transport: SimTransport) -> None:
        async def handle(stream: Stream) -> None:
            asked.append(transport.now())
            await asyncio.sleep(3600)

        await transport.serve("sync/1", handle)
        await asyncio.sleep(3600)

    async def program(transport: SimTransport) -> None:
        follower = Follower(transport, swarm.manifest, FastSigner(PeerId("visitor")))
        for number in range(1, 40):
            head = Head(bytes([number] * 32), number, 100 * number, number, number)
            assert await follower.lone_commits(head, records_of(swarm.manifest, head, "sim-other"), PATIENCE) is None
            await asyncio.sleep(2)

    async def main() -> None:
        other.run(silent)
        await visitor.run(program)

    swarm.network.run(main())
    assert 1 < len(asked) < 4
    assert asked[1] - asked[0] > AGAIN
