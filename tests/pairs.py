"""The main features of a run, the pairs that docs/reference/planner.md refuses, and few runs that cover all others."""

import re
import sys
from collections import Counter
from itertools import combinations, product
from pathlib import Path

import torch

import atoll
from atoll.__main__ import run
from atoll.protocol.base.errors import AtollError
from atoll.protocol.codecs import CODECS

from .simulated.tickets import OWNER
from .support import tiny_models
from .support.api_models import Net

BATCH, CONTEXT = 2, 16
FAMILIES = {
    "Hugging Face": "llama",
    "mixture of experts": "qwen3_moe",
    "multimodal": "gemma3",
    "other architectures": "gpt2",
}
GROUPS = (
    ("built-in", *FAMILIES, "own module"),
    tuple(CODECS),
    ("all weights", "LoRA", "QLoRA"),
    ("rounds by steps", "rounds by tokens", "rounds by time"),
    ("whole model", "stages"),
    ("no overlap", "overlap"),
    ("one fragment", "fragments"),
    ("open", "tickets"),
    ("one phase", "phases"),
    ("no checks", "checks"),
)
"""A run has one feature of each group. Several GPUs and the relay are no settings of a run, but of its nodes."""
SETTINGS = {
    **{name: {"codec.name": name} for name in CODECS},
    "LoRA": {"model.lora_rank": 8},
    "QLoRA": {"model.lora_rank": 8, "model.base_dtype": "nf4"},
    "rounds by tokens": {"round.by": "tokens"},
    "rounds by time": {"round.by": "time", "round.every": 2},
    "stages": {"stages.count": 2},
    "rehearsal": {"data.rehearsal": 0.25},
    "overlap": {"round.overlap": 1},
    "fragments": {"round.fragments": 2},
    "tickets": {"access.admit": "ticket"},
    "no checks": {"round.robust": False},
    "checks": {"round.robust": True},
}
WORDS = {"other architectures": "gpt2", "own module": "your own", "rounds by time": '"time"', "QLoRA": "LoRA"}
"""How an error names a feature, unless it uses the feature's name."""


def refused_pairs():
    """Return the pairs in the table of the docs. A cell may name several features."""
    page = (Path(__file__).parents[1] / "docs/reference/planner.md").read_text()
    rows = re.findall(r"^\| (.*?) \| (.*?) \|", page.partition("## What combines")[2].partition("\n## ")[0], re.M)[2:]
    known = {feature.lower(): feature for group in (*GROUPS, ["rehearsal"]) for feature in group}
    cells = [[[known[name] for name in cell.lower().split(", ")] for cell in row] for row in rows]
    return [pair for row in cells for pair in product(*row)]


def cover(groups, around=None):
    """Return few runs that hold every allowed pair of features, or every pair with one of the features ``around``.

    The choice is greedy. Ties go to the feature that has been used least, which varies the triples as well.
    """
    refused = set(map(frozenset, refused_pairs()))
    pairs = [frozenset(pair) for two in combinations(groups, 2) for pair in product(*two)]
    missing = {pair: None for pair in pairs if pair not in refused and (around is None or pair & around)}
    runs, uses = [], Counter()

    def merit(feature):
        return sum(frozenset((feature, other)) in missing for other in chosen), -uses[feature]

    while missing:
        chosen = set(next(iter(missing)))
        for group in groups:
            if chosen.isdisjoint(group):
                allowed = [one for one in group if refused.isdisjoint(frozenset((one, other)) for other in chosen)]
                chosen.add(max(allowed, key=merit))
        runs.append(tuple(feature for group in groups for feature in group if feature in chosen))
        uses.update(chosen)
        for pair in combinations(chosen, 2):
            missing.pop(frozenset(pair), None)
    return runs


def own_module(features):
    """Return a user's model. Its adapters and its quantization are the user's too."""
    torch.manual_seed(1)
    model = Net()
    if "QLoRA" in features:
        import bitsandbytes

        model.fixed = bitsandbytes.nn.Linear4bit(32, 32, quant_type="nf4").requires_grad_(False).to("cpu")
    if {"LoRA", "QLoRA"} & set(features):
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=8, target_modules=["body.0"]))
    return model


class Organiser:
    """Creates runs as a user does. The models and the text are written once, into ``folder``."""

    def __init__(self, folder):
        self.folder, self.text, self.key = folder, tiny_models.write_corpus(folder / "text"), folder / "owner.key"
        self.key.write_bytes(OWNER.marshal())
        self.key.chmod(0o600)

    def create(self, features, path, inner_steps=2):
        """Write the signed manifest of a run with these features. Return False if a feature was refused at once."""
        values = {"round.inner_steps": inner_steps, "round.quorum": 2, "round.silence": 3, "access.admit": "open"}
        for feature in features:
            values |= SETTINGS.get(feature, {})
        if "rounds by tokens" in features:
            values["round.every"] = 2 * inner_steps * BATCH * (1 if "own module" in features else CONTEXT)
        if "own module" in features:
            return self._create_own(features, path, values)
        values |= {"inner.batch": BATCH, "inner.warmup": 0, "model.context": CONTEXT, "budget.rounds": 10_000}
        if family := next((FAMILIES[name] for name in features if name in FAMILIES), None):
            model = ["--model", str(self._model(family)), "--lr", "0.003"]
        else:
            model = ["--preset", "tiny"]
            values |= {"model.width": 32, "model.heads": 2, "model.kv_heads": 2, "model.ffn": 64, "model.layers": 2}
        settings = [f"--set={key}={value}" for key, value in values.items()]
        if run(["manifest", "new", "-o", str(path), "--data", str(self.text), *model, *settings]):
            return False
        assert run(["manifest", "sign", str(path), "--key", str(self.key)]) == 0, "the refusal comes too late"
        return True

    def _create_own(self, features, path, values):
        tables = {}
        for table, field in (key.split(".") for key in values if not key.startswith("model.")):
            tables.setdefault(table, {})[field] = values[f"{table}.{field}"]
        try:
            atoll.create_run(own_module(features), path, key=self.key, rounds=10_000, batch_size=BATCH, settings=tables)
        except AtollError as error:
            print(error, file=sys.stderr)
            return False
        return True

    def _model(self, family):
        if (folder := self.folder / family).exists():
            return folder
        if family == "gemma3":
            from .unit.node.models.families import write

            return write(folder, family)
        return tiny_models.write_model(folder, family)
