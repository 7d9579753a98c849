"""What a swarm's islands trained, and what plain training gives for the same samples."""

from typing import Any

import numpy as np

from ..island import SimulatedIsland, noise
from ..swarm import Swarm, start_params


def trained_steps(island: Any) -> list[int]:
    used = [unit for span in island.used for unit in span]
    return used[:: island.batch]


PLAIN = {"outer": {"lr": 1.0, "momentum": 0.0}, "codec": {"name": "float32"}}
ALL = ["carry", "eager", "delay"]


def trained(island: SimulatedIsland) -> np.ndarray:
    """What plain training on the samples that the island has used gives."""
    theta = start_params().astype(np.float64)
    used = [unit for span in island.used for unit in span]
    for unit in used[:: island.batch]:
        theta += island.pull * (island.target - theta)
        theta += noise(unit, len(theta))
    return theta


def island_of(swarm: Swarm, name: str) -> SimulatedIsland:
    island = swarm.life(name).island
    assert island is not None
    return island
