"""``atoll data``: inspect a data set before a run is made of it. Also the data options of the other commands."""

import contextlib
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.cli.options.arguments import data_option, print_json
from atoll.cli.options.hub_links import read_model, read_sources
from atoll.cli.options.model_options import ContextOption, ModelOption, TokenizerOption
from atoll.cli.options.option import JsonOption, option
from atoll.node.reporting.command_warnings import erase_progress
from atoll.organiser.drafts.spellings import as_choice
from atoll.organiser.drafts.summaries import totals
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import printable, readable
from atoll.protocol.base.units import human_bytes, several
from atoll.protocol.sync.file_list import local_paths

if TYPE_CHECKING:
    from atoll.organiser.data.survey import Survey

LISTED = 20
"""Files of each kind that are printed without --json."""
REPORT_EVERY = 5.0
LONGEST_SILENCE = 600.0
"""A log keeps every report, so there the seconds between two reports double up to this."""

ValDataOption = Annotated[
    list[str] | None,
    data_option(
        "--val-data",
        "Validation data, never trained on. Repeatable.",
        "PATH",
        default="found by file name",
        callback=read_sources,
    ),
]
TextFieldOption = Annotated[
    str | None,
    data_option(
        "--text-field",
        "The column with the text or the messages. NAME,NAME joins several.",
        "NAME",
        env=False,
        default="detected",
    ),
]

ColumnsOption = Annotated[
    str | None,
    data_option(
        "--columns",
        "Such as prompt=question,completion=answer. | separates weighted sources.",
        "ROLE=NAME,...",
        env=False,
        default="detected",
    ),
]
ChatTemplateOption = Annotated[
    str | None,
    data_option(
        "--chat-template",
        "A model, a Jinja file, or plain for atoll's own.",
        "NAME|FILE",
        env=False,
        default="the tokenizer's, or else plain for conversations",
        callback=read_model,
    ),
]
LossOnOption = Annotated[
    str | None,
    data_option("--loss-on", "Which tokens are trained.", "answers|all", env=False, default="answers"),
]

data_app = typer.Typer(help="Inspect training data.", no_args_is_help=True)


