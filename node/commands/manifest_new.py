"""``atoll manifest new``: writes a draft manifest from command-line options."""

from __future__ import annotations

import contextlib
import os
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from atoll.node.monitor.console import several
from atoll.node.organiser.spellings import as_count
from atoll.protocol.base.printable import repair_text

from .data import TextFieldOption, ValDataOption, reporting, source_names, summary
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
from .stage_options import ActivationsOption, BottleneckOption, StagesOption

SCALED = "follows the model, --tokens and --peers"


class Decay(StrEnum):
    linear = "linear"
    cosine = "cosine"
    wsd = "wsd"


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


class Admit(StrEnum):
    open = "open"
    ticket = "ticket"


class Codec(StrEnum):
    float32 = "float32"
    float16 = "float16"
    int8 = "int8"
    int4 = "int4"
    sparse = "sparse"
    lowrank = "lowrank"


def _interval(every: str | float | None, *, is_tokens: bool) -> float | None:
    """Parse ``--every``. Only tokens may have a suffix, because ``5m`` of time must not become five million seconds."""
    if every is None:
        return None
    with contextlib.suppress(ValueError):
        if (value := float(as_count(every) if is_tokens else every)) >= 0:
            return value
    expected = "a number of tokens, such as 500k" if is_tokens else "a number of seconds, or of tokens with --by tokens"
    raise typer.BadParameter(f"{str(every)[:40]!r} is not {expected}", param_hint="'--every'")


def _features(protocol: int | None, robust: bool | None, group_scaling: bool | None) -> tuple[bool, bool]:
    """Return whether to use robust merging and group scaling. Each is on unless an option rules it out."""
    from atoll.protocol.base.errors import UsageError
    from atoll.protocol.rules.versions import MERGING_PROTOCOL, NEWEST_PROTOCOL

    if protocol is not None and protocol > NEWEST_PROTOCOL:
        raise UsageError(f"--protocol {protocol}: this atoll speaks versions 1 to {NEWEST_PROTOCOL}")
    if protocol is None or protocol >= MERGING_PROTOCOL:
        return robust is not False, group_scaling is not False
    if robust or group_scaling:
        option = "--robust" if robust else "--group-scaling"
        raise UsageError(f"{option} needs protocol {MERGING_PROTOCOL}; leave out {option} or --protocol {protocol}")
    return False, False


