"""What a manifest's author need not write: derived fields, and what is usual for the rest.

``atoll manifest new`` and ``atoll swarm`` make manifests here, ``manifest sign`` completes hand-written ones, and
``manifest check`` compares what stands in one with what it must be.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from atoll.node.data import load, pin
from atoll.node.data.hub import survey_hub
from atoll.node.data.pinning import Paths, data_table, join_paths, pin_sharded, read_pinned
from atoll.node.data.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import (
    AnyModelConfig,
    DataConfig,
    InnerConfig,
    ModelConfig,
    descriptions,
    read_model_table,
    to_toml,
)
from atoll.node.models.files import looking_in
from atoll.node.models.presets import DEFAULT_PRESET, PRESETS
from atoll.node.models.spec import ModelSpec
from atoll.protocol.base.errors import DataError, ManifestError, VersionError
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.lowrank import largest_rank
from atoll.protocol.rules.manifest import (
    AUTO,
    MAX_FRAGMENTS,
    NEWEST_PROTOCOL,
    PROTOCOL,
    Manifest,
    StateSection,
    automatic,
    read_manifest_file,
    read_toml,
    rounds_in_flight,
    suggested_chunk,
    with_version,
)
from atoll.protocol.sync.file_list import locate, locate_text, parse_index, parse_text_list, split_paths
from atoll.protocol.sync.files import files_beside
from atoll.protocol.wire.messages import NO_DIGEST

from .model_pins import MODEL_PINS, check_model, inner_defaults, pin_model

DERIVED = (
    ("round", "weight_cap"),
    ("round", "first_lease"),
    ("round", "max_lease"),
    ("round", "stale"),
    ("codec", "version"),
    ("state", "parameters"),
    ("state", "chunk"),
    ("state", "layers"),
    ("state", "embeddings"),
    ("state", "columns"),
    ("state", "theta0"),
)
"""Fields of a manifest that follow from others, but for the training data's and the preset's."""
ROUNDS = (("round", "weight_cap"), ("round", "first_lease"), ("round", "max_lease"))
"""Those of them that go by the length of a round, and may be others."""
PINNED = (("data", "files"), ("data", "python"), ("data", "count"), ("data", "revision"))
"""What the training data that is here gives."""
CHOSEN = (
    ("round", "grace"),
    ("outer", "optimizer"),
    ("outer", "lr"),
    ("outer", "momentum"),
    ("codec", "error_feedback"),
    ("codec", "rank"),
)
"""What a new manifest has by others (the codec, what makes a round due), though it does not follow from them."""
CAP_ROUNDS = 8
"""A contribution weighs at most the tokens of this many rounds: who returns after a long time alone does not swamp
the average."""
SQUARED_CAP_ROUNDS = 3
"""… where weights go by the square of the tokens, so that the most is nine usual ones, not 64."""
LEASE_ROUNDS = 2
"""A newcomer is leased the samples of this many rounds."""
LOW_RANK = 8
"""The rank of "lowrank" where none is given; as high as the model's matrices allow, if that is less."""
LOW_RANK_FEEDBACK = 0.9
"""The residual of "lowrank" is many rounds old; let it fade (docs/decisions-codecs.md)."""
SPARSE_FEEDBACK = 0.95
SPARSE_OUTER = {"lr": 1.0, "momentum": 0.0}
"""SparseLoCo's (arXiv 2508.15706): error feedback is in place of outer momentum."""
LEASE_GROWTH = 4
"""The largest lease, in first leases: four devices' worth of speed between slowest and fastest, or a lost round."""


@dataclass(frozen=True)
class Tables:
    """The node's tables of a manifest, typed."""

    model: AnyModelConfig
    data: DataConfig
    inner: InnerConfig

    @classmethod
    def of(cls, raw: Mapping[str, Any]) -> Tables:
        """Raises :class:`ManifestError`, naming what is wrong in all three in one line."""
        found: list[Any] = []
        problems = []
        readers: dict[str, Callable[[Mapping[str, Any]], Any]] = {
            "model": read_model_table,
            "data": DataConfig.from_table,
            "inner": InnerConfig.from_table,
        }
        for name, read in readers.items():
            table = raw.get(name, {})
            if not isinstance(table, Mapping):
                problems.append(f"{name}: expected a table, found {table!r}")
                continue
            try:
                found.append(read(table))
            except ManifestError as error:
                problems.append(str(error))
        if problems:
            raise ManifestError("; ".join(problems))
        return cls(*found)


