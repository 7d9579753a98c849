"""Gives a trainer's data order and random numbers a seed of this peer's own."""

import random
from collections.abc import Iterable

import numpy as np
import torch

_PARTS = ("base_dataloader", "batch_sampler", "sampler", "generator")
"""The attributes through which a data loader reaches its sources of randomness."""


def reseed(seed: int, loaders: Iterable[object]) -> None:
    """Add ``seed`` to the seeds of the global generators and of the loaders.

    Ranks that had equal seeds keep equal ones, as samplers that divide one order among them need. Others stay apart.
    """
    random.seed(random.getrandbits(32) + seed)
    np.random.seed((int(np.random.randint(2**31)) + seed) % 2**32)
    torch.manual_seed((torch.initial_seed() + seed) % 2**32)
    reseed_loaders(seed, loaders)


def reseed_loaders(seed: int, loaders: Iterable[object]) -> None:
    """Add ``seed`` to the seeds of the loaders' samplers and generators."""
    parts, seen = list(loaders), {id(None), id(torch.default_generator)}
    for part in parts:
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, torch.Generator):
            part.manual_seed((part.initial_seed() + seed) % 2**32)
            continue
        parts += [getattr(part, name, None) for name in _PARTS]
        for name in ("seed", "initial_seed"):  # DistributedSampler has the first, and accelerate's sampler the second.
            if isinstance(before := getattr(part, "__dict__", {}).get(name), int):
                setattr(part, name, (before + seed) % 2**31)
