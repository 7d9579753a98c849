"""How a step that can be interrupted is cut into passes, on a clock that knows only their cost."""

from types import SimpleNamespace

import numpy as np
import pytest

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.training import learner as learner_module
from atoll.node.training import microbatch
from atoll.node.training.learner import LONGEST_PART, Learner
from atoll.node.training.options import DeviceOptions
from tests.support.patching import override

MODEL = ModelConfig.from_table({"width": 8, "layers": 1, "heads": 1, "kv_heads": 1, "ffn": 8, "context": 512})


@pytest.fixture
def passes(monkeypatch, request):
    """Return a function that takes steps with a cost for each pass and each sequence, and returns their passes."""
    text, options = np.zeros(9999, np.uint8), DeviceOptions(silence=getattr(request, "param", 5.0))
    learner = Learner(MODEL, InnerConfig(batch=8), 1, 1, text, spec_of(MODEL).initial(), device="cpu", options=options)
    learner._pace, clock = 100.0, SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(learner_module, "time", clock)

    def run(steps, fixed, each):
        def loss(batch, reduction):
            clock.now += fixed + each * len(batch.inputs)
            sizes[-1].append(len(batch.inputs))
            return learner.model.embedding.sum()

        override(learner, "_loss", loss)
        sizes = []
        for _ in range(steps):
            sizes.append([])
            learner.step(np.arange(8), 0, 0, lambda: None)
        return sizes

    return run


def test_a_fixed_cost_makes_the_passes_grow(passes):
    assert passes(6, 0.76, 0.07)[-2:] == [[8], [8]]


def test_passes_without_a_fixed_cost_stay_short_after_one_trial(passes):
    assert [len(step) for step in passes(6, 0, 0.8)] == [8, 8, 4, 8, 8, 8]


@pytest.mark.parametrize(("fixed", "each"), [(0, 4), (1, 1), (2, 0.7)])
def test_no_pass_grows_beyond_what_a_coordinator_waits_for(passes, fixed, each):
    assert fixed + each * max(map(max, passes(12, fixed, each))) <= LONGEST_PART


@pytest.mark.parametrize("passes", [2.0], indirect=True)
def test_a_short_failure_timeout_shortens_the_passes(passes):
    assert 1 + 0.5 * max(map(max, passes(12, 1, 0.5))) <= 3


def test_the_passes_follow_a_change_of_their_cost(passes, monkeypatch):
    monkeypatch.setattr(microbatch, "REMEMBERED", 5)
    passes(6, 0, 0.9)
    assert passes(10, 0.76, 0.07)[-1] == [8]
    assert passes(4, 0, 4)[-1] == [1] * 8


def test_a_trial_does_not_double_a_pass_that_is_already_long():
    """Several GPUs use this size without the limit of a single device."""
    cost, sizes = microbatch.PassCost(), []
    for _ in range(3 * microbatch.REMEMBERED):
        sizes.append(cost.efficient_size(LONGEST_PART))
        cost.note(sizes[-1], 2 + 0.7 * sizes[-1])
    assert max(sizes) == int(1 + LONGEST_PART / 0.7)
    assert sizes.count(max(sizes)) > 0.95 * len(sizes)
