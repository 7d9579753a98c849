"""One process that takes the whole batch, and the sweep that tunes it.

It has the nodes' model, initial weights and optimizers, so that the comparison shows only what a swarm costs.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.transformer import Transformer
from atoll.node.training.optim import InnerOptimizer

from .text import Text, loss_of

COMPILED_FROM = 1_000_000
"""Runs of fewer tokens, as in the tests, do not compile their pass."""
WARMUP = 0.05
FIRST_RATES = {"muon": 0.014, "adamw": 0.004}
HEAD_RATE = 0.013
"""AdamW's rate beside Muon, for the embeddings, the norms and the head."""
FORGETTING = 2.5
"""The rate times the weight decay times the steps."""
RATE_FACTOR, BATCH_FACTOR = 1.5, 2
"""The distances between the values of a sweep."""
MAX_MOVES = 4


@dataclass(frozen=True)
class Loop:
    """The settings of one run. ``batch`` counts sequences."""

    optimizer: str
    tokens: int
    batch: int
    rate: float

    def for_budget(self, tokens: int) -> Loop:
        """Return these settings for another budget, which lengthens the steps and adds to them alike."""
        growth = math.sqrt(tokens / self.tokens)
        return replace(self, tokens=tokens, batch=max(round(self.batch * growth), 1))


def train(loop: Loop, model: ModelConfig, text: Text) -> float:
    """Return the held-out loss of a run."""
    steps = max(loop.tokens // (loop.batch * model.context), 1)
    rates = {"lr": loop.rate, "adamw_lr": HEAD_RATE} if loop.optimizer == "muon" else {"adamw_lr": loop.rate}
    schedule = {"warmup": WARMUP, "decay": "linear", "final_lr": 0.0}
    constants = {"momentum": 0.85, "beta2": 0.99, "weight_decay": min(FORGETTING / (loop.rate * steps), 1.0)}
    inner = InnerConfig.from_table({"optimizer": loop.optimizer, **rates, **schedule, **constants})

    weights = spec_of(model).initial()
    network = Transformer(model, torch.from_numpy(weights))
    optimizer = InnerOptimizer(network, inner)
    forward = torch.compile(loss_of, dynamic=False) if loop.tokens >= COMPILED_FROM else loss_of
    torch.compiler.reset()  # It would stop compiling after a few batch sizes.
    batches = torch.from_numpy(text.sequences(model.context, steps * loop.batch)).split(loop.batch)
    for step, batch in enumerate(batches):
        forward(network, batch).backward()
        optimizer.step(step / steps)
    return text.loss(model, weights)


def tuned(first: Loop, loss: Callable[[Loop], float]) -> Loop:
    """Return the best rate near ``first``, and then the best batch. ``loss`` must remember its results."""
    best = _descend(first, loss, lambda loop, way: replace(loop, rate=float(f"{loop.rate * RATE_FACTOR**way:.2g}")))
    return _descend(best, loss, lambda loop, way: replace(loop, batch=max(round(loop.batch * BATCH_FACTOR**way), 1)))


def _descend(first: Loop, loss: Callable[[Loop], float], moved: Callable[[Loop, int], Loop]) -> Loop:
    """Lower one setting for as long as that gains. If it never does, raise it instead."""
    best = first
    for way in (-1, 1):
        for _ in range(MAX_MOVES):
            if loss(best) <= loss(moved(best, way)):
                break
            best = moved(best, way)
        if best != first:
            break
    return best
