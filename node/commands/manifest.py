"""``atoll manifest``: write, show, sign and check the constitution of a run."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.node.monitor.console import human_bytes, several
from atoll.protocol.base.printable import printable, repair_text

from .data import TextFieldOption, ValDataOption, reporting, summary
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
    from atoll.node.organiser.manifest_draft import Tables
    from atoll.protocol.base.errors import AtollError
    from atoll.protocol.rules.manifest import Manifest

manifest_app = typer.Typer(
    help="Write, show, sign and check a run's manifest: `new` writes one, edit it, `sign` completes it, and "
    "`atoll bootstrap` starts the run.",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The manifest, a TOML file.", show_default=False)]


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


@manifest_app.command()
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
    _write(output, draft(manifest))
    typer.echo(f"wrote {output}: {manifest.state.parameters:,} parameters, {several(manifest.budget.rounds, 'round')}")
    for survey in surveys[-1:]:
        typer.echo(summary(survey))
    if manifest.protocol > 1:
        _describe_model(manifest, Tables.of(manifest.model_dump()))
    key = outside(next(iter(folders), None), Path("owner.key"))
    typer.echo(f"next: atoll manifest sign {_word(output)} --key {_word(key)}")
    return 0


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
    _write(file, _edited(text.decode(), signed))
    if fresh:
        typer.echo(f"made a new key in {key}: keep it, only with it can you sign as {owner.peer_id}")
    filled = _filled(raw, signed)
    if filled:
        typer.echo(f"filled in {', '.join(filled)}")
    _describe(signed, tables)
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
    typer.echo(f"next: atoll bootstrap --manifest {_word(file)}")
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
    _describe(manifest, tables)
    if tables.data.source not in ("hub", "private"):
        typer.echo(f"data here: {'the same' if missing is None else missing}")
    return 0


# ---------------------------------------------------------------------------------------- helpers


def _describe_model(manifest: Manifest, tables: Tables) -> None:
    from atoll.node.models.catalog import spec_of

    model, inner = spec_of(tables.model), tables.inner
    frozen = model.total_parameters - model.parameters
    size = f"{model.parameters:,} " + (f"trained and {frozen:,} frozen parameters" if frozen else "parameters")
    typer.echo(printable(f"model: {size}, {model.summary}"))
    rate = inner.lr if inner.optimizer == "muon" else inner.adamw_lr
    budget = manifest.round.every * manifest.budget.rounds if manifest.round.by == "tokens" else 0
    length = f", about {budget:,.0f} tokens" if budget else ""
    typer.echo(f"training: {inner.optimizer} with a peak learning rate of {rate:g}, batch {inner.batch}{length}")


def _describe(manifest: Manifest, tables: Tables) -> None:
    data = tables.data
    _describe_model(manifest, tables)
    if data.source == "private":
        typer.echo("data: private, each node brings its own files")
        return
    typer.echo(f"data: {data.source}, {several(data.count or 0, 'file')}, hash {(data.files or '')[:16]}…")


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
            f"; fill in what follows from the rest with: atoll manifest sign {_word(file)} --key owner.key"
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


def _word(path: Path) -> str:
    """A path as a shell takes it for one word."""
    return shlex.quote(str(path))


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


def _filled(raw: dict[str, Any], signed: Manifest) -> list[str]:
    """The fields that did not stand in the file, or with another value. (Those that were "auto" there are no news.)"""
    from atoll.protocol.rules.manifest import AUTO

    found = []
    for key, value in signed.written().items():
        if isinstance(value, dict):
            had = raw.get(key, {})
            found += [f"{key}.{name}" for name in value if name not in had]
            # Such as a rank of 0, which is none.
            found += [
                f"{key}.{name} = {value[name]} (it was {had[name]})" for name in had
                if had[name] != AUTO and name in value and _listed(value[name]) != had[name]
            ]  # fmt: skip
        elif key not in raw and key not in ("owner", "signature"):
            found.append(key)
    return found


def _edited(text: str, manifest: Manifest) -> str:
    """``text`` with the values of ``manifest``, its comments and order kept."""
    import tomlkit
    from tomlkit.exceptions import TOMLKitError

    from atoll.node.models.config import to_toml
    from atoll.protocol.base.errors import ManifestError
    from atoll.protocol.rules.manifest import Manifest as Kind
    from atoll.protocol.rules.manifest_file import automatic, replace_draft_heading

    whole = to_toml(manifest)
    try:
        text = replace_draft_heading(text)
        document: Any = tomlkit.parse(re.sub(r" \(now [^()\n]*\)(?=\r?$)", "", text, flags=re.MULTILINE))
        for name, key in automatic(document):
            if key not in manifest.written()[name]:
                del document[name][key]  # it would say nothing
        if _has_nothing_beside(tomlkit.dumps(document), whole):
            return whole  # as `new` wrote it, but for values, by which its comments stand
        for key, value in manifest.written().items():
            if not isinstance(value, dict):
                if document.get(key) != value:
                    document[key] = value
                continue
            if key not in document:
                document[key] = tomlkit.table()
            for name, item in value.items():
                item = _listed(item)
                if name not in document[key] or document[key][name] != item:
                    document[key][name] = item
        edited = tomlkit.dumps(document)
        if Kind.from_toml(edited) == manifest:
            return edited
    except (TOMLKitError, ManifestError):
        pass  # an unusual layout, such as dotted keys: written anew, the values are what matters
    return whole


def _listed(value: Any) -> Any:
    return [_listed(item) for item in value] if isinstance(value, tuple) else value


def _has_nothing_beside(text: str, whole: str) -> bool:
    """Whether a manifest's text begins as ``whole``, has its keys in the same order, and no other comments than are
    written to fields."""
    from atoll.node.models.config import descriptions

    if text.partition("\n")[0] != whole.partition("\n")[0]:
        return False
    keys = r"^ *(?:\[\w+\]|\w+(?= *=))"
    order = iter(re.findall(keys, whole, re.MULTILINE))
    if not all(key in order for key in re.findall(keys, text, re.MULTILINE)):
        return False
    known = {f"# {text}" for table in descriptions().values() for text in table.values()}
    return known.union(re.findall("#.*", whole)).issuperset(re.findall("#.*", text))


def _write(path: Path, text: str) -> None:
    from atoll.protocol.base.disk import replace_file

    try:
        replace_file(path, text.encode(), durable=True)
    except OSError as error:
        raise _cannot_write(path, error) from None


def _cannot_write(path: Path, error: OSError) -> AtollError:
    import errno

    from atoll.protocol.base.errors import ResourceError, StateError

    what = f"cannot write {path}: {error.strerror or error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
        return ResourceError(f"{what}; free some space or name another file")
    return StateError(f"{what}; name a file in a folder that exists and is writable")
