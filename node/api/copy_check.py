"""Notices copies of the weights with which a loop undoes the run's averages.

A load makes the weights jump. The check compares a sample of them before the load, after it, and after the next step:

- With master weights, that step takes the model back to where it was before the load.
- The copies of Lookahead or of a schedule-free optimizer pull it back over many steps, which looks like training. They
  are found in the optimizer's state instead, as tensors that resemble their parameters and have not made the jump.
"""

import contextlib
import functools
import weakref
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from atoll.node.models.spec import Floats

from .copies import own_part
from .tensors import ModuleTensors

WATCHED_TENSORS = 24
SAMPLED_VALUES = 128
FEWEST_VALUES = 6
"""A tensor with fewer usable values says nothing, since they may all return by chance."""
PATIENCE = 16
"""The steps to wait for one that changes the weights. A gradient scaler skips some, for example."""
STRIKES = 2
"""The averages in a row that have to be undone."""
PERIOD = 8
"""After so many loads, only one in so many is watched, unless the last one was suspicious."""
HARMLESS_STATE = ("exp_avg", "exp_avg_sq", "grad_avg", "momentum", "momentum_buffer", "prev", "ax")
"""Gradients, which resemble the weights if the loss is a penalty on those, and the average that ASGD only writes."""


@dataclass
class _Jump:
    """The samples of one load, by the names of the parameters."""

    before: dict[str, Floats]
    after: dict[str, Floats]
    states: dict[tuple[str, str], Floats]
    """The copies in the optimizers' state before the load, by their description and their parameter's name."""
    is_joining: bool
    steps: int = 0


