"""Trains and exports a tiny model of a run's architecture, so that no run is signed in which either fails."""

import re
import tempfile
import warnings
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from atoll.node.hub.access import cache_home
from atoll.protocol.base.errors import ConfigError

from ..device_batch import DeviceBatch
from ..files import cache_errors
from ..loss import next_token_loss
from ..spec import Floats
from .hf import Description, HFSpec
from .hf_loading import from_config, load_pretrained, read_configuration, trained_parameters
from .hf_network import HFNetwork
from .hf_saving import save_model
from .lora import LoraSpec
from .multimodal import is_multimodal
from .special_tokens import PAD, stated_ids
from .token_rows import CHANGES

CHANGE = 0.05
"""The standard deviation of what is added to each trained weight, so that a tensor that an export loses is missed."""
MAX_LOGIT_ERROR = 1e-3
"""The most that an export's logits may differ, relative to their norm."""
SMALL = 3_000_000
"""The most parameters of a model that is tried as it is."""
LARGEST = 200_000_000
"""The most parameters of a model that is tried at all."""
_LAYERS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers", "decoder_layers")
_WIDTHS = ("hidden_size", "n_embd", "d_model", "n_embed", "emb_dim")
_HEADS = ("num_attention_heads", "n_head", "n_heads", "num_heads", "decoder_attention_heads", "attention_heads")
_SCALED = re.compile(
    rf"{'|'.join(_WIDTHS)}|(\w+_)?(n|num|attention|kv)_(\w+_)?heads?|mamba_d_ssm|lru_width|attention_hidden_size"
    r"|(word_embed_proj|embedding)_(dim|size)"
)
"""The sizes that shrink by one factor, so that the size of a head and all that depends on it stays."""
_LIMITS = {
    r"\w*(intermediate|ffn|ffn_hidden)_(size|dim)\w*|n_inner|d_ff|dff|\w+_lora_rank": 32,
    r"\w*vocab_size\w*": 512,
    r"(\w+_)?(n|num)_(local_|routed_)?experts|zero_expert_num": 4,
    r"\w*experts_per_tok\w*|moe_top_?k|moe_k|top_k_experts": 2,
    r"n(um)?_group|topk_group|(mamba_)?n_groups": 1,
    r"(mamba_)?chunk_size": 16,
    r"num_kv_shared_layers": 0,
}
"""The largest value of each size that nothing else depends on."""


def _size(settings: dict[str, Any], keys: tuple[str, ...]) -> int:
    """Return the first positive whole number under one of ``keys``, or else 0."""
    for key in keys:
        value = settings.get(key)
        if type(value) is int and value > 0:
            return value
    return 0


def shrunk(settings: dict[str, Any], *, keeps_layers: bool = False) -> dict[str, Any]:
    """Return the contents of a ``config.json`` with tiny sizes, and by default with only the first of its layers."""
    layers = _size(settings, _LAYERS)
    heads = _size(settings, _HEADS)
    width = _size(settings, _WIDTHS) or 128
    factor = 2 / heads if heads else 128 / width  # The tiny model has two heads, or else a width of 128.

    # Lists such as layer_types have an entry for each layer. Four layers are kept, or more to have one of each kind.
    by_layer = {key: value for key, value in settings.items() if isinstance(value, list) and len(value) == layers > 0}
    first_of_kind = [kinds.index(kind) for kinds in by_layer.values() for kind in kinds if isinstance(kind, str)]
    last_needed = max([3, *first_of_kind])
    kept_layers = layers if keeps_layers else min(last_needed + 1, layers)

    def small(key: str, value: Any) -> Any:
        if key == "per_layer_config" and value:
            kept = {layer: overrides for layer, overrides in value.items() if int(layer) < kept_layers}
            return {layer: all_small(overrides) for layer, overrides in kept.items()}
        if isinstance(value, dict):
            return shrunk(value, keeps_layers=keeps_layers)
        if isinstance(value, list) and key in by_layer:
            return [small(key, entry) for entry in value[:kept_layers]]
        if type(value) is not int or value <= 0:
            return value
        if key in _LAYERS:
            return min(value, kept_layers)
        if re.fullmatch("(pad|bos|eos)_token_id", key):
            return value % 256
        if _SCALED.fullmatch(key):
            scaled = max(round(value * min(factor, 1)), 1)
            if key in _WIDTHS:  # The kernel of experts needs rows of 16 bytes, so round up to a multiple of 4.
                scaled += -scaled % 4
            return scaled
        limits = [limit for pattern, limit in _LIMITS.items() if re.fullmatch(pattern, str(key))]
        return min([value, *limits])

    def all_small(values: dict[str, Any]) -> dict[str, Any]:
        return {key: small(key, value) for key, value in values.items()}

    return all_small(settings)


def try_step(spec: HFSpec) -> str | None:
    """Take a step as a node would, and load its exports. Return a warning if no tiny model runs even without atoll.

    Raises:
        ConfigError: The step fails, or an export computes something else.
    """
    config = read_configuration(spec.config_folder(), changes=spec.changed_settings)
    failure: str | None = None
    with warnings.catch_warnings(action="ignore"), torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)  # Signing must decide as the draft has.
        for model in _tiny_models(spec, config):
            found = _failure_of(spec, model)
            if found is None:
                return None
            failure = failure or found  # With all its layers, the model may still work.
    if failure is None:
        return f"no tiny {config.model_type} could be built to try a step; try the run with `atoll swarm --manifest`"
    remedy = "choose another model" + (", other model.lora_targets, or no --lora" if spec.config.lora_rank else "")
    if PAD in stated_ids(spec.config) and spec.changed_settings.get(PAD, 0) is None:
        remedy = f"it may need a tokenizer with a pad_token that is neither its BOS nor its EOS; otherwise {remedy}"
    raise ConfigError(f"{failure}; {remedy}")


