"""``atoll manifest``: shows, signs and checks a run's manifest. :mod:`.manifest_new` creates one."""

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.cli.options.arguments import print_json
from atoll.cli.output.manifest_output import describe, print_notes, shell_word
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.drafts.summaries import data_use
from atoll.protocol.base.errors import DataError, ManifestError, SignatureError
from atoll.protocol.base.printable import printable

from .data import reporting
from .manifest_new import new

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest

manifest_app = typer.Typer(
    help="Create, show, sign and check a run's manifest.",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The manifest, a TOML file.", show_default=False)]


manifest_app.command()(new)


@manifest_app.command()
def show(
    file: FileArgument,
    json: Annotated[bool, typer.Option("--json", help="Print one JSON object, for scripts.")] = False,
) -> int:
    """Show a manifest's fields, its run id and whether its signature is valid.

    Values that are slow to compute are shown as "auto". --json computes those for which this machine has the files.
    """
    from atoll.organiser.drafts.manifest_draft import naming
    from atoll.organiser.drafts.manifest_preview import missing_inputs, preview
    from atoll.organiser.drafts.tables import RETIRED_FIELDS, without
    from atoll.protocol.rules.manifest_file import AUTO
    from atoll.protocol.rules.versions import PROTOCOL

    raw, outdated = _open(file)
    with naming(file):
        values = preview(raw)
    if json and values is not None:
        if missing := missing_inputs(raw):
            reason = f'the run id and the hashes are "auto", because this machine does not have {", ".join(missing)}'
            print_warning(f"{reason}; `atoll manifest sign` computes them")
        else:
            values = None
    if values is None:
        manifest = outdated or _load(file)
        values, run_id, signature = manifest.model_dump(), manifest.run_id.hex(), _signature(manifest)
    else:
        run_id, signature = AUTO, "missing"
    if values["protocol"] == PROTOCOL:
        values = without(values, RETIRED_FIELDS)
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

    FILE is updated in place. Keep KEYFILE safe: anyone who has it can sign as you, and it cannot be recovered.

    Example:

      atoll manifest sign reef.toml --key ~/.config/atoll/owner.key
    """
    from atoll.node.models.data_config import DataConfig
    from atoll.organiser.drafts.admission import prepare_link
    from atoll.organiser.drafts.signing import sign_draft
    from atoll.organiser.drafts.summaries import Notes
    from atoll.protocol.sync.files import files_beside

    with reporting():
        signed = sign_draft(file, key)
    prepare_link(file, signed.manifest, key, has_link=signed.has_link)
    if signed.is_key_new:
        typer.echo(f"made a new key in {key}: keep it safe, because you need it to sign as {signed.manifest.owner}")
    print_notes(Notes(warnings=signed.notes.warnings))  # They come first, so that the run id does not hide them.
    print_notes(Notes(signed.notes.lines))
    if signed.has_link:
        typer.echo(printable(f"the run is private: {files_beside(file)} holds its link, so the server needs that too"))
    if DataConfig.from_table(signed.manifest.data).source in ("text", "files"):
        typer.echo("add --share-data to the next command to let nodes download the data instead of copying it")
    typer.echo(f"next: atoll bootstrap --manifest {shell_word(file)}")
    return 0


@manifest_app.command()
def check(file: FileArgument) -> int:
    """Check that a manifest is ready to run, and summarise its model and data.

    The exit code is 3 if the manifest has a problem or is not signed.
    """
    from atoll.node.models.files import looking_in
    from atoll.organiser.drafts.manifest_verify import data_here, verify
    from atoll.organiser.drafts.signing import has_digest
    from atoll.organiser.drafts.tables import Tables
    from atoll.organiser.drafts.unused_settings import unused_settings, warn
    from atoll.protocol.sync.files import files_beside

    raw, outdated = _open(file)
    digest = has_digest(raw) or bool(raw.get("signature"))
    manifest = outdated or _load(file, digest=digest)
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
    if outdated is None:  # Counting the epochs would need the reader that has made the index.
        print_notes(data_use(manifest, file))
    if tables.data.source not in ("hub", "private"):
        typer.echo(f"data here: {'the same' if missing is None else missing}")
    return 0


# ---------------------------------------------------------------------------------------- helpers


def _open(file: Path) -> tuple[dict[str, Any], Manifest | None]:
    """Return a file's tables, and its manifest if that is signed and outdated. Warn if it has an earlier protocol."""
    from atoll.organiser.drafts.manifest_draft import naming
    from atoll.organiser.drafts.stored_drafts import as_current, signed_outdated, upgrade_note
    from atoll.organiser.drafts.unused_settings import warn

    raw = _read(file)
    outdated = signed_outdated(file, raw)
    if outdated is not None:
        warn([upgrade_note(outdated)], file)
        return raw, outdated
    with naming(file):
        draft = as_current(raw)
    warn(draft.notes, file)
    return draft.tables, None


def _read(file: Path) -> dict[str, Any]:
    from atoll.organiser.drafts.admission import with_tickets
    from atoll.organiser.drafts.manifest_draft import naming
    from atoll.protocol.rules.manifest_file import read_manifest_file, read_toml
    from atoll.protocol.sync.files import files_beside
    from atoll.protocol.sync.locations import located_tables

    with naming(file):
        return with_tickets(located_tables(read_toml(read_manifest_file(file)), files_beside(file)))


def _load(file: Path, *, digest: bool = True) -> Manifest:
    from atoll.organiser.drafts.manifest_draft import read_draft
    from atoll.protocol.rules.manifest_checks import SIGNING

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
    from atoll.organiser.drafts.manifest_defaults import complete
    from atoll.organiser.drafts.manifest_draft import naming
    from atoll.organiser.drafts.manifest_verify import verify
    from atoll.organiser.drafts.stored_drafts import as_current
    from atoll.protocol.rules.manifest import Manifest

    with naming(file), contextlib.suppress(DataError):  # the data need not be on this machine
        full = complete(as_current(_read(file)).tables, digest=False)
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
