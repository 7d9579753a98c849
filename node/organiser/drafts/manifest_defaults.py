"""Fills in the manifest fields that an author may leave out: derived values and defaults."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from atoll.node.data import pin
from atoll.node.data.hub import survey_hub
from atoll.node.data.pinning import pin_sharded, with_epoch_units
from atoll.node.data.sources import has_sources
from atoll.node.data.tokens.templates import pin_template
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import (
    AnyModelConfig,
    DataConfig,
    InnerConfig,
    descriptions,
    read_model_table,
)
from atoll.node.models.isolation import can_isolate
from atoll.node.models.module_config import is_module
from atoll.node.models.spec import ModelSpec
from atoll.node.models.staged import StagedSpec
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.codecs.sparse import NEW_DENSITY
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.lowrank import largest_rank
from atoll.protocol.rules.manifest import (
    MAX_FRAGMENTS,
    PROTOCOL,
    Manifest,
    StateSection,
    automatic,
    rounds_in_flight,
    suggested_chunk,
    with_version,
)
from atoll.protocol.rules.versions import FILES_PROTOCOL, lowest_version
from atoll.protocol.wire.messages import NO_DIGEST

from .model_pins import pin_model
from .scaling import SPARSE_OUTER as SPARSE_OUTER
from .scaling import inner_defaults, seats
from .spellings import normalised
from .stage_drafts import complete_stages, cut_model, stage_count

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
    ("state", "selective"),
    ("state", "columns"),
    ("state", "theta0"),
)
"""The fields that are computed from other fields, apart from the data's hash and the preset's sizes."""
ROUNDS = (("round", "weight_cap"), ("round", "first_lease"), ("round", "max_lease"))
"""The derived fields that depend on the length of a round. An author may override them."""
PINNED = tuple(("data", key) for key in ("files", "python", "count", "revision", "epoch_units", "positions"))
"""The fields that are computed from the training data."""
CHOSEN = (
    ("round", "grace"),
    ("outer", "optimizer"),
    ("outer", "lr"),
    ("outer", "momentum"),
    ("codec", "error_feedback"),
    ("codec", "density"),
    ("codec", "rank"),
)
"""The fields whose defaults depend on the codec or on what starts a round."""
CAP_ROUNDS = 8
"""The default weight cap, in rounds of tokens. It keeps a peer that trained alone for long from dominating the
average.
"""
SQUARED_CAP_ROUNDS = 3
"""The same when weights are squared tokens, so that a contribution weighs at most 9 normal ones, not 64."""
GUARDED_CAP_ROUNDS = 32
"""The cap where allowances tie each contribution to the median one. It then only has to outlast a node's leases."""
LEASE_ROUNDS = 2
"""The size of a new peer's first lease, in rounds of samples."""
LOW_RANK = 8
"""The default rank of the "lowrank" codec. It is lowered if the model's matrices are too small for it."""
LOW_RANK_FEEDBACK = 0.9
"""The default error feedback of "lowrank". Its residual is many rounds old, so it should decay."""
SPARSE_FEEDBACK = 0.95
LEASE_GROWTH = 4
"""The largest lease as a multiple of the first. It allows for a peer four times as fast, or a failed round."""
SLOW_PARAMETERS = 50_000_000
"""The model size from which hashing the initial weights reports its progress."""
REPORT_EVERY = 5.0


@dataclass(frozen=True)
class Tables:
    """The typed ``[model]``, ``[data]`` and ``[inner]`` tables of a manifest."""

    model: AnyModelConfig
    data: DataConfig
    inner: InnerConfig

    @classmethod
    def of(cls, raw: Mapping[str, Any]) -> Tables:
        """Validate the three tables. Raises one :class:`ManifestError` that lists the problems of all of them."""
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


def complete(raw: Mapping[str, Any], *, digest: bool = True) -> dict[str, Any]:
    """Return a copy of ``raw`` in which every missing or "auto" field has its derived or default value.

    Given values are kept, with one exception: the digest of the initial state is computed again when tensor shapes
    have to be added. ``name`` has no default. The protocol's own tables are not validated here, and a field that
    depends on an invalid one is left out.

    Args:
        raw: The tables of a draft.
        digest: Whether to compute a missing ``state.theta0``, which builds the initial weights. If false, the field
            is all zeros, and the result must not be signed.

    Raises:
        ManifestError: A field of ``[model]``, ``[data]`` or ``[inner]`` is invalid.
        DataError: There is no usable text.
    """
    raw, full, tables = prepare(raw)
    # The data comes first: its errors are found quickly, and the model may be a long download.
    data = pin_template(tables.data)
    if data.chat_template is not None:
        full["data"] = {**full["data"], "chat_template": data.chat_template}
    if data.files is None and data.source in ("stdlib", "text", "private"):
        data = pin(data)
    elif data.files is None and data.source == "hub" and not has_sources(data):
        survey_hub(data, None)
    stages = full.get("stages", {}).get("count", 1)
    full["model"] = cut_model(full.get("model", {}), stages, full) if stages > 1 else pin_model(full.get("model", {}))
    model = read_model_table(full["model"])
    if tables.data.files is None:
        data = with_packing(data, model)
    if data.files is None:  # The index of sharded data counts tokens, so it needs the model's tokenizer.
        data = pin_sharded(data, load_tokenizer(spec_of(model).tokenizer_folder()), model.context)
    tables = Tables(model, data, tables.inner)
    complete_rules(raw, full, tables)
    if units := with_epoch_units(data, model, budget_units(full)).epoch_units:
        full["data"]["epoch_units"] = units  # It must match the index, whatever the draft says.
    if full["protocol"] in (PROTOCOL, FILES_PROTOCOL):
        full["protocol"] = max(full["protocol"], protocol_needed(tables), lowest_version(full))
    if isinstance(full["state"], dict):
        spec = spec_of(tables.model)
        _complete_state(full["state"], spec, full["round"], full["codec"], digest and stages == 1, stages)
        if isinstance(spec, StagedSpec):
            complete_stages(full, spec, initial_digest if digest else None)
    return full


