"""The settings of the alternatives. They do not follow atoll's defaults, so their tuning outlasts a change of those."""

from __future__ import annotations

from dataclasses import dataclass, replace

from atoll.node.models.config import InnerConfig

ALTERNATIVES = ("torchft", "torchft-balanced", "hivemind")
SYSTEMS = ("atoll", *ALTERNATIVES)


@dataclass(frozen=True)
class Settings:
    """What can be tuned. Only torchft has the fields from ``outer_lr`` on.

    Args:
        lr: The peak rate of Muon.
        adamw_lr: The peak rate of the embeddings and the norms.
        momentum: Muon's momentum.
        inner_steps: The steps of an average node between two averages of the same weights.
        outer_lr: The rate of the outer SGD with Nesterov momentum.
        outer_momentum: Its momentum.
        fragments: The parts of the model that are averaged in turn.
        delay: The steps that a node trains while a fragment is averaged.
        alpha: The share of its own weights that a node keeps when the average arrives.
    """

    lr: float = 0.02
    adamw_lr: float = 0.01
    momentum: float = 0.95
    inner_steps: int = 20
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    fragments: int = 2
    delay: int = 5
    alpha: float = 0.0

    @property
    def inner(self) -> InnerConfig:
        table = {"optimizer": "muon", "lr": self.lr, "adamw_lr": self.adamw_lr, "momentum": self.momentum}
        return InnerConfig.from_table(table | {"warmup": 0.05, "decay": "linear", "final_lr": 0.0})


def tuned(system: str, condition: str) -> Settings:
    return replace(Settings())