class CopyCheck:
    """Watches the step after each load. It does not communicate, so each rank judges its own part of the model.

    Args:
        tensors: The model's tensors.
        parameters: The names of those that are trained.
    """

    def __init__(self, tensors: ModuleTensors, parameters: list[str]) -> None:
        self._tensors = tensors
        # Matrices come first, because a model with master weights often keeps its norms and biases in float32.
        matrices = [name for name in parameters if tensors[name].ndim > 1] or parameters
        self._names = matrices[:: max(-(-len(matrices) // WATCHED_TENSORS), 1)]
        self._jump: _Jump | None = None
        self._undone = self._left_behind = self._loads = 0
        self._optimizers = _stepped_optimizers()

    @contextlib.contextmanager
    def watching(self, *, is_joining: bool = False) -> Iterator[None]:
        """Record how the block changes the weights."""
        self._jump = None
        self._loads += 1
        if self._loads > PERIOD and self._loads % PERIOD and not (self._undone or self._left_behind):
            yield
            return
        before, states = self._weights(), self._states()
        yield
        copies = {place: values for place, values in states.items() if _resembles(values, before[place[1]])}
        self._jump = _Jump(before, self._weights(), copies, is_joining)

    def end_step(self) -> list[str]:
        """Return a warning if the step that has ended shows a copy. There is at most one in all."""
        if (jump := self._jump) is None or not jump.after:
            return []
        jump.steps += 1
        now = self._weights()
        is_unchanged = all(np.array_equal(now.get(name, ()), values) for name, values in jump.after.items())
        if is_unchanged and jump.steps < PATIENCE:
            return []
        self._jump = None
        with np.errstate(all="ignore"):  # Weights that are not finite are reported elsewhere.
            warning = self._check_undone(jump, now) or self._check_states(jump)
        if warning is None:
            return []
        self._names = []
        return [warning]

    def _check_undone(self, jump: _Jump, now: dict[str, Floats]) -> str | None:
        verdicts = {name: _has_returned(jump.before[name], jump.after[name], now[name]) for name in now}
        sizes = {name: self._tensors[name].numel() for name, verdict in verdicts.items() if verdict is not None}
        if not sizes:
            return None
        undone = [name for name in sizes if verdicts[name]]
        if 4 * sum(sizes[name] for name in undone) <= sum(sizes.values()):
            self._undone = 0
            return None
        if jump.is_joining:  # No training leads back to the script's own initial weights, so once is enough.
            return _UNDONE.format(load="atoll.join()", name=undone[0])
        self._undone += 1
        return _UNDONE.format(load="each average", name=undone[0]) if self._undone >= STRIKES else None

    def _check_states(self, jump: _Jump) -> str | None:
        now = self._states() if jump.states else {}
        followed, jumped = defaultdict[str, float](float), defaultdict[str, float](float)
        for (copy, name), before in jump.states.items():
            if (copy, name) in now:
                change = jump.after[name] - jump.before[name]
                followed[copy] += float((now[copy, name] - before) @ change)
                jumped[copy] += float(change @ change)
        if not any(jumped.values()):
            return None
        stale = [copy for copy in jumped if abs(followed[copy]) < jumped[copy] / 3]
        self._left_behind = self._left_behind + 1 if stale else 0
        return _LEFT_BEHIND.format(stale[0]) if self._left_behind >= STRIKES else None

    def _weights(self) -> dict[str, Floats]:
        self._tensors.reshard()
        samples = {name: _sample(self._tensors[name]) for name in self._names}
        return {name: values for name, values in samples.items() if values is not None}

    def _states(self) -> dict[tuple[str, str], Floats]:
        """Sample the tensors of the optimizers' state that have the shape of their parameter."""
        found = {}
        for optimizer in [reference() for reference in self._optimizers.valuerefs()]:
            for name in self._names:
                parameter = self._tensors[name]
                state = getattr(optimizer, "state", {}).get(parameter)
                for key, value in state.items() if isinstance(state, dict) else ():
                    is_alike = torch.is_tensor(value) and value.shape == parameter.shape
                    if is_alike and key not in HARMLESS_STATE and (values := _sample(value)) is not None:
                        found[f"state[parameter][{key!r}] of {type(optimizer).__name__}", name] = values
        return found


@functools.cache
def _stepped_optimizers() -> weakref.WeakValueDictionary[int, Any]:
    """Return the optimizers that take a step from now on. The hook stays, since another thread may be calling it."""
    optimizers = weakref.WeakValueDictionary[int, Any]()

    def remember(optimizer: Any, *arguments: object) -> None:
        if not torch.compiler.is_compiling() and id(optimizer) not in optimizers:
            optimizers[id(optimizer)] = optimizer

    register_optimizer_step_post_hook(remember)
    return optimizers


def _has_returned(before: Floats, after: Floats, now: Floats) -> bool | None:
    """Return whether a step has taken a tensor from ``after`` back to ``before``, or None if the sample cannot tell."""
    if not before.shape == after.shape == now.shape:
        return None
    distance = np.abs(after - before)
    # Pruning and clamping also put values back, but only to zero or from beyond a bound.
    is_free = (now != 0) & (np.minimum(now, after) > now.min()) & (np.maximum(now, after) < now.max())
    is_usable = is_free & (distance > 0)
    if is_usable.sum() < FEWEST_VALUES:
        return None
    is_usable &= distance >= np.median(distance[is_usable])  # The step itself disturbs the longer jumps least.
    is_back = 3 * np.abs(now - before) < np.abs(now - after)
    return bool(is_back[is_usable].mean() > 2 / 3)


def _resembles(values: Floats, weights: Floats) -> bool:
    with np.errstate(all="ignore"):
        return len(values) >= FEWEST_VALUES and bool(np.linalg.norm(values - weights) < np.linalg.norm(weights) / 2)


def _sample(tensor: torch.Tensor) -> Floats | None:
    """Return values from all over this rank's part of a tensor, or None if it holds no plain real numbers."""
    part = own_part(tensor)
    if type(part) is not torch.Tensor or part.layout is not torch.strided:
        return None
    if not part.numel() or not part.is_floating_point() or part.element_size() == 1:
        return None
    return part.take(_positions(part.numel(), part.device)).to("cpu", torch.float32).numpy()


@functools.lru_cache(maxsize=256)
def _positions(size: int, device: torch.device) -> torch.Tensor:
    positions = np.random.default_rng(0).choice(size, min(size, SAMPLED_VALUES), replace=False)
    return torch.from_numpy(positions).to(device)


_UNDONE = (
    "the step after {load} has put back this node's earlier weights, such as {name}, so it trains alone and spoils "
    "the others' model. The optimizer or the loop probably keeps copies of them, such as float32 master weights; pass "
    "those to atoll.join(copies=zip(model.parameters(), masters)), or refresh them in on_load="
)
_LEFT_BEHIND = (
    "{} is a copy of the weights that does not follow the averages, so steps that use it undo them; pass "
    "atoll.join(copies=...) a function that returns each parameter with that copy"
)
