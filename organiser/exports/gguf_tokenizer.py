"""Completes the tokenizer of an export, so that llama.cpp converts it and gives a text the same tokens.

The converter reads the files themselves, and so misses what transformers derives from the tokenizer's class.
"""

import json
from pathlib import Path
from typing import Any

from atoll.node.data.tokens.templates import chat_prompt
from atoll.node.data.tokens.tokenizer import PretrainedTokenizer, Tokenizer
from atoll.node.models.files import read_settings
from atoll.organiser.drafts.unused_settings import warn
from atoll.protocol.base.errors import DataError

from .base_files import (
    CONFIG,
    TOKENIZER_CONFIG,
    edit_templates,
    list_added_tokens,
    update_json,
    with_variable,
    write_json,
)

TOKENIZER_FILE = "tokenizer.json"
SENTENCEPIECE_FILE = "tokenizer.model"
_COMPLETED = ("llama", "mistral", "qwen3")
"""The values of ``model_type`` that the converter reads with other tokenizers than their own, as presets have."""
_SPACE = "▁"
_BYTES = frozenset(f"<0x{byte:02X}>" for byte in range(256))


def suits_qwen3(tokenizer: Tokenizer) -> bool:
    """Return whether llama.cpp runs a Qwen3 with this tokenizer as well as it runs a Llama.

    For a Qwen3 with a byte fallback, it always puts a space before a text and after each special token. Bytes and
    learned tokenizers would then get other tokens than in their training.
    """
    if not isinstance(tokenizer, PretrainedTokenizer) or not tokenizer.backend.is_fast:
        return False
    return not getattr(tokenizer.backend.backend_tokenizer.model, "byte_fallback", False)


def complete_tokenizer(folder: Path, *, has_new_template: bool) -> None:
    """Add what llama.cpp needs to the tokenizer of the model in ``folder``. Texts keep their tokens in transformers.

    Args:
        folder: The export, with its configuration, its tokenizer and its chat template.
        has_new_template: Whether the run has taught the model its chat template, so that no base has settled its use.
    """
    config = read_settings(folder / CONFIG, CONFIG)
    if config.get("model_type") not in _COMPLETED:
        return
    tokenizer = PretrainedTokenizer(folder)
    if not tokenizer.backend.is_fast:
        return
    loaded = json.loads(tokenizer.backend.backend_tokenizer.to_str())
    _name_special_tokens(folder, tokenizer)
    if config["model_type"] == "qwen3" and not tokenizer.start:
        update_json(folder / TOKENIZER_CONFIG, add_bos_token=False)  # For a Qwen3, Ollama reads no value as true.
    if loaded["model"].get("byte_fallback"):
        _state_first_space(folder, tokenizer)
    if has_new_template and (settings := _chat_settings(tokenizer, loaded)):
        # The general class takes everything from the file, so these settings reach only llama.cpp.
        _write(folder / TOKENIZER_FILE, loaded)
        update_json(folder / TOKENIZER_CONFIG, tokenizer_class="PreTrainedTokenizerFast", **settings)
    if config["model_type"] == "qwen3" and not suits_qwen3(tokenizer):
        warn(["llama.cpp and Ollama read the tokenizer of this export correctly only for a Llama, so do not use them"])
    elif not (folder / SENTENCEPIECE_FILE).exists():
        _complete_vocabulary(folder, tokenizer, loaded, config.get("vocab_size", 0))


def _complete_vocabulary(folder: Path, tokenizer: PretrainedTokenizer, loaded: dict[str, Any], rows: int) -> None:
    """Put the vocabulary into a form that the converter reads. ``loaded`` is the tokenizer as transformers uses it."""
    model = loaded["model"]
    if model["type"] != "BPE":
        warn([f"llama.cpp and Ollama cannot run this export, because its tokenizer is of the kind {model['type']}"])
        return
    path = folder / TOKENIZER_FILE
    if not path.exists() or "type" not in _read(path)["model"]:  # GPT-2's file is older than that key.
        _write(path, loaded)
    if not model["byte_fallback"]:
        return
    unknown = model["unk_token"] or tokenizer.backend.unk_token
    if model["vocab"].keys() >= {*_BYTES, unknown}:
        _write_sentencepiece(folder, tokenizer, loaded, unknown)
    else:
        _name_spare_rows(path, range(tokenizer.size, rows))


