"""A slow node's small batch makes its updates noisy. Clipping allows for that, and a liar gains nothing from it."""

import asyncio
from dataclasses import replace
from statistics import mean

import numpy as np
import pytest

from atoll.protocol.diloco.robust import FULL, Sizes, clip_centered
from atoll.protocol.rules.offenders import ROUNDS, judged_of, standings
from atoll.protocol.rules.ruleset import Ruleset
from atoll.protocol.rules.shares import doubted_in, suspects_of

from ..island import SimulatedIsland
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

STEPS, BATCH, TOKENS = 20, 20, 10
USUAL, SLOW = 0.1, 1.0
"""The seconds that a step of the planned batch takes."""


class NoisyIsland(SimulatedIsland):
    """Its noise falls with the square root of its batch. It also drifts along ``push``, which is 0 if it is honest."""

    push = 0.0

    def _train(self, first: int) -> None:
        noise = np.random.default_rng(first).standard_normal(len(self.local), np.float32)
        self.local += np.float32(0.002 * (BATCH / self.share) ** 0.5) * noise
        self.local += np.float32(0.002)
        self.local += np.float32(0.002 * self.push) * sideways(len(self.local))


def sideways(size: int) -> np.ndarray:
    """Return a direction in which honest training does not move."""
    return np.resize(np.array([1, -1], np.float32), size)


def trained(step_times: list[float], rounds: int, push: float = 0.0, **changes: dict) -> Swarm:
    """Play a run with a divided batch, whose first two nodes drift by ``push``."""
    nodes, each = len(step_times), STEPS * BATCH
    rules = {
        "nodes": nodes,
        "by": "tokens",
        "every": nodes * each * TOKENS,
        "grace": 0.0,
        "robust": True,
        "allowance": 1,
        "quorum": 3,
        "pace": "majority",
        "stale": "shorten",
        "weight_cap": 8 * nodes * each * TOKENS,
        "first_lease": 2 * each,
        "max_lease": 2 * nodes * each,
    } | changes.pop("round", {})
    run = manifest(round=rules, model={"context": TOKENS}, inner={"batch": BATCH}, budget={"rounds": rounds}, **changes)

    class Noisy(Swarm):
        def island_for(self, name: str) -> SimulatedIsland:
            island = NoisyIsland(self.layout.parameters, step_time=step_times[int(name[1:])], batch=BATCH)
            if name in ("p0", "p1"):
                island.push = push
            return island

    swarm = Noisy(run, log=False)
    for number in range(nodes):
        swarm.add(f"p{number}")

    async def main() -> None:
        while swarm.best.outer_step < rounds:
            await asyncio.sleep(0.2)

    swarm.network.run(main(), limit=2000)
    assert swarm.violations == []
    return swarm


def bodies_of(swarm: Swarm) -> list:
    return [commit.body for commit in swarm.chain(swarm.best.id) if commit.body.chunks]


def clipped_of_slow(swarm: Swarm) -> float:
    slow = swarm.hosts["p0"].peer_id
    return mean(
        body.clipped[body.roster.peers.index(slow)] / FULL for body in bodies_of(swarm) if slow in body.roster.peers
    )


def accused(swarm: Swarm) -> set[str]:
    """Return the nodes that are suspects or offenders at the end."""
    bodies = bodies_of(swarm)
    suspects = suspects_of([doubted_in(body, swarm.manifest) for body in bodies[-ROUNDS:]])
    found = standings(judged_of(body, STEPS) for body in bodies)
    return set(map(swarm.name_of, suspects | {peer for peer, standing in found.items() if standing.is_offender}))


def drift_of(swarm: Swarm) -> float:
    params = swarm.life("p2").peer.replica.params
    return float(params @ sideways(len(params))) / len(params)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("changes", [{}, {"codec": {"name": "sparse"}}, {"round": {"average": "radial"}}])
def test_a_slow_node_is_neither_clipped_nor_accused(changes: dict) -> None:
    swarm = trained([SLOW, *[USUAL] * 4], ROUNDS, **changes)
    assert clipped_of_slow(swarm) < 0.03
    assert accused(swarm) == set()


@pytest.mark.long
def test_slow_nodes_that_poison_are_still_accused() -> None:
    assert accused(trained([SLOW] * 2 + [USUAL] * 6, 5, push=30.0)) == {"p0", "p1"}


@pytest.mark.long
def test_a_dishonest_quarter_moves_the_model_no_further_with_leeway(monkeypatch: pytest.MonkeyPatch) -> None:
    def furthest(step_time: float) -> float:
        runs = (trained([step_time] * 2 + [USUAL] * 6, 6, push) for push in (0.25, 0.5, 1.0, 2.0))
        return max(map(drift_of, runs))

    with monkeypatch.context() as patch:
        without_leeway = replace(Ruleset.current(is_robust=True), has_leeway=False)
        patch.setattr(Ruleset, "current", lambda is_robust: without_leeway)
        patch.setattr(Swarm, "_check_mean", lambda *_: None)  # Its reference knows only the current rules.
        before = furthest(USUAL)
    assert furthest(USUAL) == pytest.approx(before, rel=0.05)
    assert max(furthest(2 * USUAL), furthest(SLOW)) < before


@pytest.mark.parametrize(("leeway", "is_kept"), [(3.0, True), (1.0, False)])
def test_the_noise_of_a_small_batch_does_not_count_as_opposing_the_others(leeway: float, is_kept: bool) -> None:
    # Each update has noise of its own, and a little of one common direction. The last has a little of the opposite.
    along = np.array([0.20, 0.21, 0.22, 0.23, -0.20])
    updates = np.column_stack([along, np.eye(5)])
    weights = [9, 9, 9, 9, 1]
    sizes = replace(
        Sizes.allowed(weights, weights, [20] * 5, [1] * 5), is_divided=True, leeway=np.array([1] * 4 + [leeway])
    )
    assert (clip_centered(updates @ updates.T, sizes).kept[-1] > 0.5) == is_kept
