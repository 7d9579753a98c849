"""The positions of packed examples reach every stage of a lane."""

import numpy as np

from ..lanes import FakeStage, StagedRun, staged_manifest
from ..support.staged_runs import ONE_LANE, play, reach

POSITIONS = [np.array(row, "<i4").tobytes() for row in ([0, 1, 0, 1], [0, 1, 2, -1])]


def test_each_pass_gets_the_positions_of_its_micro_batch(monkeypatch):
    read, forward, seen = FakeStage.read, FakeStage.forward, set()

    async def read_packed(self, units):
        return [targets + POSITIONS[index] for index, targets in enumerate(await read(self, units))]

    async def forward_packed(self, index, activations, positions):
        seen.add((self.stage, index, positions))
        return await forward(self, index, activations)

    async def score_packed(self, index, activations, targets, counted, positions):
        self.run.check((targets, counted) == (bytes(16), 8), "positions were taken for targets")
        await self.forward(index, activations, positions)
        return await self.backward(index, b"")

    for name, method in {"read": read_packed, "forward": forward_packed, "score": score_packed}.items():
        monkeypatch.setattr(FakeStage, name, method)
    run = StagedRun(staged_manifest(**ONE_LANE))

    async def scenario():
        for stage in range(3):
            run.add(f"n{stage}", stage)
        await reach(run, 1)

    play(run, scenario)
    assert seen == {(stage, index, POSITIONS[index]) for stage in range(3) for index in range(2)}
