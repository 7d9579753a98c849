"""Counts what the default rehearsal adds to a step, on the null GPU.

    make test-null-gpu ARGS='-- -m bench.step.rehearsal'

The first case is the README's run, compiled and eager, in a node's first steps, for which the base has yet to see every
rehearsed row. The second has 64 packed examples in a step, a vocabulary of 152,000 and a chunked loss. The README's
model is downloaded from Hugging Face.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from .null_gpu import UNTUNED

MAX_RATIO = 1.6
STEPS = 48
BATCH = 4
PACKED_EXAMPLES = 16
"""The examples in each sequence of the second case."""


class Step(NamedTuple):
    launches: int
    cpu_seconds: float
    passes: int


class Beside(NamedTuple):
    """The sequences of ``trained``, with the rows that ``rehearsing`` has for ``factor`` times as many units."""

    trained: Any
    rehearsing: Any
    factor: int

    def batch(self, units: Any) -> Any:
        batch = self.trained.batch(units)
        examples = np.arange(self.factor * units[0], self.factor * (units[-1] + 1))
        batch.rehearsed = self.rehearsing.batch(examples).rehearsed if self.factor else None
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


def take_steps(learner: Any, samples: Any, first: int, count: int) -> list[Step]:
    """Take consecutive steps as a node does. The host's time includes that for reading the batch."""
    from tests.null_gpu import launches

    from atoll.node.training.blocks import blocks_of

    calls: list[None] = []
    learner.samples = samples
    found = []
    with blocks_of(learner.model)[0].register_forward_pre_hook(lambda *_: calls.append(None)):
        for number in range(first, first + count):
            calls.clear()
            launches()
            began = time.process_time()
            learner.step(np.arange(number * BATCH, (number + 1) * BATCH), 0, 50, lambda: None)
            seconds = time.process_time() - began
            found.append(Step(launches().total(), seconds, len(calls)))
    return found


def compare(learner: Any, samples: Any, first: int) -> bool:
    """Print the work of steps with and without rehearsal, which take turns, and return whether it meets the target."""
    without = Beside(samples, samples, 0)
    take_steps(learner, without, first, 2)
    plain, rehearsing = [], []
    for number in range(first, first + STEPS):
        plain += take_steps(learner, without, number, 1)
        rehearsing += take_steps(learner, samples, number, 1)
    ratios = []
    for field in Step._fields:
        ours, theirs = ([getattr(step, field) for step in steps] for steps in (rehearsing, plain))
        usual = statistics.fmean(theirs)
        ratios.append(statistics.fmean(ours) / usual)
        print(f"  {field}: {usual:.4g} without, {ratios[-1]:.2f} times that with, at most {max(ours) / usual:.2f}")
    return max(ratios) <= MAX_RATIO


def count_packed_passes(folder: Path, readme_samples: Any) -> None:
    from tests.cuda.steps import QWEN, sized_model
    from tests.null_gpu import steps

    from atoll.node.sizing.device import LOGITS_AT_ONCE

    model = sized_model(folder / "qwen", QWEN | {"num_hidden_layers": 2}, 1024, lora_rank=8)
    learner = steps.new_learner(model, BATCH, is_packed=True)
    learner.model.logits_at_once = LOGITS_AT_ONCE
    trained = steps.Examples(model.context, PACKED_EXAMPLES)
    plain = take_steps(learner, Beside(trained, readme_samples, 0), 0, 3)[-1]
    print(f"packed, {learner.settings}: {plain.passes} forward pass without rehearsal")
    rehearsing = Beside(trained, readme_samples, PACKED_EXAMPLES)
    for when in ("at first", "once the base has seen the rows"):
        passes = [step.passes for step in take_steps(learner, rehearsing, 0, 4)]
        print(f"  with 21 rehearsed rows, {when}: {passes}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--eager", action="store_true", help="leave out the compiled case")
    options = parser.parse_args()
    if "NULL_GPU_SM" not in os.environ:
        parser.error("this needs the null GPU; run make test-null-gpu ARGS='-- -m bench.step.rehearsal'")
    from tests.null_gpu import steps

    from atoll.node.training.passes.compiled_code import INDUCTOR_OPTIONS

    INDUCTOR_OPTIONS.update(UNTUNED)
    with tempfile.TemporaryDirectory() as folder:
        model, samples = readme_run(Path(folder))
        with steps.without_values():
            learner = steps.new_learner(model, BATCH, compile=not options.eager)
            is_met = True
            if not options.eager:
                print(f"compiled: {learner.blocks.is_compiled}; {learner.settings}")
                is_met = compare(learner, samples, 0) and learner.blocks.is_compiled and not learner.blocks.misses
                print(f"  uncompiled calls: {learner.blocks.misses}", flush=True)
                learner.blocks.discard_compiled()
            print("eager")
            is_met &= compare(learner, samples, 2 * STEPS)  # These steps have other rows.
            count_packed_passes(Path(folder), samples)
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
