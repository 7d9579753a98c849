"""The verdict on one update."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.protocol.audit.collection import Start
from atoll.protocol.audit.replay import Calibration, Replay, thinned, verdict_of
from atoll.protocol.audit.scores import Window
from atoll.protocol.rules.statements import units_in
from atoll.protocol.wire.messages import GENESIS, Span, Trained

from ....simulated.arithmetic import ArithmeticLearner, ArithmeticToy
from ....simulated.learning import units_of

SIZE, STEPS, UNITS = 8192, 20, 160
MANIFEST = ArithmeticToy().manifest
OWN = Trained(STEPS, (Span(0, UNITS),))


class Trainer:
    def __init__(self, shared):
        self.learner = ArithmeticLearner(np.zeros(SIZE, np.float32), shared)

    async def train(self, weights, spans, steps, outer_step):
        if weights is not None:
            self.learner.weights[:] = weights
            self.learner.optimizer.reset()
        for step, batch in enumerate(np.array_split(units_of(spans), steps)):
            self.learner.step(batch, outer_step, step)
        return self.learner.weights


def update(first, *, one_in=1, shared=0.03):
    """Return the pseudo-gradient of a member that has trained on other samples before."""
    learner = ArithmeticLearner(np.zeros(SIZE, np.float32), shared)
    for start in 5000, first:
        learner.weights[:] = 0
        for batch in np.split(np.arange(start, start + UNITS), STEPS):
            learner.step(batch[::one_in], 0, 0)
    return -learner.weights


def noise():
    return np.random.default_rng(1).standard_normal(SIZE, np.float32)


def replay_of(sent, trained=OWN):
    """Return the audit of member 0."""

    async def offload(function, *arguments):
        return function(*arguments)

    halves = slice(0, SIZE // 2), slice(SIZE // 2, SIZE)
    windows = {n: Window(half, [], {m: x[half] for m, x in enumerate(sent)}) for n, half in enumerate(halves)}
    start = Start(GENESIS, np.zeros(SIZE, np.float32), windows)
    return Replay(MANIFEST, SimpleNamespace(offload=offload), start, 0, trained, np.random.default_rng(0))


def judge(sent, calibration=None, *, shared=0.03, is_decisive=True):
    """Return the outcome for member 0, and how many rounds the auditor has trained."""
    replay = replay_of(sent)
    verdict = asyncio.run(replay.judge(Trainer(shared), calibration or Calibration(), is_decisive=is_decisive))
    return verdict.outcome, replay.units / UNITS


def test_an_honest_update_passes_after_one_replay():
    assert judge([update(0), update(1000), update(2000)]) == ("passed", 1)


def test_a_majority_cannot_frame_a_member_by_copying_it():
    assert judge([update(0)] * 4) == ("passed", 3)


@pytest.mark.parametrize("others", [[], [update(1000), update(2000)], [noise()] * 3], ids=["alone", "honest", "noise"])
@pytest.mark.parametrize(
    "false",
    [noise(), np.zeros(SIZE, np.float32), -update(0), update(1000), update(1000) + update(2000), update(0, one_in=8)],
    ids=["noise", "zeros", "reversed", "copy", "mix", "an eighth of the work"],
)
def test_a_false_update_fails_whatever_the_others_send(false, others):
    assert judge([false, *others])[0] == "failed"


def test_on_little_data_noise_still_fails_and_nobody_else_does():
    shared = 10.0  # All samples have nearly the same gradient.
    assert judge([update(0, shared=shared), update(1000, shared=shared)], shared=shared)[0] == "passed"
    assert judge([noise(), update(1000, shared=shared)], shared=shared)[0] == "failed"


def test_only_the_failure_that_names_a_member_needs_a_new_twin():
    calibration = Calibration()
    assert judge([noise()], calibration, is_decisive=False) == ("failed", 3)
    assert judge([noise()], calibration, is_decisive=False) == ("failed", 1)
    assert judge([noise()], calibration, is_decisive=True) == ("failed", 3)


def test_a_round_is_skipped_if_the_auditors_own_training_diverges():
    assert judge([update(0)], shared=float("nan"))[0] == "skipped"


def test_a_score_within_the_scatter_of_the_limit_is_not_judged():
    assert verdict_of(0.1, 0.3, (0.55, 0.65)).outcome == "failed"
    assert verdict_of(0.1, 0.3, (0.55, 0.65), scatter=0.1).outcome == "skipped"


@pytest.mark.parametrize(("sent", "outcome"), [(noise(), "failed"), (update(0), None)], ids=["noise", "honest"])
def test_a_screen_fails_noise_for_a_part_of_the_work(sent, outcome):
    part = thinned(OWN, 1 / 8, np.random.default_rng(0))
    replay = replay_of([sent], part)
    verdict = asyncio.run(replay.screen(Trainer(0.03), Calibration(), 1 / 8, is_decisive=True))
    assert (verdict and verdict.outcome) == outcome
    assert units_in(part.spans) == UNITS / 8
    assert replay.units <= 3 * UNITS / 8
