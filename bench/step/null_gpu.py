"""Compares atoll's compiled step with the same model in a plain loop under ``torch.compile``, on the null GPU.

    make test-null-gpu ARGS='-- -m bench.step.null_gpu'

The plain loop compiles the model and its loss as one graph, which takes time for every layer. So its launches are
extrapolated from one and two layers, and the peaks are compared at two layers. Both loops use AdamW.
"""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

MAX_OVER_PLAIN = 1.1
MAX_LORA_CPU_SHARE = 1 / 3
UNTUNED = {"triton.autotune_pointwise": False, "compile_threads": 1}
"""Tuning compiles each kernel several times, and changes no count."""


class Case(NamedTuple):
    """A run with its batch for a card with 24 GB."""

    batch: int
    lora_rank: int | None = None
    is_packed: bool = False


CASES = {
    "150m": Case(14),
    "1b": Case(2),
    "smollm2-135m": Case(3, lora_rank=16),
    "llama-1b": Case(3, lora_rank=16, is_packed=True),
}


def plain_step(learner: Any) -> Callable[[], float]:
    """Return a step of a plain compiled loop with the model and the samples of an eager learner."""
    import torch
    import torch.nn.functional as F

    from atoll.node.training.device_model import to_device

    model, device = learner.model, learner.device
    batch = learner.samples.batch(range(learner.inner.batch))
    optimizer = torch.optim.AdamW(model.named.values(), fused=True)

    @torch.compile(dynamic=False, options={**UNTUNED})
    def loss_of(inputs: torch.Tensor, targets: torch.Tensor, positions: torch.Tensor | None) -> torch.Tensor:
        if hasattr(model, "model"):
            logits = model.model(input_ids=inputs, position_ids=positions, use_cache=False).logits
        else:
            logits = model(inputs, positions)
        return F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())

    def step() -> float:
        copy = to_device(batch, device)
        with torch.autocast("cuda", torch.bfloat16):
            loss = loss_of(copy.inputs, copy.targets, copy.positions)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.named.values(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return step


def measure(name: str, folder: Path) -> bool:
    """Print the figures of one case, and return whether they meet the targets."""
    import torch
    from tests.null_gpu import steps

    from atoll.node.training.blocks import blocks_of

    case = CASES[name]

    def learner(layers: int | None, is_compiled: bool = False) -> Any:
        table = {"lora_rank": case.lora_rank} if case.lora_rank else {}
        model = steps.model_named(name, folder, layers, **table)
        return steps.new_learner(model, case.batch, compile=is_compiled, is_packed=case.is_packed)

    torch.compiler.reset()
    began = time.process_time()
    shallow = learner(2, is_compiled=True)
    print(f"{name}, batch {case.batch}: started in {time.process_time() - began:.0f} CPU s", flush=True)
    steps.step_through_shapes(shallow)
    peak = steps.counted(steps.step_of(shallow)).reserved
    shallow_misses = shallow.blocks.misses
    del shallow

    whole = learner(None, is_compiled=True)
    ours = steps.counted(steps.step_of(whole))
    misses = shallow_misses + whole.blocks.misses
    is_compiled = whole.blocks.is_compiled
    whole.blocks.discard_compiled()
    eager = steps.counted(steps.step_of(whole))
    layers = len(blocks_of(whole.model))
    print(f"  {whole.settings}; compiled: {is_compiled}; uncompiled calls: {misses}")
    del whole
    share = ours.cpu_seconds / eager.cpu_seconds
    print(f"  CPU time: {1000 * ours.cpu_seconds:.0f} ms, {share:.2f} of the eager step's")
    print(f"  peak: {ours.reserved / 1e9:.2f} GB, eager {eager.reserved / 1e9:.2f} GB", flush=True)

    plain = []
    for depth in (1, 2):
        torch.compiler.reset()
        plain.append(steps.counted(plain_step(learner(depth))))
    one, two = plain
    launches = ours.launches() / (one.launches() + (layers - 1) * (two.launches() - one.launches()))
    print(f"  launches: {ours.launches()}, {launches:.2f} of the plain loop's; eager {eager.launches()}")
    print(f"  peak of two layers: {peak / 1e9:.2f} GB, {peak / two.reserved:.2f} of the plain loop's", flush=True)
    is_lean = max(launches, peak / two.reserved) <= MAX_OVER_PLAIN
    return is_compiled and not misses and is_lean and (not case.lora_rank or share <= MAX_LORA_CPU_SHARE)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--case", choices=CASES, action="append", help="the model (default: all)")
    names = parser.parse_args().case or CASES
    if "NULL_GPU_SM" not in os.environ:
        parser.error("this needs the null GPU; run make test-null-gpu ARGS='-- -m bench.step.null_gpu'")
    # With AdamW's state, 1b would checkpoint on 24 GB, and so do other work than the plain loop.
    os.environ["NULL_GPU_MIB"] = str(48 * 1024)
    from tests.null_gpu import steps

    from atoll.node.training.passes.compiled_code import INDUCTOR_OPTIONS

    INDUCTOR_OPTIONS.update(UNTUNED)
    with tempfile.TemporaryDirectory() as folder, steps.without_values():
        results = [measure(name, Path(folder)) for name in names]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
