"""The options that choose a model, shared by ``atoll manifest new``, ``plan`` and ``swarm``."""

from pathlib import Path
from typing import Annotated

from atoll.cli.options.option import option

from .counts import parse_count
from .hub_links import read_model
from .setting_options import setting

MODEL = "Model"


def _lower(name: str | None) -> str | None:
    return name and name.lower()


PresetOption = Annotated[
    str | None,
    setting("--preset", "The size of the built-in model.", MODEL, "demo", callback=_lower),
]
PlannedPresetOption = Annotated[
    str | None,
    setting(
        "--preset", "The size of the built-in model.", MODEL, "none; --days or --until chooses one", callback=_lower
    ),
]
ModelOption = Annotated[
    str | None, option("--model", "A Hugging Face causal language model.", "NAME|DIR", group=MODEL, callback=read_model)
]
FromScratchOption = Annotated[bool, option("--from-scratch", "Start --model from random weights.", group=MODEL)]
InitFromOption = Annotated[
    Path | None,
    option("--init-from", "Continue from a checkpoint, an export, a state folder or a swarm's output.", group=MODEL),
]
TokenizerOption = Annotated[
    str | None,
    option(
        "--tokenizer",
        "A Hugging Face tokenizer, or `bytes`.",
        "NAME|DIR",
        group=MODEL,
        default="the model's, or bytes; `plan` and `host` give presets from 60m SmolLM2's, or learn one",
        callback=read_model,
    ),
]
ContextOption = Annotated[
    int | None, setting("--context", "The tokens in a sequence.", MODEL, default="depends on the model")
]
LoraOption = Annotated[
    int | None, option("--lora", "Train only LoRA adapters of this rank.", "RANK", group=MODEL, min=1, max=1024)
]
BaseDtypeOption = Annotated[
    str | None,
    setting("--base-dtype", "The type of LoRA's frozen weights; nf4 is QLoRA.", MODEL, "each node's precision"),
]
TokensOption = Annotated[
    int | None,
    option(
        "--tokens", "The tokens of all nodes together, such as 50M. Replaces --rounds.", "COUNT", parser=parse_count
    ),
]
EpochsOption = Annotated[float | None, option("--epochs", "Passes over the data, instead of --tokens.", "NUMBER")]
RehearseOption = Annotated[
    str | None,
    option(
        "--rehearse",
        "With --lora, the share of ordinary chats added against forgetting, or 0.",
        "SHARE",
        group=MODEL,
        default="10% for a chat model; less above 2,500 examples",
    ),
]
