"""Probes find the rows of a round in its update, whatever the other updates hold."""

import asyncio
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.node.runtime.auditing.model_prober import ModelProber
from atoll.node.training import held_model
from atoll.protocol.audit.collection import halved
from atoll.protocol.audit.spot_check import counts_of
from tests.simulated.learning import Toy, ToyMeans, at_once

TRAINED = np.arange(400, 440)
CONTROLS = np.arange(500, 560)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A toy, its weights before a round on ``TRAINED``, and the update of that round."""
    toy = Toy(tmp_path_factory.mktemp("toy"), nodes=4, rounds=10)
    weights = toy.initial.copy()
    learner = toy.learner(weights)
    for step, units in enumerate(np.arange(400).reshape(-1, 4)):
        learner.step(units, 1, step % 10)
    start = weights.copy()
    for step, units in enumerate(TRAINED.reshape(-1, 4)):
        learner.step(units, 2, step)
    return toy, start, start - weights


def scores_of(prober, start, updates):
    async def match():
        places = await prober.matrices()
        readers = [update.__getitem__ for update in updates]
        units = [*TRAINED.tolist(), *CONTROLS.tolist()]
        return await prober.match(halved(start), places, readers, units, np.random.default_rng(0))

    return asyncio.run(match())


def miss_rates(scores):
    return [count.missed / count.probes for count in counts_of(scores[: len(TRAINED)], scores[len(TRAINED) :])]


def test_trained_rows_are_found_in_their_update_and_in_no_other(trained):
    toy, start, update = trained
    noise = np.random.default_rng(1).permutation(update)
    honest, noisy, empty = scores_of(toy.prober(), start, [update, noise, np.zeros_like(update)])
    assert max(miss_rates(honest)) < 0.2
    assert min(miss_rates(noisy) + miss_rates(empty)) > 0.25


@pytest.mark.parametrize("factor", [1e-30, 1e30])
def test_neither_the_size_of_an_update_nor_other_updates_change_its_scores(trained, factor):
    toy, start, update = trained
    (alone,) = scores_of(toy.prober(), start, [update])
    scaled, _ = scores_of(toy.prober(), start, [update * np.float32(factor), np.full_like(update, np.inf)])
    np.testing.assert_allclose(scaled, alone, atol=0.02 * np.nanstd(alone))


def test_an_update_of_only_the_last_matrices_fails_the_general_test(trained):
    toy, start, update = trained
    last = asyncio.run(toy.prober().matrices())[-1]
    cut_short = np.zeros_like(update)
    cut_short[last] = update[last]
    (scores,) = scores_of(toy.prober(), start, [cut_short])
    assert miss_rates(scores)[1] > 0.3


def test_an_update_is_judged_by_its_known_values(trained):
    toy, start, update = trained
    known = update.copy()
    known[: asyncio.run(toy.prober().matrices())[-2].start] = np.nan
    (scores,) = scores_of(toy.prober(), start, [known])
    assert max(miss_rates(scores)) < 0.3


def test_after_an_evaluation_a_running_check_gets_the_model_for_as_long(trained, monkeypatch):
    model = ToyMeans(trained[0]).held
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(held_model, "time", SimpleNamespace(monotonic=lambda: clock.now))
    has_evaluated = threading.Event()

    def evaluate():
        with model.using():
            clock.now += 60
        has_evaluated.set()

    with model.checking():
        evaluate()
        has_evaluated.clear()
        threading.Thread(target=evaluate).start()
        assert not has_evaluated.wait(0.2)
    assert has_evaluated.wait(30)


def test_evaluations_and_probes_take_turns_on_one_model(trained):
    toy, start, update = trained
    expected = toy.evaluator.loss(toy.initial, every=100)
    means = ToyMeans(toy)
    means.held = toy.evaluator.held
    losses = []

    async def evaluate_first(work):
        losses.append(toy.evaluator.loss(toy.initial, every=100))
        return await at_once(work)

    shared = scores_of(ModelProber(means, evaluate_first), start, [update])
    np.testing.assert_array_equal(shared, scores_of(toy.prober(), start, [update]))
    assert set(losses) == {expected}
