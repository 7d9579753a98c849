"""Finds the shape of the model that a plan is for, without downloading its weights."""

import contextlib
import math
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from atoll.node.hub.access import hub_errors, retried
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.files import add_part, folder_of, read_settings
from atoll.node.models.huggingface.hf import HFSpec
from atoll.node.models.huggingface.lora import ALL_LINEAR
from atoll.node.models.presets import PRESETS
from atoll.node.models.staged import FAMILIES
from atoll.node.sizing.shape import FrozenType, ModelShape
from atoll.organiser.drafts.draft import Draft
from atoll.organiser.drafts.draft_to_manifest import model_table
from atoll.organiser.drafts.model_continued import with_continued
from atoll.organiser.drafts.model_pins import (
    DEFAULT_CONTEXT,
    add_default_targets,
    new_model_settings,
    pin_model_config,
    with_tokenizer_settings,
)
from atoll.organiser.drafts.model_turns import with_markers
from atoll.organiser.drafts.unused_settings import warn
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.tables.state_section import MAX_LAYERS

PARAMETERS = (10_000, 2**40)
MAX_WIDTH = 1 << 20
_COUNTED = ("lora_targets", "lora_tokens", "added_rows", "multimodal", "quantize_experts")
"""The further fields of ``[model]`` that change the number of parameters, or their size."""


def shape_of(
    *,
    preset: str | None,
    model: str | None,
    parameters: int | None,
    context: int | None,
    lora: int | None,
    base_dtype: FrozenType | None,
    layers: int | None = None,
    width: int | None = None,
    fields: Mapping[str, Any] | None = None,
) -> ModelShape:
    """Return the shape for the model options of ``atoll plan``. One of the first three must be given.

    ``fields`` are further ones of the ``[model]`` table of a Hugging Face model.

    Raises:
        UsageError: An option is invalid.
        ConfigError: The model's configuration is missing or unreadable.
        NetworkError: The Hub cannot be reached.
    """
    if context is not None and not 8 <= context <= 1 << 20:
        raise UsageError(f"--context: expected 8 to {1 << 20:,} tokens; the nearest is {min(max(context, 8), 1 << 20)}")
    if base_dtype is not None and lora is None:
        raise UsageError("--base-dtype sets how frozen weights are held, so it needs --lora RANK")
    if parameters is None and (layers is not None or width is not None):
        raise UsageError(
            "--layers and --width describe a model of --parameters; to resize a preset, use --set model.layers=N and "
            "--set model.width=N"
        )
    if preset is not None:
        if preset not in PRESETS:
            raise UsageError(
                f"--preset: there is no {preset[:40]!r}; the presets are {', '.join(PRESETS)}, and --parameters takes "
                "any size"
            )
        if lora is not None:
            raise UsageError("--lora adapts trained weights; give --model or --parameters instead of --preset")
        return ModelShape.from_preset(preset, **({"context": context} if context else {}))
    if model is not None:
        return _counted(model, context, {"lora_rank": lora, "base_dtype": base_dtype, **(fields or {})})
    assert parameters is not None
    shape = sized_shape(parameters, layers=layers, width=width, context=context)
    return shape if lora is None else shape.with_lora(lora, base_dtype)


def _counted(model: str, context: int | None, fields: Mapping[str, Any]) -> ModelShape:
    """Return the shape of a new run of a Hugging Face model, which is built without weights to count them."""
    from transformers import CONFIG_MAPPING

    path = _config_file(model)
    settings = read_settings(path, f"the config.json of {model}")
    table: dict[str, Any] = {"source": "hf", "name": model} | {
        key: value for key, value in fields.items() if value is not None
    }
    if str(settings.get("model_type")) not in CONFIG_MAPPING:
        warn([f"transformers does not know the architecture of {model}, so its size is only a rough estimate"])
        shape = ModelShape.from_hf_config(settings, context or DEFAULT_CONTEXT)
        if "lora_rank" in table:
            return shape.with_lora(table["lora_rank"], table.get("base_dtype"))
        return shape
    table["config_hash"] = add_part({"config.json": path})
    table = new_model_settings(table) | table
    add_default_targets(table)
    spec = spec_of(read_model_table(table))
    assert isinstance(spec, HFSpec)
    longest = min(spec.description.max_context or DEFAULT_CONTEXT, DEFAULT_CONTEXT)
    return replace(ModelShape.from_spec(spec), context=context or longest)


