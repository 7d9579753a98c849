"""Compares the host's time for a fixed step with that for a plain one, on the null GPU, whose kernels take no time.

    make test-null-gpu ARGS='-- -m bench.step.null_gpu'

The plain step launches each kernel from Python. The fixed one packs its examples and replays CUDA graphs. The times are
means over a node's first steps, for which the base has yet to see every rehearsed row. The card has 24 GB. The README's
model and its rehearsed rows are downloaded from Hugging Face.
"""

import argparse
import gc
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

MAX_SHARE = 0.1
"""Of the plain step's time, for the cases with a target."""
STEPS = 48
CONTEXT = 1024


class Case(NamedTuple):
    """A preset with Muon on plain text, or else LoRA with AdamW on chats."""

    batch: int
    table: dict[str, Any] | None = None
    has_target: bool = False


CASES = {
    "readme": Case(3, {}, has_target=True),
    "qwen3-0.6b": Case(3, {"lora_rank": 16}, has_target=True),
    "150m": Case(14),
    "1b": Case(2),
    "qwen3-8b": Case(3, {"lora_rank": 16, "base_dtype": "nf4"}),
}


class Rehearsing(NamedTuple):
    """The sequences of ``trained``, with the rows that another run rehearses for the same units."""

    trained: Any
    other: Any

    def batch(self, units: Any) -> Any:
        batch = self.trained.batch(units)
        batch.rehearsed = self.other.batch(units).rehearsed
        return batch


def readme_run(folder: Path) -> tuple[Any, Any]:
    """Return the ``[model]`` table and the samples of the run of ``bench.finetune facts``."""
    from atoll.node.data.loader import open_samples
    from atoll.node.models.catalog import spec_of
    from atoll.organiser.drafts.manifest_draft import build_manifest
    from atoll.organiser.drafts.scaling import REHEARSAL
    from atoll.organiser.drafts.tables import Tables

    from ..support.first_screen import MODEL
    from ..support.judge import chat, read_set

    facts, _ = read_set("ferry")
    rows = [{"messages": chat(question, fact.answer)} for fact in facts for question in fact.questions]
    file = folder / "chats.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    data = {"source": "files", "path": str(file), "packing": "single"}
    draft = {"model": {"source": "hf", "name": MODEL, "lora_rank": 8}, "data": data | {"rehearsal": REHEARSAL}}
    tables = Tables.of(build_manifest(draft, digest=False).model_dump())
    return tables.model, open_samples(tables.data, spec_of(tables.model))


def mixed_chats() -> Any:
    """Return chats of 100 to 1,000 tokens, with a mean of about 390."""
    from tests.support.chats import ChatSamples

    lengths = np.exp(np.random.default_rng(0).uniform(np.log(100), np.log(1000), (STEPS * 3, 1)))
    return ChatSamples(lengths.astype(int), CONTEXT)


def step_seconds(model: Any, samples: Any, case: Case, *, is_fixed: bool, is_compiled: bool) -> float:
    """Print the figures of one learner, and return its CPU seconds for a step."""
    import torch
    from tests.null_gpu import launches, steps

    began = time.process_time()
    optimizer = "muon" if case.table is None else "adamw"
    options = {"is_fixed": is_fixed, "compile": is_compiled, "has_examples": samples is not None}
    learner = steps.new_learner(model, case.batch, optimizer=optimizer, **options)
    start = time.process_time() - began
    learner.samples = samples or learner.samples
    units = np.arange((STEPS + 2) * case.batch).reshape(-1, case.batch)
    learner.step(units[-1], 0, 50)
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    launches()
    began = time.process_time()
    for number in range(STEPS):
        learner.step(units[number], 0, 50, lambda: None, units[number + 1])
    seconds = (time.process_time() - began) / STEPS
    memory = f"{torch.cuda.max_memory_reserved() / 1e9:.1f} GB ({learner.fit.memory.total / 1e9:.1f} calculated)"
    print(f"  {'fixed' if is_fixed else 'plain'}: {1000 * seconds:.1f} ms, {launches().total() // STEPS} launches")
    print(f"    {memory}, {learner.settings}, started in {start:.0f} CPU s", flush=True)
    return seconds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--case", choices=CASES, action="append", help="the model (default: all)")
    parser.add_argument("--compile", action="store_true", help="compile the fixed step too, as a long run does")
    options = parser.parse_args()
    if "NULL_GPU_SM" not in os.environ:
        parser.error("this needs the null GPU; run make test-null-gpu ARGS='-- -m bench.step.null_gpu'")
    from tests.null_gpu import steps

    is_met = True
    with tempfile.TemporaryDirectory() as folder:
        readme_model, readme_samples = readme_run(Path(folder))
        for name in options.case or CASES:
            case = CASES[name]
            model, samples = readme_model, readme_samples
            if name != "readme":
                model = steps.model_named(name, Path(folder), **case.table or {})
                samples = None if case.table is None else Rehearsing(mixed_chats(), readme_samples)
            print(f"{name}, batch {case.batch}", flush=True)
            with steps.without_values(), steps.quantizing_nothing():
                plain = step_seconds(model, samples, case, is_fixed=False, is_compiled=False)
                fixed = step_seconds(model, samples, case, is_fixed=True, is_compiled=options.compile)
            print(f"  share: {fixed / plain:.3f}", flush=True)
            is_met &= fixed <= MAX_SHARE * plain or not case.has_target
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
