"""The two flaws of a plan that a longer run would mend: too large a batch, and too few rounds."""

import math

from atoll.organiser.drafts import scaling
from atoll.organiser.drafts.scaling import FEW_ROUNDS, LARGE_BATCH
from atoll.protocol.base.units import format_count, several

from .job import Job
from .prediction import Prediction


def largest_step(job: Job) -> float:
    """Return the most tokens that a step of all nodes should have."""
    # The rule was fitted to pre-training, and a few short sequences exceed it in any small run.
    if job.is_pretrained or job.examples_per_sequence or job.shape.trained <= scaling.SMALL:
        return math.inf
    return LARGE_BATCH * scaling.suited_batch(job.tokens)


def needed_rounds(found: Prediction) -> int:
    return scaling.FEW_TUNING_ROUNDS if found.job.is_tuned and not found.settings.overlap else FEW_ROUNDS


def shortfall(found: Prediction) -> float:
    """Return by what factor the batch is too large or the rounds are too few. It is at most 1 without a flaw."""
    return max(found.step_tokens / largest_step(found.job), needed_rounds(found) / found.actual_rounds)


def describe(found: Prediction) -> str:
    """Return the flaws as a part of a sentence, which is empty if there are none."""
    flaws = []
    if found.step_tokens > largest_step(found.job):
        times = found.step_tokens / scaling.suited_batch(found.job.tokens)
        tokens = format_count(found.step_tokens * found.job.fill)
        flaws.append(f"a step of all nodes has {tokens} tokens, {times:.0f} times as many as suit this budget")
    if found.actual_rounds < needed_rounds(found):
        rounds = f"the run has only {several(found.actual_rounds, 'round')}"
        if found.actual_rounds < found.rounds:
            rounds = f"the links have time for only {found.actual_rounds} of the {found.rounds} planned rounds"
        flaws.append(f"{rounds}, where DiLoCo needs {needed_rounds(found)}")
    return ", and ".join(flaws)
