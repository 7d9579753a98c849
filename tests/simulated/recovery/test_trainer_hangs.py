"""A hung trainer delays the peers that need it for a quorum only for a bounded time."""

import asyncio
from typing import Any

import pytest

from atoll.node.islands.trainer.supervisor import FREEZE_STEPS, FREEZE_TIMEOUT
from atoll.node.islands.trainer.watchdog import LIMIT_IN_STEPS, SLACK

from ... import churn
from ..accounts import Accounts
from ..bound import Fault
from ..island import START
from ..schedules import KINDS, NAMED
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

SILENCE, STEP, H = 2.0, 0.1, 20
NOTICED = SLACK + LIMIT_IN_STEPS * STEP
"""Seconds until a hang is noticed by the steps that are not made; an order that is not answered takes less."""


@pytest.mark.long
@pytest.mark.long_after(1)
@pytest.mark.parametrize("overlap", [0, 6])
@pytest.mark.parametrize("fragments", [1, 2])
def test_a_hung_trainer_in_a_quorum_of_two_delays_the_run_for_a_bounded_time(fragments: int, overlap: int) -> None:
    """Whatever the trainer was doing: training, frozen, at the limit of an overlap, or without samples."""
    assert NOTICED > FREEZE_TIMEOUT + FREEZE_STEPS * STEP
    for moment in range(5):
        rules = {"quorum": 2, "fragments": fragments, "overlap": overlap, "silence": SILENCE}
        swarm = Swarm(manifest(round=rules, budget={"rounds": 10**6}), seed=moment)
        swarm.add("p0")
        swarm.add("p1")
        struck: list[float] = []

        async def main(swarm: Swarm = swarm, moment: int = moment, struck: list[float] = struck) -> None:
            while len(swarm.commits) < 4:
                await asyncio.sleep(0.05)
            await asyncio.sleep(moment * 0.5)
            island = swarm.life("p1").island
            assert island is not None
            island.hang()
            struck.append(swarm.network.loop.time())
            # The bound holds from the next trainer on; what the hang may cost is checked below.
            swarm.network.faults.append(Fault(struck[0], struck[0] + NOTICED + START, frozenset(["p1"])))
            await asyncio.sleep(90)
            assert not island.hangs
            while len(set(swarm.heads().values())) > 1:  # leases of a commit that one has yet to apply are not lost
                await asyncio.sleep(0.05)

        swarm.network.run(main())
        swarm.check_samples()
        assert swarm.violations == []
        deadline = max(fields["deadline"] for _, _, fields in swarm.named("seal"))
        voids = len({fields["roster"] for at, _, fields in swarm.named("void") if at > struck[0]})
        inner = H * STEP * 1.25
        back = NOTICED + START  # another child trains
        together = [
            at
            for at, name, fields in swarm.named("commit")
            if name == "p0" and at > struck[0] + overlap * STEP and all(fields["contributors"].values())
        ]
        bound = back + inner + (voids + 1) * (deadline + 3 * SILENCE)
        # One that was under way, and had all that it needs of this peer, may end first.
        waits = [b - a for a, b in zip([struck[0], *together], together, strict=False)]
        assert together
        assert max(waits) <= bound, (moment, waits[:5])
        print(f"fragments {fragments}, overlap {overlap}, {moment}: {max(waits):.1f} s of {bound:.1f}, {voids} void")
        lost, complaints = Accounts(swarm, None, inner).lost_leases()
        assert complaints == []
        assert lost <= 4, "no more than the step that was cut off"


@pytest.mark.long
def test_invariants_hold_with_hangs_among_other_faults() -> None:
    def seeds(*more: str) -> int:
        return churn.main(["--unplanned", "--rounds", "40", "--step-time", "0.5", "--strict", *more])

    assert seeds("--peers", "2..5", "--seeds", "1..4", "--faults", "hang,crash", "--every", "40", "--back", "10") == 0
    assert seeds("--peers", "4", "--seed", "5", "--faults", ",".join((*KINDS, *NAMED)), "--every", "15") == 0


def test_opt_in_faults_are_off_by_default() -> None:
    args: Any = churn.parse([])
    assert set(args.faults) == set(KINDS)
    assert not set(NAMED) & set(KINDS)
