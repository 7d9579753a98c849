"""Gives an export its base's configuration and tokenizer, which tools built on transformers 4 can read.

transformers 5 saves both in a new form. Under version 4, that tokenizer fails and ``rope_theta`` is silently lost.
"""

from __future__ import annotations

import contextlib
import json
import shutil
from pathlib import Path
from typing import Any

from atoll.node.data.tokens.tokenizer import PretrainedTokenizer
from atoll.node.models.files import read_settings
from atoll.protocol.base.errors import ConfigError

CONFIG, TOKENIZER_CONFIG = "config.json", "tokenizer_config.json"


def keep_configuration(base: Path, folder: Path, dtype: str) -> None:
    """Replace the ``config.json`` in ``folder`` by that in ``base``, with what the run and the export have changed."""
    from atoll.node.models.huggingface.hf_loading import read_configuration

    before, after = read_configuration(base), read_configuration(folder)
    if type(before) is not type(after):  # Only the language model of a multimodal base was exported.
        return
    settings = read_settings(base / CONFIG, CONFIG) | {"architectures": after.architectures}
    for part, old, new in (
        (settings, before, after),
        (settings.get("text_config") or {}, before.get_text_config(), after.get_text_config()),
    ):
        part.pop("quantization_config", None)
        for key in ("vocab_size", "tie_word_embeddings"):
            if getattr(old, key, None) != getattr(new, key, None):
                part[key] = getattr(new, key)
    for part in (settings, *(value for value in settings.values() if isinstance(value, dict))):
        part |= dict.fromkeys(part.keys() & {"dtype", "torch_dtype"}, dtype)
    write_json(folder / CONFIG, settings if "dtype" in settings else settings | {"torch_dtype": dtype})


def copy_tokenizer(source: Path, folder: Path, tokenizer: PretrainedTokenizer, template: str | None) -> None:
    """Copy the files of ``tokenizer`` from ``source``. ``template`` replaces its chat template."""
    for file in source.iterdir():
        if file.is_file() and file.name != CONFIG:
            shutil.copyfile(file, folder / file.name)
    path, kind = folder / TOKENIZER_CONFIG, type(tokenizer.backend)
    settings = {"tokenizer_class": kind.__name__} | (read_settings(path, path.name) if path.exists() else {})
    if template is not None:
        (folder / "chat_template.jinja").write_text(template, "utf-8")
        settings |= {"chat_template": template} if "chat_template" in settings else {}
        tokenizer.backend.chat_template = template
    write_json(path, settings)
    with contextlib.suppress(ConfigError):
        if type(PretrainedTokenizer(folder).backend) is kind:
            return
    # transformers overrules the class that some models name, such as Phi-4, but only beside their own config.json.
    tokenizer.save(folder)


def add_older_forms(folder: Path) -> None:
    """Make settings that transformers 5 has written mean the same under version 4."""
    if (path := folder / CONFIG).exists():
        settings = read_settings(path, path.name)
        for part in (settings, settings.get("text_config") or {}):
            rope = part.get("rope_parameters") or {}
            if "rope_theta" in rope and "rope_theta" not in part:
                part |= {key: rope[key] for key in ("rope_theta", "partial_rotary_factor") if key in rope}
                part |= {"rope_scaling": rope} if rope.get("rope_type", "default") != "default" else {}
        write_json(path, settings)
    if (path := folder / TOKENIZER_CONFIG).exists():
        settings = read_settings(path, path.name)
        if settings.get("tokenizer_class") == "TokenizersBackend":
            settings["tokenizer_class"] = "PreTrainedTokenizerFast"
        if isinstance(settings.get("extra_special_tokens"), list):
            settings.setdefault("additional_special_tokens", settings.pop("extra_special_tokens"))
        write_json(path, settings)


def write_json(path: Path, settings: dict[str, Any]) -> None:
    """Write a file of settings."""
    path.write_text(json.dumps(settings, indent=2) + "\n", "utf-8")
