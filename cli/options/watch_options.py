"""The monitoring options of ``node``, ``observe`` and ``swarm``."""

from pathlib import Path
from typing import Annotated

from atoll.cli.options.option import monitoring_option

SwarmHttpOption = Annotated[
    str,
    monitoring_option(
        "--http", "Where to serve the web page, or 'off'.", "[HOST:]PORT", default="a free port on 127.0.0.1"
    ),
]
DetailsOption = Annotated[bool, monitoring_option("--verbose", "Also show the details of rounds and nodes.")]
TensorboardOption = Annotated[Path | None, monitoring_option("--tensorboard", "Write TensorBoard logs here.", "DIR")]
WandbOption = Annotated[
    str | None,
    monitoring_option("--wandb", "Log to Weights & Biases. Needs wandb.", "PROJECT"),
]
