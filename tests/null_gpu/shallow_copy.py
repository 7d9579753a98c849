"""The compiler's process for a model without weights. It leaves its peaks of memory in ``$XDG_STATE_HOME``."""

import os
import runpy
from pathlib import Path

import torch

from .steps import without_values

PEAK_FILE = "compiler-peak"

if __name__ == "__main__":
    from atoll.node.training.passes import compiler_process, compiling

    compile_now = compiling.CompileTrial.compile_now

    def compile_and_measure(trial, **options):
        objection = compile_now(trial, **options)
        folder = Path(os.environ["XDG_STATE_HOME"])
        folder.mkdir(exist_ok=True)
        (folder / PEAK_FILE).write_text(f"{torch.cuda.max_memory_allocated()} {torch.cuda.max_memory_reserved()}")
        return objection

    compiling.CompileTrial.compile_now = compile_and_measure
    with without_values():
        runpy.run_module(compiler_process.WORKER, run_name="__main__")