def new(
    output: Annotated[Path, typer.Option("--output", "-o", metavar="FILE", help="The file to write.")] = Path(
        "run.toml"
    ),
    name: Annotated[
        str | None, typer.Option(help="The run's name. \\[default: the file's name]", show_default=False)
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
    batch: Annotated[int | None, typer.Option(help="Sequences in one step of one node.", show_default=SCALED)] = None,
    inner_steps: Annotated[
        int | None, typer.Option("--inner-steps", "-H", help="Inner steps in a round.", show_default=SCALED)
    ] = None,
    fragments: Annotated[
        int | None,
        typer.Option(metavar="P", help="Split the model into P fragments that are averaged in turn.", show_default="1"),
    ] = None,
    overlap: Annotated[
        int | None,
        typer.Option(
            metavar="STEPS",
            help="Inner steps to train while a round is in flight. Above H/P, several rounds run at once.",
            show_default="0",
        ),
    ] = None,
    by: Annotated[
        By | None, typer.Option(help="What starts a round. Tokens and time need --every.", show_default="steps")
    ] = None,
    every: Annotated[
        str | None,
        typer.Option(metavar="N", help="The interval between rounds: tokens from all peers, such as 1M, or seconds."),
    ] = None,
    quorum: Annotated[int | None, typer.Option(help="Peers needed to start a round.", show_default="2")] = None,
    max_group: Annotated[
        int | None,
        typer.Option(help="Maximum peers in a round, up to 256. More nodes than this take turns.", show_default="16"),
    ] = None,
    average: Annotated[
        Average | None, typer.Option(help="How contributions are averaged.", show_default="mean")
    ] = None,
    weights: Annotated[
        Weights | None, typer.Option(help="How contributions are weighted in the average.", show_default="tokens")
    ] = None,
    codec: Annotated[
        Codec,
        typer.Option(
            help="How pseudo-gradients are compressed. With 4 peers, a round sends 3.9 (int8), 7.5 (int4) or 57 "
            "(sparse) times less data than with float32."
        ),
    ] = Codec.int8,
    rank: Annotated[
        int | None, typer.Option(help="The rank of the factors with --codec lowrank.", show_default="8")
    ] = None,
    rounds: Annotated[
        int | None, typer.Option("--rounds", "-r", help="The length of the run in rounds.", show_default="60")
    ] = None,
    seed: Annotated[int | None, typer.Option(help="The seed of the initial weights.", show_default="0")] = None,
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
            help="The number of nodes that you expect. The batch and the length of a round follow from it.",
            show_default="the quorum",
        ),
    ] = None,
    val_data: ValDataOption = None,
    text_field: TextFieldOption = None,
    decay: Annotated[
        Decay | None,
        typer.Option(
            help="How the learning rate falls. wsd (warm-up, stable, decay) keeps the peak until the last fifth, so "
            "that a new run can continue from an earlier checkpoint.",
            show_default="linear; cosine for the demo",
        ),
    ] = None,
    robust: Annotated[
        bool | None,
        typer.Option(
            "--robust/--no-robust",
            help="Limit each peer's influence on the average. \\[default: on]",
            show_default=False,
        ),
    ] = None,
    group_scaling: Annotated[
        bool | None,
        typer.Option(
            "--group-scaling/--no-group-scaling",
            help="Shorten the outer steps when more than --max-group nodes train. \\[default: on]",
            show_default=False,
        ),
    ] = None,
    protocol: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="Use no feature beyond this protocol version, so that older nodes can join. Every release speaks 1.",
        ),
    ] = None,
    admit: Annotated[
        Admit, typer.Option(help="Who may join: anybody, or only peers that you invite with `atoll ticket issue`.")
    ] = Admit.open,
    stages: StagesOption = None,
    activations: ActivationsOption = None,
    bottleneck: BottleneckOption = None,
) -> int:
    """Write a draft manifest with a comment on every field.

    Edit the draft, then sign it. Signing computes the "auto" values, such as the model's shape and the hash of the
    data. Replace an "auto" to set a value yourself. `atoll manifest show` also lists the fields that the draft
    omits.

    Examples:

      atoll manifest new -o reef.toml --preset 10m --rounds 2000 --inner-steps 200

      atoll manifest new --model HuggingFaceTB/SmolLM2-135M --lora 8 --data corpus/ --tokens 50M
    """
    from atoll.node.data.apart import check_apart, outside
    from atoll.node.data.pinning import absolute, as_list, sharded_table, survey_of
    from atoll.node.models.data_config import DataConfig
    from atoll.node.organiser.manifest_defaults import protocol_needed
    from atoll.node.organiser.manifest_draft import Tables, draft, new_manifest
    from atoll.node.organiser.manifest_edit import write_manifest
    from atoll.node.organiser.model_choice import ModelChoice
    from atoll.node.organiser.scaling import is_scaled
    from atoll.node.organiser.stage_drafts import untying_notice
    from atoll.node.organiser.unused_settings import unused_settings, warn
    from atoll.protocol.base.errors import UsageError

    if tokens is not None and rounds is not None:
        raise UsageError("--tokens and --rounds both set the length of the run; give only one of them")
    if os.path.lexists(output) and not force:
        raise UsageError(f"{output} exists; name another file with -o, or overwrite it with --force")
    is_robust, scales_groups = _features(protocol, robust, group_scaling)
    interval = _interval(every, is_tokens=by is By.tokens)
    paths = source_names(as_list(data)) or ["stdlib"]
    is_named = paths in (["stdlib"], ["private"])
    folders = [] if is_named else paths + as_list(val_data)
    for folder in folders:
        check_apart(folder, output, "-o")
    choice = ModelChoice(
        preset, model, from_scratch, init_from, tokenizer, context, lora, base_dtype and base_dtype.value,
        stages, activations and activations.value, bottleneck,
    )  # fmt: skip
    with reporting() as surveys:
        manifest = new_manifest(
            repair_text(name if name is not None else output.stem or "run"),
            model=(table := choice.table()),
            stages=choice.stages_table(),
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
            every=interval,
            quorum=quorum,
            max_group=max_group,
            average=average.value if average is not None else None,
            weights=weights.value if weights is not None else None,
            codec=codec.value,
            rank=rank,
            rounds=rounds,
            inner={} if decay is None else {"decay": decay.value},
            scaled=True,
            access={"admit": admit.value},
            digest=False,  # The draft leaves the digest to signing.
        )
    if protocol is not None and manifest.protocol > protocol:
        raise UsageError(
            f"this run needs protocol {manifest.protocol}, but --protocol {protocol} was given; version 1 has only the "
            "built-in byte-level models and small text folders, without stages, so choose those or leave out --protocol"
        )
    manifest = manifest.replace(round={"robust": is_robust}, outer={"group_scaling": scales_groups})
    if manifest.data["source"] == "text" and "|" not in absolute(paths)[0]:
        surveys = [survey_of(DataConfig.from_table(sharded_table(absolute(paths))), None)]
    write_manifest(output, draft(manifest))
    typer.echo(f"wrote {output}: {manifest.state.parameters:,} parameters, {several(manifest.budget.rounds, 'round')}")
    warn([*unused_settings(manifest), *untying_notice(table, manifest)])
    if tokens is not None and by is By.steps:
        warn(["--by steps has no effect with --tokens, which starts rounds by tokens"])
    if peers is not None and tokens is None and not is_scaled(manifest.model, manifest.state.parameters):
        warn(["--peers has no effect on this model without --tokens"])
    elif peers is not None and interval:
        warn(["--peers has no effect with --every, which already sets the tokens in a round"])
    elif peers is not None and peers > manifest.round.max_group:
        warn([f"--peers has no effect above --max-group, which is {manifest.round.max_group}; raise --max-group too"])
    for survey in surveys[-1:]:
        typer.echo(summary(survey))
    if protocol_needed(tables := Tables.of(manifest.model_dump())) > 1:
        describe_model(manifest, tables)
    key = outside(next(iter(folders), None), Path("owner.key"))
    typer.echo(f"next: atoll manifest sign {shell_word(output)} --key {shell_word(key)}")
    return 0
