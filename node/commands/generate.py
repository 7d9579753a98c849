"""``atoll generate``: continues a prompt with a checkpoint."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from atoll.protocol.base.printable import harmless, repair_text

from .arguments import (
    DeviceOption,
    JsonOption,
    print_json,
)


def generate(
    checkpoint: Annotated[
        Path,
        typer.Argument(
            metavar="CHECKPOINT",
            help="A checkpoint, a node's state folder or a swarm's output folder.",
            show_default=False,
        ),
    ],
    prompt: Annotated[str, typer.Option("--prompt", "-p", help="Text to continue.")] = "def ",
    length: Annotated[int, typer.Option("--length", "-n", min=1, max=100_000, help="Tokens to generate.")] = 400,
    temperature: Annotated[
        float, typer.Option("--temperature", min=0, max=10, help="0: the likeliest each time.")
    ] = 0.7,
    seed: Annotated[int, typer.Option("--seed", min=0, help="Same seed, same text.")] = 0,
    device: DeviceOption = "auto",
    json: JsonOption = False,
) -> int:
    """Continue a text with a trained checkpoint.

    `atoll swarm` leaves one in its folder, and each node in its state folder under checkpoints.

    Example:  atoll generate runs/demo-20260131-120000/checkpoint --prompt 'import os' --length 200
    """
    from atoll.node.models.module_config import require_known_model
    from atoll.node.organiser.saved_weights import read_weights
    from atoll.node.training.generate import sample

    prompt = repair_text(prompt)
    found = read_weights(checkpoint)
    require_known_model(found.metadata.model)
    text = sample(found.params, found.model, prompt, length, temperature, seed, device)
    if json:
        print_json({"checkpoint": str(checkpoint), "prompt": prompt, "text": text})
    else:
        # A model may have learned any byte, and those of a terminal's commands are for nobody's terminal.
        typer.echo(harmless(text) if sys.stdout.isatty() else text)
    return 0
