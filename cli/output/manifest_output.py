"""Prints what the commands that write or check a manifest have to say."""

import shlex
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from atoll.cli.options.option import option
from atoll.organiser.drafts.summaries import Notes, data_line, model_lines
from atoll.protocol.base.printable import printable

if TYPE_CHECKING:
    from atoll.organiser.drafts.new_draft import DraftFile
    from atoll.organiser.drafts.tables import Tables
    from atoll.protocol.rules.manifest import Manifest

VerboseOption = Annotated[bool, option("--verbose", "Print all details instead of one screen.")]


def announce_model(name: str | None) -> None:
    """Announce the wait for a Hugging Face model, if one is named."""
    if name is not None:
        typer.echo(f"loading transformers and the settings of {printable(name)}", err=True)


def print_notes(notes: Notes, echo: Callable[[str], None] = typer.echo) -> None:
    """Print the lines with ``echo``, and the warnings on standard error."""
    from atoll.organiser.drafts.unused_settings import warn

    for line in notes.lines:
        echo(line)
    warn(notes.warnings)


def describe_model(manifest: Manifest, tables: Tables) -> None:
    """Print the model, its training settings and the gaps in its protection."""
    print_notes(Notes(model_lines(manifest, tables)))


def describe(manifest: Manifest, tables: Tables) -> None:
    """Print the model, its training settings and the data."""
    describe_model(manifest, tables)
    typer.echo(data_line(tables))


def print_draft(draft: DraftFile, file: Path, echo: Callable[[str], None] = typer.echo) -> None:
    """Print the notes on a draft, and the command that signs it."""
    print_notes(draft.notes, echo)
    echo(f"next: atoll manifest sign {shell_word(file)} --key {shell_word(draft.key)}")


def shell_word(path: Path) -> str:
    """Return a path quoted for a shell."""
    return shlex.quote(str(path))
