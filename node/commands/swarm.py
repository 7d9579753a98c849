"""``atoll swarm``: runs a whole swarm on this machine."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from atoll.protocol.base.errors import UsageError
from atoll.protocol.watch.options import WatchOptions

from .arguments import (
    DeviceOption,
    JsonOption,
)
from .data import TextFieldOption, ValDataOption, reporting, source_names
from .model_options import (
    BaseDtypeOption,
    ContextOption,
    FromScratchOption,
    InitFromOption,
    LoraOption,
    ModelOption,
    PresetOption,
    TokenizerOption,
    TokensOption,
)
from .stage_options import ActivationsOption, BottleneckOption, StagesOption
from .watch_options import SwarmHttpOption, TensorboardOption, WandbOption


def swarm(
    ctx: typer.Context,
    nodes: Annotated[
        int, typer.Option("--nodes", "-n", envvar="ATOLL_NODES", min=1, max=64, help="Node processes to start.")
    ] = 4,
    manifest: Annotated[
        Path | None,
        typer.Option(
            "--manifest",
            "-m",
            metavar="FILE",
            help="Use this manifest instead of the demo's. The swarm signs a copy with its own key.",
            show_default=False,
        ),
    ] = None,
    rounds: Annotated[
        int | None,
        typer.Option(
            "--rounds",
            "-r",
            min=1,
            max=1_000_000,
            help="The length of the run in rounds, instead of --minutes. \\[default: as many as fit into --minutes]",
            show_default=False,
        ),
    ] = None,
    minutes: Annotated[
        float | None,
        typer.Option(
            "--minutes",
            min=0.5,
            max=100_000,
            help="The total time to aim for, instead of --rounds. \\[default: 4; with --manifest, as long "
            "as its rounds take]",
            show_default=False,
        ),
    ] = None,
    report: Annotated[
        Path | None,
        typer.Option("--report", metavar="FILE", help="Also write the JSON report here.", show_default=False),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            "-o",
            metavar="DIR",
            help="The output folder. \\[default: ./runs/NAME-TIME]",
            show_default=False,
        ),
    ] = None,
    seed: Annotated[
        int | None, typer.Option("--seed", min=0, help="The seed of the nodes' random choices.", show_default=False)
    ] = None,
    device: DeviceOption = "cpu",
    data: Annotated[
        list[str] | None,
        typer.Option(
            "--data",
            envvar="ATOLL_DATA",
            metavar="PATH",
            help="Folder, file or hf://OWNER/NAME to train on; repeatable.",
            show_default=False,
        ),
    ] = None,
    json: JsonOption = False,
    preset: PresetOption = None,
    model: ModelOption = None,
    from_scratch: FromScratchOption = False,
    init_from: InitFromOption = None,
    tokenizer: TokenizerOption = None,
    context: ContextOption = None,
    lora: LoraOption = None,
    base_dtype: BaseDtypeOption = None,
    tokens: TokensOption = None,
    batch: Annotated[
        int | None,
        typer.Option(min=1, help="Sequences in one step of one node. \\[default: 4, or 2 for a large model on CPUs]"),
    ] = None,
    lr: Annotated[
        float | None, typer.Option(help="The peak inner learning rate. \\[default: depends on what is trained]")
    ] = None,
    inner_steps: Annotated[
        int | None,
        typer.Option(
            "--inner-steps",
            "-H",
            min=1,
            help="Inner steps in a round. \\[default: 50, or fewer if a model is too slow for that on this machine]",
        ),
    ] = None,
    val_data: ValDataOption = None,
    text_field: TextFieldOption = None,
    http: SwarmHttpOption = "127.0.0.1:0",
    tensorboard: TensorboardOption = None,
    wandb: WandbOption = None,
    stages: StagesOption = None,
    activations: ActivationsOption = None,
    bottleneck: BottleneckOption = None,
) -> int:
    """Run a whole swarm on this machine: a bootstrap peer, several nodes and an observer.

    These are the same processes as in a real run, listening on 127.0.0.1. The swarm shows its progress and the command
    that adds a node from another terminal. At the end it prints a summary and writes loss.png, sample.txt, report.json
    and the final checkpoint. Ctrl-C stops everything within ten seconds.

    Examples:

      atoll swarm

      atoll swarm --nodes 8 --rounds 20 --out runs/eight

      atoll swarm --nodes 2 --model HuggingFaceTB/SmolLM2-135M --lora 8 --data corpus/ --out run

      atoll swarm --stages 3

      atoll swarm --json --rounds 4 > report.json
    """
    if rounds is not None and minutes is not None:
        raise UsageError("--rounds and --minutes both set the length of the run; leave one of them out")
    if tokens is not None and (rounds is not None or minutes is not None):
        raise UsageError("--tokens, --rounds and --minutes each set the length of the run; give only one of them")
    from atoll.node.organiser.model_choice import ModelChoice
    from atoll.node.swarm.command import run_swarm
    from atoll.node.swarm.options import SwarmOptions
    from atoll.node.swarm.stages import LANES

    choice = ModelChoice(
        preset, model, from_scratch, init_from, tokenizer, context, lora, base_dtype and base_dtype.value,
        stages, activations and activations.value, bottleneck,
    )  # fmt: skip
    if manifest is not None and (choice != ModelChoice() or (batch, lr, inner_steps) != (None, None, None)):
        raise UsageError("--manifest already sets the model and how it is trained; edit that file, or leave it out")
    if stages is not None and stages > 1 and "DEFAULT" in str(ctx.get_parameter_source("nodes")):
        nodes = LANES * stages

    options = SwarmOptions(
        nodes=nodes,
        manifest=manifest,
        rounds=rounds,
        minutes=minutes,
        report=report,
        out=out,
        seed=seed,
        device=device,
        data=_paths(ctx, data),
        val_data=tuple(val_data or ()),
        text_field=text_field,
        as_json=json,
        model=choice,
        tokens=tokens,
        batch=batch,
        lr=lr,
        inner_steps=inner_steps,
        watch=WatchOptions(http, tensorboard, wandb),
    )
    with reporting():
        return run_swarm(options, lambda folder: ctx.obj.__setitem__("state", folder))


def _paths(ctx: typer.Context, data: list[str] | None) -> Path | tuple[str, ...] | None:
    if data and "ENVIRONMENT" in str(ctx.get_parameter_source("data")):
        data = [os.environ["ATOLL_DATA"]]  # The variable holds one path, which may contain spaces.
    if not data or source_names(data) == ["stdlib"]:
        return None
    return Path(data[0]) if len(data) == 1 and "://" not in data[0] else tuple(data)
