"""Pins, trains and edits tiny Hugging Face models."""

import json

import numpy as np
import torch

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.export import Checkpoint, Metadata, Provenance
from atoll.node.training.learner import Learner
from atoll.organiser.drafts.model_pins import pin_model

TOKENS = torch.arange(2 * 17).reshape(2, 17) * 7 % 250
TEXT = np.tile(np.arange(40, dtype=np.uint8), 30)


def pinned(folder=None, **table):
    source = {"source": "hf", "name": str(folder)} if folder is not None else {}
    return read_model_table(pin_model({"context": 20} | source | table))


def trained(config, optimizer="adamw", steps=6):
    params = spec_of(config).initial()
    inner = InnerConfig(optimizer=optimizer, adamw_lr=3e-3, warmup=0)
    learner = Learner(config, inner, 100, 1, TEXT, params, device="cpu")
    losses = [learner.step(np.arange(4), 0, step) for step in range(steps)]
    assert losses[-1] < losses[0]
    learner.model.eval()
    return params, learner.model


def checkpoint(config, params, **provenance):
    metadata = Metadata("ab" * 32, "reef", config.to_table(), 4, 3, 1234, "cd" * 32)
    return Checkpoint(params, config, metadata, Provenance("ef" * 32, **provenance))


def edit(folder, name, **values):
    (folder / name).write_text(json.dumps(json.loads((folder / name).read_text()) | values))
