"""Loads Hugging Face models with transformers. Only safetensors are read, and no code from a repository runs."""

import contextlib
import functools
import importlib.util
import math
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from atoll.installation import pip_install
from atoll.protocol.base.errors import AtollError, ConfigError, ResourceError
from atoll.protocol.base.failed_imports import explain_failed_import

from ..files import read_settings
from ..layer_files import EMBEDDING, HEAD, Span, layer_of
from .multimodal import is_multimodal
from .tested_release import unsuitable_transformers
from .token_rows import CHANGES

DEQUANTIZED = ("fp8", "mxfp8", "mxfp4")
"""The methods of quantization that transformers undoes while it loads a model, without a further package."""


def trained_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that require gradients, tied ones once, without peft's adapter name in their names."""
    return {
        re.sub(r"(\.lora_\w+)\.default", r"\1", name): parameter
        for name, parameter in model.named_parameters()
        if parameter.requires_grad
    }


def embedding_names(model: Any) -> list[str]:
    """Return the names of the trained embedding tables and of the output head."""
    modules = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    modules.append(model.get_output_embeddings())
    weights = {id(getattr(module, name, None)) for module in modules for name in ("weight", CHANGES)}
    return sorted(name for name, parameter in trained_parameters(model).items() if id(parameter) in weights)


def max_context(config: Any) -> int | None:
    """Return the longest sequence that a transformers configuration allows, or None if it states no limit."""
    text = config.get_text_config()
    limits = (getattr(text, key, None) for key in ("max_position_embeddings", "max_seq_len"))
    return next((limit for limit in limits if isinstance(limit, int) and limit > 0), None)


def empty_model(folder: Path, *, multimodal: bool = False, changes: Mapping[str, Any] | None = None) -> Any:
    """Return the model that ``folder`` configures on the ``meta`` device, which takes no memory."""
    with _loading(), torch.device("meta"):
        return from_config(read_configuration(folder, changes), multimodal)


def write_random_weights(
    folder: Path, seed: int, target: Path, *, multimodal: bool, changes: Mapping[str, Any]
) -> None:
    """Initialise the model that ``folder`` configures as transformers does, and save it to ``target``."""
    with _loading(), torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        from_config(read_configuration(folder, changes=changes), multimodal).save_pretrained(target)


