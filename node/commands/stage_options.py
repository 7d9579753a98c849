"""The options for pipeline stages."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any

import typer


class Activations(StrEnum):
    """How activations travel between stages."""

    int8 = "int8"
    bfloat16 = "bfloat16"
    float32 = "float32"


def _option(name: str, text: str, **settings: Any) -> Any:
    return typer.Option(name, help=text, show_default=False, rich_help_panel="Stages", **settings)


StagesOption = Annotated[
    int | None,
    _option("--stages", "Cut the model into S pipeline stages. Each node holds only one.", metavar="S", min=1, max=32),
]
ActivationsOption = Annotated[
    Activations | None,
    _option("--activations", "How activations travel between stages. \\[default: int8]", case_sensitive=False),
]
BottleneckOption = Annotated[
    int | None,
    _option(
        "--bottleneck",
        "Narrow the built-in model to this many values per token at each cut, for slow links.",
        metavar="WIDTH",
        min=1,
    ),
]
StageOption = Annotated[
    int | None,
    typer.Option(
        "--stage",
        envvar="ATOLL_STAGE",
        metavar="N",
        min=0,
        help="In a run with stages, hold stage N, counted from 0. \\[default: the stage that needs this node most]",
        show_default=False,
    ),
]
