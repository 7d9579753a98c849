"""Probes find the rows of a round in its update, and tell whether they could."""

import asyncio
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.node.inference import held_model
from atoll.node.runtime.auditing.model_prober import ModelProber
from atoll.protocol.audit.collection import halved
from atoll.protocol.audit.look import ALIGNED, TELLING, UNRELATED, Look
from atoll.protocol.audit.prober import Drawn, Row
from tests.simulated.learning import Toy, ToyMeans, at_once
from tests.support.fast_bfloat16 import fast_bfloat16, products_of
from tests.support.patching import override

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


def match_of(prober, start, update, *, half=0, units=(TRAINED, CONTROLS)):
    async def match():
        drawn = Drawn(*([Row(0, unit) for unit in kind] for kind in units))
        places = await prober.matrices()
        return await prober.match(halved(start), places, update.__getitem__, drawn, half, np.random.default_rng(0))

    return asyncio.run(match())


def look_at(toy, start, update, **options):
    return Look.of(match_of(toy.prober(), start, update, **options), len(TRAINED), 10)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("half", [0, 1])
def test_trained_rows_are_found_as_well_as_predicted_in_their_update_and_in_no_other(trained, half):
    toy, start, update = trained
    honest = look_at(toy, start, update, half=half)
    assert honest.z > 0.6 * honest.predicted > TELLING
    assert (honest.is_aligned, honest.is_aligned_if_honest, honest.is_found_in_both_halves) == (True, True, True)
    for false in np.random.default_rng(1).permutation(update), np.zeros_like(update):
        look = look_at(toy, start, false, half=half)
        assert (look.z < TELLING, look.alignment < UNRELATED) == (True, True)
        assert look.predicted == pytest.approx(honest.predicted, rel=0.02), "a member has moved its own standard"


@pytest.mark.slow
def test_an_auditor_whose_cpu_prefers_bfloat16_finds_the_same(trained, tmp_path):
    toy, start, update = trained
    usual = look_at(toy, start, update)
    with fast_bfloat16(tmp_path), products_of() as dtypes:
        look = look_at(toy, start, update)
    assert "bfloat16" in dtypes
    assert (look.z, look.alignment) == pytest.approx((usual.z, usual.alignment), rel=0.05)


@pytest.mark.slow
def test_noise_is_aligned_by_one_standard_deviation(trained):
    toy, start, update = trained
    noises = np.random.default_rng(0).standard_normal((48, len(update)), np.float32)
    units = TRAINED[:18], []
    alignments = [match_of(toy.prober(), start, noise, units=units).alignments for noise in noises]
    assert 0.6 < np.std(alignments) < 1.5


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1e-30, 1e30])
def test_the_size_of_an_update_does_not_change_its_scores(trained, factor):
    toy, start, update = trained
    usual = match_of(toy.prober(), start, update)
    scaled = match_of(toy.prober(), start, update * np.float32(factor))
    np.testing.assert_allclose(scaled.scores, usual.scores, atol=0.02 * np.std(usual.scores))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("value", [np.inf, np.nan])
def test_an_update_without_numbers_gives_finite_results(trained, value):
    toy, start, update = trained
    look = look_at(toy, start, np.full_like(update, value))
    assert np.isfinite([look.z, look.predicted, look.alignment]).all()


@pytest.mark.slow
@pytest.mark.parametrize("kept", [0, -1], ids=["first", "last"])
def test_an_update_of_the_matrices_at_one_end_fails_the_general_test(trained, kept):
    toy, start, update = trained
    place = asyncio.run(toy.prober().matrices())[kept]
    cut_short = np.zeros_like(update)
    cut_short[place] = update[place]
    look = look_at(toy, start, cut_short)
    assert (look.alignment < UNRELATED, look.is_found_in_both_halves) == (True, False)


def test_an_update_is_judged_by_its_known_values(trained):
    toy, start, update = trained
    known = update.copy()
    known[: asyncio.run(toy.prober().matrices())[-2].start] = np.nan
    look = look_at(toy, start, known)
    assert (look.z > TELLING, look.alignment > ALIGNED) == (True, True)


@pytest.mark.slow
def test_rows_that_repeat_are_not_expected_to_be_found(trained):
    toy, start, update = trained
    prober = toy.prober()
    same_row = toy.samples.batch(TRAINED[:1])

    async def read(rows):
        return dict.fromkeys(rows, same_row)

    override(prober, "_read", read)
    look = Look.of(match_of(prober, start, update), len(TRAINED), 10)
    assert (look.predicted < 0.1, look.is_aligned_if_honest) == (True, False)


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


@pytest.mark.slow
def test_evaluations_and_probes_take_turns_on_one_model(trained):
    toy, start, update = trained
    expected = toy.evaluator.loss(toy.initial, every=100)
    means = ToyMeans(toy)
    means.held = toy.evaluator.held
    losses = []

    async def evaluate_first(work):
        losses.append(toy.evaluator.loss(toy.initial, every=100))
        return await at_once(work)

    shared = match_of(ModelProber(means, evaluate_first), start, update)
    np.testing.assert_array_equal(shared.scores, match_of(toy.prober(), start, update).scores)
    assert set(losses) == {expected}
