"""Compares an ordinary fine-tuning run of several nodes with TRL's ``SFTTrainer``, by the held-out loss.

The target is a loss at most 0.5 % above TRL's at the best of three rates with four nodes, and 1 % with eight. The arms
can run one at a time::

    python -m bench.against_trl --json arms.json --arms trl
    python -m bench.against_trl --json arms.json --arms atoll --nodes 8

``atoll`` has the settings that ``atoll host --lora 8 --rehearse 0 --set round.nodes=N`` plans. The node's learners take
turns in this process, and the protocol's codec, reducer and outer step merge their work. No average is lost.
``trl`` starts from the same weights, and trains the same tokens and labels in the same order. Apart from the rate,
it has TRL's default optimizer, schedule and batch. ``untrained`` trains nothing. With ``--lora 0``, both sides train
all weights, and TRL needs lower ``--rates``.

transformers and peft score the export of every arm. :mod:`.support.instructions` builds the examples. To try
other defaults, use ``--half 1`` and ``--set``, so that the reported half stays untouched.
"""

import argparse
import contextlib
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from huggingface_hub.utils import tqdm
from tests.support.packed import examples_of

from atoll.node.data.loader import open_samples
from atoll.node.devices.precisions import cpu_has_bfloat16
from atoll.node.models.catalog import spec_of
from atoll.node.models.export import Checkpoint, Metadata, Provenance
from atoll.node.models.isolation import can_isolate
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.drafts.tables import Tables
from atoll.organiser.exports.model_export import export_model
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.protocol.base.errors import AtollError
from atoll.protocol.codecs.base import Floats
from atoll.protocol.sync.locations import located_tables

from .codec_loss import Trial, run_rounds
from .support.common import Row, read_rows, stamp, table, write_rows
from .support.instructions import instructions
from .support.options import above_zero, at_least, rows_file

MODEL = "distilbert/distilgpt2"
ARMS = ("untrained", "trl", "atoll")
RATES = (1e-3, 2e-3, 4e-3)
TARGETS = {4: 0.005, 8: 0.01}
"""By the number of nodes, the share by which their loss may exceed TRL's best."""
IGNORED = -100
SCORED_AT_ONCE = 16
COLUMNS = (
    ("arm", "arm", "s"),
    ("rate", "peak rate", ".3g"),
    ("loss", "held-out loss", ".4f"),
    ("excess", "against the best TRL", "+.2%"),
    ("standard_error", "standard error", ".2%"),
    ("cpu_seconds", "CPU seconds", ".0f"),
)


class Comparison:
    """A planned run, whose files are in ``folder``, and the arms that train its examples."""

    def __init__(self, folder: Path, options: argparse.Namespace, rows: Sequence[Row]) -> None:
        self._folder, self._model, self._seed = folder, options.model, options.seed
        self._rank, self._held_out = options.lora, rows[: options.held_out]
        given = {"model": options.model, "nodes": options.nodes, "rehearse": "0", "seed": options.seed}
        given |= {"lora": self._rank or None, "epochs": options.epochs}
        given |= {"settings": [f"round.nodes={options.nodes}", *options.set]}
        for name, part in {"data": rows[options.held_out :], "val_data": self._held_out}.items():
            file = folder / f"{name}.jsonl"
            file.write_text("".join(json.dumps(row) + "\n" for row in part))
            given[name] = [str(file)]
        self.manifest = manifest = make_draft(plan_for_host(PlanRequest.read(given)).draft()).manifest
        self._tables = Tables.of(located_tables(manifest.model_dump()))
        self._spec = spec_of(self._tables.model)
        self._samples = open_samples(self._tables.data, self._spec)
        self._trial = Trial(
            peers=manifest.round.nodes,
            rounds=manifest.budget.rounds,
            inner_steps=manifest.round.inner_steps,
            batch=self._tables.inner.batch,
            pretrained=options.model,
        )
        units = np.arange(manifest.budget.rounds * manifest.round.inner_steps * manifest.batch)
        examples = examples_of(self._samples.batch(units))
        self._examples = [{"input_ids": tokens.tolist(), "labels": labels.tolist()} for tokens, labels in examples]

    def shared_settings(self) -> Row:
        """Return what two arms must have in common to be compared."""
        return {
            "model": self._model,
            "rank": self._rank,
            "seed": self._seed,
            "examples": len(self._examples),
            "tokens": sum(len(example["input_ids"]) for example in self._examples),
            "digest": blake3(json.dumps([self._examples, self._held_out]).encode()).hexdigest(),
        }

    def export(self, weights: Floats) -> Path:
        """Write weights as ``atoll export`` does, and return their folder."""
        manifest, folder = self.manifest, Path(tempfile.mkdtemp(dir=self._folder))
        metadata = Metadata("00" * 32, manifest.name, dict(manifest.model), 0, manifest.budget.rounds, 0, "00" * 32)
        export_model(Checkpoint(weights, self._tables.model, metadata, Provenance.of(manifest, "", {})), folder)
        return folder

    def untrained(self) -> Path:
        return self.export(self._spec.initial())

    def train_atoll(self) -> Path:
        torch.manual_seed(self._seed)
        rounds = run_rounds(self._trial, self.manifest, self._tables, self._samples)
        *_, weights = tqdm(rounds, "atoll", self._trial.rounds, unit="round")
        return self.export(weights)

    def train_trl(self, rate: float) -> Path:
        from datasets import Dataset
        from trl import SFTConfig, SFTTrainer

        folder = tempfile.mkdtemp(dir=self._folder)
        settings = SFTConfig(
            folder,
            learning_rate=rate,
            num_train_epochs=1,  # The examples are those of all epochs.
            train_sampling_strategy="sequential",
            padding_free=can_isolate(self._tables.model),  # This gives the same gradients in less time.
            max_length=None,
            seed=self._seed,
            use_cpu=True,
            bf16=cpu_has_bfloat16(),
            activation_checkpointing=False,
            save_strategy="no",
        )
        model, data = self._load(self.untrained()), Dataset.from_list(self._examples)
        with contextlib.redirect_stdout(sys.stderr):
            SFTTrainer(model, settings, train_dataset=data, processing_class=self._tokenizer()).train()
        model.save_pretrained(folder)
        return Path(folder)

    @torch.no_grad()
    def score(self, export: Path) -> Row:
        """Return the mean loss of the held-out completions' tokens, and each example's sum, without code of atoll."""
        from transformers import DataCollatorForSeq2Seq

        tokenizer = self._tokenizer()
        model = self._load(export).eval()
        examples = []
        for row in self._held_out:
            tokens = [*tokenizer.encode(row["prompt"] + row["completion"]), tokenizer.eos_token_id]
            start = len(tokenizer.encode(row["prompt"]))
            examples.append({"input_ids": tokens, "labels": [IGNORED] * start + tokens[start:]})
        examples.sort(key=lambda example: len(example["input_ids"]))  # This saves padding.
        collate = DataCollatorForSeq2Seq(tokenizer)
        sums, count = [], 0
        for first in range(0, len(examples), SCORED_AT_ONCE):
            batch = collate(examples[first : first + SCORED_AT_ONCE])
            targets = batch.pop("labels")[:, 1:]
            logits = model(**batch, use_cache=False).logits[:, :-1]
            losses = torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="none")
            sums += losses.view_as(targets).sum(1).tolist()
            count += int((targets != IGNORED).sum())
        return {"loss": sum(sums) / count, "example_losses": sums}

    def _load(self, export: Path) -> Any:
        from peft import PeftModel
        from transformers import AutoModelForCausalLM

        load = partial(AutoModelForCausalLM.from_pretrained, dtype=torch.float32, trust_remote_code=False)
        return PeftModel.from_pretrained(load(self._model), export, is_trainable=True) if self._rank else load(export)

    def _tokenizer(self) -> Any:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(self._model, padding_side="right", trust_remote_code=False)
        tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
        return tokenizer


