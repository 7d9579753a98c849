"""Which runs can rehearse ordinary conversations (:mod:`atoll.node.data.rehearsal`)."""

from __future__ import annotations

from atoll.node.data.rehearsal import rehearsed_rows
from atoll.node.data.tokens.templates import template_of
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, HFModelConfig
from atoll.protocol.base.errors import DataError

from .given import Tables


def obstacle(model: AnyModelConfig) -> str | None:
    """Return why a run of this model cannot rehearse, or None if its ``[model]`` table allows it."""
    if not isinstance(model, HFModelConfig) or not model.lora_rank:
        return "it needs --lora, because nodes that train all weights keep no copy of the base to compare with"
    if model.cuts:
        return "a run with stages cannot make the further pass through its base"
    if model.lora_tokens or model.added_rows:
        return "the base has yet to learn this chat template, so it has no answers to keep"
    return None


def rehearsal_problem(tables: Tables) -> str | None:
    """Return why a pinned draft cannot have its ``data.rehearsal``, or None if it can."""
    if tables.data.rehearsal is None:
        return None
    reason = obstacle(tables.model)
    if reason is None:
        tokenizer = load_tokenizer(spec_of(tables.model).tokenizer_folder())
        if template_of(tokenizer, tables.data) is None:
            reason = "the model has no chat template"
        else:
            try:
                rehearsed_rows(tables.data, tokenizer, tables.model.context)
            except DataError as error:
                return f"data.rehearsal: {error}"
    return reason and f"--rehearse (data.rehearsal) does not suit this run: {reason}; leave it out"