@data_app.command()
def show(
    ctx: typer.Context,
    paths: Annotated[
        list[str], typer.Argument(metavar="PATH", help="Folders, files or hf://NAME[:WEIGHT].", callback=read_sources)
    ],
    val_data: ValDataOption = None,
    text_field: TextFieldOption = None,
    json: JsonOption = False,
    model: ModelOption = None,
    tokenizer: TokenizerOption = None,
    context: ContextOption = None,
    columns: ColumnsOption = None,
    chat_template: ChatTemplateOption = None,
    loss_on: LossOnOption = None,
    examples: Annotated[int, option("--examples -n", "With --model: the examples to print.", "COUNT", min=0)] = 3,
    settings: Annotated[
        list[str] | None, option("--set", "Set a field of [data], such as data.overlong=drop.", "data.KEY=VALUE")
    ] = None,
    save: Annotated[
        Path | None,
        option("--save", "Write the files that volunteers would get into this new folder.", "DIR", env=False),
    ] = None,
) -> int:
    """Show which files a run would use and skip, how many documents they hold, and the first one.

    With --model or --tokenizer, it also marks the trained tokens in the first examples, and counts tokens, padding and
    truncated examples. No weights are downloaded. Without them, a Hub data set is only listed.

    Examples:

      atoll data show corpus/

      atoll data show chats.jsonl --model HuggingFaceTB/SmolLM2-135M-Instruct

      atoll data show mail/ --save shared-text

      atoll data show reviews.csv --text-field review --json
    """
    from atoll.cli.output.data_view import print_view, view
    from atoll.node.data.mixture import Epoch
    from atoll.node.data.tokens.tokenizer import load_tokenizer
    from atoll.node.models.data_config import DataConfig
    from atoll.organiser.data.pinning import sharded_table, survey_of
    from atoll.organiser.data.preparation.saving import check_folder
    from atoll.organiser.drafts import data_checks as checks
    from atoll.organiser.drafts.draft_to_manifest import data_fields, model_table
    from atoll.organiser.drafts.from_flags import read_flags
    from atoll.organiser.drafts.model_turns import with_markers
    from atoll.organiser.drafts.teaching import warnings_for

    draft = read_flags(ctx.params | {"data": paths}, settings)
    if other := [key for key in draft.assigned if not key.startswith("data.")]:
        raise UsageError(f"{other[0]} does not change how data is read; --set takes only fields of [data] here")
    paths = draft.values["data.path"]
    table = sharded_table(paths, val_data, draft.values.get("data.text_field")) | data_fields(draft)
    if save is not None:
        save = save.expanduser()
        check_folder(save, local_paths(table.get("path"), table.get("val_path")))
    seen: dict[str, Any] = {}
    with reporting():
        if draft.wants_bytes:
            tokenizer = None
        if (model or tokenizer) and chat_template:
            tokenizer = with_markers(draft, model_table(draft)).get("tokenizer")
        if model or tokenizer or draft.wants_bytes:
            survey, config, folder, context = checks.survey_for(table, model, tokenizer, context)
            assert survey is not None
            if model:
                survey = replace(survey, warnings=[*survey.warnings, *warnings_for(model, config, folder, survey)])
            seen = view(survey, config, load_tokenizer(folder), context, examples)
        elif context or chat_template or loss_on:
            raise UsageError("--context, --chat-template and --loss-on concern tokens; give --model or --tokenizer too")
        else:
            config = DataConfig.from_table(table)
            survey = survey_of(config, None)
            folder = None
            context = 1
        saved = {} if save is None else _save(survey, save)
    epoch = checks.measure_epoch(config, folder, context, survey.index) or Epoch(0)
    if seen:
        seen["epoch_tokens"] = epoch.tokens
    else:
        epoch = replace(epoch, trained_shares=None)  # Only a tokenizer shows what is trained.
    if json:
        warnings = [*checks.broken_rows(survey), *checks.survey_warnings(survey)]
        rest = {"warnings": warnings, "sources": checks.source_uses(epoch.tokens, epoch)}
        print_json(_as_json(survey, saved) | seen | rest)
        return 0
    _print_files(survey, saved)
    typer.echo("\n".join(totals(survey)))
    if config.weights:
        sources = checks.source_lines(epoch.tokens, epoch)
        typer.echo("\n".join(["shares, and epochs until a source is used up:", *sources]))
    if seen:
        print_view(seen, is_mixture=bool(config.weights))
    elif survey.first is not None:
        _print_first(survey.first)
    if save is not None:
        _print_saved(survey, len(saved), save)
    return 0


def _save(survey: Survey, folder: Path) -> dict[str, Path]:
    """Copy the prepared files under the names that the index gives them, and return the copy of each original."""
    from atoll.node.data.progress import named_step, progress_watcher
    from atoll.organiser.data.preparation.saving import save

    pairs = zip(survey.selection.files, survey.index.files, strict=True)
    paths = {file.name: folder / listed.name for file, listed in pairs if file.prepared}
    copies = {paths[file.name]: file.prepared for file in survey.selection.files if file.prepared}
    with named_step("saving the data"):
        save(copies, folder, progress_watcher())
    return paths


def _print_first(document: str) -> None:
    ellipsis = "…" if len(document) > 1000 else ""
    typer.echo(f"first document:\n{readable(document[:1000])}{ellipsis}")