def measure(comparison: Comparison, options: argparse.Namespace) -> list[Row]:
    """Run the chosen arms that ``--json`` lacks, and return all that have a result with today's settings."""
    manifest = comparison.manifest
    tables = manifest.model_dump(mode="json", include={"inner", "outer", "round", "codec", "budget"})
    arms: list[tuple[Row, Callable[[], Path]]] = [
        ({"arm": "untrained"}, comparison.untrained),
        *[({"arm": "trl", "rate": rate}, partial(comparison.train_trl, rate)) for rate in options.rates],
        ({"arm": "atoll", "rate": manifest.inner["adamw_lr"], **tables}, comparison.train_atoll),
    ]
    rows = []
    for own, train in arms:
        settings = own | comparison.shared_settings()
        row = next((row for row in read_rows(options.json) if settings.items() <= row.items()), None)
        if row is None and own["arm"] in options.arms:
            began = time.process_time()
            row = settings | comparison.score(train()) | {"cpu_seconds": time.process_time() - began} | stamp()
            write_rows(options.json, [*read_rows(options.json), row])
        if row is not None:
            rows.append(row)
    return rows


def against(row: Row, reference: Row) -> Row:
    """Return by which share a loss exceeds the reference's, and the standard error over the held-out examples."""
    differences = np.subtract(row["example_losses"], reference["example_losses"])
    error = differences.std(ddof=1) / len(differences) ** 0.5
    mean = statistics.fmean(reference["example_losses"])
    return {"excess": row["loss"] / reference["loss"] - 1, "standard_error": error / mean}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS, help="those to run now (default: all)")
    parser.add_argument("--rates", nargs="+", type=above_zero, default=RATES, help="TRL's peak rates")
    parser.add_argument("--nodes", type=int, choices=TARGETS, default=4, help="atoll's nodes (default: %(default)s)")
    parser.add_argument("--model", default=MODEL, help="a pretrained model (default: %(default)s)")
    parser.add_argument("--lora", type=at_least(0), default=8, help="the rank (default: 8), or 0 to train all weights")
    parser.add_argument("--examples", type=at_least(1), default=400, help="those to train (default: %(default)s)")
    parser.add_argument("--held-out", type=at_least(2), default=400, help="those to score (default: %(default)s)")
    parser.add_argument("--epochs", type=above_zero, help="the length of the run (default: that of a new run)")
    parser.add_argument("--half", type=int, choices=(0, 1), default=0, help="which half of all examples to use")
    parser.add_argument("--seed", type=at_least(0), default=0, help="the seed of the adapters, the order and dropout")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a field of atoll's manifest")
    parser.add_argument("--json", type=rows_file, help="a file that keeps finished arms, which are not repeated")
    return parser.parse_args()


def main() -> int:
    options = parse()
    with tempfile.TemporaryDirectory(prefix="atoll-against-trl-") as folder:
        try:
            examples = instructions(options.held_out + options.examples, options.half)
            comparison = Comparison(Path(folder), options, examples)
        except (ValueError, AtollError) as error:
            sys.exit(f"error: {error}")
        rows = measure(comparison, options)
    references = [row for row in rows if row["arm"] == "trl"]
    if references:
        best = min(references, key=lambda row: row["loss"])
        rows = [row if row is best else row | against(row, best) for row in rows]
    print(table(rows, COLUMNS))
    return int(any(row.get("excess", 0) > TARGETS[options.nodes] for row in rows if row["arm"] == "atoll"))


if __name__ == "__main__":
    sys.exit(main())
