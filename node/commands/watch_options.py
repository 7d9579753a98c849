"""The monitoring options of ``node``, ``observe`` and ``swarm``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def _http(text: str) -> typer.models.OptionInfo:
    return typer.Option("--http", envvar="ATOLL_HTTP", metavar="HOST:PORT", help=text, show_default=False)


HttpOption = Annotated[
    str | None,
    _http("Serve the run's web page, JSON API and Prometheus metrics here. A port alone binds to 127.0.0.1."),
]
SwarmHttpOption = Annotated[
    str, _http("Where to serve the run's web page, or 'off'. \\[default: a free port on 127.0.0.1]")
]
TensorboardOption = Annotated[
    Path | None,
    typer.Option(
        "--tensorboard",
        envvar="ATOLL_TENSORBOARD",
        metavar="DIR",
        help="Write the run's losses and throughput to this folder for TensorBoard.",
        show_default=False,
    ),
]
WandbOption = Annotated[
    str | None,
    typer.Option(
        "--wandb",
        envvar="ATOLL_WANDB",
        metavar="PROJECT",
        help="Log the run's losses and throughput to this Weights & Biases project. Needs the wandb package.",
        show_default=False,
    ),
]
