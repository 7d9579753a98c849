"""Takes one training step with a tiny model of a run's architecture, so that no run is signed that cannot train."""

import re
import warnings
from collections.abc import Iterator
from typing import Any

import torch

from atoll.protocol.base.errors import ConfigError

from ..device_batch import DeviceBatch
from ..files import folder_of
from ..loss import next_token_loss
from .hf import HFSpec
from .hf_loading import from_config, read_configuration, trained_parameters
from .hf_network import HFNetwork
from .multimodal import remove_towers
from .special_tokens import PAD, stated_ids
from .token_rows import CHANGES, add_rows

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
    """Take a step as a node would. Return a warning if no tiny model of this architecture runs even without atoll.

    Raises:
        ConfigError: The step fails.
    """
    config = read_configuration(folder_of(spec.config.pins()["config"]), changes=spec.changed_settings)
    failure: str | None = None
    with warnings.catch_warnings(action="ignore"), torch.random.fork_rng(devices=[]):
        for model in _tiny_models(spec, config):
            try:
                _step(spec, model)
                return None
            except Exception as error:  # It may be of any type. With all its layers, the model may still work.
                failure = failure or f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
    if failure is None:
        return f"no tiny {config.model_type} could be built to try a step; try the run with `atoll swarm --manifest`"
    remedy = "choose another model" + (", other model.lora_targets, or no --lora" if spec.config.lora_rank else "")
    if PAD in stated_ids(spec.config) and spec.changed_settings.get(PAD, 0) is None:
        remedy = f"it may need a tokenizer with a pad_token that is neither its BOS nor its EOS; otherwise {remedy}"
    raise ConfigError(f"a training step of the architecture {config.model_type!r} fails ({failure}); {remedy}")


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


def _step(whole: HFSpec, model: Any) -> None:
    """Take a forward and a backward pass with a tiny model. Raises an error of any type if that goes wrong."""
    # The run's token ids may lie beyond the tiny vocabulary, so token 1 stands in for them.
    token_fields = {key: "1" for key in ("lora_tokens", "added_rows") if getattr(whole.config, key)}
    spec = type(whole)(whole.config.model_copy(update=token_fields))
    if spec.config.multimodal:
        remove_towers(model)
    description, model = spec.describe(add_rows(model, spec.config.token_ids("added_rows")))
    tensors = [tensor for layer in description.layers for tensor in layer]
    trained = trained_parameters(model)
    flat = torch.cat([trained[tensor.name].detach().flatten() for tensor in tensors])
    network = HFNetwork(model, tensors, description.embeddings, flat, spec.config.router_aux_loss_coef)
    tokens = torch.arange(-1, 17).view(2, 9) % description.vocab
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
