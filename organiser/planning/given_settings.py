"""Passes the manifest fields that the user of ``atoll plan`` has set to the prediction, and the plan to a manifest."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

from atoll.node.data.mixture import Epoch
from atoll.node.models.config import AnyModelConfig, HFModelConfig, read_model_table
from atoll.node.models.presets import DEFAULT_PRESET, INNER, PRESETS
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.data.traffic import DataCost
from atoll.organiser.drafts import rehearsing, scaling, teaching
from atoll.organiser.drafts.context import check_answers
from atoll.organiser.drafts.data_checks import (
    broken_rows,
    measure_cost,
    measure_epoch,
    split_warnings,
    survey_for,
    survey_warnings,
)
from atoll.organiser.drafts.draft import Draft
from atoll.organiser.drafts.draft_to_manifest import data_table_of, model_table
from atoll.organiser.drafts.examples import Examples
from atoll.organiser.drafts.features import with_new_features
from atoll.organiser.drafts.fine_tuning import rehearsed_run
from atoll.organiser.drafts.flags import FLAG_OF, FLAGS
from atoll.organiser.drafts.model_continued import lowered_rates, with_continued
from atoll.organiser.drafts.model_pins import pin_model_config
from atoll.organiser.drafts.model_turns import with_markers
from atoll.organiser.drafts.recipe import Outline, derive
from atoll.organiser.drafts.settings import read_value
from atoll.protocol.base.errors import UsageError
from atoll.protocol.codecs import DENSITIES, get_codec, has_density
from atoll.protocol.codecs.sparse import KEPT
from atoll.protocol.rules.inner_optimizers import inner_optimizer
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_checks import MAX_FRAGMENTS

from .job import Job, Settings
from .models import shape_of
from .prediction import Prediction

_SEARCHED = [field.name for field in fields(Settings) if field.name not in ("density", "nodes")]
CHECKPOINTS = "state.checkpoint_every"
_DENSITY = "codec.density"
_MODEL = ("preset", "model", "context", "lora", "base_dtype")
_SIZES = {f"model.{name}": name for name in (*PRESETS[DEFAULT_PRESET], "tied", "architecture")}
_PREDICTED = {FLAGS[name] for name in (*_SEARCHED, *_MODEL, "from_scratch", "optimizer")} | {
    "round.silence",
    "round.pace",
    "round.allowance",
    "round.robust",
    "audit.auditor",
    CHECKPOINTS,
    rehearsing.KEY,
    _DENSITY,
}
_COSTLY = ("model.", "stages.", "codec.", "round.by", "round.every", "round.least_steps", "round.nodes")
"""The beginnings of the keys that can change the speed of a run or its need for memory."""


def fixed(draft: Draft) -> dict[str, Any]:
    """Return the fields of :class:`Settings` that the search must keep. Raises :class:`UsageError`."""
    found = draft.flags(*_SEARCHED)
    for name in found.keys() - {"stages"}:  # The search knows how many stages are possible.
        read_value(FLAGS[name], str(found[name]), {}, FLAG_OF[FLAGS[name]])
    if _DENSITY in draft.values:
        found = {"codec": "sparse", "density": draft.values[_DENSITY]} | found
    codec = found.get("codec")
    has_factors = codec is not None and get_codec(codec).has_factors
    refused = {
        f"{_DENSITY} must be 64, 128 or 256": found.get("density", KEPT) not in DENSITIES,
        f"{_DENSITY} needs --codec sparse": _DENSITY in draft.values and not has_density(codec),
        "--stages: the least is 1": found.get("stages", 1) < 1,
        "--max-group: a plan needs groups of at least 2": found.get("max_group", 2) < 2,
        f"--fragments: the most is {MAX_FRAGMENTS}": found.get("fragments", 1) > MAX_FRAGMENTS,
        f"--codec: {codec} cannot be planned; use it with `atoll manifest new`": has_factors,
        "budget.rounds follows from the token budget in a plan; give --tokens instead": "budget.rounds" in draft.values,
    }
    if any(refused.values()):
        raise UsageError("; ".join(message for message, applies in refused.items() if applies))
    return found


def shape(draft: Draft, parameters: int | None, layers: int | None = None, width: int | None = None) -> ModelShape:
    """Return the shape of the given model, or of one with these sizes. Raises as :func:`shape_of` does."""
    found = shape_of(parameters=parameters, layers=layers, width=width, **dict.fromkeys(_MODEL) | draft.flags(*_MODEL))
    sizes = {name: draft.values[key] for key, name in _SIZES.items() if key in draft.values}
    preset = draft.model_choice.preset
    return ModelShape.from_preset(preset, **sizes) if preset and sizes else found


@dataclass(frozen=True)
class PlannedData:
    """What a plan knows of its data. ``shape`` is the model's with that data, and ``warnings`` say what is lost."""

    shape: ModelShape
    epoch: Epoch | None = None
    examples: Examples | None = None
    lines: Sequence[str] = ()
    warnings: Sequence[str] = ()
    cost: DataCost | None = None
    """It is None if no data has been read."""
    run: rehearsing.Run | None = None
    """What decides whether a run of a Hugging Face model rehearses."""
    is_mostly_examples: bool = False

    @property
    def epoch_tokens(self) -> float:
        return math.inf if self.epoch is None else self.epoch.tokens


