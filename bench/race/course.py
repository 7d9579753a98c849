"""What is the same for every system: the model, the data, the machines, their links and the kills."""

from dataclasses import dataclass

from atoll.node.models.config import ModelConfig
from atoll.node.models.data_config import DataConfig

from ..volunteers.shaped_run import BATCH, CONTEXT, DOWNLINK, STEP_SECONDS, Volunteer

CONDITIONS = ("equal", "unequal")
NODES = 4
UNEQUAL_SPEEDS = (0.4, 0.8, 1.2, 1.6)
"""Their mean is 1, so both conditions have the same compute."""
SLOW_LINK_NODE = 1
"""It is not the slowest node, because one machine could then be dropped to solve both problems."""
SLOW_LINK_SHARE = 0.25
KILL_ORDER = (3, 0, 2, 1)
KILL_EVERY = 60.0
DOWN_SECONDS = 10.0
"""The time from a kill to the start of the new process, which then has to import torch and catch up."""
DATA = DataConfig(source="stdlib")


@dataclass(frozen=True)
class Course:
    """One condition of the race.

    Args:
        condition: One of :data:`CONDITIONS`.
        tokens: The budget of all nodes together, over which the learning rate decays.
        step_seconds: The time of a step of ``BATCH`` sequences on an average node.
        mbit: The rate of an uplink.
        seed: The seed of the initial weights and of the order of the data.
        kill_every: The seconds between two kills in the unequal condition.
    """

    condition: str
    tokens: int
    step_seconds: float
    mbit: float
    seed: int
    kill_every: float = KILL_EVERY

    @property
    def model(self) -> ModelConfig:
        return ModelConfig.from_table({"preset": "demo", "context": CONTEXT, "seed": self.seed})

    @property
    def ideal_seconds(self) -> float:
        """The time in which the nodes would train the budget if none of them ever waited or failed."""
        return self.tokens / (NODES * BATCH * CONTEXT) * self.step_seconds

    def relative_speed(self, node: int) -> float:
        return UNEQUAL_SPEEDS[node] if self.condition == "unequal" else 1.0

    def volunteers(self) -> list[Volunteer]:
        volunteers = []
        for node in range(NODES):
            speed = self.relative_speed(node) * STEP_SECONDS / self.step_seconds
            up = self.mbit
            if self.condition == "unequal" and node == SLOW_LINK_NODE:
                up *= SLOW_LINK_SHARE
            volunteers.append(Volunteer(f"node-{node}", speed, up, DOWNLINK * self.mbit))
        return volunteers

    def faults(self, seconds: float) -> list[Fault]:
        """Return the kills and restarts in the first ``seconds``. They go on, so every system meets the same rate."""
        if self.condition == "equal":
            return []
        faults = []
        for number in range(int(seconds / self.kill_every)):
            at = (number + 1) * self.kill_every
            node = KILL_ORDER[number % NODES]
            faults.append(Fault(at, node, is_kill=True))
            faults.append(Fault(at + DOWN_SECONDS, node, is_kill=False))
        return faults


@dataclass(frozen=True)
class Fault:
    """The kill or the restart of a node, at so many seconds after the first step."""

    at: float
    node: int
    is_kill: bool
