"""What a run's settings cost in learning, so that a gain in speed can be weighed against it.

The cost of more nodes is fitted to published losses (arXiv:2505.23725 and 2610.19064) and to trials of small models
together, and the value of more tokens comes from a scaling law. Late averages and codecs have only the trials.
docs/reference/planner.md compares the rules with the figures.
"""

import math

from atoll.organiser.drafts.scaling import LARGE_BATCH, suited_batch
from atoll.protocol.codecs import get_codec

from .prediction import Prediction

CROWD = 0.003
"""The share by which the loss rises when e times as many nodes train on the same tokens, however often they average."""
AVERAGING = 0.1
"""What rare averages add to :data:`CROWD`, times the square root of the rounds: 1 % with 100 rounds."""
LARGE_CROWD, LARGE_CROWD_EXPONENT = 16, 0.35
"""Beyond so many nodes, the cost also grows with this power of their number: 1.27 times for 32, and 1.87 for 96."""
FITTED_SIZE, SIZE_EXPONENT = 1e8, 0.05
"""The first two hold for so many parameters, and fall with this power of the model's size."""
FITTED_SIZES = 1e5, 3e9
"""The fewest and the most parameters of the runs to which that is fitted."""
DELAY, DELAY_EXPONENT = 0.65, 1.5
"""The share by which averages that arrive a whole round late raise the loss, times the square root of the rounds.

A part of a round costs this power of that, so half a round costs about a third.
"""
LOSS_EXPONENT = 0.07
"""The highest :func:`loss_exponent`. The scaling law overstates the gains of short runs, which gave 0.06 to 0.075."""
DELAY_SEATS = 8
"""The nodes with which :data:`DELAY` was fitted. With more, a late average costs more, by the square root."""
BATCH = 0.01
"""The share by which the loss rises with e times the batch that suits the budget. It grows with the logarithm
squared."""
PATIENCE = 3600.0
"""The seconds that are added to a run's time when it is weighed against the loss. Minutes so count for little."""
SCALING_LAW = 1.8172, (482.01, 0.3478), (2085.43, 0.3658)
"""The loss of language itself, and the factors and exponents of parameters and tokens (arXiv:2404.10102)."""


def expected_loss(parameters: float, tokens: float) -> float:
    """Return the loss of a model after so many subword tokens in one process. This compares models of any size."""
    floor, (model_factor, model_exponent), (data_factor, data_exponent) = SCALING_LAW
    return floor + model_factor / math.pow(parameters, model_exponent) + data_factor / math.pow(tokens, data_exponent)


def loss_exponent(parameters: float, tokens: float) -> float:
    """Return the power of the tokens with which the loss falls at the end of a run.

    For 150M parameters it is 0.07 after 3B tokens and 0.027 after 100B. So 1 % of loss takes 15 % more tokens to make
    up in the first run, and 45 % in the second.
    """
    _, _, (_, data_exponent) = SCALING_LAW
    reducible_share = 1 - expected_loss(parameters, math.inf) / expected_loss(parameters, max(tokens, 1))
    return min(data_exponent * reducible_share, LOSS_EXPONENT)


def loss_at_date(
    *,
    seats: int,
    batch: float,
    steps: float,
    inner_steps: float,
    delay: float = 0.0,
    codec: str = "int8",
    has_batch_limit: bool = True,
    exponent: float = LOSS_EXPONENT,
    parameters: float = FITTED_SIZE,
) -> float:
    """Return the loss that a run reaches by its date, in a unit in which only ratios for the same model mean anything.

    More seats bring more tokens, but each token then teaches less, above all if the averages arrive late. Four times
    the seats with the same batch each thus lower the loss of a short run by 8 % while the averages stay quick::

        loss_at_date(seats=32, batch=4096, steps=50_000, inner_steps=100)
        / loss_at_date(seats=8, batch=4096, steps=50_000, inner_steps=100)

    The data is assumed to suffice. If it does not, pass the steps that it allows.

    Args:
        seats: The nodes that train, or the lanes.
        batch: The mean tokens in a step of one of them that reach the model.
        steps: The steps that each takes from the start of the run to the date.
        inner_steps: The steps that a round really has, which are more than planned if the links stretch it.
        delay: The share of a round for which the nodes train on before an average arrives, from 0 to 1.
        codec: The name of the codec, including its density.
        has_batch_limit: Whether the rule for the largest batch holds, which was fitted to pre-training at scale.
        exponent: The :func:`loss_exponent` of the run, which must be the same on both sides of a ratio.
        parameters: The size of the model.
    """
    tokens = seats * batch * steps
    rounds = steps / inner_steps
    lateness = math.pow(delay, DELAY_EXPONENT) * math.sqrt(max(seats / DELAY_SEATS, 1))
    # Beyond the largest batch that a plan accepts, further tokens in a step are taken to add only their square root.
    excess = max(seats * batch / (LARGE_BATCH * suited_batch(max(round(tokens), 1))), 1)
    useful_tokens = tokens / math.sqrt(excess) if has_batch_limit else tokens
    return math.pow(useful_tokens, -exponent) * math.exp(_cost(seats, parameters, rounds, lateness, codec, rounds))