def with_data(draft: Draft, model: ModelShape, *, may_estimate: bool = False) -> PlannedData:
    """Read the given data, or with ``may_estimate`` only a sample of it if it has many examples."""
    choice = draft.model_choice
    table = data_table_of(draft, is_bytes=not (choice.model or choice.tokenizer))
    tokenizer = choice.tokenizer
    if (choice.model or tokenizer) and "chat_template" in table:  # The run would have tokens for its markers.
        tokenizer = with_markers(draft, model_table(draft)).get("tokenizer")
    survey, data, folder, context = survey_for(table, choice.model, tokenizer, model.context, may_estimate=may_estimate)
    if survey is not None:
        check_answers(survey, table)
    lost = split_warnings(data, context) if survey is None else [*broken_rows(survey), *survey_warnings(survey)]
    has_examples = survey is None or survey.tally is None or survey.tally.has_examples
    model = replace(model, is_packed=has_examples and data.packing == "best-fit")
    epoch = measure_epoch(data, folder, context, survey.index if survey else None)
    cost = measure_cost(data, folder, context, survey.index if survey else None)
    examples = Examples.of(survey, data.weights)
    run = None
    if choice.model:
        run = rehearsing.Run(_configured_model(draft), data, folder, context)
        run = rehearsed_run(run, examples, epoch.tokens if epoch else None)
        lost += teaching.document_warnings(run.model, data, folder, survey)
    is_mostly_examples = Examples.dominant(survey, data.weights) is not None
    if survey is None or survey.tally is None or examples is None:
        return PlannedData(model, epoch, warnings=lost, cost=cost, run=run, is_mostly_examples=is_mostly_examples)
    lines = []
    if survey.sampled:
        lines.append(f"data: about {examples.count:,} examples, estimated from a sample of {survey.sampled:,}")
    tally = survey.tally
    # Shards of plain text beside the examples are full sequences, of which every token is trained.
    padded = tally.sequences * context
    text = 0 if epoch is None else max(epoch.tokens - padded, 0)
    model = replace(model, fill=examples.fill, scored=(tally.trained + text) / (tally.tokens + text))
    return PlannedData(model, epoch, examples, lines, lost, cost, run, is_mostly_examples)


def model_fields(draft: Draft) -> dict[str, Any]:
    """Return the fields of ``[model]`` that decide on rehearsal, for :func:`.models.resolved` settings."""
    keys = ("name", "from_scratch", "lora_rank", "lora_tokens", "added_rows")
    return {key: draft.values[f"model.{key}"] for key in keys if f"model.{key}" in draft.values}


def _configured_model(draft: Draft) -> AnyModelConfig:
    table: dict[str, Any] = {"source": "hf"} | model_fields(draft)
    pin_model_config(table)
    return HFModelConfig.model_construct(**table)


def guards(draft: Draft) -> dict[str, Any]:
    """Return the fields of :class:`Job` that follow from the features of new runs."""
    values = with_new_features(draft).values
    is_by_tokens = values.get("round.by", "tokens") == "tokens" and values.get("budget.by", "tokens") == "tokens"
    job_fields: dict[str, Any] = {
        "is_divided": bool(values.get("round.nodes")),
        "counts_tokens": is_by_tokens,
    }
    if values.get("round.robust"):
        quorum = values.get("round.quorum", 1)
        job_fields["allowance"] = values["round.allowance"]
        job_fields["contributors"] = quorum if quorum > 2 else 1
        job_fields["is_checked"] = True
    return job_fields


def check(draft: Draft, found: Prediction, *, is_written: bool) -> Iterator[str]:
    """Refuse a quorum that the machines cannot reach, and yield a warning for each setting that the plan ignores."""
    if draft.values.get("round.quorum", 1) > found.replicas:
        raise UsageError(f"round.quorum exceeds the {found.replicas} copies of the model that these machines hold")
    max_gpus = found.job.allowance * found.settings.stages
    is_closed = draft.values.get("access.admit", "open") != "open"
    if max_gpus and is_closed and any(kind.peers > max_gpus for kind in found.needs):
        yield (
            f"the plan uses all GPUs, but a box uses only {max_gpus} unless `atoll ticket issue --speed` grants it "
            "more lanes"
        )

    ignored = draft.assigned - _PREDICTED
    if draft.model_choice.preset:
        ignored = ignored - set(_SIZES)
    for key in sorted(ignored):
        is_undivided = key == "round.nodes" and draft.values[key] == 0
        is_read_by_plan = key == "access.admit" or (key.startswith("data.") and "data.path" in draft.values)
        if key.startswith(_COSTLY) and not is_undivided:
            yield f"the prediction ignores {key}, so the run's speed and memory may differ from it"
        elif not is_written and not is_read_by_plan:
            yield f"{key} has no effect without -o"


