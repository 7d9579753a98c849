"""The options that choose a model, shared by ``atoll manifest new`` and ``atoll swarm``."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from .counts import parse_count


class BaseDtype(StrEnum):
    """How the frozen base of a LoRA run is held."""

    float32 = "float32"
    bfloat16 = "bfloat16"
    nf4 = "nf4"


def _lower(name: str | None) -> str | None:
    return name and name.lower()


def _option(name: str, text: str, **settings: Any) -> Any:
    return typer.Option(name, help=text, show_default=False, rich_help_panel="Model", **settings)


PresetOption = Annotated[
    str | None,
    _option(
        "--preset",
        "The size of the built-in model: demo, tiny, 10m, 60m, 150m, 400m or 1b. \\[default: demo]",
        callback=_lower,
    ),
]
ModelOption = Annotated[
    str | None,
    _option("--model", "A Hugging Face causal language model, by Hub name or folder.", metavar="NAME|DIR"),
]
FromScratchOption = Annotated[bool, _option("--from-scratch", "Start --model from random weights.")]
InitFromOption = Annotated[
    Path | None,
    _option(
        "--init-from",
        "Continue from a checkpoint, a state folder, a swarm's output folder or an exported model.",
        metavar="PATH",
    ),
]
TokenizerOption = Annotated[
    str | None,
    _option(
        "--tokenizer",
        "A Hugging Face tokenizer. \\[default: the model's own; bytes for the built-in model]",
        metavar="NAME|DIR",
    ),
]
ContextOption = Annotated[
    int | None,
    _option("--context", "Tokens in one training sequence. \\[default: depends on the model]", metavar="TOKENS"),
]
LoraOption = Annotated[
    int | None,
    _option("--lora", "Freeze the model and train LoRA adapters of this rank.", metavar="RANK", min=1, max=1024),
]
BaseDtypeOption = Annotated[
    BaseDtype | None,
    _option(
        "--base-dtype",
        "How nodes hold the frozen model of --lora; nf4 is 4-bit QLoRA. \\[default: the precision that each node "
        "trains in]",
        case_sensitive=False,
    ),
]
TokensOption = Annotated[
    int | None,
    typer.Option(
        "--tokens",
        metavar="COUNT",
        parser=parse_count,
        help="End the run after about this many tokens from all nodes together, such as 50M. Replaces --rounds.",
        show_default=False,
    ),
]
