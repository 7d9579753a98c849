"""A stand-in for the peer process, behind a real :class:`atoll.Run`. Its rounds take no time and are reproducible."""

import contextlib
import warnings
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import atoll
from atoll.node.api import joining
from atoll.node.api import run as run_module
from atoll.node.api.tensors import ModuleTensors
from atoll.node.islands.loop_channel import Attach, Open, Opened, Proceed, ReadGlobal, Reply

from .specs import spec


class InstantPeer:
    """Takes a Nesterov step on the mean of the loop's update and that of an imagined second peer.

    The second update has the sizes of the loop's, with random factors. With ``delay``, the commit arrives that many
    steps later and keeps them, as in a run whose peers train through rounds.
    """

    is_wanted = has_failed = False

    def __init__(self, manifest, initial, *, outer_step=0, delay=0):
        self.manifest, self.outer_step, self.delay = manifest, outer_step, delay
        self.weights, self.local, self.momentum = initial.copy(), initial.copy(), np.zeros_like(initial)
        self.memory = SimpleNamespace(array=np.zeros_like(initial), write=lambda totals: None)
        self.random, self.snapshot = np.random.default_rng(0), None
        self.inventory, self.due = spec(manifest).inventory, manifest.round.inner_steps

    def ask(self, request, kind):
        if isinstance(request, Open):
            return Opened(inventory=self.inventory, frozen_file=None, manifest=self.manifest.to_toml(), peer="peer")
        if isinstance(request, ReadGlobal):
            self.memory.array[:] = self.weights
            return Reply()
        steps = self.manifest.round.inner_steps
        if isinstance(request, Attach) or request.discard:
            return self.proceed(steps)
        assert request.steps < 10_000, "the run makes no progress"
        if not np.isfinite(self.memory.array).all():
            return self.proceed(steps, rejected=True)
        self.local += self.memory.array
        if request.steps < self.due:
            return self.proceed(self.due - request.steps, load=False)
        if self.snapshot is None:
            self.due = request.steps + self.delay
            self.snapshot = self.local.copy()
            if self.delay:
                return self.proceed(self.delay, load=False)
        self.commit()
        self.due = request.steps + steps - self.delay
        return self.proceed(steps - self.delay)

    def commit(self):
        own = self.weights - self.snapshot
        trained = sum(int(np.prod(shape)) for shape in self.inventory.parameters.values())
        mean = own * (1 + self.random.standard_normal(len(own), np.float32) / 2)
        self.momentum = 0.9 * self.momentum + mean
        self.weights[:trained] -= 0.7 * (mean + 0.9 * self.momentum)[:trained]
        self.weights[trained:] = self.snapshot[trained:]
        self.local += self.weights - self.snapshot
        self.outer_step, self.snapshot = self.outer_step + 1, None

    def proceed(self, steps, *, load=True, rejected=False):
        finished = self.outer_step >= self.manifest.outer_steps
        self.memory.array[:] = self.weights if finished else self.local
        fields = {"outer_step": self.outer_step, "finished": finished, "rejected": rejected}
        return Proceed(load=load, steps=1 if finished else steps, generation=0, peers={}, **fields)

    def ignore(self, *arguments, **options):
        pass

    map = send = poll = close = ignore


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Yield a function that creates a run of a model. Any address then leads to its :class:`InstantPeer`."""

    def create(model, inner_steps=10, rounds=6, **behaviour):
        options = {"key": tmp_path / "key", "inner_steps": inner_steps, "rounds": rounds, "overwrite": True}
        manifest, tensors = atoll.create_run(model, tmp_path / "run.toml", **options), ModuleTensors(model)
        initial = [tensors.read(name).float().flatten().numpy() for name in spec(manifest).inventory.averaged]
        peer = InstantPeer(manifest, np.concatenate(initial), **behaviour)
        monkeypatch.setattr(run_module, "PeerLink", lambda *arguments: peer)
        return peer

    monkeypatch.setattr(joining, "address_to_join", lambda text, *_: text)
    monkeypatch.setattr(joining, "run_state", lambda *arguments: tmp_path / "state")
    monkeypatch.setattr(joining, "where_to_listen", lambda *arguments: ())
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # On a busy machine, threads make tiny steps a hundred times slower.
    yield create
    torch.set_num_threads(threads)


@contextlib.contextmanager
def told():
    """Yield a list that holds atoll's warnings after the block."""
    messages = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield messages
    messages += [str(warning.message) for warning in caught if str(warning.message).startswith("atoll: ")]