def learning_rates(draft: Draft, prediction: Prediction, *, is_on_examples: bool = False) -> dict[str, float]:
    """Return the peak rates that a plan's manifest gets, by their keys in ``[inner]``. No model is loaded for that."""
    job = prediction.job
    own = dict(with_continued(draft).values)
    if is_on_examples:
        own |= lowered_rates(draft.values, draft.lr)
    model = _recipe_model(draft)
    peak = inner_optimizer(job.optimizer).rate
    keys = dict.fromkeys((peak, "adamw_lr"))
    rates = {key: own[f"inner.{key}"] for key in keys if f"inner.{key}" in own}
    if draft.lr is not None:
        rates[peak] = read_value(f"inner.{peak}", str(draft.lr), {}, "--lr")
        if draft.values.get(f"inner.{peak}", rates[peak]) != rates[peak]:
            raise UsageError(f"--lr and --set give inner.{peak} different values; leave out one of them")
    inputs = {key: value for key, value in own.items() if key == "inner.momentum" or key.startswith("outer.")}
    run = Outline(
        model=model,
        optimizer=job.optimizer,
        codec=prediction.settings.codec,
        steps=max(job.tokens / prediction.step_tokens, 1),
        tokens=job.tokens,
        round_steps=prediction.settings.inner_steps,
        peers=prediction.replicas,
        is_pretraining=scaling.is_pretraining(model),
        own=inputs | {f"inner.{key}": value for key, value in rates.items()},
        has_overlap=prediction.settings.overlap > 0,
        is_rehearsing=job.rehearsal.share > 0,
    )
    derived = {key.removeprefix("inner."): value for key, value in derive(job.shape, run).items()}
    chosen: dict[str, Any] = INNER | scaling.inner_defaults(model) | derived | rates
    return {key: chosen[key] for key in keys}


def _recipe_model(draft: Draft) -> AnyModelConfig:
    """Return as much of ``[model]`` as decides the rates. A model of ``--parameters`` counts as the built-in one."""
    choice = draft.model_choice
    table = replace(choice, lora=None, base_dtype=None, context=None, bottleneck=None).table()
    rank = choice.lora or table.get("lora_rank")
    if rank is None:
        return read_model_table(table)
    alpha = draft.values.get("model.lora_alpha", table.get("lora_alpha"))
    return HFModelConfig.model_construct(source="hf", name="", lora_rank=rank, lora_alpha=alpha)


def planned(draft: Draft, found: Prediction, *, is_counted: bool = True) -> Draft:
    """Return the draft of a plan's manifest. Its ``tokens`` are None if rounds set its length.

    What the plan has chosen counts as set by the author. If the user has counted the machines, the quorum follows
    from their number.
    """
    plan = found.settings
    values = {FLAGS[name]: getattr(plan, name) for name in _SEARCHED if name != "stages" or plan.stages > 1}
    if found.trains_through and plan.fragments == 1:
        del values["round.overlap"]  # It is the default, and the other defaults assume that rounds use little of it.
    if has_density(plan.codec):
        values[_DENSITY] = plan.density
    values["inner.optimizer"] = found.job.optimizer
    if found.delay > scaling.HARMLESS_DELAY and not found.job.is_tuned:
        values["tuning.delay"] = round(found.delay, 2)
    if found.job.silence != Job.silence:
        values["round.silence"] = float(found.job.silence)
    if found.job.checkpoint_every != Job.checkpoint_every:
        values[CHECKPOINTS] = found.job.checkpoint_every
    if is_counted and found.replicas > 1:
        present = found.replicas if plan.nodes else round(found.replicas * found.uptime)
        draft = with_new_features(draft.with_defaults(values), present)
    values["round.quorum"] = min(found.replicas, Manifest.SUGGESTED["round"]["quorum"])
    tokens: int | None = found.job.tokens
    # Rounds cannot be due by tokens while several are in flight.
    if plan.overlap > plan.inner_steps // plan.fragments or draft.values.get("round.by", "tokens") != "tokens":
        values["budget.rounds"] = found.rounds
        tokens = None
    draft = draft.with_defaults(values)
    peers = found.replicas * plan.stages
    return replace(draft, own=frozenset(draft.values), tokens=tokens, epochs=None, peers=peers, is_planned=True)