def prepare(raw: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any], Tables]:
    """Return the fields that a draft sets, a copy of them to complete, and its typed tables. No file is read."""
    known = descriptions()
    unknown = [(name, key) for name, key in automatic(raw) if key in known.get(name, ())]
    raw = normalised(without(raw, unknown))
    full: dict[str, Any] = {"protocol": PROTOCOL, **raw}
    if isinstance(full.get("model"), Mapping) and isinstance(inner := full.get("inner", {}), Mapping):
        full["inner"] = {**inner_defaults(full["model"]), **inner}
    tables = Tables.of(full)
    stage_count(full)
    return raw, full, tables


def complete_rules(raw: Mapping[str, Any], full: dict[str, Any], tables: Tables) -> None:
    """Add to ``full`` the defaults that need neither the model's files nor the data. ``raw`` has the given fields."""
    full["model"] = {**tables.model.to_table(), **full["model"]}
    full["data"] = {**tables.data.to_table(), **full.get("data", {})}
    if not is_module(full["model"]):  # A user's own loop brings its own optimizer.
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
        # A run that older nodes can join keeps the only density that they know.
        stated = full["protocol"] if isinstance(full["protocol"], int) else PROTOCOL
        if lowest_version({"codec": {"density": NEW_DENSITY}}) <= max(stated, lowest_version(full)):
            full["codec"].setdefault("density", NEW_DENSITY)
        outer = raw.get("outer", {})
        if isinstance(outer, Mapping) and "momentum" not in outer and outer.get("optimizer", "sgd") == "sgd":
            full["outer"] |= SPARSE_OUTER | dict(outer)
    if isinstance(full["codec"], Mapping):
        full["codec"] = with_version(full["codec"])
    if isinstance(full["round"], dict):
        nodes = full["round"].get("nodes")
        if isinstance(nodes, int) and nodes > 0 and "max_group" not in raw["round"]:
            full["round"]["max_group"] = seats(nodes, tables.inner.batch)
        if "overlap" not in raw.get("round", {}):
            _complete_overlap(full)
        _complete_round(full["round"], tables)
        _complete_stale(full["round"])


def budget_units(tables: Mapping[str, Any]) -> int:
    """Return the fewest sequences that a run trains, or 0 if its tables do not tell. They need not be valid."""
    try:
        rules = tables["round"]
        rounds = int(tables["budget"]["rounds"])
        if rules.get("by", "steps") == "steps":
            nodes = rules.get("nodes") or rules["quorum"]
            return rounds * int(rules["inner_steps"]) * int(tables["inner"]["batch"]) * int(nodes)
        if rules["by"] == "tokens":
            return rounds * int(rules["every"]) // tables["model"]["context"]
        return 0
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError):
        return 0


def protocol_needed(tables: Tables) -> int:
    """Return the lowest protocol version that has every feature that the tables use."""
    return FILES_PROTOCOL if tables.model.pins() or tables.data.is_sharded else PROTOCOL


def with_packing(data: DataConfig, model: AnyModelConfig) -> DataConfig:
    """Return ``data`` with the packing that suits the model, so that all nodes use the same one."""
    if problem := packing_problem(data, model):
        raise ManifestError(problem)
    if data.packing or not (data.is_sharded and data.examples):
        return data
    return data.model_copy(update={"packing": "best-fit" if can_isolate(model) else "single"})


def packing_problem(data: DataConfig, model: AnyModelConfig) -> str | None:
    """Return why the model cannot be trained with ``data.packing``, or None if it can."""
    if data.packing != "best-fit" or can_isolate(model):
        return None
    return 'data.packing = "best-fit" needs a model that can keep the examples of a sequence apart; write "single"'


def without(raw: Mapping[str, Any], fields: Collection[tuple[str, str]]) -> dict[str, Any]:
    """Return a copy of ``raw`` without the given (table, key) fields."""
    return {
        name: {key: value for key, value in table.items() if (name, key) not in fields}
        if isinstance(table, Mapping)
        else table
        for name, table in raw.items()
    }


