"""Trains the guides' models on the null GPU with a common card's free memory, until they are compiled unasked.

    make test-null-gpu ARGS='-- -m bench.step.common_cards'

Each process has a null GPU of its own, so the peaks of the trainer and the compiler are added up.
"""

import argparse
import math
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple
from unittest import mock

BATCH = 16
RTX_3060 = 11_200
RTX_4090 = 23_200
"""The free MiB of a card that also drives a desktop. torch runs the same kernels, those for sm_86, on both."""


class Case(NamedTuple):
    """A preset with Muon, or else LoRA with AdamW."""

    model: str
    free_mebibytes: int
    table: dict[str, object]


CASES = {
    "150m": Case("150m", RTX_3060, {}),
    "400m": Case("400m", RTX_3060, {}),
    "1b": Case("1b", RTX_4090, {}),
    "qlora-8b": Case("qwen3-8b", RTX_3060, {"lora_rank": 16, "base_dtype": "nf4"}),
    "lora-8b": Case("qwen3-8b", RTX_4090, {"lora_rank": 16}),
}


def measure(name: str, folder: Path) -> bool:
    """Print what one case does, and return whether it ends compiled and has kept within the card."""
    import torch
    from tests.null_gpu import shallow_copy, steps

    from atoll.node.training.fitting import CONTEXT, cap_allocator
    from atoll.node.training.passes import background
    from atoll.node.training.passes.compiler_process import CompilerProcess

    case = CASES[name]
    model = steps.model_named(case.model, folder, **case.table)
    with steps.quantizing_nothing():
        learner = steps.new_learner(
            model, BATCH, compile=None, optimizer="adamw" if case.table else "muon", encoding_vectors=2
        )
    capacity = learner.fit.capacity
    cap_allocator(learner.device, capacity)
    encoding = torch.empty(learner.fit.memory.encoding, dtype=torch.uint8, device=learner.device)
    step = steps.step_of(learner)
    step()
    settings = learner.settings
    print(f"{name}: {learner.fit}", flush=True)

    trial = background.BackgroundTrial(learner)
    with mock.patch.object(background, "CompilerProcess", wraps=CompilerProcess) as process:
        trial.advance(math.inf)
    if learner.loan is None:
        return False
    compiler = process.call_args.args[0].fit
    torch.cuda.reset_peak_memory_stats()
    step()
    peak = torch.cuda.max_memory_reserved() + CONTEXT
    print(f"  the compiler: {compiler}")
    print(f"  meanwhile: passes of {learner.loan.micro_batch} in {peak / 1e9:.1f} GB, from {learner.settings}")
    while learner.loan is not None:
        time.sleep(1.0)
        trial.advance(math.inf)
    if not learner.awaits_trial:
        return False
    tensors, reserved = map(int, (folder / shallow_copy.PEAK_FILE).read_text().split())
    compilers_peak = reserved + CONTEXT
    print(f"  the compiler took {compilers_peak / 1e9:.2f} GB, of which tensors {tensors / 1e9:.2f}", flush=True)
    trial.finish()
    step()
    del encoding
    print(f"  compiled: {learner.blocks.is_compiled}; uncompiled calls: {learner.blocks.misses}", flush=True)
    has_fitted = peak + compilers_peak <= capacity
    return learner.blocks.is_compiled and not learner.blocks.misses and learner.settings == settings and has_fitted


def measure_here(name: str) -> bool:
    """Run :func:`measure` on this process's card."""
    from tests.null_gpu import steps

    with tempfile.TemporaryDirectory() as folder, steps.without_values(), steps.without_times():
        os.environ.update(ATOLL_CACHE=folder, XDG_STATE_HOME=folder)
        return measure(name, Path(folder))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--case", choices=CASES, action="append", help="the model (default: all)")
    parser.add_argument("--here", choices=CASES, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if "NULL_GPU_SM" not in os.environ:
        parser.error("this needs the null GPU; run make test-null-gpu ARGS='-- -m bench.step.common_cards'")
    if options.here:
        return 0 if measure_here(options.here) else 1
    codes = []
    for name in options.case or CASES:
        environment = os.environ | {"NULL_GPU_MIB": str(CASES[name].free_mebibytes)}
        codes.append(subprocess.call([sys.executable, "-m", __spec__.name, "--here", name], env=environment))
    return 1 if any(codes) else 0


if __name__ == "__main__":
    sys.exit(main())
