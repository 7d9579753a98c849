"""Counts the work and the memory of a training step on the simulated CUDA device: ``python -m bench.simulated_gpu``.

``step``    atoll's step against a plain transformers loop with autocast and the same optimizer, as ratios.
``memory``  The calculated memory of whole models and stages against the peak of their tensors.

The device holds sizes without values, so nothing is timed. docs/dev/testing.md describes it.
"""

import argparse
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests import cuda

CONTEXT = 2048
BATCH = 4


def models(folder: Path) -> Iterator[tuple[str, Any, str]]:
    """Yield the name, the ``[model]`` table and the optimizer of each case."""
    from tests.cuda.steps import QWEN, sized_model

    from atoll.node.models.config import ModelConfig

    for preset in ("150m", "1b"):
        yield preset, ModelConfig.from_table({"architecture": "qwen3", "preset": preset}), "muon"
    yield "qwen-0.5b", sized_model(folder, QWEN, CONTEXT), "adamw"
    yield "qwen-0.5b-lora", sized_model(folder, QWEN, CONTEXT, lora_rank=16), "adamw"


def compare_steps(folder: Path) -> Iterator[dict[str, object]]:
    from tests.cuda.steps import counted, learner_step, new_learner, plain_step

    from atoll.node.models.config import InnerConfig

    for name, model, optimizer in models(folder):
        inner = InnerConfig.from_table({"optimizer": optimizer, "batch": BATCH})
        ours = counted(learner_step(new_learner(model, inner)))
        plain = counted(plain_step(model, inner))
        yield {
            "model": name,
            "flops_ratio": round(ours.flops.total() / plain.flops.total(), 4),
            "traffic_ratio": round(ours.traffic.total() / plain.traffic.total(), 4),
            "peak_ratio": round(ours.peak / plain.peak, 4),
            "waits": ours.waits,
            "plain_waits": plain.waits,
        }


def compare_memory(folder: Path) -> Iterator[dict[str, object]]:
    from tests.cuda import steps
    from tests.cuda.card import card

    from atoll.node.models.config import InnerConfig, ModelConfig

    def row(name: str, learner: Any, step: Any) -> dict[str, object]:
        peak, predicted = steps.counted(step(learner)).peak, steps.predicted(learner)
        sizes = {"peak_gb": round(peak / 1e9, 2), "predicted_ratio": round(predicted / peak, 3)}
        return {"model": name, "settings": str(learner.settings), **sizes}

    for name, model, optimizer in models(folder):
        inner = InnerConfig.from_table({"optimizer": optimizer, "batch": BATCH})
        for changes in ({}, {"micro_batch": 2, "checkpointing": True, "chunked_loss": True}):
            card.measure()
            yield row(name, steps.new_learner(model, inner, **changes), steps.learner_step)
    staged = {
        "1b": (ModelConfig.from_table({"architecture": "qwen3", "preset": "1b", "cuts": "5,10,15"}), (0, 1, 3)),
        "qwen-0.5b": (steps.sized_model(folder, steps.QWEN, CONTEXT, cuts="4,20"), (0, 1, 2)),
    }
    for name, (model, indices) in staged.items():
        for index, frugal in [*((index, {}) for index in indices), (1, {"recompute": True})]:
            card.measure()
            yield row(f"{name}, stage {index}", steps.new_stage(model, index, BATCH, **frugal), steps.stage_step)


def main() -> None:
    parts = {"step": compare_steps, "memory": compare_memory}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    part = parser.parse_args().part
    if why := cuda.why_unavailable():
        raise SystemExit(why)
    cuda.install()
    from tests.cuda.card import card

    card.replace(has_values=False)
    with tempfile.TemporaryDirectory(prefix="atoll-gpu-") as folder:
        os.environ["ATOLL_CACHE"] = str(Path(folder, "cache"))
        for row in parts[part](Path(folder, "model")):
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
