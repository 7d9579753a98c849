"""Fills in the manifest fields that an author may leave out.

A draft goes one way. :meth:`.Draft.from_tables` checks its values, :func:`pinned` reads its files,
:func:`with_usual_values` and, for a new run, :func:`.recipe.recipe` choose the defaults, and :func:`derived` computes
the rest.
"""

import contextlib
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from atoll.node.data.tokens.templates import pin_template, with_needed_template
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.node.models.isolation import can_isolate
from atoll.node.models.module_config import ModuleConfig
from atoll.node.models.spec import ModelSpec
from atoll.node.models.staged import StagedSpec
from atoll.organiser.data.hub_survey import survey_hub
from atoll.organiser.data.pinning import pin, pin_sharded, with_epoch_units, with_too_small
from atoll.organiser.data.selecting.secret_files import secret_in
from atoll.organiser.data.sources import has_sources
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.codecs.sparse import NEW_DENSITY
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.lowrank import largest_rank
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_checks import MAX_FRAGMENTS
from atoll.protocol.rules.tables.defaults import suggested_chunk, with_version
from atoll.protocol.rules.tables.round_section import rounds_in_flight
from atoll.protocol.rules.tables.state_section import StateSection
from atoll.protocol.wire.messages import NO_DIGEST

from .draft import Draft
from .model_pins import pin_model
from .scaling import SPARSE_OUTER, inner_defaults, seats
from .stage_drafts import complete_stages, cut_model
from .tables import as_values

