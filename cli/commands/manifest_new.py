"""``atoll manifest new``: writes a draft manifest from command-line options."""

from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.options.hub_links import read_sources
from atoll.cli.options.model_options import (
    BaseDtypeOption,
    ContextOption,
    EpochsOption,
    FromScratchOption,
    InitFromOption,
    LoraOption,
    ModelOption,
    PresetOption,
    RehearseOption,
    TokenizerOption,
    TokensOption,
)
from atoll.cli.options.option import option
from atoll.cli.options.setting_options import (
    BATCH,
    MAX_GROUP,
    QUORUM,
    ROUNDS,
    TRAINING,
    AdmitOption,
    ForceOption,
    LrOption,
    SetOption,
    setting,
)
from atoll.cli.options.stage_options import ActivationsOption, BottleneckOption, StagesOption
from atoll.cli.output.manifest_output import VerboseOption, announce_model, print_draft
from atoll.protocol.base.printable import repair_text

from .data import ChatTemplateOption, ColumnsOption, LossOnOption, TextFieldOption, ValDataOption, reporting

SCALED = "follows the model, --tokens and --peers"


def new(
    ctx: typer.Context,
    output: Annotated[Path, option("--output -o", "The file to write.", "FILE")] = Path("run.toml"),
    name: Annotated[str | None, option("--name", "The run's name.", default="the file's name")] = None,
    preset: PresetOption = None,
    data: Annotated[
        list[str] | None,
        option(
            "--data",
            "Folder, file or hf://OWNER/NAME[:WEIGHT]; repeatable. `private`: each node brings its own files. "
            "`stdlib`: Python's own sources.",
            "PATH",
            default="stdlib",
            callback=read_sources,
        ),
    ] = None,
    optimizer: Annotated[
        str | None, setting("--optimizer", "", TRAINING, "muon; adamw with --model; the old run's with --init-from")
    ] = None,
    lr: LrOption = None,
    batch: Annotated[int | None, setting("--batch", BATCH, TRAINING, default=SCALED)] = None,
    inner_steps: Annotated[int | None, setting("--inner-steps -H", "Inner steps in a round.", ROUNDS, SCALED)] = None,
    fragments: Annotated[int | None, setting("--fragments", group=ROUNDS)] = None,
    overlap: Annotated[
        int | None, setting("--overlap", group=ROUNDS, default="all of a round with a token budget, else 0")
    ] = None,
    by: Annotated[str | None, setting("--by", "What starts a round. Tokens and time need --every.", ROUNDS)] = None,
    every: Annotated[
        str | None, option("--every", "Tokens or time between rounds, such as 1M or 90s.", "AMOUNT", group=ROUNDS)
    ] = None,
    quorum: Annotated[
        int | None, setting("--quorum", QUORUM, ROUNDS, default="a third of --peers, from 2 to 9")
    ] = None,
    max_group: Annotated[
        int | None, setting("--max-group", MAX_GROUP, ROUNDS, default="up to 1.5 times --peers, or 4 more")
    ] = None,
    average: Annotated[str | None, setting("--average", group=ROUNDS)] = None,
    weights: Annotated[str | None, setting("--weights", group=ROUNDS)] = None,
    codec: Annotated[str | None, setting("--codec", "How updates are compressed.", ROUNDS)] = None,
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
            "--peers --nodes",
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
    admit: AdmitOption = None,
    stages: StagesOption = None,
    activations: ActivationsOption = None,
    bottleneck: BottleneckOption = None,
    settings: SetOption = None,
    epochs: EpochsOption = None,
    columns: ColumnsOption = None,
    chat_template: ChatTemplateOption = None,
    loss_on: LossOnOption = None,
    verbose: VerboseOption = False,
    rehearse: RehearseOption = None,
) -> int:
    """Write a draft manifest with a comment on every field.

    Edit the draft, then sign it. Signing computes the "auto" values that you have not replaced.

    Examples:

      atoll manifest new -o reef.toml --preset 10m --rounds 2000 --set outer.lr=0.5

      atoll manifest new --model HuggingFaceTB/SmolLM2-135M --lora 8 --data corpus/ --tokens 50M
    """
    from atoll.organiser.drafts.from_flags import private_by_default, read_flags
    from atoll.organiser.drafts.new_draft import check_output, write_draft
    from atoll.organiser.drafts.tokenizer_choice import bytes_notes

    check_output(output, force)
    draft = private_by_default(read_flags(ctx.params | {"name": name and repair_text(name)}, settings))
    announce_model(model)
    with reporting():
        written = write_draft(output, draft)
    written.notes.lines.extend(bytes_notes(draft))
    if not verbose:
        written = written._replace(notes=written.notes.without_details())
    print_draft(written, output)
    return 0