def _print_files(survey: Survey, saved: dict[str, Path]) -> None:
    from atoll.organiser.data.preparation.saving import masked_places

    files, skipped = survey.selection.files, survey.selection.skipped
    for file in files[:LISTED]:
        details = [human_bytes(file.size)]
        details += [several(survey.documents[file.name], "document")] if survey.documents else []
        details += [f"column {file.column}"] if file.column else []
        details += [f"saved as {saved[file.name].name}"] if file.name in saved else []
        typer.echo(printable(f"{survey.selection.use_of(file):<11}{file.name} ({', '.join(details)})"))
    for name, reason in list(skipped.items())[:LISTED]:
        typer.echo(printable(f"{'skipped':<11}{name}: {reason}"))
    if more := max(len(files) - LISTED, 0) + max(len(skipped) - LISTED, 0):
        typer.echo(f"… and {several(more, 'more file')}, which --json lists")
    places = (f"{file.name}: {place}" for file in files for place in masked_places(file.prepared))
    for number, place in enumerate(places):
        if number == LISTED:
            typer.echo("… and more masked places, which --json lists")
            break
        typer.echo(printable(f"{'masked':<11}{place}"))


def _print_saved(survey: Survey, count: int, folder: Path) -> None:
    typer.echo(printable(f"saved the {several(count, 'file')} that volunteers would get in {folder}"))
    if on_hub := len(survey.selection.files) - count:
        typer.echo(f"not saved: {several(on_hub, 'file')} on the Hub")


def source_names(paths: list[str]) -> list[str]:
    """Return ``paths`` with ``stdlib`` and ``private`` in lower case, unless a file has exactly the given name."""
    return [path if os.path.lexists(path) else as_choice(path, ("stdlib", "private")) for path in paths]


@contextlib.contextmanager
def reporting() -> Iterator[list[Survey]]:
    """Print progress while data is read within the block, and collect what was found in the yielded list.

    Steps that share a block also share one reading of the data.
    """
    from atoll.node.data.progress import progress_step
    from atoll.organiser.data.pinning import watching
    from atoll.organiser.data.row_cache import remembering

    surveys: list[Survey] = []
    is_terminal = sys.stderr.isatty()  # There, each report replaces the previous one.
    pause = REPORT_EVERY
    due = time.monotonic() + pause

    def on_progress(done: int, total: int) -> None:
        nonlocal due, pause
        if done >= total and is_terminal:
            erase_progress()
        elif time.monotonic() >= due:
            if not is_terminal:
                pause = min(2 * pause, LONGEST_SILENCE)
            due = time.monotonic() + pause
            erase_progress()
            line = f"{progress_step()}: {human_bytes(done)} of {human_bytes(total)}"
            print(line, end="\r" if is_terminal else "\n", file=sys.stderr, flush=True)

    def on_survey(survey: Survey) -> None:
        erase_progress()
        surveys.append(survey)

    try:
        with watching(on_progress, on_survey), remembering():
            yield surveys
    finally:
        erase_progress()


def _as_json(survey: Survey, saved: dict[str, Path]) -> dict[str, Any]:
    from atoll.node.data.formats.documents import format_of
    from atoll.organiser.data.preparation.saving import masked_places

    files = [
        {
            "name": file.name,
            "split": survey.selection.use_of(file),
            "format": format_of(file.name),
            "column": file.column or None,
            "bytes": file.size,
            "documents": (survey.documents or {}).get(file.name),
            "broken_rows": survey.broken.get(file.name, 0),
            "converted_from": file.original and str(file.original),
            "losses": list(file.losses),
            "masked": list(masked_places(file.prepared)),
            "saved_as": str(saved[file.name]) if file.name in saved else None,
        }
        for file in survey.selection.files
    ]
    return {
        "documents": survey.count("train"),
        "validation_documents": survey.count("validation"),
        "broken_rows": sum(survey.broken.values()),
        "unused_columns": survey.report.unused,
        "left_out": survey.report.dropped,
        "first": survey.first,
        "files": files,
        "skipped": [{"name": name, "reason": reason} for name, reason in survey.selection.skipped.items()],
        "revision": survey.revision,
    }