def planned_shape(draft: Draft, **sizes: int | None) -> ModelShape:
    """Like :func:`shape_of`, for :func:`resolved` settings that name a Hugging Face model."""
    fields = {key: draft.values.get(f"model.{key}") for key in _COUNTED}
    flags = dict.fromkeys(("preset", "context", "lora", "base_dtype")) | draft.flags("context", "lora", "base_dtype")
    shape = shape_of(model=draft.model_choice.model, fields=fields, **flags, **sizes)  # type: ignore[arg-type]
    return replace(shape, overflows_float16=False) if draft.model_choice.from_scratch else shape


def resolved(draft: Draft) -> Draft:
    """Return the settings to predict with: those that ``--init-from`` stands for, and the tokenizer of the run."""
    continued = with_continued(draft)
    old_model = draft.model_choice.table() if draft.model_choice.init_from else {}
    inherited = {f"model.{key}": value for key, value in old_model.items() if key != "from_scratch"}
    draft = continued.with_defaults(inherited)
    if "cuts" in old_model:  # The cuts "4,8" make three stages.
        draft = draft.with_defaults({"stages.count": old_model["cuts"].count(",") + 2})
    values = dict(draft.values)
    init_from = values.pop("model.init_from", None)
    if init_from and "lora_rank" in old_model and "init_from" in old_model:
        values.setdefault("model.lora_targets", ALL_LINEAR)  # Continued adapters do not get the targets of a new run.
    if "model.name" in values and "data.chat_template" in values and not old_model:
        marked = with_markers(draft, model_table(draft))
        values |= {f"model.{key}": marked[key] for key in ("tokenizer", "added_rows") if key in marked}
    elif "model.preset" in values and "model.tokenizer" in values and not old_model:
        table = with_tokenizer_settings({"tokenizer": values["model.tokenizer"]})
        values = {f"model.{key}": value for key, value in table.items()} | values
    return replace(draft, values=values, assigned=draft.assigned - {f"model.{key}" for key in _COUNTED})


def sized_shape(
    parameters: int, *, layers: int | None = None, width: int | None = None, context: int | None = None
) -> ModelShape:
    """Return a model of this size. A missing dimension has the usual proportions, and the feed-forward takes the rest.

    Raises:
        UsageError: No transformer has these sizes.
    """
    if not PARAMETERS[0] <= parameters <= PARAMETERS[1]:
        nearest = min(max(parameters, PARAMETERS[0]), PARAMETERS[1])
        raise UsageError(f"--parameters: expected 10k to 1T, found {parameters:,}; the nearest is {nearest:,}")
    for flag, size, most in (("--layers", layers, MAX_LAYERS), ("--width", width, MAX_WIDTH)):
        if size is not None and not 1 <= size <= most:
            raise UsageError(f"{flag}: expected 1 to {most:,}; the nearest is {min(max(size, 1), most)}")
    usual = ModelShape.from_parameters(parameters, **({"context": context} if context else {}))
    if layers is None and width is None:
        return usual
    width = width or max(round(math.sqrt((parameters - usual.embeddings) / (12 * (layers or 1))) / 8), 1) * 8
    embeddings = min(2 * usual.vocab * width, parameters // 2)
    layers = layers or min(max(round((parameters - embeddings) / (12 * width**2)), 1), MAX_LAYERS)
    ffn = ((parameters - embeddings) // layers - 4 * width**2) // (3 * width)
    if ffn < width / 2:
        raise UsageError(
            f"--parameters: {parameters:,} are too few for {layers} layers of width {width}, which usually have "
            f"{12 * layers * width**2 + 2 * usual.vocab * width:,}; lower --layers or --width"
        )
    return replace(usual, layers=layers, width=width, ffn=ffn, embeddings=embeddings)


def can_be_cut(model: str | None, lora: int | None) -> bool:
    """Return whether a run of this Hugging Face model, or of the built-in one for None, can have stages.

    The answer is the same with and without ``lora``.
    """
    if model is None:
        return True
    return read_settings(_config_file(model), f"the config.json of {model}").get("model_type") in FAMILIES


def _config_file(model: str) -> Path:
    folder = Path(os.path.expanduser(model))
    if os.path.isfile(folder / "config.json"):
        return folder / "config.json"
    if not os.path.lexists(folder):
        from huggingface_hub import hf_hub_download, try_to_load_from_cache
        from huggingface_hub.errors import RemoteEntryNotFoundError

        with hub_errors(model), contextlib.suppress(RemoteEntryNotFoundError):
            cached = try_to_load_from_cache(model, "config.json")
            if isinstance(cached, str):
                return Path(cached)
            return Path(retried(lambda: hf_hub_download(model, "config.json")))
    # Pinning looks at all files, so it can say what the model is instead, such as an adapter or a GGUF file.
    table = {"source": "hf", "name": model}
    pin_model_config(table)
    return folder_of(read_model_table(table).pins()["config"]) / "config.json"