def _name_special_tokens(folder: Path, tokenizer: PretrainedTokenizer) -> None:
    """State BOS and EOS. For one that is missing, llama.cpp gives the template an ordinary token, such as a comma."""
    stated = read_settings(folder / TOKENIZER_CONFIG, TOKENIZER_CONFIG)
    variables = tokenizer.template_variables
    missing = variables.keys() & {"bos_token", "eos_token", "unk_token"} - stated.keys()
    write_json(folder / TOKENIZER_CONFIG, stated | {name: variables[name] for name in sorted(missing)})
    if "bos_token" not in variables:
        edit_templates(folder, tokenizer, lambda template: with_variable(template, "bos_token", ""))


def _state_first_space(folder: Path, tokenizer: PretrainedTokenizer) -> None:
    """Say whether a space precedes a text. The converter reads no value as true, and transformers' null as false."""
    settings = read_settings(folder / TOKENIZER_CONFIG, TOKENIZER_CONFIG)
    if not _adds_space(tokenizer):
        settings["add_prefix_space"] = False
    elif settings.get("add_prefix_space") is None:
        settings.pop("add_prefix_space", None)
    write_json(folder / TOKENIZER_CONFIG, settings)


def _adds_space(tokenizer: PretrainedTokenizer, before: str = "") -> bool:
    return any(piece.startswith(_SPACE) for piece in tokenizer.backend.tokenize(before + "a"))


def _chat_settings(tokenizer: PretrainedTokenizer, loaded: dict[str, Any]) -> dict[str, bool]:
    """Return the settings that keep llama.cpp from adding to a conversation what its training did not have."""
    has_first_space = loaded["model"].get("byte_fallback") and _adds_space(tokenizer)
    if not (tokenizer.start or has_first_space):
        return {}
    try:
        prompt = chat_prompt(tokenizer, [{"role": "user", "content": "Ready?"}])
    except DataError:
        return {}
    settings = {}
    if prompt[: len(tokenizer.start)] != tokenizer.start:
        settings["add_bos_token"] = False
    # llama.cpp writes the space that precedes a text after each special token too.
    if has_first_space and not _adds_space(tokenizer, tokenizer.spelling(tokenizer.end_of_text)):
        settings["add_prefix_space"] = False
    return settings


def _write_sentencepiece(folder: Path, tokenizer: PretrainedTokenizer, loaded: dict[str, Any], unknown: str) -> None:
    """Write a tokenizer of Llama's kind as a SentencePiece model, for which the converter fills the spare rows.

    From ``tokenizer.json`` it would also lose the order of the merges, so that most words would get other tokens.
    """
    from transformers.utils.sentencepiece_model_pb2_new import ModelProto, TrainerSpec

    vocabulary, merges = loaded["model"]["vocab"], loaded["model"]["merges"]
    ranks: dict[str, int] = {}
    for rank, pair in enumerate(merges):
        ranks.setdefault("".join(pair), rank)
    proto = ModelProto()
    proto.trainer_spec.model_type = TrainerSpec.BPE
    proto.trainer_spec.byte_fallback = True
    proto.trainer_spec.unk_id = vocabulary[unknown]
    proto.trainer_spec.unk_piece = unknown
    proto.normalizer_spec.name = "identity"
    proto.normalizer_spec.remove_extra_whitespaces = False
    proto.normalizer_spec.add_dummy_prefix = _adds_space(tokenizer)
    kinds = ModelProto.SentencePiece
    for text in sorted(vocabulary, key=vocabulary.__getitem__):
        if text == unknown:
            kind = kinds.UNKNOWN
        elif text in _BYTES:
            kind = kinds.BYTE
        elif tokenizer.added.get(vocabulary[text]):
            kind = kinds.CONTROL
        else:
            kind = kinds.NORMAL
        proto.pieces.add(piece=text, score=-ranks.get(text, len(merges)), type=kind)
    (folder / SENTENCEPIECE_FILE).write_bytes(proto.SerializeToString())
    list_added_tokens(folder, tokenizer)


def _name_spare_rows(path: Path, rows: range) -> None:
    """Add a token for each row. SentencePiece cannot describe a vocabulary without an unknown token, such as bytes."""
    from tokenizers import AddedToken, Tokenizer

    if rows:
        backend = Tokenizer.from_file(str(path))
        backend.add_special_tokens([AddedToken(f"<|spare_row_{row}|>", normalized=False) for row in rows])
        backend.save(str(path))


def _read(path: Path) -> dict[str, Any]:
    return json.loads(path.read_bytes())


def _write(path: Path, tokenizer: dict[str, Any]) -> None:
    path.write_text(json.dumps(tokenizer, ensure_ascii=False), "utf-8")