DERIVED: tuple[tuple[str, str], ...] = (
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
_OF_THE_DATA = ("files", "python", "count", "revision", "epoch_units", "positions", "system_prompt", "too_small")
PINNED: tuple[tuple[str, str], ...] = tuple(("data", key) for key in _OF_THE_DATA)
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
"""The default error feedback of "sparse". A lower one raised the loss in every short trial."""
LEASE_GROWTH = 4
"""The largest lease as a multiple of the first. It allows for a peer four times as fast, or a failed round."""
SLOW_PARAMETERS = 50_000_000
"""The model size from which hashing the initial weights reports its progress."""
REPORT_EVERY = 5.0


def complete(raw: Mapping[str, Any], *, digest: bool = True, signed: object = None) -> dict[str, Any]:
    """Return a copy of ``raw`` in which every missing or "auto" field has its derived or default value.

    Given values are kept, with one exception: the digest of the initial state is computed again when tensor shapes
    have to be added. ``name`` has no default. The rules between the protocol's fields are left to :class:`Manifest`.

    Args:
        raw: The tables of a draft.
        digest: Whether to compute a missing ``state.theta0``, which builds the initial weights. If false, the field
            is all zeros, and the result must not be signed.
        signed: The ``data.files`` of a live run. The same files keep that hash.

    Raises:
        ManifestError: A field is invalid.
        DataError: There is no usable text.
    """
    return derived(with_usual_values(pinned(Draft.from_tables(raw), signed=signed)), digest=digest)


def pinned(draft: Draft, *, tokens: float | None = None, signed: object = None) -> Draft:
    """Return a draft with the hashes of its data and its model, and with what else follows from reading them.

    ``tokens`` is the budget, if it is not that of the draft's rounds. ``signed`` is that of :func:`complete`.
    """
    # The data comes first: its errors are found quickly, and the model may be a long download.
    data = pin_template(draft.data)
    if data.chat_template is not None:
        draft = draft.with_table("data", {**draft.tables["data"], "chat_template": data.chat_template})
    if data.files is None and data.source in ("stdlib", "text", "private"):
        data = pin(data)
    elif data.files is None and data.source == "hub" and not has_sources(data):
        survey_hub(data, None)

    table = draft.tables.get("model", {})
    stages = draft.stages.count
    draft = draft.with_table("model", cut_model(table, stages) if stages > 1 else pin_model(table))
    model = draft.model
    if draft.data.files is None:
        data = with_too_small(with_packing(data, model), model.context)
    if data.files is None:  # The index of sharded data counts tokens, so it needs the model's tokenizer.
        tokenizer = load_tokenizer(spec_of(model).tokenizer_folder())
        budget = budget_units(draft) * model.context if tokens is None else tokens
        read = partial(pin_sharded, tokenizer=tokenizer, context=model.context, budget=budget, signed=signed)
        _, data = with_needed_template(data, read)

    if not _may_publish_prompt(draft, data):
        data = data.model_copy(update={"system_prompt": None})

    table = {**data.to_table(), **draft.tables.get("data", {})}
    if data.fill is not None:
        table["fill"] = data.fill
    if units := with_epoch_units(data, model, budget_units(draft)).epoch_units:
        table["epoch_units"] = units  # It must match the index, whatever the draft says.
    return draft.with_table("data", table)


QUOTES_DATA = ("open", "ticket")
"""The values of ``access.admit`` with which only those who can download the data can read the manifest."""


def _may_publish_prompt(draft: Draft, data: DataConfig) -> bool:
    """Return whether the manifest may quote the data's system prompt. Only those who get the data may read it."""
    admit = draft.values.get("access.admit", "open")
    return admit in QUOTES_DATA and not secret_in(data.system_prompt or "")


def with_usual_values(draft: Draft) -> Draft:
    """Return a draft with the defaults that suit its kind of model, its codec and what starts its rounds."""
    rules: dict[str, float] = {}
    outer: dict[str, float] = {}
    codec: dict[str, float] = {}
    if draft.outer.optimizer == "sgd":
        outer["momentum"] = 0.0
    if draft.round.by != "steps":
        rules["grace"] = 0.0
    if draft.round.robust:
        rules["allowance"] = 1
    if draft.codec.kind.has_factors:
        codec["error_feedback"] = LOW_RANK_FEEDBACK
    if draft.codec.kind.has_density:
        codec["density"] = NEW_DENSITY
    if draft.codec.kind.is_sparse:
        codec["error_feedback"] = SPARSE_FEEDBACK
        wants_momentum = draft.has("outer.optimizer") and draft.outer.optimizer != "sgd"
        if not wants_momentum and not draft.has("outer.momentum"):
            outer |= SPARSE_OUTER
    tables = {"inner": inner_defaults(draft.model), "round": rules, "outer": outer, "codec": codec}
    return draft.with_defaults(as_values(tables))


def derived(draft: Draft, *, digest: bool = True) -> dict[str, Any]:
    """Return all tables of a :func:`pinned` draft that has its defaults. ``digest`` is that of :func:`complete`."""
    full = with_rules(draft)
    spec = spec_of(draft.model)
    if draft.codec.kind.has_factors and not draft.codec.rank:
        full["codec"]["rank"] = max(min(LOW_RANK, largest_rank(_matrix_shapes(spec))), 1)
    state = full["state"]
    _complete_state(state, draft, spec)
    if "theta0" not in state:
        state["theta0"] = NO_DIGEST.hex()
        if digest and draft.stages.count == 1:
            layout = _layout(state, draft, spec, full["codec"].get("rank", 0))
            if layout is not None:
                state["theta0"] = initial_digest(spec.config, layout)
    if isinstance(spec, StagedSpec):
        complete_stages(full, spec, initial_digest if digest else None)
    return full


def with_rules(draft: Draft) -> dict[str, Any]:
    """Return the tables of a draft with every field that needs neither the model's files nor the data."""
    defaults = {"model": draft.model.to_table(), "data": draft.data.to_table(), **Manifest.SUGGESTED}
    # A user's own loop brings its own optimizer.
    defaults["inner"] = {} if isinstance(draft.model, ModuleConfig) else draft.inner.to_table()
    full = draft.tables
    for name, usual in defaults.items():
        full[name] = {**usual, **full.get(name, {})}
    full["codec"] = with_version(full["codec"])
    full["round"] |= {key: value for key, value in _round_sizes(draft).items() if not draft.has(f"round.{key}")}
    return full


def _round_sizes(draft: Draft) -> dict[str, int | str]:
    """Return the defaults of ``[round]`` that follow from its length and its nodes."""
    rules = draft.round
    sizes: dict[str, int | str] = {}
    if rules.nodes:
        sizes["max_group"] = seats(rules.nodes, draft.inner.batch)
    overlap = rules.inner_steps // rules.fragments if draft.trains_through else rules.overlap
    sizes["overlap"] = overlap
    # If half of the contributions are late, scaling them down costs 4 % of loss, and keeping them 11 % (docs/learning).
    # It requires a single round in flight.
    if rounds_in_flight(overlap, rules.fragments, rules.inner_steps) == 1:
        sizes["stale"] = "shorten"

    # The cap and the leases grow with the nodes, because one of them may take most of the batch.
    units = rules.inner_steps * draft.inner.batch
    cap_rounds = CAP_ROUNDS
    if rules.weights == "tokens2/steps":
        cap_rounds = SQUARED_CAP_ROUNDS
    elif rules.nodes and rules.allowance:
        cap_rounds = GUARDED_CAP_ROUNDS
    first_lease = rules.first_lease if draft.has("round.first_lease") else LEASE_ROUNDS * units
    sizes["weight_cap"] = max(cap_rounds, LEASE_ROUNDS * rules.nodes) * units * draft.model.context
    sizes["first_lease"] = first_lease
    sizes["max_lease"] = max(LEASE_GROWTH, rules.nodes) * first_lease
    return sizes


def budget_units(draft: Draft) -> int:
    """Return the fewest sequences that a run trains, or 0 if its rounds are due by time."""
    rules = draft.round
    if rules.by == "steps":
        return draft.budget.rounds * rules.inner_steps * draft.inner.batch * (rules.nodes or rules.quorum)
    if rules.by == "tokens":
        return draft.budget.rounds * int(rules.every) // draft.model.context
    return 0


def with_packing(data: DataConfig, model: AnyModelConfig) -> DataConfig:
    """Return ``data`` with the packing that suits the model, so that all nodes use the same one."""
    if problem := packing_problem(data, model):
        raise ManifestError(problem)
    if data.packing or not data.is_sharded or isinstance(model, ModuleConfig):
        return data
    return data.model_copy(update={"packing": "best-fit" if can_isolate(model) else "single"})


def packing_problem(data: DataConfig, model: AnyModelConfig) -> str | None:
    """Return why the model cannot be trained with ``data.packing``, or None if it can."""
    if data.packing != "best-fit" or can_isolate(model):
        return None
    return 'data.packing = "best-fit" needs a model that can keep the examples of a sequence apart; write "single"'


def _matrix_shapes(model: ModelSpec) -> list[tuple[int, int]]:
    return [(tensor.size // columns, columns) for tensor, columns in zip(model.tensors, model.columns, strict=True)]


def _complete_state(state: dict[str, Any], draft: Draft, model: ModelSpec) -> None:
    """Add the fields of ``[state]`` that describe the model's tensors. A digest of another layout is removed."""
    rules = draft.round
    has_factors = draft.codec.kind.has_factors
    is_radial = rules.average == "radial"
    largest = max(rows * columns for rows, columns in _matrix_shapes(model)) if has_factors else 0
    state.setdefault("parameters", model.parameters)
    state.setdefault("buffers", model.buffers)
    state.setdefault("chunk", suggested_chunk(model.parameters // draft.stages.count, rules.fragments, largest))
    state.setdefault("embeddings", model.embedding_numbers if is_radial else ())
    state.setdefault("columns", ())
    state["selective"] = model.selective if rules.minority else ()
    if (rules.fragments > 1 or has_factors or is_radial) and not state["layers"]:
        state["layers"] = model.layer_sizes
        state.pop("theta0", None)
    if has_factors and not state["columns"]:
        state["columns"] = model.columns
        state.pop("theta0", None)


def _layout(table: Mapping[str, object], draft: Draft, model: ModelSpec, rank: int) -> ChunkLayout | None:
    """Return the layout for a ``[state]`` table, or None if it has none. The manifest's validation then says why."""
    rules = draft.round
    has_factors = draft.codec.kind.has_factors
    if rules.fragments > MAX_FRAGMENTS:
        return None
    try:
        state = StateSection.model_validate(table)
        return make_layout(
            model.parameters,
            state.chunk,
            state.layers,
            rules.fragments,
            rules.packing,
            state.columns if has_factors else (),
            rank if has_factors else 0,
            exact=state.exact,
            buffers=state.buffers,
        )
    except ValueError:
        return None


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
