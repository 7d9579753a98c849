"""The settings of the alternatives. They do not follow atoll's defaults, so their tuning outlasts a change of those.

Each was chosen by the final loss and the duration of whole cases, with one seed and on a busy machine. Steps, links
and kills were all a third faster than on the default course::

    python -m bench.race --folder runs/tuning --conditions equal --systems torchft hivemind --set lr=0.01,0.02,0.04

The values tried were 0.01, 0.02 and 0.04 for Muon's rate, 0.6 and 0.9 for torchft's outer momentum, and 10 and 52 s for
its timeout (10 s is 13 s at the default pace). hivemind had 40 and 70 steps in a round with equal nodes, and 60 and 100
with unequal ones. The other settings were not searched one by one. ``alpha`` is that of arXiv:2501.18512.
"""

from dataclasses import dataclass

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
        beta2: The decay of AdamW's average of squares.
        weight_decay: The decoupled weight decay.
        warmup: The share of the budget in which the rates rise. They then fall linearly to 0.
        inner_steps: The steps of an average node between two averages of the same weights.
        outer_lr: The rate of the outer SGD with Nesterov momentum.
        outer_momentum: Its momentum.
        fragments: The parts of the model that are averaged in turn.
        delay: The steps that a node trains while a fragment is averaged.
        alpha: The share of its own weights that a node keeps when the average arrives.
        timeout: The seconds for which a node waits within an all-reduce. A short one ends the wait for a killed node
            sooner, and a long one lets a restarted node finish its download.
    """

    lr: float = 0.02
    adamw_lr: float = 0.01
    momentum: float = 0.85
    beta2: float = 0.99
    weight_decay: float = 0.1
    warmup: float = 0.1
    inner_steps: int = 20
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    fragments: int = 2
    delay: int = 7
    alpha: float = 0.5
    timeout: float = 13.0

    @property
    def inner(self) -> InnerConfig:
        names = ("lr", "adamw_lr", "momentum", "beta2", "weight_decay", "warmup")
        table = {name: getattr(self, name) for name in names}
        return InnerConfig.from_table(table | {"optimizer": "muon", "decay": "linear", "final_lr": 0.0})

    def check(self, system: str) -> None:
        """Raise :class:`ValueError` or :class:`ManifestError` if the system would refuse these settings."""
        _ = self.inner
        if self.inner_steps < 1 or self.fragments < 1:
            raise ValueError("inner_steps and fragments must be at least 1")
        if system == "hivemind":
            return
        if self.inner_steps % self.fragments or self.delay >= self.inner_steps // self.fragments:
            raise ValueError("torchft needs fragments that divide inner_steps, and a delay below their quotient")


# torchft's delay covers the all-reduce of a fragment on the slowest link, and its round is just long enough for that.
TUNED = {
    ("torchft", "equal"): Settings(inner_steps=20, delay=7),
    ("torchft", "unequal"): Settings(inner_steps=24, delay=11),
    ("torchft-balanced", "unequal"): Settings(inner_steps=56, delay=27),
    ("hivemind", "equal"): Settings(inner_steps=40),
    ("hivemind", "unequal"): Settings(inner_steps=60),
}


def tuned(system: str, condition: str) -> Settings:
    """Return the settings with which an alternative races."""
    return TUNED[system, condition]
