"""Finds the shape of the model that a plan is for, without downloading its weights."""

from __future__ import annotations

import math
import os
from dataclasses import replace
from pathlib import Path

from atoll.node.models.files import read_settings
from atoll.node.models.hub import hub_errors
from atoll.node.models.presets import PRESETS
from atoll.node.models.staged import FAMILIES
from atoll.node.organiser.drafts.model_pins import DEFAULT_CONTEXT
from atoll.node.sizing.shape import FrozenType, ModelShape
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest_sections import MAX_LAYERS

PARAMETERS = (10_000, 2**40)
MAX_WIDTH = 1 << 20


def shape_of(
    *, preset: str | None, model: str | None, parameters: int | None, context: int | None, lora: int | None,
    base_dtype: FrozenType | None, layers: int | None = None, width: int | None = None,
) -> ModelShape:  # fmt: skip
    """Return the shape for the model options of ``atoll plan``. One of the first three must be given.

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
        settings = read_settings(_config_file(model), f"the config.json of {model}")
        limits = (settings.get(key) for key in ("max_position_embeddings", "n_positions"))
        longest = next((limit for limit in limits if type(limit) is int and limit >= 8), DEFAULT_CONTEXT)
        shape = ModelShape.from_hf_config(settings, context or min(DEFAULT_CONTEXT, longest))
    else:
        assert parameters is not None
        shape = sized_shape(parameters, layers=layers, width=width, context=context)
    return shape if lora is None else shape.with_lora(lora, base_dtype)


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
    if os.path.isdir(folder):
        return folder / "config.json"
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    with hub_errors(model):
        cached = try_to_load_from_cache(model, "config.json")
        return Path(cached if isinstance(cached, str) else hf_hub_download(model, "config.json"))
