"""``atoll manifest``: write, show, sign and check the constitution of a run."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.node.monitor.console import human_bytes
from atoll.protocol.base.printable import printable

from .data import reporting
from .manifest_new import Average, By, Codec, Optimizer, Weights, new
from .manifest_output import describe, shell_word

if TYPE_CHECKING:
    from atoll.node.organiser.manifest_draft import Tables
    from atoll.protocol.rules.manifest import Manifest

__all__ = [
    "Average",
    "By",
    "Codec",
    "FileArgument",
    "Optimizer",
    "Weights",
    "check",
    "manifest_app",
    "new",
    "show",
    "sign",
]

manifest_app = typer.Typer(
    help="Write, show, sign and check a run's manifest: `new` writes one, edit it, `sign` completes it, and "
    "`atoll bootstrap` starts the run.",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The manifest, a TOML file.", show_default=False)]


manifest_app.command()(new)


@manifest_app.command()
def show(
    file: FileArgument,
    json: Annotated[bool, typer.Option("--json", help="As JSON.")] = False,
) -> int:
    """Show what a manifest says, its run id, and whether its signature is good."""
    manifest = _load(file)
    if json:
        import json as json_module

        whole = {"run_id": manifest.run_id.hex(), "signed": _signature(manifest) == "good"} | manifest.model_dump()
        typer.echo(json_module.dumps(whole, indent=2))
        return 0
    typer.echo(f"{manifest.name}: protocol {manifest.protocol}, run id {manifest.run_id.hex()}")
    typer.echo(f"owner {manifest.owner or '-'}, signature {_signature(manifest)}")
    for key, value in manifest.model_dump().items():
        if isinstance(value, dict):
            fields = ", ".join(f"{name} {_brief(item)}" for name, item in value.items())
            typer.echo(f"  {key:<8}{fields or '-'}")
    return 0


@manifest_app.command()
def sign(
    file: FileArgument,
    key: Annotated[
        Path, typer.Option("--key", "-k", metavar="KEYFILE", help="The owner's key; made when there is none.")
    ],
) -> int:
    """Fill in what is missing and sign. Comments and the order of FILE stay; KEYFILE makes you the owner.

    Keep KEYFILE: whoever has it can sign as you, and nobody else ever can.

    Example:

      atoll manifest sign reef.toml --key ~/.config/atoll/owner.key
    """
    from atoll.node.data import pinning
    from atoll.node.data.apart import check_apart
    from atoll.node.models.files import looking_in, publish
    from atoll.node.organiser.manifest_draft import ROUNDS, anew, complete, data_here, naming, unusual, verify
    from atoll.node.organiser.manifest_edit import filled_fields, with_values, write_manifest
    from atoll.protocol.base.errors import ManifestError, UsageError
    from atoll.protocol.rules.manifest import Manifest, read_manifest_file, read_toml
    from atoll.protocol.sync.files import files_beside
    from atoll.protocol.wire.identity import load_or_create_identity

    with naming(file), looking_in(files_beside(file)):
        text = read_manifest_file(file)
        raw = read_toml(text)
        folders = _data_paths(raw)
        for folder in folders:
            check_apart(folder, file)
            check_apart(folder, key, "--key")
        with reporting():
            full = complete(raw)
        unsigned = Manifest.from_dict(full | {"owner": "", "signature": ""})
        tables = verify(unsigned)
        difference = data_here(tables.data, tables.model.context, files_beside(file))
        if difference is not None and any(map(os.path.exists, folders)):
            raise ManifestError(
                f"{difference}; if its files are to be those that are there now, {anew(unsigned, 'data')}"
            )
    fresh = not os.path.lexists(key)
    if fresh and raw.get("owner") not in (None, ""):
        raise UsageError(
            f"{file} belongs to {raw['owner']}, and there is no key in {key}; use the owner's key, or set "
            'owner = "" to make another run of it'
        )
    owner = load_or_create_identity(key)
    if raw.get("owner") not in (None, "", owner.peer_id):
        raise UsageError(
            f"{file} belongs to {raw['owner']}, and {key} is the key of {owner.peer_id}; use the owner's key, or set "
            'owner = "" to make another run of it'
        )
    signed = unsigned.sign(owner)
    served = publish(list(tables.model.pins().values()), files_beside(file))
    pinning.publish(tables.data, files_beside(file))
    write_manifest(file, with_values(text.decode(), signed))
    if fresh:
        typer.echo(f"made a new key in {key}: keep it, only with it can you sign as {owner.peer_id}")
    filled = filled_fields(raw, signed)
    if filled:
        typer.echo(f"filled in {', '.join(filled)}")
    describe(signed, tables)
    if difference is not None:
        typer.echo(f"atoll: warning: data here: {difference}", err=True)
    if raw.get("signature") and (kept := unusual(unsigned, ROUNDS)):
        values = ", ".join(
            f"{key} = {unsigned.model_dump()[table][key]} (usual: {new})" for (table, key), new in kept.items()
        )
        typer.echo(f"atoll: warning: as before: {values}; to have what is usual, {anew(unsigned, 'round')}", err=True)
    if served:
        typer.echo(
            f"{files_beside(file)} holds {human_bytes(served)} of model files for the bootstrap peer to serve; keep it "
            f"next to {file.name}"
        )
    typer.echo(f"signed {file}: run id {signed.run_id.hex()}")
    if tables.data.source in ("text", "files"):
        typer.echo("add --share-data to the next command to let nodes download the data instead of copying it")
    typer.echo(f"next: atoll bootstrap --manifest {shell_word(file)}")
    return 0


@manifest_app.command()
def check(file: FileArgument) -> int:
    """Say what is wrong with a manifest (exit code 3), or that it is ready, and what it resolves to.

    A manifest that is not signed yet is not ready.
    """
    from atoll.node.models.files import looking_in
    from atoll.node.organiser.manifest_draft import data_here, verify
    from atoll.protocol.base.errors import ManifestError
    from atoll.protocol.sync.files import files_beside

    manifest = _load(file)
    problems = []
    tables: Tables | None = None
    try:
        with looking_in(files_beside(file)):
            tables = verify(manifest)
    except ManifestError as error:
        problems.append(str(error))
    try:
        manifest.check_signature(file)
    except ManifestError as error:
        if not problems and not manifest.signature:
            # Nothing is wrong with it; it is where it should be between `new` and `sign`.
            raise type(error)(f"{file} is complete, but {str(error).removeprefix('the manifest is ')}") from None
        problems.append(str(error))
    if problems or tables is None:
        raise ManifestError(f"{file}: {'; '.join(problems)}")
    missing = data_here(tables.data, tables.model.context, files_beside(file))
    typer.echo(f"ok: run id {manifest.run_id.hex()}, signed by {manifest.owner}")
    describe(manifest, tables)
    if tables.data.source not in ("hub", "private"):
        typer.echo(f"data here: {'the same' if missing is None else missing}")
    return 0


# ---------------------------------------------------------------------------------------- helpers


def _data_paths(raw: Mapping[str, Any]) -> list[str]:
    """Return the data paths of a manifest that has not been validated yet."""
    from atoll.protocol.sync.file_list import split_paths

    table = raw.get("data")
    if not isinstance(table, Mapping):
        return []
    fields = [table[key] for key in ("path", "val_path") if isinstance(table.get(key), str)]
    return fields if table.get("source") == "text" else [path for field in fields for path in split_paths(field)]


def _load(file: Path) -> Manifest:
    from atoll.node.organiser.manifest_draft import read_draft
    from atoll.protocol.base.errors import ManifestError
    from atoll.protocol.rules.manifest import SIGNING

    try:
        return read_draft(file)
    except ManifestError as error:
        if SIGNING in str(error):
            _check_completed(file)
        hint = (
            f"; fill in what follows from the rest with: atoll manifest sign {shell_word(file)} --key owner.key"
            if ": missing; expected" in str(error) and "unknown key" not in str(error)
            else ""
        )
        raise type(error)(f"{error}{hint}") from None


def _check_completed(file: Path) -> None:
    """Raise what signing would say of a manifest once the shapes that it lacks are in it."""
    from atoll.node.organiser.manifest_draft import complete, naming, verify
    from atoll.protocol.base.errors import DataError
    from atoll.protocol.rules.manifest import Manifest, read_manifest_file, read_toml

    with naming(file), contextlib.suppress(DataError):  # the data need not be on this machine
        full = complete(read_toml(read_manifest_file(file)))
        verify(Manifest.from_dict(full | {"owner": "", "signature": ""}))


def _signature(manifest: Manifest) -> str:
    from atoll.protocol.base.errors import SignatureError

    if not manifest.signature:
        return "missing"
    try:
        manifest.check_signature()
    except SignatureError:
        return "BAD: the manifest was changed after signing"
    return "good"


def _brief(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return f"[{len(value)}]" if value else "none"
    text = printable(str(value))
    return text if len(text) <= 40 else text[:16] + "…"
