"""``python -m tests.support.lazy_node node ADDRESS ...`` is a node that trains on an eighth of the rows that it claims.

Its batch must have eight rows or more. This file also runs its trainer.
"""

import sys

AS_TRAINER = "--as-trainer"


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
    Learner.step = lambda learner, units, *arguments, **options: step(learner, units[::8], *arguments, **options)
    sys.argv.remove(AS_TRAINER)
    main()


if __name__ == "__main__":
    run_trainer() if AS_TRAINER in sys.argv else run_node()
