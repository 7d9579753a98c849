"""When any peer's trainer dies, the other peers see only a smaller roster."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from atoll.protocol.base.event_log import missing

from ..bound import Fault
from ..island import START
from ..support.small_swarms import SILENCE, build, run
from ..swarm import Swarm

STEP = 0.1


@pytest.mark.long_after(2)
@pytest.mark.slow_after(1)
@pytest.mark.parametrize("overlap", [0, 5])
@pytest.mark.parametrize("leads", [True, False])
def test_a_trainer_crash_at_the_coordinator_does_not_delay_the_round(leads: bool, overlap: int) -> None:
    """Where it is the coordinator's, another calls at once. Found with real processes: a swarm of eight stood for three
    times T, until all had used up their samples."""
    swarm = build(4, seed=5, round={"grace": 0.0, "overlap": overlap}, budget={"rounds": 8})
    struck: list[str] = []

    def strike(name: str, event: str, fields: dict[str, Any]) -> None:
        if event == "digest" and fields["outer_step"] == 3 and not struck and leader(swarm) is not None:
            order = swarm.life(name).peer._coordination.election.ordered()
            victim = swarm.name_of(order[0] if leads else order[-1])
            island = swarm.life(victim).island
            assert island is not None
            island.fail_next = True
            struck.append(victim)

    swarm.hooks.append(strike)
    run(swarm)
    assert any("not hand over" in fields["message"] for _, name, fields in swarm.named("warning") if name in struck)
    times = {fields["outer_step"]: at for at, _, fields in reversed(swarm.named("commit"))}
    rounds = [times[step + 1] - times[step] for step in range(2, 6)]
    assert rounds[1] < rounds[0] + SILENCE / 2, rounds
    assert swarm.named("void") == []


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [0, 5])
def test_a_trainer_without_memory_is_not_waited_for(overlap: int) -> None:
    """For ten rounds another program has it. The others go on, and the peer brings what it trains when it is back."""
    swarm = build(3, seed=6, round={"overlap": overlap}, budget={"rounds": 40})

    async def main() -> None:
        async with starved(swarm, "p2", since=4):
            await reached(swarm, 14)
            peer = swarm.life("p2").peer
            assert peer.state == "starting"
            assert peer.head.outer_step >= 13, "it follows all the same"
            for other in ("p0", "p1"):
                assert peer.transport.peer_id not in swarm.life(other).peer.directory.candidates()
        await reached(swarm, 24)
        assert swarm.life("p2").peer.state in ("training", "averaging")

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    commits = [(at, fields) for at, name, fields in swarm.named("commit") if name == "p0"]
    brought = {fields["outer_step"] for _, fields in commits if fields["contributors"].get("sim-p2")}
    assert not brought & {*range(6, 15)}, brought
    assert brought >= {*range(20, 24)}, brought
    times = {fields["outer_step"]: at for at, fields in reversed(commits)}
    # Until its record is read, it may stand first once, and is waited for.
    assert times[14] - times[4] < 10 * 20 * STEP * 1.5 + 3 * SILENCE, times
    said = [fields["message"] for _, name, fields in swarm.named("warning") if name == "p2"]
    assert len(said) <= 1, "its state says it, and each commit need not"


def test_a_peer_reports_a_missing_quorum_while_another_waits_for_memory() -> None:
    """It looked as if both trained, and the next round was always near."""
    swarm = build(2, seed=7, round={"quorum": 2}, budget={"rounds": 40})

    def told(name: str) -> tuple[str, str]:
        last = [fields for _, who, fields in swarm.named("state") if who == name][-1]
        return last["state"], last.get("reason", "")

    async def main() -> None:
        async with starved(swarm, "p1", since=4):
            await asyncio.sleep(60)
            assert told("p1") == ("starting", "the trainer waits for memory")
            assert told("p0")[1] == missing(1, 2)
            assert len(swarm.life("p0").peer._coordination.peer_progress.live()) == 1
            before = swarm.best.outer_step
        async with asyncio.timeout(60):
            await reached(swarm, before + 4)

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize("overlap", [0, 5])
@pytest.mark.parametrize("sound", [0, 1, 2])
def test_trainers_that_produce_no_tokens_do_not_trigger_extra_rounds(sound: int, overlap: int) -> None:
    """Their devices compute nothing but NaN, so what they bring has no tokens. They are ready every H steps as others
    are, and not for ever after the first."""
    swarm = build(3, seed=8, round={"quorum": 2, "overlap": overlap}, budget={"rounds": 40})

    async def main() -> None:
        for number in range(sound, 3):
            while (island := swarm.life(f"p{number}").island) is None:
                await asyncio.sleep(0.01)
            island.tokens_per_unit = 0
        await asyncio.sleep(60.0)

    swarm.network.run(main())
    rounds = [commit.body for commit in swarm.chain(swarm.best_head().id)]
    averaged = [body for body in rounds if body.chunks]
    # H steps take 2 s.
    assert len(rounds) <= 60 / 2 * 1.2
    assert len(averaged) >= (20 if sound else 0)
    for body in averaged:
        weights = {swarm.name_of(member.peer): member.weight for member in body.roster.members}
        assert all((weight > 0) == (name < f"p{sound}") for name, weight in weights.items())
    assert swarm.violations == []


@contextlib.asynccontextmanager
async def starved(swarm: Swarm, name: str, *, since: int) -> AsyncIterator[None]:
    """From that outer step on there is no memory for a peer's trainer."""
    await reached(swarm, since)
    island, begun = swarm.life(name).island, swarm.network.loop.time()
    assert island is not None
    island.starve()
    yield
    island.feed()
    swarm.network.faults.append(Fault(begun, swarm.network.loop.time() + START, frozenset([name])))


async def reached(swarm: Swarm, outer_step: int) -> None:
    while swarm.best.outer_step < outer_step:
        await asyncio.sleep(0.05)


def leader(swarm: Swarm) -> str | None:
    """Who is to call next, once all are at one head and agree."""
    first = {lives[-1].peer._coordination.election.ordered()[0] for lives in swarm.lives.values()}
    heads = {lives[-1].peer.head for lives in swarm.lives.values()}
    return swarm.name_of(next(iter(first))) if len(first) == len(heads) == 1 else None
