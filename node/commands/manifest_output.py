"""Summaries that several ``atoll manifest`` commands print."""

from __future__ import annotations

import contextlib
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from atoll.node.monitor.console import several
from atoll.protocol.base.printable import printable

if TYPE_CHECKING:
    from atoll.node.organiser.drafts.manifest_draft import Tables
    from atoll.protocol.rules.manifest import Manifest


def describe_model(manifest: Manifest, tables: Tables) -> None:
    """Print the model, its training settings and the gaps in its protection."""
    from atoll.node.models.catalog import spec_of
    from atoll.node.organiser.drafts.protection import describe_protection
    from atoll.node.organiser.drafts.stage_drafts import describe_stages

    model, inner = spec_of(tables.model), tables.inner
    frozen = model.total_parameters - model.parameters
    size = f"{model.parameters:,} " + (f"trained and {frozen:,} frozen parameters" if frozen else "parameters")
    typer.echo(printable(f"model: {size}, {model.summary}"))
    for line in describe_stages(manifest):
        typer.echo(line)
    if manifest.model.get("source") == "module":
        typer.echo("training: each peer's own loop, which joins with atoll.join(address, model)")
    else:
        rate = inner.lr if inner.optimizer == "muon" else inner.adamw_lr
        budget = manifest.round.every * manifest.budget.rounds if manifest.round.by == "tokens" else 0
        length = f", about {budget:,.0f} tokens" if budget else ""
        typer.echo(f"training: {inner.optimizer} with a peak learning rate of {rate:g}, batch {inner.batch}{length}")
    for line in describe_protection(manifest):
        typer.echo(line)


def describe(manifest: Manifest, tables: Tables) -> None:
    """Print the model, its training settings and the data."""
    data = tables.data
    describe_model(manifest, tables)
    if data.source == "private":
        typer.echo("data: private, each node brings its own files")
        return
    typer.echo(f"data: {data.source}, {several(data.count or 0, 'file')}, hash {(data.files or '')[:16]}…")


def describe_data_use(manifest: Manifest, file: Path | None = None, peers: int | None = None) -> None:
    """Print the epochs of a run with ``peers`` nodes, and warn about too many and about wrongly trained tokens."""
    from atoll.node.models.files import looking_in
    from atoll.node.organiser.drafts.data_checks import data_warnings, run_epochs
    from atoll.node.organiser.drafts.unused_settings import warn
    from atoll.protocol.sync.files import files_beside

    folder = None if file is None else files_beside(file)
    with contextlib.nullcontext() if folder is None else looking_in(folder):
        lines, warnings = run_epochs(manifest, peers, folder)
        for line in lines:
            typer.echo(line)
        warn([*warnings, *data_warnings(manifest, folder)], file)


def shell_word(path: Path) -> str:
    """Return a path quoted for a shell."""
    return shlex.quote(str(path))
