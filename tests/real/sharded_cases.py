"""One rank of test_sharded_learner.py: ``python -m tests.real.sharded_cases FOLDER RANK SIZE``.

Rank 0 runs every case on a sharded learner and on a plain one, and writes what it found to ``FOLDER/found.json``.
"""

import contextlib
import gc
import json
import os
import sys
import weakref
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist

from atoll.node.data.samples import Batch, Rehearsed
from atoll.node.devices import fitting
from atoll.node.devices.options import DeviceOptions
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.training import loss_scale, sharded_learner, sharding
from atoll.node.training.collectives import Ranks
from atoll.node.training.fallbacks import Fallbacks
from atoll.node.training.learner import Learner
from atoll.node.training.sharded_learner import ShardedLearner
from tests.support.chats import ChatSamples
from tests.support.packed import PackedSamples

STEPS = 4
MICRO_BATCH = 1
"""So that a step has several passes, between which orders arrive."""
OVERFLOWING = 2.0**24


class Samples:
    def __init__(self, context, is_masked, is_packed):
        self.context, self.is_masked, self.is_packed = context, is_masked, is_packed

    def batch(self, units):
        chance = np.random.default_rng(units[0])
        tokens = chance.integers(0, 40, (len(units), self.context + 1))
        if self.is_packed:
            return PackedSamples(self.context).batch(units)
        if not self.is_masked:
            return Batch(tokens)
        mask = chance.random((len(units), self.context)) < 0.5
        mask[1] = False  # With three sequences on two ranks, rank 1 has nothing that counts.
        return Batch(tokens, mask)


class Rehearsing:
    """Adds none to three rows, so that some ranks have none and some steps have several passes."""

    def __init__(self, samples):
        self.samples = samples

    def batch(self, units):
        batch = self.samples.batch(units)
        if count := units[0] // len(units):
            rows, upcoming = (Samples(9, True, False).batch(units + 100 + ahead) for ahead in (0, len(units)))
            batch.rehearsed = Rehearsed(rows.rows(slice(count)), 5.0, upcoming.rows(slice(1)) if count % 2 else None)
        return batch


class Cancelled(Exception):
    pass


def exercise(learner, host, batch):
    """Train as the trainer child does, with orders between steps and within one, and a cancelled step."""
    size = len(host)
    frozen = torch.zeros(size)
    shift = torch.from_numpy(np.random.default_rng(0).normal(0, 1e-3, size).astype(np.float32))

    def exchange():
        learner.snapshot(frozen, 5, size // 2)
        learner.move(shift, 7, size - 3)

    def within():
        learner.store()
        learner.load()

    def cancel():
        raise Cancelled

    learner.load()
    losses = []
    for step in range(STEPS):
        losses.append(learner.step(np.arange(batch) + step * batch, 0, step, within if step == 2 else None))
        if step == 1:
            exchange()
        if step == 1 and batch > 3:
            with contextlib.suppress(Cancelled):
                learner.step(np.arange(batch), 0, step, cancel)
    learner.store()
    return losses, frozen.numpy()


def run_case(ranks, case):
    model, inner = read_model_table(case["model"]), InnerConfig.from_table({"warmup": 0.0} | case["inner"])
    samples, originals, notices = Samples(model.context, case.get("masked"), case.get("packed")), [], []
    if "chats" in case:
        samples = ChatSamples(case["chats"], model.context)
    if case.get("rehearses"):
        samples = Rehearsing(samples)
    precision = getattr(torch, case.get("precision", "float32"))
    build = sharding.ShardedNetwork.__init__

    def watched(self, network, *more):
        originals.extend(weakref.ref(parameter) for parameter in network.named.values())
        build(self, network, *more)

    start = spec_of(model).initial()
    host = start.copy()
    with (
        mock.patch.object(fitting, "training_precision", return_value=precision),
        mock.patch.object(sharding.ShardedNetwork, "__init__", watched),
    ):
        # The devices differ, and the last one's micro-batch has to prevail.
        size, limit = (MICRO_BATCH, 1 << 40) if ranks.rank == ranks.size - 1 else (None, 1 << 41)
        fit = fitting.fit_device(spec_of(model), inner, ranks.device, micro_batch=size, limit=limit, shards=ranks.size)
        fit = replace(fit, settings=replace(fit.settings, optimizer_bits=case.get("bits", 32)))
        learner = ShardedLearner(
            ranks,
            model,
            inner,
            100,
            1,
            *((samples, host) if ranks.is_leader else (None, None)),
            fit=fit,
            fallbacks=Fallbacks(checkpointing=case.get("checkpointing", False)),
            host_memory=1,
            options=DeviceOptions(compile=case.get("compile", False)),
            on_notice=notices.append,
        )
        if not ranks.is_leader:
            learner._obey()
            ranks.add_up(learner.local.state.loss_scale.value if learner.local.state.loss_scale else 0)
            return None
        losses, frozen = exercise(learner, host, inner.batch)
        ranks.tell(sharded_learner._Proceed(False))
        scale = learner.local.state.loss_scale.value if learner.local.state.loss_scale else 0
        scales = ranks.add_up(scale)
        expected = start.copy()
        expected_losses, expected_frozen = exercise(
            Learner(model, inner, 100, 1, samples, expected, device="cpu", micro_batch=MICRO_BATCH),
            expected,
            inner.batch,
        )
    gc.collect()
    change = np.linalg.norm(expected - start)
    return {
        "losses": [losses, expected_losses],
        "weights": float(np.linalg.norm(host - expected) / change),
        "snapshot": float(np.linalg.norm(frozen - expected_frozen) / change),
        "share": sum(shard.numel() for shard in learner.local.model.named.values()) / len(host),
        "whole": sum(reference() is not None for reference in originals),
        "notices": notices,
        "scale": [scale, scales / ranks.size],
    }


def main(folder, rank, size):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    dist.distributed_c10d._unpickler = None  # Every collective on objects would fail.
    sharding.CHUNK, loss_scale.INITIAL = 1000, OVERFLOWING
    # Only rank 0 has a compiler.
    torch.compile = lambda function, **_: function if rank == 0 else mock.Mock(side_effect=RuntimeError("no compiler"))
    ranks = Ranks(dist.FileStore(str(folder / "store"), size), rank, size, torch.device("cpu"), rank, size)
    found = {name: run_case(ranks, case) for name, case in json.loads((folder / "cases.json").read_text()).items()}
    if ranks.is_leader:
        (folder / "found.json").write_text(json.dumps(found))
    ranks.add_up(0)
    os._exit(0)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
