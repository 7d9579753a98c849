"""``atoll manifest``: shows, signs and checks a run's manifest. :mod:`.manifest_new` creates one."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.node.monitor.console import human_bytes
from atoll.protocol.base.errors import DataError, ManifestError, SignatureError, UsageError
from atoll.protocol.base.printable import printable

from . import manifest_new
from .data import reporting, summary
from .manifest_new import new
from .manifest_output import describe, describe_data_use, shell_word
from .options.arguments import print_json

if TYPE_CHECKING:
    from atoll.node.organiser.drafts.manifest_draft import Tables
    from atoll.protocol.rules.manifest import Manifest

manifest_app = typer.Typer(
    help="Create, show, sign and check a run's manifest. Write a draft with `new`, edit it and `sign` it; then "
    "`atoll bootstrap` starts the run.",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The manifest, a TOML file.", show_default=False)]


manifest_app.command()(new)


__all__ = [  # noqa: F822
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


def __getattr__(name: str) -> Any:
    """Return the released names that have moved to :mod:`.manifest_new`, such as ``Codec``."""
    return getattr(manifest_new, name)


@manifest_app.command()
def show(
    file: FileArgument,
    json: Annotated[bool, typer.Option("--json", help="Print one JSON object, for scripts.")] = False,
) -> int:
    """Show a manifest's fields, its run id and whether its signature is valid.

    In a large draft, values that are slow to compute are shown as "auto", and so is the run id. With --json they are
    computed, unless that needs a download or files that are not on this machine.
    """
    from atoll.node.organiser.drafts.manifest_draft import naming
    from atoll.node.organiser.drafts.manifest_preview import missing_inputs, preview
    from atoll.protocol.rules.manifest import AUTO

    with naming(file):
        raw = _read(file)
        values = preview(raw)
    if json and values is not None:
        if missing := missing_inputs(raw):
            reason = f'the run id and the hashes are "auto", because this machine does not have {", ".join(missing)}'
            typer.echo(printable(f"atoll: warning: {reason}; `atoll manifest sign` computes them"), err=True)
        else:
            values = None
    if values is None:
        manifest = _load(file)
        values, run_id, signature = manifest.model_dump(), manifest.run_id.hex(), _signature(manifest)
    else:
        run_id, signature = AUTO, "missing"
    if json:
        print_json({"run_id": run_id, "signed": signature == "good"} | values, indent=2)
        return 0
    typer.echo(printable(f"{values['name']}: protocol {values['protocol']}, run id {run_id}"))
    typer.echo(printable(f"owner {values['owner'] or '-'}, signature {signature}"))
    for key, value in values.items():
        if isinstance(value, dict):
            fields = ", ".join(f"{name} {_brief(item)}" for name, item in value.items())
            typer.echo(f"  {key:<8}{fields or '-'}")
    return 0


@manifest_app.command()
def sign(
    file: FileArgument,
    key: Annotated[
        Path, typer.Option("--key", "-k", metavar="KEYFILE", help="The owner's key file. It is created if missing.")
    ],
) -> int:
    """Compute the missing and "auto" values of a manifest, and sign it with your key.

    FILE is updated in place and keeps its comments and order. KEYFILE makes you the run's owner. Keep it safe:
    anyone who has it can sign as you, and it cannot be recovered.

    Example:

      atoll manifest sign reef.toml --key ~/.config/atoll/owner.key
    """
    from atoll.node.data import pinning
    from atoll.node.data.apart import check_apart
    from atoll.node.models.files import looking_in, publish
    from atoll.node.organiser.drafts.manifest_draft import ROUNDS, anew, complete, data_here, naming, unusual, verify
    from atoll.node.organiser.drafts.manifest_edit import filled_fields, with_values, write_manifest
    from atoll.node.organiser.drafts.stage_drafts import untying_notice
    from atoll.node.organiser.drafts.unused_settings import unused_settings, warn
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
        with reporting() as surveys:
            full = complete(raw)
        unsigned = Manifest.from_dict(full | {"owner": "", "signature": ""})
        tables = verify(unsigned, digest=_has_digest(raw))  # A digest that was just computed needs no check.
        difference = data_here(tables.data, tables.model.context, files_beside(file))
        if difference is not None and any(map(os.path.exists, folders)):
            raise ManifestError(f"{difference}; to use the files that are there now, {anew(unsigned, 'data')}")
    fresh = not os.path.lexists(key)
    if fresh and raw.get("owner") not in (None, ""):
        raise UsageError(
            f"{file} belongs to {raw['owner']}, and there is no key in {key}; use the owner's key, or set "
            'owner = "" to make a new run from it'
        )
    owner = load_or_create_identity(key)
    if raw.get("owner") not in (None, "", owner.peer_id):
        raise UsageError(
            f"{file} belongs to {raw['owner']}, and {key} is the key of {owner.peer_id}; use the owner's key, or set "
            'owner = "" to make a new run from it'
        )
    signed = unsigned.sign(owner)
    with looking_in(files_beside(file)):
        served = publish(list(tables.model.pins().values()), files_beside(file))
    pinning.publish(tables.data, files_beside(file))
    write_manifest(file, with_values(text.decode(), signed))
    if fresh:
        typer.echo(f"made a new key in {key}: keep it safe, because you need it to sign as {owner.peer_id}")
    filled = filled_fields(raw, signed)
    if filled:
        typer.echo(f"filled in {', '.join(filled)}")
    describe(signed, tables)
    for survey in surveys[-1:]:
        typer.echo(summary(survey))
    describe_data_use(signed, file)
    warn([*unused_settings(signed), *untying_notice(raw.get("model", {}), signed)], file)
    if difference is not None:
        typer.echo(f"atoll: warning: data here: {difference}", err=True)
    if raw.get("signature") and (kept := unusual(unsigned, ROUNDS)):
        values = ", ".join(
            f"{key} = {unsigned.model_dump()[table][key]} (default: {new})" for (table, key), new in kept.items()
        )
        typer.echo(
            f"atoll: warning: kept the previous {values}; to use the defaults, {anew(unsigned, 'round')}", err=True
        )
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
    """Check that a manifest is ready to run, and summarise its model and data.

    The exit code is 3 if the manifest has a problem or is not signed. Settings that have no effect, more than four
    epochs, and data that an older manifest trains wrongly produce a warning.
    """
    from atoll.node.models.files import looking_in
    from atoll.node.organiser.drafts.manifest_draft import data_here, verify
    from atoll.node.organiser.drafts.unused_settings import unused_settings, warn
    from atoll.protocol.sync.files import files_beside

    raw = _read(file)
    digest = _has_digest(raw) or bool(raw.get("signature"))
    manifest = _load(file, digest=digest)
    problems = []
    tables: Tables | None = None
    try:
        with looking_in(files_beside(file)):
            tables = verify(manifest, digest=digest)
        warn(unused_settings(manifest), file)
    except ManifestError as error:
        problems.append(str(error))
    try:
        manifest.check_signature(file)
    except ManifestError as error:
        if not problems and not manifest.signature:
            # The manifest is valid and only needs signing.
            raise type(error)(f"{file} is complete, but {str(error).removeprefix('the manifest is ')}") from None
        problems.append(str(error))
    if problems or tables is None:
        raise ManifestError(f"{file}: {'; '.join(problems)}")
    missing = data_here(tables.data, tables.model.context, files_beside(file))
    typer.echo(f"ok: run id {manifest.run_id.hex()}, signed by {manifest.owner}")
    describe(manifest, tables)
    describe_data_use(manifest, file)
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


def _read(file: Path) -> dict[str, Any]:
    from atoll.node.organiser.drafts.manifest_draft import naming
    from atoll.protocol.rules.manifest import read_manifest_file, read_toml

    with naming(file):
        return read_toml(read_manifest_file(file))


def _has_digest(raw: Mapping[str, Any]) -> bool:
    """Return whether a manifest gives the digest of its initial state instead of leaving it to signing."""
    from atoll.protocol.rules.manifest import AUTO

    state = raw.get("state")
    return isinstance(state, Mapping) and state.get("theta0", AUTO) != AUTO


def _load(file: Path, *, digest: bool = True) -> Manifest:
    from atoll.node.organiser.drafts.manifest_draft import read_draft
    from atoll.protocol.rules.manifest import SIGNING

    try:
        return read_draft(file, digest=digest)
    except ManifestError as error:
        if SIGNING in str(error):
            _check_completed(file)
        hint = (
            f"; compute the missing fields with: atoll manifest sign {shell_word(file)} --key owner.key"
            if ": missing; expected" in str(error) and "unknown key" not in str(error)
            else ""
        )
        raise type(error)(f"{error}{hint}") from None


def _check_completed(file: Path) -> None:
    """Raise the error that signing would report after adding the missing tensor shapes, if there is one."""
    from atoll.node.organiser.drafts.manifest_draft import complete, naming, verify
    from atoll.protocol.rules.manifest import Manifest

    with naming(file), contextlib.suppress(DataError):  # the data need not be on this machine
        full = complete(_read(file), digest=False)
        verify(Manifest.from_dict(full | {"owner": "", "signature": ""}), digest=False)


def _signature(manifest: Manifest) -> str:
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
