"""``atoll generate``: continues a prompt with a checkpoint."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from atoll.options import JsonOption, option
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import readable, repair_text

from .options.arguments import DeviceOption, print_json


def generate(
    checkpoint: Annotated[
        Path,
        typer.Argument(metavar="CHECKPOINT", help="A checkpoint, a node's state folder or a swarm's output folder."),
    ],
    prompt: Annotated[
        str | None, option("--prompt -p", "Text to continue, or with --chat the user's message.", default='"def "')
    ] = None,
    length: Annotated[int, option("--length -n", "Tokens to generate.", min=1, max=100_000)] = 400,
    temperature: Annotated[
        float, option("--temperature", "Sampling temperature; 0 picks the likeliest token.", min=0, max=10)
    ] = 0.7,
    seed: Annotated[int, option("--seed", "The sampling seed. The same seed gives the same text.", min=0)] = 0,
    device: DeviceOption = "auto",
    json: JsonOption = False,
    chat: Annotated[bool, option("--chat", "Apply the run's chat template, and print only the answer.")] = False,
    system: Annotated[str | None, option("--system", "The system message of --chat.", "TEXT")] = None,
) -> int:
    """Generate text from a prompt with a trained model.

    `atoll swarm` saves a checkpoint in its output folder, and a node saves them under checkpoints/ in its state folder.

    Examples:

      atoll generate runs/demo-20260131-120000/checkpoint --prompt 'import os' --length 200

      atoll generate runs/tuned --chat --prompt 'When is high water?'
    """
    from atoll.node.models.module_config import require_known_model
    from atoll.node.organiser.exports.saved_weights import read_weights
    from atoll.node.training.generate import answer, sample

    if seed and not temperature:
        typer.echo("atoll: warning: --seed has no effect with --temperature 0", err=True)
    if chat and prompt is None:
        raise UsageError("--chat needs the user's message; give it with --prompt")
    if system is not None and not chat:
        raise UsageError("--system is a message of a conversation, so it needs --chat")
    prompt = repair_text("def " if prompt is None else prompt)
    found = read_weights(checkpoint)
    require_known_model(found.metadata.model)
    if chat:
        messages = [] if system is None else [{"role": "system", "content": repair_text(system)}]
        text = answer(found, [*messages, {"role": "user", "content": prompt}], length, temperature, seed, device)
    else:
        text = sample(found.params, found.model, prompt, length, temperature, seed, device, found.data)
    if json:
        print_json({"checkpoint": str(checkpoint), "prompt": prompt, "text": text})
    else:
        # A model can produce any byte, so keep escape sequences away from the terminal.
        typer.echo(readable(text) if sys.stdout.isatty() else text)
    return 0
