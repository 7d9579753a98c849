"""Harder data is no divergence, while the same losses on unchanged data are one."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.node.data.samples import Batch
from atoll.node.data.tokens.token_mix import BUCKETS, add_batch, stored_mix
from atoll.node.reporting.divergence import ADAPTING_REPORTS
from atoll.node.runtime.duties import divergence as duty

EASY = np.frombuffer(b"the tide comes in and the tide goes out. " * 100, np.uint8)
PROSE = np.frombuffer((Path(__file__).parents[4] / "LICENSE").read_bytes(), np.uint8)


class Node:
    """A node's detector and event log, with real batches and given losses."""

    def __init__(self, folder):
        self.folder, self.events, self.line = folder, [], []
        self.rng, self.work = np.random.default_rng(0), 0

    def log(self, name, **fields):
        if name != "lowest_loss":
            self.events.append(name)
        with (self.folder / "events.jsonl").open("a") as file:
            print(json.dumps({"t": 1.0, "event": name, "peer": "me", "phase": len(self.line) - 1, **fields}), file=file)

    def start(self, weights="1,0", lr=0.02, stages=1):
        """Restart in a new phase."""
        data = {"source": "files", "weights": weights}
        data["positions"] = f"{'0' * 12}:{len(self.line)}"
        run = SimpleNamespace(data=data, inner=lr, outer=0.7, stages=SimpleNamespace(count=stages), generation=14)
        self.line.append(SimpleNamespace(number=len(self.line), manifest=run, last_rewind=0, line=self.line))
        session = SimpleNamespace(folder=self.folder, phase=self.line[-1], model=None, event=self.log)
        self.detector = asyncio.run(duty.divergence_detector(session))
        self.mix = np.zeros(BUCKETS)

    def train(self, text, loss, steps=40):
        for _ in range(steps):
            if text is not None:
                starts = self.rng.integers(len(text) - 65, size=(8, 1))
                add_batch(self.mix, Batch(text[starts + np.arange(65)].astype(np.int64), None), 256)
            self.work += 1
            self.detector.on_progress(
                0, outer_step=1, loss=loss, work=self.work, skipped=0, token_mix=self.mix.tolist()
            )


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(duty, "spec_of", lambda model: SimpleNamespace(vocabulary=256))
    return Node(tmp_path)


@pytest.mark.parametrize(
    ("stretches", "expected"),
    [
        pytest.param([(PROSE, 2.5)], [], id="harder data"),
        pytest.param([(EASY, 2.5)], ["diverged"], id="the same data"),
        pytest.param([(PROSE, 2.5), (EASY, 0.18), (PROSE, 2.5)], [], id="back and forth"),
        pytest.param([(PROSE, 2.5), (PROSE, 4.0)], ["diverged"], id="a rise on the harder data"),
        pytest.param([(PROSE, 3.0, 3), (PROSE, 8.0), (PROSE, 2.5)], [], id="worse than guessing at first"),
        pytest.param([(PROSE, 3.0, 3), (PROSE, 8.0, ADAPTING_REPORTS)], ["diverged"], id="and for good"),
        pytest.param([(PROSE, 3.0, 5), (PROSE, 60.0, 3)], ["diverged"], id="an explosion on new data"),
        pytest.param([(PROSE, 2.5, 60), (PROSE, 8.0, 3)], ["diverged"], id="the excuse ends"),
        pytest.param([(EASY, 4.0), (PROSE, 4.0)], ["diverged"], id="new data ends no divergence"),
    ],
)
@pytest.mark.parametrize("is_restarted", [False, True])
def test_losses_are_compared_on_the_same_kind_of_text(node, stretches, expected, is_restarted):
    node.start()
    node.train(EASY, 0.18)
    if is_restarted:
        node.start()
    for stretch in stretches:
        node.train(*stretch)
    assert node.events == expected


@pytest.mark.parametrize("stages", [1, 2])
def test_a_changed_mixture_gets_time_to_adapt(node, stages):
    node.start(stages=stages)
    node.train(None, 0.18)
    node.start(weights="0,1", stages=stages)
    node.train(None, 8.0)
    node.train(None, 2.5)
    assert node.events == []


def test_a_stage_blames_a_rise_only_on_a_changed_optimizer(node):
    node.start(stages=2)
    node.train(None, 0.18)
    node.train(None, 2.5)
    assert node.events == ["warning"]
    node.start(lr=10, stages=2)
    node.train(None, 4.0)
    assert node.events == ["warning", "diverged"]


@pytest.mark.parametrize("value", [None, "x" * BUCKETS, [1.0], ["1"] * BUCKETS, [1.0, -1.0] * (BUCKETS // 2)])
def test_a_damaged_fingerprint_is_ignored(value):
    assert stored_mix(value) == ()