def load_pretrained(
    folder: Path,
    dtype: torch.dtype = torch.float32,
    four_bit_on: torch.device | None = None,
    *,
    multimodal: bool = False,
    span: Span | None = None,
    dequantize: bool | None = None,
    quantize_experts: bool = False,
    changes: Mapping[str, Any] | None = None,
) -> Any:
    """Load the model in ``folder``.

    Args:
        folder: The configuration and the safetensors files.
        dtype: The type of the weights, or with ``four_bit_on`` the type that they compute in.
        four_bit_on: The device on which the linear layers are quantized to NF4. None loads on the CPU, unquantized.
        multimodal: Whether the class with the towers is loaded. For some architectures, it is the only one.
        span: The pipeline stage whose layers are loaded. The others stay on the ``meta`` device.
        dequantize: The manifest's ``model.dequantize``.
        quantize_experts: Whether ``four_bit_on`` applies to the :func:`.tensor_kinds.expert_stacks` too.
        changes: Values that replace those of the configuration.

    Raises:
        ConfigError: transformers cannot load the model, or the files lack some of its tensors.
    """
    with _loading(), contextlib.ExitStack() as intercepting:
        config = read_configuration(folder, changes)
        kind = _auto_class(config, multimodal)._model_mapping[type(config)]
        if kind.config_class is config.sub_configs.get("text_config"):  # The text-only class of a multimodal model.
            config = config.get_text_config()
        stored = {} if dequantize is False else stored_quantization(folder)
        if stored:
            check_dequantizable(stored)
            config.quantization_config = stored | {"dequantize": True}
            if stored["quant_method"] != "mxfp4":
                _allow_partial_blocks()
        left_out: dict[str, nn.Module] = {}
        preparations: list[Callable[[Any], None]] = []
        if span is not None:
            preparations.append(functools.partial(_leave_out_other_stages, span=span, left_out=left_out))
        quantizer = None if four_bit_on is None else _quantizer(four_bit_on, dtype, quantize_experts)
        if quantizer is not None:
            preparations.append(quantizer.choose)
            intercepting.enter_context(quantizer.intercepting())
            # Threads would read all files ahead.
            intercepting.enter_context(_with_variable("HF_DEACTIVATE_ASYNC_LOAD", "1"))
        kind = _prepared_class(kind, preparations) if preparations else kind
        model, report = kind.from_pretrained(
            folder,
            config=config,
            dtype=dtype,
            use_safetensors=True,
            trust_remote_code=False,
            local_files_only=True,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
    # transformers would fill these tensors with random values that differ between nodes.
    if wrong := sorted({*report["missing_keys"], *(entry[0] for entry in report["mismatched_keys"])}):
        raise ConfigError(
            f"the model's weights do not match its config.json: {wrong[0]} is missing or has another shape "
            f"({len(wrong)} in all); choose a complete causal language model, or use --from-scratch"
        )
    if quantizer is not None:
        quantizer.finish(model)
    for name in list(left_out):
        model.set_submodule(name, left_out.pop(name))
    return model


def _quantizer(device: torch.device, dtype: torch.dtype, takes_experts: bool) -> Any:
    if importlib.util.find_spec("bitsandbytes") is None:
        raise ResourceError(f"this run's base model is in 4 bits; run `{pip_install('bitsandbytes')}` to join")
    from .four_bit import Quantizer

    return Quantizer(device, dtype, takes_experts=takes_experts)


def outside_stage(module: nn.Module, span: Span, prefix: str = "") -> Iterator[str]:
    """Yield the names of a transformers model's layers and towers that a pipeline stage does not compute."""
    for name, child in list(module.named_children()):
        if name in ("model", "language_model", "layers"):
            yield from outside_stage(child, span, f"{prefix}{name}.")
        elif list(child.parameters()) and not span.holds(layer_of(prefix + name)):
            yield prefix + name


def _leave_out_other_stages(model: Any, span: Span, left_out: dict[str, nn.Module]) -> None:
    """Move other stages' layers to ``left_out``."""
    if not (span.holds(EMBEDDING) or span.holds(HEAD)):
        model.all_tied_weights_keys = {}
    for name in outside_stage(model, span):
        if not (model.all_tied_weights_keys and layer_of(name) in (EMBEDDING, HEAD)):  # Either may be stored.
            left_out[name] = model.get_submodule(name)
            model.set_submodule(name, nn.Identity())


def _prepared_class(kind: Any, preparations: Sequence[Callable[[Any], None]]) -> Any:
    """Return a model class that applies ``preparations`` to itself, before transformers allocates its weights."""

    def init(model: Any, *arguments: Any, **options: Any) -> None:
        kind.__init__(model, *arguments, **options)
        for prepare in preparations:
            prepare(model)

    # transformers finds the conversions of stored tensors and the attention kernels by these two names.
    return type(kind.__name__, (kind,), {"__init__": init, "__module__": kind.__module__})


def from_config(config: Any, multimodal: bool) -> Any:
    """Return a randomly initialised float32 model."""
    return _auto_class(config, multimodal).from_config(config, dtype=torch.float32, trust_remote_code=False)


def stored_quantization(folder: Path) -> dict[str, Any]:
    """Return how the ``config.json`` in ``folder`` says that the weights are quantized. It is empty if they are not."""
    settings = read_settings(folder / "config.json", "the model's config.json")
    for part in (settings, settings.get("text_config")):
        if isinstance(part, dict) and (stored := part.get("quantization_config")):
            return stored if isinstance(stored, dict) else {"quant_method": stored}
    return {}


def check_dequantizable(stored: dict[str, Any]) -> None:
    """Raise :class:`ConfigError` unless weights with this :func:`stored_quantization` can be loaded."""
    start = f"the model's weights are quantized with {str(stored.get('quant_method', 'an unknown method'))[:40]}"
    if stored.get("quant_method") not in DEQUANTIZED:
        raise ConfigError(
            f"{start}, and atoll can only undo {', '.join(DEQUANTIZED)}; choose a copy in one of those or in 16 bits, "
            "such as the base_model on its model card, or use --from-scratch"
        )


@functools.cache
def _allow_partial_blocks() -> None:
    """Make transformers dequantize FP8 matrices whose last block is smaller than the others, as in DeepSeek-V3.

    transformers takes the size of a block from the number of scales, so such a matrix is padded first.
    """
    try:
        from transformers.integrations.finegrained_fp8 import Fp8Dequantize

        original = Fp8Dequantize._dequantize_one
    except ImportError, AttributeError:
        raise unsuitable_transformers("read weights in FP8") from None

    def padded(self: Any, values: torch.Tensor, scales: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        block = self.hf_quantizer.quantization_config.weight_block_size
        if block and values.dim() == 2 and values.dtype is torch.float8_e4m3fn:
            rows, columns = values.shape
            block_rows, block_columns = block
            missing_rows = -rows % block_rows
            missing_columns = -columns % block_columns
            blocks = ((rows + missing_rows) // block_rows, (columns + missing_columns) // block_columns)
            if (missing_rows or missing_columns) and scales.shape == blocks:
                whole = nn.functional.pad(values.float(), (0, missing_columns, 0, missing_rows))
                return original(self, whole, scales, *args, **kwargs)[:rows, :columns].contiguous()
        return original(self, values, scales, *args, **kwargs)

    Fp8Dequantize._dequantize_one = padded


def read_tokenizer(folder: Path) -> Any:
    """Return the tokenizer in ``folder``. Raises :class:`ConfigError` if it cannot be used."""
    with _loading():
        from transformers import AutoTokenizer

        return AutoTokenizer.from_pretrained(folder, trust_remote_code=False, local_files_only=True)


def read_configuration(folder: Path, changes: Mapping[str, Any] | None = None) -> Any:
    """Return the configuration in ``folder``, unquantized. Raises :class:`ConfigError` if it cannot be used.

    ``changes`` replace the settings of those names.
    """
    import transformers

    settings = read_settings(folder / "config.json", "the model's config.json")
    kind = str(settings.get("model_type"))[:80]
    if kind not in transformers.CONFIG_MAPPING:
        newer = f"transformers>{transformers.__version__}"
        raise ConfigError(
            f"transformers {transformers.__version__} does not know the architecture {kind!r}, and atoll runs no code "
            f"from a model's repository; choose another model, or run `{pip_install(newer)}` on every machine"
        )
    with _loading():
        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False, local_files_only=True)
    for part in (config, getattr(config, "text_config", None) or config):
        vars(part).pop("quantization_config", None)
        vars(part).update({key: value for key, value in (changes or {}).items() if hasattr(part, key)})
        # Somebody has made the vocabulary smaller for another tokenizer. An embedding must have its padding row.
        if (getattr(part, "pad_token_id", None) or 0) >= (getattr(part, "vocab_size", None) or math.inf):
            vars(part)["pad_token_id"] = None
    return config


def _auto_class(config: Any, multimodal: bool) -> Any:
    import transformers

    kind = config.model_type
    if multimodal:
        if not is_multimodal(config):
            raise ConfigError(f"{kind} is not a causal language model with towers; remove multimodal from [model]")
        return transformers.AutoModelForMultimodalLM
    # An encoder such as BERT has a causal head too, but it attends to later tokens unless it is made a decoder.
    is_encoder = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)
    if is_encoder or type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        if is_multimodal(config):
            raise ConfigError(f"{kind} is multimodal; set multimodal = true in [model]")
        raise ConfigError(f"{kind} is not a causal language model; choose one such as HuggingFaceTB/SmolLM2-135M")
    return transformers.AutoModelForCausalLM


@contextlib.contextmanager
def _with_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable for a while, because transformers has no argument for what it controls."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = before


@contextlib.contextmanager
def _without_linear_kernels() -> Iterator[None]:
    """Keep transformers from importing flash-linear-attention, which takes seconds, and warns without a GPU."""
    is_hidden = "fla" not in sys.modules
    if is_hidden:
        sys.modules["fla"] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        if is_hidden:
            del sys.modules["fla"]


@contextlib.contextmanager
def _loading() -> Iterator[None]:
    """Keep transformers quiet and offline, and report what it rejects in one line."""
    from transformers.utils import logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        # In a user's program, atoll.hub_code does not apply.
        with _with_variable("USE_HUB_KERNELS", "NO"), _without_linear_kernels():
            yield
    except AtollError, MemoryError, torch.OutOfMemoryError:  # The last one concerns the device, not the host.
        raise
    except Exception as error:  # A damaged or unusual model fails with any type of exception.
        if isinstance(error, RuntimeError) and "memory" in str(error):
            raise MemoryError("the model does not fit") from None
        if isinstance(error, OSError) and error.errno is not None:
            raise
        if isinstance(error, ImportError) and "kernels" in str(error):
            raise ConfigError("this model needs code from the Hub, which atoll never loads; choose another") from None
        missing = re.search(r"(?:pip install|module named) '?(\w[\w-]*)", str(error))
        if isinstance(error, ImportError) and missing:
            package = missing[1]
            raise ConfigError(
                f"this model needs the package {package}; run `{pip_install(package)}` on every machine of the run"
            ) from None
        failed_import = explain_failed_import(error)
        if failed_import is not None:
            raise ConfigError(f"transformers cannot load the model: {failed_import}") from None
        reason = " ".join(str(error).split())[:300]
        raise ConfigError(f"transformers cannot load the model ({type(error).__name__}: {reason})") from None
