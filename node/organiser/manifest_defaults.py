"""Fills in the manifest fields that an author may leave out: derived values and defaults."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any

from atoll.node.data import pin
from atoll.node.data.hub import survey_hub
from atoll.node.data.pinning import pin_sharded
from atoll.node.data.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import (
    AnyModelConfig,
    DataConfig,
    InnerConfig,
    descriptions,
    read_model_table,
)
from atoll.node.models.spec import ModelSpec
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.lowrank import largest_rank
from atoll.protocol.rules.manifest import (
    MAX_FRAGMENTS,
    NEWEST_PROTOCOL,
    PROTOCOL,
    Manifest,
    StateSection,
    automatic,
    rounds_in_flight,
    suggested_chunk,
    with_version,
)
from atoll.protocol.wire.messages import NO_DIGEST

from .model_pins import inner_defaults, pin_model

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


def complete(raw: Mapping[str, Any]) -> dict[str, Any]:
    """``raw`` with every field that is missing or "auto": derived from the others, or as usual. What is there stays,
    but for the initial state's digest where the shapes are missing by which the model is cut.

    ``name`` is never made up. Raises as :func:`new_manifest`; fields of the protocol's own tables are not validated
    here, and what depends on a wrong one is left out.
    """
    known = descriptions()
    unknown = [(name, key) for name, key in automatic(raw) if key in known.get(name, ())]
    raw = without(raw, unknown)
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


def without(raw: Mapping[str, Any], fields: Collection[tuple[str, str]]) -> dict[str, Any]:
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
