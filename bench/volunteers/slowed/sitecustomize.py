"""Makes a real trainer as slow as a given card by sleeping, and writes down what it does.

Python imports this file at start-up if its folder is on ``PYTHONPATH``. It therefore reaches the trainer child of any
release of atoll, and must not import ``bench``. Each line of the diary is a JSON list: a time, a word and a value.
"""

import json
import os
import sys
import time
from typing import Any

DIARY = "SLOWED_DIARY"
UNIT_SECONDS = "SLOWED_UNIT_SECONDS"
LISTENS = 1.0
"""The most seconds for which a step ignores orders, as in the learner."""


def slow_down(path: str, unit_seconds: float) -> None:
    import atoll
    from atoll.node.islands.trainer.worker import Worker
    from atoll.node.training.learner import Learner

    diary = open(path, "a", buffering=1)  # noqa: SIM115
    real_step = Learner.step
    real_rest = Worker.record_idle
    real_freeze = Worker.freeze

    def note(word: str, value: object = None) -> None:
        diary.write(json.dumps([time.time(), word, value]) + "\n")

    def step(learner: Learner, units: Any, outer_step: int, steps: int, between: Any, upcoming: Any) -> float:
        note("step")
        seconds = unit_seconds * len(units)
        # Sleeping comes first, so that an order in the middle of a step finds the weights unchanged.
        while seconds > 1.5 * LISTENS:
            time.sleep(LISTENS)
            seconds -= LISTENS
            between()
            note("step")
        due = time.monotonic() + seconds
        loss = real_step(learner, units, outer_step, steps)
        time.sleep(max(due - time.monotonic(), 0))
        note("stepped", learner.tokens_per_step)
        return loss

    def rest(worker: Worker) -> None:
        has_samples = worker.is_in_step or worker.leased >= worker.batch
        note("held" if has_samples else "dry")
        real_rest(worker)

    def freeze(worker: Worker, message: Any) -> None:
        note("snapshot")
        real_freeze(worker, message)

    for owner, name, method in ((Learner, "step", step), (Worker, "record_idle", rest), (Worker, "freeze", freeze)):
        setattr(owner, name, method)
    note("source", atoll.__file__)


if DIARY in os.environ and "atoll.node.islands.trainer.child" in sys.orig_argv:
    slow_down(os.environ[DIARY], float(os.environ[UNIT_SECONDS]))
