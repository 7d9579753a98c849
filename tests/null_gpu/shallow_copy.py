"""The compiler's process for a model without weights."""

import runpy

from atoll.node.training.passes.compiler_process import WORKER

from .steps import without_values

if __name__ == "__main__":
    with without_values():
        runpy.run_module(WORKER, run_name="__main__")