def _failure_of(whole: HFSpec, model: Any) -> str | None:
    """Return what goes wrong when a tiny model is trained and exported with the settings of a run, if anything."""
    architecture = read_configuration(whole.config_folder()).model_type
    task = "a training step"
    with cache_errors(), tempfile.TemporaryDirectory(dir=cache_home()) as name:
        folder = Path(name)
        try:
            spec = _stored(whole, model, folder / "base")
            network, params = _changed_network(spec)
            tokens = torch.arange(-1, 17).view(2, 9) % spec.vocabulary
            _step(network, tokens)
            task = "the export"
            _compare_exports(spec, params, tokens, network(tokens), folder)
        except OSError:  # A full disk is not the architecture's fault.
            raise
        except Exception as error:  # It may be of any type.
            reason = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
            return f"{task} of the architecture {architecture!r} fails ({reason})"
    return None


def _tiny_models(spec: HFSpec, config: Any) -> Iterator[Any]:
    """Yield randomly initialised models whose sizes fit together."""
    multimodal = bool(spec.config.multimodal)
    if sum(parameter.numel() for parameter in spec.empty_base().parameters()) <= SMALL:
        yield from_config(config, multimodal)
        return
    for keeps_layers in (False, True):
        try:
            tiny = type(config).from_dict(shrunk(config.to_dict(), keeps_layers=keeps_layers))
            with torch.device("meta"):
                if sum(parameter.numel() for parameter in from_config(tiny, multimodal).parameters()) > LARGEST:
                    continue
            model = from_config(tiny, multimodal)
        except Exception:  # The sizes contradict each other.
            continue
        try:
            model(input_ids=torch.ones(1, 8, dtype=torch.int64), use_cache=False)
        except RuntimeError, IndexError:  # This too is what sizes cause. The step reports any other error.
            continue
        except Exception:
            pass
        yield model


class _TinyModel(HFSpec):
    """The run's kind of model with the files in ``config.name``, which are neither pinned nor cached."""

    def config_folder(self) -> Path:
        return Path(self.config.name)

    weights_folder = config_folder

    @cached_property
    def description(self) -> Description:
        return self.describe(self.empty_base())[0]

    @cached_property
    def changed_settings(self) -> dict[str, Any]:
        return {}  # Its configuration has them already.


class _TinyLora(_TinyModel, LoraSpec):
    pass


def _stored(whole: HFSpec, model: Any, folder: Path) -> HFSpec:
    """Save a tiny model, and return it with the settings of the run."""
    save_model(model, folder, "float32", 0.0)
    # The run's token ids may lie beyond the tiny vocabulary, so token 1 stands in for them.
    token_fields = {key: "1" for key in ("lora_tokens", "added_rows") if getattr(whole.config, key)}
    as_stored = {"name": str(folder), "revision": None, "base_dtype": None, "from_scratch": False}
    config = whole.config.model_copy(update=token_fields | as_stored)
    return _TinyLora(config) if config.lora_rank else _TinyModel(config)


def _changed_network(spec: HFSpec) -> tuple[HFNetwork, Floats]:
    """Return the network and its flat weights, all of which have moved as if they had been trained."""
    model = spec.load()
    trained = trained_parameters(model)
    flat = torch.cat([trained[tensor.name].detach().flatten() for tensor in spec.tensors])
    flat += CHANGE * torch.randn_like(flat)
    return HFNetwork(model, spec.tensors, spec.embeddings, flat, spec.config.router_aux_loss_coef), flat.numpy()


def _step(network: HFNetwork, tokens: torch.Tensor) -> None:
    """Take a forward and a backward pass with a tiny model. Raises an error of any type if that goes wrong."""
    next_token_loss(network, DeviceBatch.from_tokens(tokens)).backward()  # type: ignore[no-untyped-call]
    for name, parameter in network.named.items():
        if name.endswith(CHANGES) and parameter.grad is None:
            raise ValueError(f"{name} gets no gradient")

    # Swapping the ends of the two sequences must not change the logits of their first five tokens.
    swapped = torch.cat([tokens[:, :5], tokens[:, 5:].flip(0)], dim=1)
    with torch.no_grad():
        network.eval()
        difference = (network(tokens) - network(swapped)).abs()
    if difference[:, :5].max() > 1e-3 * difference.max() + 1e-6:
        raise ValueError("a prediction depends on later tokens")


@torch.no_grad()
def _compare_exports(spec: HFSpec, params: Floats, tokens: torch.Tensor, trained: torch.Tensor, folder: Path) -> None:
    """Load each kind of export with transformers or peft. Raise an error unless it gives the ``trained`` logits."""

    def compare(model: Any, kind: str) -> None:
        logits = model.eval()(input_ids=tokens, use_cache=False).logits
        if not (logits - trained).norm() <= MAX_LOGIT_ERROR * trained.norm():
            raise ValueError(f"{kind} gives other logits than the trained model")

    is_whole = is_multimodal(read_configuration(spec.config_folder()))
    spec.export(params, folder / "model", merge=True)
    compare(load_pretrained(folder / "model", multimodal=is_whole), "the exported model")
    if isinstance(spec, LoraSpec):
        from peft import PeftModel

        spec.export(params, folder / "adapter")
        base = spec.pretrained(multimodal=is_whole)
        # peft would read the tensors onto a GPU, which a node may be using.
        adapted = PeftModel.from_pretrained(base, folder / "adapter", torch_device="cpu", trust_remote_code=False)
        compare(adapted, "the adapter")
