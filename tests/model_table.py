"""Generate the table of current models in docs/models.md: ``python -m tests.model_table``.

What only transformers can tell takes a minute, and is kept in ``model_table.json``. ``--count`` finds that out again.
"""

import argparse
import json
import os
import re
import tempfile
from dataclasses import replace
from pathlib import Path

from atoll import hub_code
from atoll.node.models.isolation import is_isolating
from atoll.node.sizing.choice import Hardware, Workload, choose_fit
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning.gpus import GPUS

from .support.current_models import CONTEXT, MODELS, new_run

GUIDE = Path(__file__).parents[1] / "docs" / "models.md"
FACTS = Path(__file__).with_suffix(".json")
TABLE = re.compile(r"^\| Model \| LoRA \|.*\n(\|.*\n)*", re.MULTILINE)
COLUMNS = "Model", "LoRA", "QLoRA", "Packs examples", "Export loads in `transformers`", "Known to llama.cpp"
COUNTS = "trained", "frozen", "embeddings", "experts", "quantizes_experts"
CARDS = "rtx4060", "rtx4070", "rtx4080", "rtx4090", "rtx5090", "a6000", "h100"
"""One card of each size, the smallest first."""
LLAMA_CPP = ("gemma3_text", "gemma4_text", "gpt_oss", "lfm2", "llama", "qwen3", "qwen3_5_text", "qwen3_moe")
"""The families whose classes the converter of llama.cpp registers at its commit ca6e2e460e."""


def facts_of(name, folder):
    """Count a model's parameters, and train, export and load a tiny model of its architecture."""
    from atoll.node.models.catalog import spec_of
    from atoll.node.models.huggingface.trial import try_step

    spec = spec_of(new_run(name, folder))
    shape = ModelShape.from_spec(spec)
    return {"counts": {key: getattr(shape, key) for key in COUNTS}, "export_loads": try_step(spec) is None}


def smallest_card(shape):
    for gpu in (GPUS[name] for name in CARDS):
        card = Hardware("cuda", gpu.free, gpu.precision, has_bitsandbytes=True)
        if choose_fit(Workload(8, "adamw"), shape, card).fits:
            return f"{gpu.gigabytes:g} GB"
    return "None"


def row_of(name, facts):
    settings = MODELS[name]
    is_packed = is_isolating(settings)
    shape = replace(ModelShape.from_hf_config(settings, CONTEXT), **facts["counts"], is_packed=is_packed)
    cards = smallest_card(shape), smallest_card(replace(shape, frozen_dtype="nf4"))
    answers = is_packed, facts["export_loads"], settings["model_type"] in LLAMA_CPP
    return name, *cards, *("Yes" if answer else "No" for answer in answers)


def table():
    facts = json.loads(FACTS.read_text("utf-8"))
    rows = [COLUMNS, ["---"] * len(COLUMNS), *(row_of(name, facts[name]) for name in MODELS)]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model_table", description=__doc__)
    parser.add_argument("--count", action="store_true", help="build the models first")
    if parser.parse_args().count:
        hub_code.forbid()
        with tempfile.TemporaryDirectory() as folder:
            os.environ["ATOLL_CACHE"] = str(Path(folder, "cache"))
            facts = {name: facts_of(name, Path(folder, name)) for name in MODELS}
        FACTS.write_text(json.dumps(facts, indent=2) + "\n", "utf-8")
    GUIDE.write_text(TABLE.sub(table(), GUIDE.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    main()
