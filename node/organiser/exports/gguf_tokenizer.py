"""Completes the tokenizer of an exported Llama, so that llama.cpp converts it and gives a text the same tokens.

The converter reads the files themselves, and so misses what transformers derives from the tokenizer's class.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from atoll.node.data.tokens.tokenizer import PretrainedTokenizer
from atoll.node.models.files import read_settings

from ..drafts.unused_settings import warn
from .base_files import CONFIG, TOKENIZER_CONFIG, edit_templates, list_added_tokens, update_json, with_variable

TOKENIZER_FILE = "tokenizer.json"
SENTENCEPIECE_FILE = "tokenizer.model"
_LLAMAS = ("llama", "mistral")
"""The values of ``model_type`` that the converter reads with any kind of tokenizer. Presets have the first."""
_BYTES = frozenset(f"<0x{byte:02X}>" for byte in range(256))


def complete_tokenizer(folder: Path) -> None:
    """Add what llama.cpp needs to the tokenizer of the model in ``folder``. Texts keep their tokens in transformers."""
    config = read_settings(folder / CONFIG, CONFIG)
    tokenizer = PretrainedTokenizer(folder)
    if config.get("model_type") not in _LLAMAS or not tokenizer.backend.is_fast:
        return
    _name_special_tokens(folder, tokenizer)
    if (folder / SENTENCEPIECE_FILE).exists():
        return
    loaded = json.loads(tokenizer.backend.backend_tokenizer.to_str())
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
        _name_spare_rows(path, range(tokenizer.size, config["vocab_size"]))


def _name_special_tokens(folder: Path, tokenizer: PretrainedTokenizer) -> None:
    """State BOS and EOS. For one that is missing, llama.cpp gives the template an ordinary token, such as a comma."""
    stated = read_settings(folder / TOKENIZER_CONFIG, TOKENIZER_CONFIG)
    variables = tokenizer.template_variables
    missing = {name: variables[name] for name in ("bos_token", "eos_token") if name in variables and name not in stated}
    update_json(folder / TOKENIZER_CONFIG, **missing)
    if "bos_token" not in variables:
        edit_templates(folder, tokenizer, lambda template: with_variable(template, "bos_token", ""))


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
    has_prefix = tokenizer.backend.tokenize("a")[0].startswith("▁")
    proto.normalizer_spec.add_dummy_prefix = has_prefix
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
    if not has_prefix:
        update_json(folder / TOKENIZER_CONFIG, add_prefix_space=False)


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
