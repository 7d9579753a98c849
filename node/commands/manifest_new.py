"""``atoll manifest new``: writes a draft manifest from command-line options."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from atoll.node.monitor.console import several
from atoll.options import option
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import repair_text

from .data import ChatTemplateOption, ColumnsOption, LossOnOption, TextFieldOption, ValDataOption, reporting, summary
from .manifest_output import describe_data_use, describe_model, shell_word
from .options.model_options import (
    BaseDtypeOption,
    ContextOption,
    EpochsOption,
    FromScratchOption,
    InitFromOption,
    LoraOption,
    ModelOption,
    PresetOption,
    TokenizerOption,
    TokensOption,
    check_length,
)
from .options.setting_options import (
    ROUNDS,
    TRAINING,
    AdmitOption,
    ForceOption,
    LrOption,
    SetOption,
    choice_enums,
    setting,
)
from .options.stage_options import ActivationsOption, BottleneckOption, StagesOption

if TYPE_CHECKING:
    from atoll.node.organiser.drafts.run_settings import RunSettings
    from atoll.protocol.rules.manifest import Manifest

SCALED = "follows the model, --tokens and --peers"
__getattr__ = choice_enums(
    __name__,
    without=["list"],
    Decay="inner.decay",
    Optimizer="inner.optimizer",
    By="round.by",
    Average="round.average",
    Weights="round.weights",
    Admit="access.admit",
    Codec="codec.name",
)


def new(
    output: Annotated[Path, option("--output -o", "The file to write.", "FILE")] = Path("run.toml"),
    name: Annotated[str | None, option("--name", "The run's name.", default="the file's name")] = None,
    preset: PresetOption = None,
    data: Annotated[
        list[str] | None,
        option(
            "--data",
            "Folder, file or hf://OWNER/NAME; repeatable. `private`: each node brings its own files. `stdlib`: "
            "Python's own sources.",
            "PATH",
            default="stdlib",
        ),
    ] = None,
    optimizer: Annotated[
        str | None, setting("--optimizer", "", TRAINING, "muon; adamw with --model; the old run's with --init-from")
    ] = None,
    lr: LrOption = None,
    batch: Annotated[int | None, setting("--batch", group=TRAINING, default=SCALED)] = None,
    inner_steps: Annotated[int | None, setting("--inner-steps -H", "Inner steps in a round.", ROUNDS, SCALED)] = None,
    fragments: Annotated[int | None, setting("--fragments", group=ROUNDS)] = None,
    overlap: Annotated[int | None, setting("--overlap", group=ROUNDS)] = None,
    by: Annotated[str | None, setting("--by", "What starts a round. Tokens and time need --every.", ROUNDS)] = None,
    every: Annotated[
        str | None, option("--every", "Tokens or time between rounds, such as 1M or 90s.", "AMOUNT", group=ROUNDS)
    ] = None,
    quorum: Annotated[int | None, setting("--quorum", group=ROUNDS, default="2, or more than half of --peers")] = None,
    max_group: Annotated[int | None, setting("--max-group", group=ROUNDS)] = None,
    average: Annotated[str | None, setting("--average", group=ROUNDS)] = None,
    weights: Annotated[str | None, setting("--weights", group=ROUNDS)] = None,
    codec: Annotated[str | None, setting("--codec", "How pseudo-gradients are compressed.", ROUNDS)] = None,
    rank: Annotated[int | None, setting("--rank", "The rank of --codec lowrank.", ROUNDS, "at most 8")] = None,
    rounds: Annotated[int | None, setting("--rounds -r", "The length of the run in rounds.")] = None,
    seed: Annotated[int | None, setting("--seed", group=TRAINING)] = None,
    force: ForceOption = False,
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
        option(
            "--peers",
            "The nodes that you expect, or with stages their GPUs. The batch and the quorum follow from it.",
            default="the quorum",
            min=1,
        ),
    ] = None,
    val_data: ValDataOption = None,
    text_field: TextFieldOption = None,
    decay: Annotated[str | None, setting("--decay", group=TRAINING, default="linear; cosine for the demo")] = None,
    robust: Annotated[bool | None, setting("--robust/--no-robust", group=ROUNDS)] = None,
    group_scaling: Annotated[bool | None, setting("--group-scaling/--no-group-scaling", group=ROUNDS)] = None,
    protocol: Annotated[
        int | None,
        option("--protocol", "Use no feature beyond this version. Nodes of every release speak 1.", min=1),
    ] = None,
    admit: AdmitOption = None,
    stages: StagesOption = None,
    activations: ActivationsOption = None,
    bottleneck: BottleneckOption = None,
    settings: SetOption = None,
    epochs: EpochsOption = None,
    columns: ColumnsOption = None,
    chat_template: ChatTemplateOption = None,
    loss_on: LossOnOption = None,
) -> int:
    """Write a draft manifest with a comment on every field.

    Edit the draft, then sign it. Signing computes the "auto" values, such as the model's shape and the hash of the
    data. Replace an "auto" to set a value yourself. `atoll manifest show` also lists the fields that the draft
    omits.

    Examples:

      atoll manifest new -o reef.toml --preset 10m --rounds 2000 --set outer.lr=0.5

      atoll manifest new --model HuggingFaceTB/SmolLM2-135M --lora 8 --data corpus/ --tokens 50M
    """
    name = name and repair_text(name)
    arguments = dict(locals())
    from atoll.node.organiser.drafts.run_settings import RunSettings

    check_output(output, force)
    write_draft(output, RunSettings.read(arguments, settings), tokens, peers, epochs)
    return 0


def check_output(output: Path, force: bool) -> None:
    """Raise :class:`UsageError` if a draft would overwrite a file without ``--force``."""
    if os.path.lexists(output) and not force:
        raise UsageError(f"{output} exists; name another file with -o, or overwrite it with --force")


def write_draft(
    output: Path, given: RunSettings, tokens: int | None, peers: int | None, epochs: float | None = None
) -> None:
    """Write the draft of a new run, and print its summary. The last three arguments are those of :func:`new`."""
    from atoll.node.data.apart import check_apart, outside
    from atoll.node.data.pinning import sharded_table, survey_of
    from atoll.node.models.cuts import parse_cuts
    from atoll.node.models.data_config import DataConfig
    from atoll.node.organiser.drafts.manifest_defaults import protocol_needed
    from atoll.node.organiser.drafts.manifest_draft import Tables, draft
    from atoll.node.organiser.drafts.manifest_edit import write_manifest
    from atoll.node.organiser.drafts.run_settings import NAMED_DATA
    from atoll.node.organiser.drafts.stage_drafts import untying_notice
    from atoll.node.organiser.drafts.unused_settings import unused_settings, warn

    values = given.values
    if tokens is not None and "budget.rounds" in values:
        raise UsageError("--tokens and --rounds (budget.rounds) both set the length of the run; give only one of them")
    check_length(epochs=epochs, tokens=tokens, rounds=values.get("budget.rounds"))
    folders = [] if given.data[0] in NAMED_DATA else values["data.path"] + values.get("data.val_path", [])
    for folder in folders:
        check_apart(folder, output, "-o")
    given = given.with_continued().with_defaults({"name": repair_text(output.stem or "run")})
    with reporting() as surveys:  # The draft leaves the digest to signing.
        model = given.model_table()
        stages = max(values.get("stages.count", len(parse_cuts(model.get("cuts"))) + 1), 1)
        lanes = peers and max(peers // stages, 1)
        given = given.with_new_features(lanes)
        manifest = given.manifest(model, tokens=tokens, epochs=epochs, peers=lanes, scaled=True, digest=False)
    given.check(manifest)
    if manifest.data["source"] == "text" and "|" not in given.data[0]:
        surveys = [survey_of(DataConfig.from_table(sharded_table(given.data)), None)]
    write_manifest(output, draft(manifest, keep=given.further))
    typer.echo(f"wrote {output}: {manifest.state.parameters:,} parameters, {several(manifest.budget.rounds, 'round')}")
    warn([*unused_settings(manifest), *untying_notice(model, manifest)])
    sets_quorum = "round.quorum" not in values and manifest.round.quorum > 2
    if lanes is not None:
        warn(_unused_peers(manifest, given, lanes, has_effect=sets_quorum, has_budget=bool(tokens or epochs)))
    if manifest.round.quorum > 2 and not manifest.stage_manifests:  # The summary of the stages says the same of lanes.
        typer.echo(
            f"a round needs {manifest.round.quorum} nodes, and fewer commit nothing; round.quorum sets that number"
        )
    for survey in surveys[-1:]:
        typer.echo(summary(survey))
    if protocol_needed(tables := Tables.of(manifest.model_dump())) > 1:
        describe_model(manifest, tables)
    describe_data_use(manifest, peers=lanes)
    key = outside(next(iter(folders), None), Path("owner.key"))
    typer.echo(f"next: atoll manifest sign {shell_word(output)} --key {shell_word(key)}")


def _unused_peers(
    manifest: Manifest, given: RunSettings, lanes: int, *, has_effect: bool, has_budget: bool
) -> list[str]:
    """Return a warning if ``--peers`` changes nothing. ``has_effect`` says that it has set the quorum."""
    from atoll.node.organiser.drafts.scaling import is_scaled

    if not has_effect and not has_budget and not is_scaled(manifest.model, manifest.state.parameters):
        return ["--peers has no effect on this model without --tokens"]
    if not has_effect and given.values.get("round.every"):
        return ["--peers has no effect with --every, which already sets the tokens in a round"]
    if lanes > manifest.round.max_group:
        return [f"--peers has no effect above --max-group, which is {manifest.round.max_group}; raise --max-group too"]
    return []
