"""What a run's settings cost in learning, so that a gain in speed can be weighed against it.

The constants are fitted to the small trials in docs/reference/results.md (Learning), and docs/reference/planner.md
compares them with those. Every cost shrank with the square root of the number of rounds there.
"""

from __future__ import annotations

import math

from .prediction import Prediction

AVERAGING = 0.25
"""The share by which averaging rarely raises the loss, times the square root of the rounds: 2.5 % with 100 rounds."""
DELAY = 0.35
"""The same for averages that arrive a whole round late, because the nodes have trained on."""
CODECS = {"int4": 0.02, "sparse-256": 0.125, "sparse-128": 0.3, "sparse": 0.7}
"""The same for each lossy format. The trials cannot tell ``int4`` from ``int8``, so its cost only breaks a tie."""
CROWD = 0.04
"""The share by which the loss rises when e times as many nodes train on the same tokens."""
LOSS_EXPONENT = 0.08
"""The loss falls with this power of the tokens, so 1 % of loss takes 13 % more tokens to make up."""


def loss_cost(prediction: Prediction, rounds: float, codec_rounds: float | None = None) -> float:
    """Return the share by which the settings of a prediction raise the final loss. Only differences mean anything.

    Args:
        prediction: The predicted run.
        rounds: The rounds of the whole run, if all were as long as the predicted ones.
        codec_rounds: The rounds in which the codec is used, if those are fewer.
    """
    timing = (AVERAGING + DELAY * prediction.delay) / math.sqrt(max(rounds, 1))
    codec = CODECS.get(prediction.settings.format, 0.0) / math.sqrt(max(codec_rounds or rounds, 1))
    return timing + codec + CROWD * math.log(prediction.replicas)


def token_value(cost: float) -> float:
    """Return what a token teaches with this :func:`loss_cost`, relative to one without any."""
    return math.exp(-cost / LOSS_EXPONENT)


def learning_speed(prediction: Prediction) -> float:
    """Return the tokens per second of a planned run, each weighed by what it teaches."""
    rounds = prediction.rounds / prediction.stretch
    return prediction.tokens_per_second * token_value(loss_cost(prediction, rounds))