def new_manifest(
    name: str = "demo",
    *,
    preset: str = DEFAULT_PRESET,
    data: Paths = "stdlib",
    val_data: Paths | None = None,
    text_field: str | None = None,
    optimizer: str | None = None,
    lr: float | None = None,
    batch: int | None = None,
    seed: int | None = None,
    inner_steps: int | None = None,
    overlap: int | None = None,
    fragments: int | None = None,
    by: str | None = None,
    every: float | None = None,
    quorum: int | None = None,
    max_group: int | None = None,
    average: str | None = None,
    weights: str | None = None,
    codec: str | None = None,
    rank: int | None = None,
    rounds: int | None = None,
    tokens: int | None = None,
    peers: int | None = None,
    model: Mapping[str, Any] | None = None,
    inner: Mapping[str, Any] | None = None,
    **sections: Mapping[str, Any],
) -> Manifest:
    """A complete, unsigned manifest. What is left out is as usual.

    data: ``"stdlib"``, ``"private"``, or one or more folders, files or ``hf://`` names.
    val_data: the validation data; text_field: the column that holds the text.
    lr: peak rate of the chosen optimizer (Muon's rate of the matrices, or AdamW's).
    tokens: the token budget of the run, instead of ``rounds``; peers: how many nodes are expected to share it.
    model, inner, sections (round, outer, codec, state, budget, access): further fields of these tables.

    Raises:
        ManifestError: a field is wrong.
        DataError: there is no usable text.
    """
    rates = dict(inner or {})
    table = _given(seed=seed) | dict(model or {})
    optimizer = optimizer or rates.get("optimizer") or inner_defaults(table).get("optimizer")
    raw: dict[str, Any] = {
        "name": name,
        "model": table if "source" in table else {"preset": preset} | table,
        "data": data_table(
            data, val_data, text_field, is_bytes=not table.keys() & {"source", "tokenizer", "tokenizer_hash"}
        ),
        "inner": rates | _given(optimizer=optimizer, batch=batch, **{_rate(optimizer): lr}),
        "round": _given(
            inner_steps=inner_steps,
            overlap=overlap,
            fragments=fragments,
            by=by,
            every=every,
            quorum=quorum,
            max_group=max_group,
            average=average,
            weights=weights,
        ),
        "codec": _given(name=codec, rank=rank),
        "budget": _given(rounds=rounds),
    }
    for key, values in sections.items():
        raw[key] = {**raw.get(key, {}), **values}
    manifest = Manifest.from_dict(complete(raw))
    return manifest if tokens is None else with_token_budget(manifest, tokens, peers or manifest.round.quorum)


def with_inner_steps(manifest: Manifest, steps: int) -> Manifest:
    """Return ``manifest`` with another number of inner steps, and the leases and weight cap that follow from it."""
    raw = _without(manifest.model_dump(exclude={"owner", "signature"}), ROUNDS)
    raw["round"]["inner_steps"] = steps
    return Manifest.from_dict(complete(raw))


