"""``atoll manifest new``: writes a draft manifest from command-line options."""

from __future__ import annotations

import os
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from atoll.node.monitor.console import several
from atoll.protocol.base.printable import repair_text

from .data import TextFieldOption, ValDataOption, reporting, summary
from .manifest_output import describe_model, shell_word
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

if TYPE_CHECKING:
    pass


class Optimizer(StrEnum):
    muon = "muon"
    adamw = "adamw"
    adamw8bit = "adamw8bit"


class By(StrEnum):
    steps = "steps"
    tokens = "tokens"
    time = "time"


class Average(StrEnum):
    mean = "mean"
    radial = "radial"


class Weights(StrEnum):
    tokens = "tokens"
    tokens2_steps = "tokens2/steps"
    equal = "equal"


class Codec(StrEnum):
    float32 = "float32"
    float16 = "float16"
    int8 = "int8"
    int4 = "int4"
    sparse = "sparse"
    lowrank = "lowrank"


def new(
    output: Annotated[Path, typer.Option("--output", "-o", metavar="FILE", help="Where to write it.")] = Path(
        "run.toml"
    ),
    name: Annotated[
        str | None, typer.Option(help="Name of the run. \\[default: the file's]", show_default=False)
    ] = None,
    preset: PresetOption = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH",
            help="Folder, file or hf://OWNER/NAME; repeatable. `private`: each node brings its own files. `stdlib`: "
            "Python's own sources.",
            show_default="stdlib",
        ),
    ] = None,
    optimizer: Annotated[
        Optimizer | None,
        typer.Option(
            help="The inner optimizer. \\[default: muon for a new built-in model, otherwise adamw]", show_default=False
        ),
    ] = None,
    lr: Annotated[
        float | None,
        typer.Option(
            help="The peak inner learning rate. \\[default: depends on the optimizer and on what is trained]",
            show_default=False,
        ),
    ] = None,
    batch: Annotated[int | None, typer.Option(help="Sequences in a step of one peer.", show_default="4")] = None,
    inner_steps: Annotated[
        int | None, typer.Option("--inner-steps", "-H", help="Inner steps in a round.", show_default="50")
    ] = None,
    fragments: Annotated[
        int | None,
        typer.Option(metavar="P", help="Parts of the model that are averaged in turn.", show_default="1"),
    ] = None,
    overlap: Annotated[
        int | None,
        typer.Option(
            metavar="STEPS",
            help="Inner steps made while a round is in flight; above H/P: several at once.",
            show_default="0",
        ),
    ] = None,
    by: Annotated[
        By | None, typer.Option(help="What makes a round due; with tokens or time give --every.", show_default="steps")
    ] = None,
    every: Annotated[
        float | None,
        typer.Option(metavar="N", help="Tokens of all peers together, or seconds, from round to round.", min=0),
    ] = None,
    quorum: Annotated[int | None, typer.Option(help="Peers that make a round.", show_default="2")] = None,
    max_group: Annotated[
        int | None, typer.Option(help="Most peers in a round: as many as may come, up to 256.", show_default="16")
    ] = None,
    average: Annotated[Average | None, typer.Option(help="How contributions become one.", show_default="mean")] = None,
    weights: Annotated[
        Weights | None, typer.Option(help="What a contribution weighs in the average.", show_default="tokens")
    ] = None,
    codec: Annotated[
        Codec,
        typer.Option(
            help="How pseudo-gradients are packed. A round of 4 peers moves 3.9 (int8), 7.5 (int4) or 57 (sparse) "
            "times less than with float32."
        ),
    ] = Codec.int8,
    rank: Annotated[int | None, typer.Option(help="Rank of the factors of --codec lowrank.", show_default="8")] = None,
    rounds: Annotated[int | None, typer.Option("--rounds", "-r", help="Rounds of the run.", show_default="60")] = None,
    seed: Annotated[int | None, typer.Option(help="Seed of the initial parameters.", show_default="0")] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite FILE.")] = False,
    model: ModelOption = None,
    from_scratch: FromScratchOption = False,
    init_from: InitFromOption = None,
    tokenizer: TokenizerOption = None,
    context: ContextOption = None,
    lora: LoraOption = None,
    base_dtype: BaseDtypeOption = None,
    tokens: TokensOption = None,
    peers: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="With --tokens: the number of nodes that you expect, so that each takes about H steps a round.",
            show_default="the quorum",
        ),
    ] = None,
    val_data: ValDataOption = None,
    text_field: TextFieldOption = None,
) -> int:
    """Write a new manifest, with comments.

    Edit it to taste, then sign it. What is "auto" there follows from the rest (the model's shape from its preset, the
    hash of the data from the files): signing puts it in. Write a value to choose it yourself. `atoll manifest show`
    lists the fields that it leaves at their defaults, too.

    Examples:

      atoll manifest new -o reef.toml --preset 10m --rounds 2000 --inner-steps 200

      atoll manifest new --model HuggingFaceTB/SmolLM2-135M --lora 8 --data corpus/ --tokens 50M
    """
    from atoll.node.data.apart import check_apart, outside
    from atoll.node.data.pinning import absolute, as_list, sharded_table, survey_of
    from atoll.node.models.data_config import DataConfig
    from atoll.node.organiser.manifest_draft import Tables, draft, new_manifest
    from atoll.node.organiser.manifest_edit import write_manifest
    from atoll.node.organiser.model_choice import ModelChoice
    from atoll.protocol.base.errors import UsageError

    if tokens is not None and rounds is not None:
        raise UsageError("--tokens and --rounds both set the length of the run; give only one of them")
    if peers is not None and tokens is None:
        raise UsageError("--peers only divides a token budget into rounds; give --tokens too, or leave it out")
    if os.path.lexists(output) and not force:
        raise UsageError(f"{output} exists; name another file with -o, or overwrite it with --force")
    paths = as_list(data) or ["stdlib"]
    is_named = paths in (["stdlib"], ["private"])
    folders = [] if is_named else paths + as_list(val_data)
    for folder in folders:
        check_apart(folder, output, "-o")
    choice = ModelChoice(
        preset, model, from_scratch, init_from, tokenizer, context, lora, base_dtype and base_dtype.value
    )
    with reporting() as surveys:
        manifest = new_manifest(
            repair_text(name if name is not None else output.stem or "run"),
            model=choice.table(),
            tokens=tokens,
            peers=peers,
            data=paths if is_named else absolute(paths),
            val_data=absolute(val_data),
            text_field=text_field,
            optimizer=optimizer.value if optimizer is not None else None,
            lr=lr,
            batch=batch,
            seed=seed,
            inner_steps=inner_steps,
            overlap=overlap,
            fragments=fragments,
            by=by.value if by is not None else None,
            every=every,
            quorum=quorum,
            max_group=max_group,
            average=average.value if average is not None else None,
            weights=weights.value if weights is not None else None,
            codec=codec.value,
            rank=rank,
            rounds=rounds,
        )
    if manifest.data["source"] == "text" and "|" not in absolute(paths)[0]:
        surveys = [survey_of(DataConfig.from_table(sharded_table(absolute(paths))), None)]
    write_manifest(output, draft(manifest))
    typer.echo(f"wrote {output}: {manifest.state.parameters:,} parameters, {several(manifest.budget.rounds, 'round')}")
    for survey in surveys[-1:]:
        typer.echo(summary(survey))
    if manifest.protocol > 1:
        describe_model(manifest, Tables.of(manifest.model_dump()))
    key = outside(next(iter(folders), None), Path("owner.key"))
    typer.echo(f"next: atoll manifest sign {shell_word(output)} --key {shell_word(key)}")
    return 0