def planned_loss(prediction: Prediction, parameters: float, subwords: float) -> float:
    """Return the :func:`expected_loss` of a planned run with these sizes, raised by what its settings cost."""
    cost = planned_cost(prediction, loss_exponent(parameters, subwords))
    return expected_loss(parameters, subwords) * math.exp(cost)


def planned_cost(prediction: Prediction, exponent: float) -> float:
    """Return the :func:`loss_cost` of a whole planned run, with that of too large a batch."""
    in_swarm = loss_at_date(
        seats=prediction.replicas,
        batch=prediction.step_tokens / prediction.replicas,
        steps=prediction.job.tokens / prediction.step_tokens,
        inner_steps=prediction.settings.inner_steps * prediction.stretch,
        delay=prediction.delay,
        codec=prediction.settings.format,
        exponent=exponent,
        parameters=prediction.job.shape.trained,
    )
    in_one_process = math.pow(prediction.job.tokens, -exponent)
    return math.log(in_swarm / in_one_process)


def loss_cost(prediction: Prediction, rounds: float, codec_rounds: float | None = None) -> float:
    """Return the share by which the settings of a prediction raise the final loss above that of one process.

    Args:
        prediction: The predicted run.
        rounds: The rounds of the whole run, if all were as long as the predicted ones.
        codec_rounds: The rounds in which the codec is used, if those are fewer.
    """
    lateness = math.pow(prediction.delay, DELAY_EXPONENT)
    size = prediction.job.shape.trained
    return _cost(prediction.replicas, size, rounds, lateness, prediction.settings.format, codec_rounds or rounds)


def _cost(seats: int, parameters: float, rounds: float, lateness: float, codec: str, codec_rounds: float) -> float:
    smallest, largest = FITTED_SIZES
    for_size = math.pow(FITTED_SIZE / min(max(parameters, smallest), largest), SIZE_EXPONENT)
    for_rounds = 1 / math.sqrt(max(rounds, 1))
    for_large_crowd = math.pow(max(seats / LARGE_CROWD, 1), LARGE_CROWD_EXPONENT)
    crowd = (CROWD + AVERAGING * for_rounds) * math.log(seats) * for_large_crowd * for_size
    compression = get_codec(codec).loss_cost / math.sqrt(max(codec_rounds, 1))
    return crowd + DELAY * lateness * for_rounds + compression


def batch_cost(step_tokens: float, tokens: float) -> float:
    """Return the share by which too few, too large steps raise the loss: 0.5 % for twice the suited batch."""
    excess = max(step_tokens / suited_batch(max(round(tokens), 1)), 1)
    return BATCH * math.log(excess) ** 2


def token_value(cost: float, exponent: float = LOSS_EXPONENT) -> float:
    """Return what a token teaches with this :func:`loss_cost`, relative to one without any."""
    return math.exp(-cost / exponent)


def weight_of_speed(seconds: float) -> float:
    """Return the share of its speed that counts for a run of this length. That of a run of minutes hardly matters."""
    return 1 / (1 + PATIENCE / seconds)


def learning_speed(prediction: Prediction) -> float:
    """Return the tokens per second of a planned run, each weighed by what it teaches."""
    rounds = prediction.rounds / prediction.stretch
    exponent = loss_exponent(prediction.job.shape.trained, prediction.job.tokens)
    return prediction.tokens_per_second * token_value(loss_cost(prediction, rounds), exponent)
