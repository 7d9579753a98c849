"""``python -m tests.support.lazy_node node ADDRESS ...`` is a node that trains on other rows than it claims.

Its gradients are real, so only the specific test of an audit can tell. This file also runs its trainer.
"""

import sys

AS_TRAINER = "--as-trainer"
FAR = 10**9
"""The distance from a claimed row to the trained one, which no lease reaches."""


def run_node():
    from atoll.__main__ import main
    from atoll.protocol.base import child_process

    usual = child_process.command

    def command(module, *arguments):
        if module != "atoll.node.islands.trainer.child":
            return usual(module, *arguments)
        return [sys.executable, "-P", __file__, AS_TRAINER, *map(str, arguments)]

    child_process.command = command
    main()


def run_trainer():
    from atoll.node.islands.trainer.child import main
    from atoll.node.training.learner import Learner

    step = Learner.step
    Learner.step = lambda learner, units, *arguments, **options: step(learner, units + FAR, *arguments, **options)
    sys.argv.remove(AS_TRAINER)
    main()


if __name__ == "__main__":
    run_trainer() if AS_TRAINER in sys.argv else run_node()
