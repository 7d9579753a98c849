"""The part of an alternative's node that is not the alternative: the model, the samples, the optimizer and the pace."""

import json
import sys
import time
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch

from atoll.node.data.loader import open_samples
from atoll.node.models.catalog import spec_of
from atoll.node.models.device_batch import DeviceBatch
from atoll.node.models.loss import next_token_loss
from atoll.node.training.optim import InnerOptimizer

from ..volunteers.shaped_run import BATCH, CONTEXT
from .course import DATA, NODES
from .orders import Orders


def read_orders() -> Orders:
    return msgspec.json.decode(sys.argv[1], type=Orders)


def _append(counter: Path, count: int) -> int:
    """Add to a number that processes share as the size of a file, and return the sum."""
    with counter.open("ab", buffering=0) as file:
        file.write(bytes(count))
        return file.tell()


class Inner(torch.optim.Optimizer):
    """atoll's inner optimizer with torch's interface, so that the race compares systems instead of optimizers.

    Its state is not in ``state_dict()``. As in atoll, a node that catches up therefore downloads less.
    """

    def __init__(self, inner: InnerOptimizer) -> None:
        super().__init__(inner.parameters, {})
        self._inner = inner
        self.progress = 0.0
        self.seconds = 0.0
        """The duration of the last update."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        began = time.monotonic()
        self._inner.step(self.progress)
        self.seconds = time.monotonic() - began


class Trainee:
    """Computes gradients at the set pace, and leaves a diary like that of atoll's slowed trainers."""

    def __init__(self, orders: Orders) -> None:
        torch.set_num_threads(1)
        spec = spec_of(orders.course.model)
        self._orders = orders
        self._folder = Path(orders.folder)
        self._volunteer = orders.course.volunteers()[orders.node]
        self._samples = open_samples(DATA, spec)
        self.model = spec.build(torch.from_numpy(spec.initial()))
        self.parameters = list(self.model.named.values())
        self.optimizer = Inner(InnerOptimizer(self.model, orders.settings.inner))
        self._pending = self._folder / f"{self._volunteer.name}.pending"
        """Has a byte for each sample unit that this node has trained since its last average."""
        self.lose_steps()  # Those of a killed process.
        self.batch = BATCH
        if orders.is_balanced:
            self.batch = round(BATCH * orders.course.relative_speed(orders.node))

    @property
    def is_budget_spent(self) -> bool:
        return self.optimizer.progress >= 1

    @property
    def has_race_begun(self) -> bool:
        return (self._folder / "units").exists()

    def wait_for_all(self) -> None:
        """Let the first processes start together. After a restart, the others' files are there already."""
        (self._folder / f"{self._volunteer.name}.ready").touch()
        while len(list(self._folder.glob("*.ready"))) < NODES:
            time.sleep(0.02)

    def compute_gradient(self) -> None:
        """Leave the gradient of a new batch in the parameters, and sleep until only the update is left of the step."""
        began = time.time()
        end = self._take_units()
        _append(self._pending, self.batch)
        kept = end - _append(self._folder / "lost", 0)
        self.optimizer.progress = min(kept * CONTEXT / self._orders.course.tokens, 1.0)
        tokens = self._samples.batch(np.arange(end - self.batch, end)).tokens
        self.optimizer.zero_grad()
        next_token_loss(self.model, DeviceBatch.from_tokens(torch.from_numpy(tokens).long())).backward()
        # The update comes after the sleep, within the library's step, and belongs to the set time as it does in atoll.
        due = began + self._volunteer.step_seconds * self.batch / BATCH
        time.sleep(max(due - self.optimizer.seconds - time.time(), 0))
        lines = [[began, "step", None], [time.time() + self.optimizer.seconds, "stepped", self.batch * CONTEXT]]
        with (self._folder / f"{self._volunteer.name}.diary").open("a") as diary:
            diary.write("".join(json.dumps(line) + "\n" for line in lines))

    def _take_units(self) -> int:
        """Take a batch of sample units that no node has had, and return the number that all nodes have taken.

        Neither library divides the data or counts tokens exactly. A file with a byte for each unit does both for free.
        """
        return _append(self._folder / "units", self.batch)

    def lose_steps(self) -> None:
        """Take the steps since the last average out of the budget and the schedule, as atoll's chain does."""
        _append(self._folder / "lost", _append(self._pending, 0))
        self._pending.unlink()

    def save(self, tensors: list[torch.Tensor]) -> None:
        """Keep averaged weights, which are scored after the race."""
        self._pending.unlink(missing_ok=True)
        flat = torch.cat([tensor.detach().flatten() for tensor in tensors])
        path = self._folder / f"{self._volunteer.name}-{time.time_ns()}.new"
        flat.numpy().tofile(path)
        path.rename(path.with_suffix(".weights"))  # A kill must not leave half a file.

    def finish(self) -> None:
        """Say that the last tokens have been averaged."""
        (self._folder / "finished").touch()