def with_token_budget(manifest: Manifest, tokens: int, peers: int) -> Manifest:
    """Return ``manifest`` changed so that its run ends after about ``tokens`` tokens, however many nodes take part.

    A round becomes due when all peers together have trained a fixed share of the budget. That share is what ``peers``
    nodes train in ``inner_steps`` steps, unless the manifest already makes rounds due by tokens.
    """
    rules = manifest.round
    if rules.by == "time":
        raise ManifestError("rounds that are due by time cannot have a token budget; leave out --by or --tokens")
    step = int(manifest.inner["batch"]) * int(manifest.model["context"])
    if tokens < step * peers:
        raise ManifestError(
            f"a budget of {tokens:,} tokens is less than one step of {peers} nodes ({step * peers:,} tokens); raise "
            "--tokens, or lower --batch or --context"
        )
    rounds = -(-tokens // int(rules.every or min(peers, rules.max_group) * rules.inner_steps * step))
    every = rules.every or -(-tokens // rounds)
    return manifest.replace(round={"by": "tokens", "every": every, "grace": 0.0}, budget={"rounds": rounds})


def draft(manifest: Manifest) -> str:
    """An unsigned manifest as a file to be edited: what follows from other fields is "auto" there, so that it follows
    from what they are changed to, too."""
    preset = PRESETS.get(str(manifest.model.get("preset")), {})
    sized = [("model", key) for key, value in preset.items() if manifest.model.get(key) == value]
    chosen = CHOSEN - unusual(manifest, CHOSEN).keys()
    return to_toml(manifest, (*DERIVED, *PINNED, *MODEL_PINS, *sized, *chosen))


def unusual(manifest: Manifest, fields: Collection[tuple[str, str]]) -> dict[tuple[str, str], Any]:
    """Those of these fields, of other tables than [state], that have not what a new manifest would have for the rest,
    and what that is."""
    raw = manifest.model_dump(exclude={"owner", "signature"})
    usual = complete(_without(raw, fields))
    return {(t, key): usual[t].get(key) for t, key in fields if usual[t].get(key, raw[t][key]) != raw[t][key]}


def read_draft(path: str | os.PathLike[str], data: Paths | None = None) -> Manifest:
    """A manifest file, which may be a draft: what is "auto" there is computed. data: where the text is, instead of
    where a draft says.

    Errors as :meth:`Manifest.load`, and :class:`DataError` where the training data of a draft cannot be read."""
    with naming(path):
        raw = read_toml(read_manifest_file(path))
    if not automatic(raw):
        return Manifest.load(path)
    if data is not None and isinstance(table := raw.get("data"), dict) and "path" in table:
        table["path"] = str(data) if table.get("source") == "text" and isinstance(data, Path) else join_paths(data)
    with naming(path):
        return Manifest.from_dict(complete(raw))


def read_template(path: str | os.PathLike[str], data: Paths | None = None) -> Manifest:
    """A manifest file, or a draft, that trials start from: their number of rounds is their own, so all is checked but
    what depends on that. An edited file whose other fields are still of the earlier model would give wrong results.

    Arguments as of :func:`read_draft`, and errors as of that and :func:`verify`."""
    manifest = read_draft(path, data)
    with naming(path), looking_in(files_beside(Path(path))):
        verify(manifest, trial=True)
    return manifest


@contextlib.contextmanager
def naming(file: str | os.PathLike[str]) -> Iterator[None]:
    """Puts the file's name in front of what is wrong in it."""
    try:
        yield
    except (ManifestError, VersionError) as error:
        if str(file) in str(error):
            raise
        raise type(error)(f"{file}: {error}") from None


def complete(raw: Mapping[str, Any]) -> dict[str, Any]:
    """``raw`` with every field that is missing or "auto": derived from the others, or as usual. What is there stays,
    but for the initial state's digest where the shapes are missing by which the model is cut.

    ``name`` is never made up. Raises as :func:`new_manifest`; fields of the protocol's own tables are not validated
    here, and what depends on a wrong one is left out.
    """
    known = descriptions()
    unknown = [(name, key) for name, key in automatic(raw) if key in known.get(name, ())]
    raw = _without(raw, unknown)
    full: dict[str, Any] = {"protocol": PROTOCOL, **raw}
    if isinstance(full.get("model"), Mapping) and isinstance(inner := full.get("inner", {}), Mapping):
        full["inner"] = {**inner_defaults(full["model"]), **inner}
    tables = Tables.of(full)
    # The data comes first: its errors are found quickly, and the model may be a long download.
    data = tables.data
    if data.files is None and data.source in ("stdlib", "text", "private"):
        data = pin(data)
    elif data.files is None and data.source == "hub":
        survey_hub(data, None)
    full["model"] = pin_model(full.get("model", {}))
    model = read_model_table(full["model"])
    if data.files is None:  # The index of sharded data counts tokens, so it needs the model's tokenizer.
        data = pin_sharded(data, load_tokenizer(spec_of(model).tokenizer_folder()))
    tables = Tables(model, data, tables.inner)
    if full["protocol"] == PROTOCOL:
        full["protocol"] = protocol_needed(tables)
    full["model"] = {**tables.model.to_table(), **full["model"]}
    full["data"] = {**tables.data.to_table(), **full.get("data", {})}
    full["inner"] = {**tables.inner.to_table(), **full.get("inner", {})}
    for section, usual in Manifest.SUGGESTED.items():
        if isinstance(full.setdefault(section, {}), Mapping):
            full[section] = {**usual, **full[section]}
    given = raw.get("outer", {})
    if isinstance(given, Mapping) and given.get("optimizer") == "sgd" and "momentum" not in given:
        full["outer"]["momentum"] = 0.0
    given = raw.get("round", {})
    if isinstance(given, Mapping) and given.get("by", "steps") != "steps" and "grace" not in given:
        full["round"]["grace"] = 0.0
    given = raw.get("codec", {})
    if isinstance(given, Mapping) and given.get("name") == "lowrank" and "error_feedback" not in given:
        full["codec"]["error_feedback"] = LOW_RANK_FEEDBACK
    if isinstance(given, Mapping) and given.get("name") == "sparse":
        if "error_feedback" not in given:
            full["codec"]["error_feedback"] = SPARSE_FEEDBACK
        outer = raw.get("outer", {})
        if isinstance(outer, Mapping) and "momentum" not in outer and outer.get("optimizer", "sgd") == "sgd":
            full["outer"] |= SPARSE_OUTER | dict(outer)
    if isinstance(full["codec"], Mapping):
        full["codec"] = with_version(full["codec"])
    if isinstance(full["round"], dict):
        _complete_round(full["round"], tables)
        _complete_stale(full["round"])
    if isinstance(full["state"], dict):
        _complete_state(full["state"], spec_of(tables.model), full["round"], full["codec"])
    return full


def protocol_needed(tables: Tables) -> int:
    """Return the lowest protocol version that has every feature that the tables use."""
    return NEWEST_PROTOCOL if tables.model.pins() or tables.data.is_sharded else PROTOCOL


def _without(raw: Mapping[str, Any], fields: Collection[tuple[str, str]]) -> dict[str, Any]:
    """``raw`` without these fields of its tables."""
    return {
        name: {key: value for key, value in table.items() if (name, key) not in fields}
        if isinstance(table, Mapping)
        else table
        for name, table in raw.items()
    }


def _complete_round(section: dict[str, Any], tables: Tables) -> None:
    steps = section["inner_steps"]
    if isinstance(steps, int) and steps > 0:
        units = steps * tables.inner.batch
        rounds = SQUARED_CAP_ROUNDS if section.get("weights") == "tokens2/steps" else CAP_ROUNDS
        section.setdefault("weight_cap", rounds * units * tables.model.context)
        section.setdefault("first_lease", LEASE_ROUNDS * units)
    first = section.get("first_lease")
    if isinstance(first, int):
        section.setdefault("max_lease", LEASE_GROWTH * first)


def _complete_stale(section: dict[str, Any]) -> None:
    """What is late is shortened (docs/learning.md) where the protocol can: with one round in flight at a time."""
    overlap, fragments, steps = (section.get(key) for key in ("overlap", "fragments", "inner_steps"))
    if not (isinstance(overlap, int) and isinstance(fragments, int) and isinstance(steps, int)) or steps < 1:
        return  # refused elsewhere
    if rounds_in_flight(overlap, fragments, steps) == 1:
        section.setdefault("stale", "shorten")


def _complete_state(section: dict[str, Any], model: ModelSpec, rules: Any, codec: Any) -> None:
    parameters = model.parameters
    several = dict(rules) if isinstance(rules, Mapping) else {}
    packed = codec if isinstance(codec, dict) else {}
    factors, radial = packed.get("name") == "lowrank", several.get("average") == "radial"
    shapes = [(tensor.size // columns, columns) for tensor, columns in zip(model.tensors, model.columns, strict=True)]
    section.setdefault("parameters", parameters)
    largest = max(m * n for m, n in shapes) if factors else 0
    section.setdefault("chunk", suggested_chunk(parameters, several.get("fragments"), largest))
    if several.get("fragments") == 1 and not factors and not radial:
        section.setdefault("layers", ())
    elif not section.get("layers"):
        section["layers"] = model.layer_sizes
        section.pop("theta0", None)  # that of a model cut otherwise
    section.setdefault("embeddings", model.embedding_numbers if radial else ())
    if not factors:
        section.setdefault("columns", ())
    else:
        if not section.get("columns"):
            section["columns"] = model.columns
            section.pop("theta0", None)
        if not packed.get("rank"):
            packed["rank"] = max(min(LOW_RANK, largest_rank(shapes)), 1)
    if "theta0" not in section:
        section["theta0"] = NO_DIGEST.hex()
        fragments = several.get("fragments")
        # Where something does not fit, the manifest is refused for that, and not for the digest.
        if isinstance(fragments, int) and 0 < fragments <= MAX_FRAGMENTS:
            with contextlib.suppress(ValueError, TypeError, KeyError):
                state = StateSection.model_validate(section)
                layout = make_layout(
                    parameters, state.chunk, state.layers, fragments, several["packing"],
                    state.columns if factors else (), packed["rank"] if factors else 0,
                )  # fmt: skip
                section["theta0"] = initial_digest(model.config, layout)


def initial_digest(model: AnyModelConfig, layout: ChunkLayout) -> str:
    """Return the hex digest of the state that a run of ``model`` starts from. It takes eight bytes a parameter."""
    from atoll.protocol.diloco.global_state import GlobalState

    return GlobalState.fresh(layout, spec_of(model).initial()).digest().hex()


def verify(manifest: Manifest, *, trial: bool = False) -> Tables:
    """Check what the protocol cannot: the node's tables, and the fields derived from them.

    trial: whether it will have another number of rounds. Raises :class:`ManifestError` naming every contradiction. Does
    not look at the training data (:func:`data_here`).
    """
    tables = Tables.of(manifest.model_dump())
    problems = []
    check_model(tables.model)
    model = spec_of(tables.model)
    parameters = model.parameters
    state, round_ = manifest.state, manifest.round
    if manifest.protocol < (needed := protocol_needed(tables)):
        problems.append(f"protocol = {manifest.protocol} lacks features that this manifest uses; set it to {needed}")
    if isinstance(tables.model, ModelConfig):
        preset = PRESETS[tables.model.preset]
        sizes = {key: getattr(tables.model, key) for key in preset}
        if sizes != preset and (other := next((name for name in PRESETS if PRESETS[name] == sizes), None)):
            problems.append(
                f'model.preset = "{tables.model.preset}", and the sizes are those of "{other}"; write preset = '
                f'"{other}", or {anew(manifest, "model", "state")}'
            )
    if tables.data.source == "text" and tables.data.python is not None:
        problems.append(f'data.files with source = "text" is still of the standard library; {anew(manifest, "data")}')
    if state.parameters != parameters:
        problems.append(
            f"state.parameters: the model has {parameters}, found {state.parameters}; if you have changed the model, "
            f"{anew(manifest, 'state')}"
        )
    elif state.layers and state.layers != model.layer_sizes:
        problems.append("state.layers: these are not the sizes of the model's tensors; delete the line and sign again")
    elif state.columns and state.columns != model.columns:
        problems.append("state.columns: these are not the model's; delete the line and sign again")
    else:
        digest = initial_digest(tables.model, manifest.layout)
        if state.theta0 != digest:
            problems.append(
                f"state.theta0: the model's initial state has the digest {digest}, found {state.theta0}; if you have "
                f"changed the model, {anew(manifest, 'state')}"
            )
    if round_.average == "radial" and state.embeddings != model.embedding_numbers:
        problems.append(
            f"state.embeddings: those of the model are {list(model.embedding_numbers)}, found "
            f"{list(state.embeddings)}; delete the line and sign again"
        )
    if round_.merge != "mix" and round_.mix != (usual := Manifest.SUGGESTED["round"]["mix"]):
        problems.append(
            f'round.mix = {round_.mix} with round.merge = "{round_.merge}" does nothing; set merge = "mix", or leave '
            f"mix = {usual}"
        )
    before = len(problems)
    units = round_.inner_steps * tables.inner.batch
    ahead = units + round_.overlap * tables.inner.batch
    if round_.max_lease < units:
        problems.append(
            f"round.max_lease = {round_.max_lease} is below inner_steps × batch = {units}: no peer could ever finish "
            "its inner steps"
        )
    elif round_.max_lease < ahead:
        problems.append(
            f"round.max_lease = {round_.max_lease} is below (inner_steps + overlap) × batch = {ahead}: no peer would "
            "have samples for the steps of the overlap"
        )
    if round_.weight_cap < (tokens := units * tables.model.context):
        problems.append(
            f"round.weight_cap = {round_.weight_cap} is below inner_steps × batch × context = {tokens}, the tokens of "
            f"one round: all would weigh the same, whatever they have done; the least is {tokens}"
        )
    if round_.first_lease // 2 < tables.inner.batch:
        problems.append(
            f"round.first_lease = {round_.first_lease} is below two steps of batch = {tables.inner.batch} samples: a "
            "newcomer might never take one"
        )
    if len(problems) > before:
        problems[-1] += f". To have what is usual, {anew(manifest, 'round')}"
    # Not rules of the protocol: a shorter trial of the same run is none the worse for them.
    rounds, codec = manifest.budget.rounds, manifest.codec
    if manifest.outer.period > rounds and not trial:
        problems.append(
            f"outer.period = {manifest.outer.period} exceeds budget.rounds = {rounds}: the run would end before its "
            f"momentum moves once; the most is {rounds}"
        )
    if codec.window >= rounds and not trial:
        problems.append(
            f"codec.window = {codec.window} with budget.rounds = {rounds}: the run would end before its rank is "
            f"estimated once; {f'the most is {rounds - 1}' if rounds > 1 else 'leave it out, with codec.kept'}"
        )
    try:
        manifest.check_data()
    except ManifestError as error:
        problems.append(str(error))
    if problems:
        raise ManifestError("; ".join(problems))
    return tables


def anew(manifest: Manifest, *sections: str) -> str:
    """How to have the fields of some tables that follow from others computed once more."""
    sizes = [("model", key) for key in PRESETS[DEFAULT_PRESET]]
    written = manifest.written()
    parts = []
    for section in sections:
        derived = ROUNDS if section == "round" else (*sizes, *DERIVED, *PINNED)
        keys = [key for name, key in derived if name == section and key in written[section]]
        parts.append(", ".join(f'{key} = "{AUTO}"' for key in keys) + f" in [{section}]")
    return f"write {' and '.join(parts)}, and sign again"


def data_here(config: DataConfig, context: int, folder: Path | None = None) -> str | None:
    """Why this machine could not train on the pinned data; None when it could.

    folder: the manifest's folder of pinned files, which may hold the list of data files."""
    listed = read_pinned(config, *([folder / str(config.files)] if folder is not None else []))
    roots = [Path(path) for path in split_paths(config.path) + split_paths(config.val_path)]
    try:
        if config.source == "files" and listed is None:
            return "the list of data files is missing from the manifest's .files folder; copy that folder here"
        if config.source == "files" and listed is not None:
            locate(parse_index(listed), roots)
        elif not config.is_sharded:
            if listed is not None and config.path is not None:
                locate_text(parse_text_list(listed), [Path(config.path)])  # This names a file that differs.
            load(config, context)
    except DataError as error:
        return str(error)
    return None


def _rate(optimizer: str | None) -> str:
    return "adamw_lr" if optimizer in ("adamw", "adamw8bit") else "lr"


def _given(**values: Any) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value is not None}
