"""Appends and trains the rows of single tokens in a model's embedding and output head.

peft's ``trainable_token_indices`` trains the rows themselves, and copies the whole table in every pass. Here only their
changes are trained. Those start at zero, so the initial state of a LoRA run does not depend on the base's weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.protocol.base.errors import ConfigError

CHANGES = "token_changes"
"""The parameter that the embedding and the head get, with one row for each trained token."""


def gain(width: int) -> float:
    """Return the factor of a trained change. An Adam step moves a logit in proportion to the width, so without it, a
    narrow model would learn a token too slowly at the rate of its adapters."""
    return max(4096 / width, 1.0)


def token_tables(model: Any) -> dict[str, Any]:
    """Return the embedding and then, unless it is tied to that, the head, by their names."""
    names = {module: name for name, module in model.named_modules()}
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    is_own = head is not None and head.weight is not embedding.weight
    return {names[module]: module for module in [embedding, head][: 1 + is_own]}


def add_rows(model: Any, sources: Sequence[int]) -> Any:
    """Return ``model`` with a copy of the rows of ``sources`` at the end of its embedding and its head."""
    if not sources:
        return model
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    _check(embedding, head, sources, "added_rows")
    grown: dict[nn.Parameter, nn.Parameter] = {}
    for module in (embedding, head):
        for name, old in list(module.named_parameters(recurse=False)):
            if old not in grown:
                grown[old] = nn.Parameter(torch.cat([old.data, old.data[list(sources)]]))
            setattr(module, name, grown[old])
    embedding.num_embeddings = head.out_features = model.config.get_text_config().vocab_size = len(embedding.weight)
    return model


def train_rows(model: Any, tokens: Sequence[int]) -> None:
    """Give the embedding and the head a parameter :data:`CHANGES`, which they share if they are tied."""
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    _check(embedding, head, tokens, "lora_tokens")
    changes: dict[nn.Parameter, nn.Parameter] = {}
    for module, hook in ((embedding, _embedded), (head, _scored)):
        weight = module.weight
        zeros = nn.Parameter(torch.zeros(len(tokens), weight.shape[1], device=weight.device))
        module.register_parameter(CHANGES, changes.setdefault(weight, zeros))
        module.register_buffer("token_ids", torch.tensor(tokens, device=weight.device), persistent=False)
        module.register_forward_hook(hook)


def merge_rows(model: Any) -> float:
    """Add the changes to the weights of a model that is about to be saved, and return their squared norm."""
    total = 0.0
    for module in token_tables(model).values():
        module.weight.data[module.token_ids] += (change := _change(module).detach())
        total += float(change.square().sum())
    for module in (model.get_input_embeddings(), model.get_output_embeddings()):
        delattr(module, CHANGES)
    return total


def _check(embedding: Any, head: Any, tokens: Sequence[int], key: str) -> None:
    if not (isinstance(embedding, nn.Embedding) and isinstance(head, nn.Linear)):
        raise ConfigError(f"model.{key} needs a plain embedding and output head without adapters; remove it")
    if max(tokens) >= len(embedding.weight):
        raise ConfigError(f"model.{key}: the model's last token is {len(embedding.weight) - 1}, found {max(tokens)}")


def _change(module: Any) -> Tensor:
    return getattr(module, CHANGES) * gain(module.weight.shape[1])


def _embedded(module: Any, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    change = _change(module) * getattr(module, "embed_scale", 1.0)
    return output + ((inputs[0][..., None] == module.token_ids).to(change.dtype) @ change).to(output.dtype)


def _scored(module: Any, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    change = _change(module)
    return output.index_add_(-1, module.token_ids, F.linear(inputs[0].to(change.dtype), change).to(output.dtype))
