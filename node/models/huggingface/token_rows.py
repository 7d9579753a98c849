"""Appends and trains the rows of single tokens in a model's embedding and output head.

peft's ``trainable_token_indices`` trains the rows themselves, and copies the whole table in every pass. Here only their
changes are trained. Those start at zero, so the initial state of a LoRA run does not depend on the base's weights.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.protocol.base.errors import ConfigError

CHANGES = "token_changes"
"""The parameter that the embedding and the head get, with one row for each trained token."""


def gain(width: int) -> float:
    """Return the factor of a trained change.

    An Adam step moves a logit in proportion to the width. Without this factor, a narrow model would learn a token too
    slowly at the rate of its adapters.
    """
    return max(4096 / width, 1.0)


def token_tables(model: Any) -> dict[str, Any]:
    """Return the embedding and then, unless it is tied to that, the head, by their names."""
    names = {module: name for name, module in model.named_modules()}
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    tables = {names[embedding]: embedding}
    if head is not None and head.weight is not embedding.weight:
        tables[names[head]] = head
    return tables


def add_rows(model: Any, sources: Sequence[int]) -> Any:
    """Return ``model`` with a copy of the rows of ``sources`` at the end of its embedding and its head."""
    if not sources:
        return model
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    _check(embedding, head, sources, "added_rows")
    grown: dict[nn.Parameter, nn.Parameter] = {}  # Tied tables get the same new parameter, and so stay tied.
    for module in (embedding, head):
        for name, old in list(module.named_parameters(recurse=False)):
            if old not in grown:
                grown[old] = nn.Parameter(torch.cat([old.data, old.data[list(sources)]]))
            setattr(module, name, grown[old])
    vocabulary = len(embedding.weight)
    embedding.num_embeddings = vocabulary
    head.out_features = vocabulary
    model.config.get_text_config().vocab_size = vocabulary
    return model


def train_rows(model: Any, tokens: Sequence[int]) -> None:
    """Give the embedding and the head a parameter :data:`CHANGES`, which they share if they are tied."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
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
        change = _change(module).detach()
        module.weight.data[module.token_ids] += change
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
    """The embedding's forward hook, which adds a trained token's change wherever that token occurs."""
    change = _change(module) * getattr(module, "embed_scale", 1.0)
    one_hot = (inputs[0][..., None] == module.token_ids).to(change.dtype)
    return output + (one_hot @ change).to(output.dtype)


def _scored(module: Any, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    """The head's forward hook, which adds the effect of the changes to the logits of the trained tokens."""
    change = _change(module)
    added_logits = F.linear(inputs[0].to(change.dtype), change).to(output.dtype)
    return output.index_add_(-1, module.token_ids, added_logits)
