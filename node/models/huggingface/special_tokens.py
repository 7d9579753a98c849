"""Gives a model the ids of its run's tokenizer for BOS, EOS and padding.

A configuration states those of the tokenizer that it was published with. In another one they may be ordinary text:
generation would stop at the old EOS, and the embedding of the old padding token would never be trained.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from ..config import HFModelConfig
from ..files import cache_errors, folder_of, new_file, read_settings
from .derived_files import derived_file

BOS, EOS, PAD = ROLES = ("bos_token_id", "eos_token_id", "pad_token_id")
_LISTS_TOKENS = re.compile(r"\w+_token_id|\w*suppress_tokens|\w+_words_ids|forced_decoder_ids|sequence_bias")
"""The settings of a generation configuration that hold token ids."""


class SpecialTokens(msgspec.Struct, frozen=True):
    """The ids of a tokenizer's special tokens."""

    bos: int | None
    eos: int | None
    pad: int | None
    all: frozenset[int]


def stated_ids(config: HFModelConfig) -> dict[str, Any]:
    """Return the :data:`ROLES` for which the pinned ``config.json`` has an id, or a list of them."""
    outer = read_settings(folder_of(config.pins()["config"]) / "config.json", "the model's config.json")
    values = [*(outer.get("text_config") or {}).items(), *outer.items()]
    return {key: value for key, value in values if key in ROLES and value is not None}


def model_ids(config: HFModelConfig) -> dict[str, Any]:
    """Return the values that replace the :data:`ROLES` in the model's configuration, if it needs any."""
    tokens = _tokens_of(config)
    if tokens is None:
        return {}
    stated = stated_ids(config)
    kept = still_valid(config, stated)
    eos = kept[EOS] if tokens.eos in _as_list(kept.get(EOS)) else tokens.eos
    # The padding token's embedding gets no gradient, so it must not be one that the training text has.
    is_only_padding = tokens.pad not in (tokens.bos, *_as_list(eos))
    has_padding = PAD in stated and (is_only_padding or kept.get(PAD) == tokens.pad)
    return {BOS: _bos(tokens, kept), EOS: eos, PAD: tokens.pad if has_padding else None}


def generation_ids(config: HFModelConfig, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return :func:`still_valid` generation settings with the BOS and the padding token of the run's tokenizer."""
    tokens = _tokens_of(config)
    if tokens is None:
        return dict(settings)
    ids = {BOS: _bos(tokens, settings), PAD: tokens.pad}
    others = {key: value for key, value in settings.items() if key not in ids}
    return others | {key: token for key, token in ids.items() if token is not None}


def still_valid(config: HFModelConfig, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings of the base without their token ids, unless those mean in this run what they meant to the base.

    They do if the weights are pretrained, and the run's tokenizer has special tokens there too. A chat model thus
    keeps its further stops with a copy of its tokenizer.
    """
    tokens = _tokens_of(config)
    if tokens is None:
        return dict(settings)
    ids = {token for key in ROLES for token in _as_list(settings.get(key))}
    if not config.from_scratch and ids <= tokens.all:
        return dict(settings)
    return {key: value for key, value in settings.items() if not _LISTS_TOKENS.fullmatch(key)}


def _bos(tokens: SpecialTokens, kept: Mapping[str, Any]) -> int | None:
    # Qwen's tokenizer has no BOS, and its configuration names the token that ends the previous text.
    return kept.get(BOS) if tokens.bos is None else tokens.bos


def _as_list(value: object) -> list[int]:
    """Return the ids in a setting. Some configurations write -1 for none."""
    values = value if isinstance(value, list) else [value]
    return [token for token in values if isinstance(token, int) and token >= 0]


def _tokens_of(config: HFModelConfig) -> SpecialTokens | None:
    """Return the special tokens of the run's tokenizer, or None if the model is used as it was published."""
    is_as_published = config.tokenizer == config.name and not config.from_scratch
    if is_as_published or config.tokenizer_hash is None:
        return None
    path = derived_file(".special", config.tokenizer_hash)
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=SpecialTokens)
    from .hf_loading import read_tokenizer

    tokenizer = read_tokenizer(folder_of(config.pins()["tokenizer"]))
    special = {number for number, token in tokenizer.added_tokens_decoder.items() if token.special}
    special.update(tokenizer.all_special_ids)
    # Without an EOS, the run's texts end with one of the others, as with BERT's [SEP].
    ends = (tokenizer.eos_token_id, tokenizer.sep_token_id, tokenizer.bos_token_id)
    eos = next((token for token in ends if token is not None), None)
    tokens = SpecialTokens(tokenizer.bos_token_id, eos, tokenizer.pad_token_id, frozenset(special))
    with cache_errors(), new_file(path) as temporary:
        temporary.write_bytes(msgspec.json.encode(tokens))
    return tokens