def _complete_round(section: dict[str, Any], tables: Tables) -> None:
    """Set the default weight cap and lease sizes. They grow with ``round.nodes``: one may take most of the batch."""
    steps = section["inner_steps"]
    nodes = section.get("nodes")
    if not isinstance(nodes, int) or nodes < 0:
        nodes = 0
    if isinstance(steps, int) and steps > 0:
        units = steps * tables.inner.batch
        rounds = SQUARED_CAP_ROUNDS if section.get("weights") == "tokens2/steps" else CAP_ROUNDS
        if nodes and section.get("allowance") and rounds == CAP_ROUNDS:
            rounds = GUARDED_CAP_ROUNDS
        section.setdefault("weight_cap", max(rounds, LEASE_ROUNDS * nodes) * units * tables.model.context)
        section.setdefault("first_lease", LEASE_ROUNDS * units)
    first = section.get("first_lease")
    if isinstance(first, int):
        section.setdefault("max_lease", max(LEASE_GROWTH, nodes) * first)


def _complete_overlap(full: dict[str, Any]) -> None:
    """Let the nodes train through rounds if the run's rounds can grow longer; see ``Manifest.trains_through``."""
    with contextlib.suppress(KeyError, TypeError, AttributeError, ZeroDivisionError):  # Validation reports those.
        counts_steps = full.get("stages", {}).get("count", 1) > 1 or full["outer"]["period"] > 1
        if full["budget"].get("by") == "tokens" and not (counts_steps or full["codec"].get("window")):
            full["round"]["overlap"] = full["round"]["inner_steps"] // full["round"]["fragments"]


def _complete_stale(section: dict[str, Any]) -> None:
    """Shorten stale contributions by default (docs/reference/results.md), which requires a single round in flight."""
    overlap, fragments, steps = (section.get(key) for key in ("overlap", "fragments", "inner_steps"))
    if not (isinstance(overlap, int) and isinstance(fragments, int) and isinstance(steps, int)) or steps < 1:
        return  # Validation reports these fields.
    if rounds_in_flight(overlap, fragments, steps) == 1:
        section.setdefault("stale", "shorten")


def _complete_state(
    section: dict[str, Any], model: ModelSpec, rules: Any, codec: Any, digest: bool, stages: int = 1
) -> None:
    parameters = model.parameters
    several = dict(rules) if isinstance(rules, Mapping) else {}
    packed = codec if isinstance(codec, dict) else {}
    factors, radial = packed.get("name") == "lowrank", several.get("average") == "radial"
    shapes = [(tensor.size // columns, columns) for tensor, columns in zip(model.tensors, model.columns, strict=True)]
    section.setdefault("parameters", parameters)
    section.setdefault("buffers", model.buffers)
    largest = max(m * n for m, n in shapes) if factors else 0
    section.setdefault("chunk", suggested_chunk(parameters // stages, several.get("fragments"), largest))
    if several.get("fragments") == 1 and not factors and not radial:
        section.setdefault("layers", ())
    elif not section.get("layers"):
        section["layers"] = model.layer_sizes
        section.pop("theta0", None)  # The digest depends on the layout, which has changed.
    section.setdefault("embeddings", model.embedding_numbers if radial else ())
    section["selective"] = model.selective if several.get("minority") else ()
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
        # If the layout is invalid, keep the placeholder, so that validation reports the real cause.
        if digest and isinstance(fragments, int) and 0 < fragments <= MAX_FRAGMENTS:
            with contextlib.suppress(ValueError, TypeError, KeyError):
                state = StateSection.model_validate(section)
                layout = make_layout(
                    parameters, state.chunk, state.layers, fragments, several["packing"],
                    state.columns if factors else (), packed["rank"] if factors else 0,
                    exact=state.exact, buffers=state.buffers,
                )  # fmt: skip
                section["theta0"] = initial_digest(model.config, layout)


def initial_digest(model: AnyModelConfig, layout: ChunkLayout) -> str:
    """Return the hex digest of the state that a run of ``model`` starts from. This needs 8 bytes per parameter."""
    from atoll.protocol.diloco.global_state import GlobalState

    spec = spec_of(model)
    with _progress(spec.parameters):
        return GlobalState.fresh(layout, spec.initial()).digest().hex()


@contextlib.contextmanager
def _progress(parameters: int) -> Iterator[None]:
    """Report on standard error, every few seconds, that the initial weights of a large model are being hashed."""
    if parameters < SLOW_PARAMETERS:
        yield
        return
    what, done, start = f"hashing the {parameters:,} initial weights", threading.Event(), time.monotonic()
    print(f"{what}, which needs up to {8 * parameters / 1e9:.1f} GB of memory", file=sys.stderr, flush=True)

    def report() -> None:
        while not done.wait(REPORT_EVERY):
            print(f"{what}: {time.monotonic() - start:.0f} s so far", file=sys.stderr, flush=True)

    thread = threading.Thread(target=report, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
