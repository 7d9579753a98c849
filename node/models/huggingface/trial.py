"""Takes one training step with a tiny model of a run's architecture, so that no run is signed that cannot train."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from typing import Any

import torch

from atoll.protocol.base.errors import ConfigError

from ..files import folder_of
from .hf import HFSpec
from .hf_loading import from_config, read_configuration, trained_parameters
from .hf_network import HFNetwork
from .multimodal import remove_towers
from .token_rows import CHANGES, add_rows

SMALL, LARGEST = 3_000_000, 200_000_000
"""The most parameters of a model that is tried as it is, and of one that is tried at all."""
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


def shrunk(settings: dict[str, Any], *, keeps_layers: bool = False) -> dict[str, Any]:
    """Return the contents of a ``config.json`` with tiny sizes, and by default with only the first of its layers."""
    sizes = {key: value for key, value in settings.items() if type(value) is int and value > 0}
    layers, heads = (next((sizes[key] for key in keys if key in sizes), 0) for keys in (_LAYERS, _HEADS))
    factor = 2 / heads if heads else 128 / next((sizes[key] for key in _WIDTHS if key in sizes), 128)
    by_layer = {key: value for key, value in settings.items() if isinstance(value, list) and len(value) == layers > 0}
    firsts = [kinds.index(kind) for kinds in by_layer.values() for kind in kinds if isinstance(kind, str)]
    kept = layers if keeps_layers else min(max(3, *firsts, 0) + 1, layers)

    def small(key: str, value: Any) -> Any:
        if key == "per_layer_config" and value:
            return {n: {k: small(k, v) for k, v in own.items()} for n, own in value.items() if int(n) < kept}
        if isinstance(value, dict):
            return shrunk(value, keeps_layers=keeps_layers)
        if isinstance(value, list) and key in by_layer:
            return [small(key, one) for one in value[:kept]]
        if type(value) is not int or value <= 0:
            return value
        if key in _LAYERS:
            return min(value, kept)
        if re.fullmatch("(pad|bos|eos)_token_id", key):
            return value % 256
        if _SCALED.fullmatch(key):
            scaled = max(round(value * min(factor, 1)), 1)
            return scaled + -scaled % 4 * (key in _WIDTHS)  # The kernel of experts needs rows of 16 bytes.
        return min([value, *(most for pattern, most in _LIMITS.items() if re.fullmatch(pattern, str(key)))])

    return {key: small(key, value) for key, value in settings.items()}


def try_step(spec: HFSpec) -> str | None:
    """Take a step as a node would. Return a warning if no tiny model of this architecture runs even without atoll.

    Raises:
        ConfigError: The step fails.
    """
    config, failure = read_configuration(folder_of(spec.config.pins()["config"])), None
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
        except (RuntimeError, IndexError):  # This too is what sizes cause. The step reports any other error.
            continue
        except Exception:
            pass
        yield model


def _step(whole: HFSpec, model: Any) -> None:
    rows = {key: "1" for key in ("lora_tokens", "added_rows") if getattr(whole.config, key)}
    spec = type(whole)(whole.config.model_copy(update=rows))
    if spec.config.multimodal:
        remove_towers(model)
    found, model = spec.describe(add_rows(model, spec.config.token_ids("added_rows")))
    tensors, trained = [tensor for layer in found.layers for tensor in layer], trained_parameters(model)
    flat = torch.cat([trained[tensor.name].detach().flatten() for tensor in tensors])
    network = HFNetwork(model, tensors, found.embeddings, flat, spec.config.router_aux_loss_coef)
    tokens = torch.arange(-1, 17).view(2, 9) % found.vocab
    network.loss(tokens).backward()
    if unused := [name for name, one in network.named.items() if one.grad is None and name.endswith(CHANGES)]:
        raise ValueError(f"{unused[0]} gets no gradient")
    with torch.no_grad():
        before, after = network.eval()(tokens), network(torch.cat([tokens[:, :5], tokens[:, 5:].flip(0)], dim=1))
    if (before - after)[:, :5].abs().max() > 1e-3 * (before - after).abs().max() + 1e-6:
        raise ValueError("a prediction depends on later tokens")
