"""The planner's model of the loss stays within two points of published figures, and of the small trials."""

import math

import pytest

from atoll.node.planning.dates import DAY
from atoll.node.planning.learning import loss_at_date, loss_exponent
from atoll.node.planning.live.ending import Ending, TimeLeft
from atoll.node.planning.live.forecast import Forecaster
from atoll.node.planning.live.swarm import Swarm

from .surveys import SPEED, Home, planned, survey_of

TWO_POINTS = 0.02


def loss(nodes, rounds):
    """Return the loss for a fixed number of tokens."""
    return loss_at_date(seats=nodes, batch=1e6 / nodes, steps=1e4, inner_steps=1e4 / rounds, has_batch_limit=False)


@pytest.mark.parametrize(
    ("parameters", "batch", "alone", "sixteen"),
    [(150e6, 1e6, 3.124, 3.222), (416e6, 1e6, 2.641, 2.713), (914e6, 1e6, 2.402, 2.448), (3.1e9, 4.2e6, 2.128, 2.165)],
)
def test_sixteen_nodes_cost_what_muloco_measured(parameters, batch, alone, sixteen):
    """arXiv:2505.23725 has 20 tokens a parameter and 30 steps a round. The batches of 150M and 914M are assumed."""
    steps = 20 * parameters / batch
    assert loss(16, steps / 30) / loss(1, steps) == pytest.approx(sixteen / alone, abs=TWO_POINTS)


@pytest.mark.parametrize("rounds", [100, 300, 1000])
def test_eight_nodes_cost_what_the_scaling_law_of_diloco_says(rounds):
    """arXiv:2503.09799."""
    assert loss(8, rounds) / loss(1, rounds) == pytest.approx(8**0.0116, abs=TWO_POINTS)


@pytest.mark.parametrize(("parameters", "tokens"), [(150e6, 3e9), (234e6, 101e9), (499e6, 215e9), (1.15e9, 200e9)])
@pytest.mark.parametrize("factor", [0.5, 2, 4])
def test_further_tokens_gain_what_the_scaling_law_says(parameters, tokens, factor):
    def published(trained):  # arXiv:2404.10102
        return 1.8172 + 482.01 / parameters**0.3478 + 2085.43 / trained**0.3658

    def predicted(trained):
        exponent = loss_exponent(parameters, tokens)
        return loss_at_date(seats=1, batch=1e5, steps=trained / 1e5, inner_steps=1, exponent=exponent)

    expected = published(factor * tokens) / published(tokens)
    assert predicted(factor * tokens) / predicted(tokens) == pytest.approx(expected, abs=TWO_POINTS)


@pytest.mark.parametrize(
    ("run", "reference", "measured"),
    [((12, 50), (8, 50), 0.017), ((3, 50), (8, 50), -0.033), ((8, 33), (1, 33), 0.041), ((4, 10), (4, 98), 0.054)],
)
def test_the_small_trials_still_fit(run, reference, measured):
    assert loss(*run) / loss(*reference) - 1 == pytest.approx(measured, abs=TWO_POINTS)


def test_a_tuning_values_the_tokens_that_the_run_will_have_on_its_date():
    survey = survey_of(planned(), [Home()] * 8)
    forecaster = Forecaster(survey, Swarm.of(survey))
    fitted = Ending(forecaster, TimeLeft(14 * DAY), math.inf).fit(forecaster.current)
    expected = loss_exponent(survey.manifest.state.parameters, 14 * DAY * 8 * SPEED)
    assert fitted.loss_exponent == pytest.approx(expected, rel=0.05)
    assert fitted.loss_exponent < forecaster.current.loss_exponent / 3
