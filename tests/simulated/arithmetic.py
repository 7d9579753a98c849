"""A stand-in for a model, whose steps are a few vector sums. Audits can tell its honest updates from others too."""

from types import SimpleNamespace

import numpy as np

from atoll.node.runtime.auditing.rows import draw_rows
from atoll.protocol.audit.prober import Match

from .support.elastic_swarms import BATCH, TOKENS, elastic_manifest
from .swarm import start_params


def _direction(seed, parameters):
    return np.random.default_rng(seed).random(parameters, np.float32) - np.float32(0.5)


class ArithmeticLearner:
    """Each sample unit has a gradient of its own, and all share a part. The steps have momentum and a fixed length."""

    def __init__(self, weights, shared=0.03):
        self.weights, self.shared = weights, shared
        self.momentum = np.zeros_like(weights)
        self.optimizer = SimpleNamespace(reset=lambda: self.momentum.fill(0))

    def step(self, units, outer_step, steps):
        size = len(self.weights)
        gradient = self.shared * len(units) * _direction(0, size)
        for unit in units:
            gradient = gradient + _direction(1 + unit, size)
        self.momentum += np.float32(0.3) * (gradient / np.linalg.norm(gradient) - self.momentum)
        self.weights -= np.float32(0.01) * self.momentum


class ArithmeticProber:
    def __init__(self, parameters):
        self.parameters = parameters

    async def matrices(self):
        return [slice(first, first + self.parameters // 4) for first in range(0, self.parameters, self.parameters // 4)]

    async def epoch_units(self):
        return 2**53

    async def draw(self, spans, count, random):
        return draw_rows(None, spans, count, random)

    async def match(self, weights, places, update, drawn, half, random):
        sent = np.nan_to_num(np.concatenate([update(place) for place in places]))
        sent = sent / max(np.linalg.norm(sent), 1e-30)
        gradients = np.array([_direction(1 + row.unit, self.parameters) for row in (*drawn.rows, *drawn.controls)])
        scores = np.sqrt(12) * np.concatenate([gradients[:, place] for place in places], axis=1) @ sent
        claimed, controls = np.split(scores, [len(drawn.rows)])
        alignment = float(claimed.sum() / np.sqrt(len(claimed)))
        return Match(claimed, controls, (alignment, alignment), np.sqrt(len(sent)) / 2)


class ArithmeticToy:
    """Takes the place of :class:`.learning.Toy`, in a run with the rules of a new one."""

    def __init__(self, *, nodes=4, rounds=1000, parameters=8192, rules=None, access=None):
        rules = {"reclaim": True, "quorum": 2} | (rules or {})
        manifest = elastic_manifest(nodes=nodes, parameters=parameters, rules=rules, rounds=rounds)
        self.manifest = manifest.replace(access=access or {})
        self.initial = start_params(parameters)
        self.inner, self.model = SimpleNamespace(batch=BATCH), SimpleNamespace(context=TOKENS)

    def learner(self, weights, precision=None):
        return ArithmeticLearner(weights)

    def prober(self):
        return ArithmeticProber(len(self.initial))
