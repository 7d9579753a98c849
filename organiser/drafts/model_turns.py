"""Lets a base model learn the markers of a chat template, above all the one that ends its turn.

A marker that the tokenizer lacks becomes a token. In a LoRA run, the markers' rows in the embedding and the head are
trained if the base has left them untrained, because such rows are nearly equal and adapters cannot tell them apart.
"""

import contextlib
import hashlib
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from atoll.node.data.formats.report import LeftOut
from atoll.node.data.tokens.templates import Chat, pin_template, stop_tokens, template_of
from atoll.node.data.tokens.tokenizer import PretrainedTokenizer
from atoll.node.hub.access import cache_home
from atoll.node.models import files
from atoll.node.models.config import HFModelConfig, read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.models.huggingface.lora import LoraSpec
from atoll.node.models.staged import uncut
from atoll.organiser.exports.base_files import TOKENIZER_CONFIG, write_json
from atoll.organiser.exports.licenses import with_licenses
from atoll.protocol.base.errors import DataError
from atoll.protocol.rules.manifest import Manifest

from .draft import Draft
from .draft_to_manifest import make_manifest
from .manifest_defaults import DERIVED, complete
from .model_pins import pin_model_config, pin_tokenizer
from .tables import Tables, without
from .unused_settings import warn

ALIKE = 0.995
"""The cosine from which a token's row in the head counts as equal to that of another special or unused token. The end
of a turn has 0.9999 in SmolLM2-135M, and 0.991 after its instruction tuning."""
_MARKER = re.compile(r"<<\S{1,40}?>>|<[^<>\s]{1,40}>|\[/?[A-Z_]{2,30}\]")
_SIZED = [field for field in DERIVED if field[0] == "state" and field[1] != "chunk"]


def new_run(draft: Draft, model: Mapping[str, Any], **options: Any) -> Manifest:
    """Like :func:`.make_manifest`, with the tokens and the trained rows that the chat template needs."""
    table = with_licenses(model, with_markers(draft, model))
    manifest = make_manifest(draft, table, **options)
    tables = Tables.of(manifest.model_dump())
    config = tables.model
    if not isinstance(config, HFModelConfig) or not config.lora_rank or config.lora_tokens is not None:
        return manifest
    uses_markers = tables.data.packing or config.added_rows is not None  # Only a run with examples has a packing.
    if not uses_markers:
        return manifest
    tokens = _untrained(config, tables.data)
    if not tokens:
        return manifest
    if not _may_train_rows(model) or config.init_from is not None:
        if "head" not in str(config.lora_targets):
            warning = (
                "the base has not learned the chat template's tokens, so this run may not learn to end its turns; "
                "a new run with the default lora_targets trains them"
            )
            warn([warning])
        return manifest
    # The trained rows are further parameters, so all that follows from their number is derived again.
    raw = manifest.model_dump(exclude={"owner", "signature"})
    raw = without(raw, [*_SIZED, ("stages", "parameters"), ("stages", "theta0")])
    raw["model"]["lora_tokens"] = ",".join(map(str, tokens))
    return Manifest.from_dict(complete(raw, digest=options.get("digest", True)))


def with_markers(draft: Draft, model: Mapping[str, Any]) -> dict[str, Any]:
    """Return a ``[model]`` table whose tokenizer has a token for each marker of the chosen chat template."""
    table = dict(model)
    template = draft.values.get("data.chat_template")
    is_builtin = "source" not in table
    has_tokenizer = "tokenizer" in table if is_builtin else table["source"] == "hf"
    is_new = has_tokenizer and not table.keys() & {"init_from", "tokenizer_hash"}
    if template is None or not is_new or not _may_train_rows(table):
        return table
    from atoll.node.models.huggingface.hf_loading import embedding_names

    data = pin_template(DataConfig(chat_template=template))
    pinned = dict(table)
    if not is_builtin:
        if "tokenizer" not in table:
            pinned["tokenizer"] = table["name"]
            if "revision" in table:
                pinned["tokenizer_revision"] = table["revision"]
        pin_model_config(pinned)
    pin_tokenizer(pinned)
    config = read_model_table(pinned)
    source = files.folder_of(config.pins()["tokenizer"])
    tokenizer = PretrainedTokenizer(source)

    known = " ".join(tokenizer.backend.get_added_vocab())
    if not is_builtin:  # A model whose own template has a marker has learned it as several tokens.
        known += _sample(tokenizer, None)
    in_template = dict.fromkeys(_MARKER.findall(_sample(tokenizer, data)))
    markers = [marker for marker in in_template if marker not in known]
    if not (markers and (source / "tokenizer.json").exists()):
        return table
    folder = _with_tokens(source, tokenizer, markers)
    extended = table | {"tokenizer": str(folder)}
    extended.pop("tokenizer_revision", None)
    if is_builtin:  # Its embedding gets the size of its tokenizer.
        return extended

    # An embedding may have spare rows for the new tokens. Only the missing ones are added.
    assert isinstance(config, HFModelConfig)
    base = uncut(config).empty_base()  # type: ignore[union-attr]
    rows = len(base.get_input_embeddings().weight)
    if rows < tokenizer.size:
        return extended
    missing = PretrainedTokenizer(folder).size - rows
    if missing > 0:
        if any("per_layer" in name for name in embedding_names(base)):  # peft could not load such further rows.
            return table
        extended["added_rows"] = ",".join([str(tokenizer.end_of_text)] * missing)
    return extended


def _may_train_rows(model: Mapping[str, Any]) -> bool:
    """Return whether the ``[model]`` table lets this module choose rows of the embedding to train."""
    # peft cannot train rows of a table that has an adapter.
    is_adapted = re.search("embed|head|wte", str(model.get("lora_targets")))
    return "lora_tokens" not in model and not is_adapted


def _sample(tokenizer: PretrainedTokenizer, data: DataConfig | None) -> str:
    """Return the text of a conversation in a run's chat template, which is empty if it has none."""
    if template_of(tokenizer, data) is None:
        return ""
    chat = Chat(tokenizer, data)
    turns = [{"role": role, "content": "Yes"} for role in ("user", "assistant") * 2]
    # Some templates reject a system prompt.
    for messages in ([{"role": "system", "content": "Yes"}, *turns], turns):
        with contextlib.suppress(LeftOut, DataError):
            return chat.render(messages, {}).text
    return ""


def _with_tokens(source: Path, tokenizer: PretrainedTokenizer, markers: list[str]) -> Path:
    """Write a copy of a tokenizer with further tokens into the cache. Tags such as <think> stay visible in text."""
    from tokenizers import AddedToken, Tokenizer

    folder = cache_home() / "tokenizers" / hashlib.sha256(repr((source.name, markers)).encode()).hexdigest()[:32]
    backend = Tokenizer.from_file(str(source / "tokenizer.json"))
    # Tokens that only tokenizer_config.json lists must keep their ids.
    listed = sorted(tokenizer.backend.added_tokens_decoder.items())
    backend.add_tokens([token for number, token in listed if backend.id_to_token(number) is None])
    for marker in markers:
        backend.add_tokens([AddedToken(marker, special="think" not in marker, normalized=False)])
    with files.cache_errors():
        for file in filter(Path.is_file, source.iterdir()):
            files.link(file, folder / file.name, copy=True)
        backend.save(str(folder / "tokenizer.json"))
        path = folder / TOKENIZER_CONFIG
        settings = files.read_settings(path, path.name) if path.exists() else {}
        if "added_tokens_decoder" in settings:
            added = {str(number): token.__getstate__() for number, token in backend.get_added_tokens_decoder().items()}
            write_json(path, settings | {"added_tokens_decoder": added | settings["added_tokens_decoder"]})
    return folder


def _untrained(config: Any, data: DataConfig) -> list[int]:
    """Return the markers of the run's template if the base has not learned all that matter, and otherwise nothing."""
    spec = uncut(config)
    assert isinstance(spec, LoraSpec)
    tokenizer = PretrainedTokenizer(files.folder_of(config.pins()["tokenizer"]))
    added = set(tokenizer.backend.added_tokens_decoder)
    markers = sorted(added.intersection(tokenizer.encode(_sample(tokenizer, data))))
    if data.chat_template is not None:
        in_own_template = tokenizer.encode(_sample(tokenizer, None))
        new_to_base = set(markers).difference(in_own_template, tokenizer.start, [tokenizer.end_of_text])
        if new_to_base:
            return markers
    if not markers:
        return []
    # A base may come with a template. Even tuned models never predict the start of a turn, so only its end tells.
    stops = [token for token in stop_tokens(tokenizer, data) if token in markers]
    if not stops:
        return []
    unused = range(tokenizer.size, spec.vocabulary)
    others = sorted({*added, *unused}.difference(stops))[-256:]
    return markers if _has_untrained_row(spec, stops, others) else []


def _has_untrained_row(spec: LoraSpec, tokens: list[int], others: list[int]) -> bool:
    """Return whether the head's row for one of ``tokens`` is zero, or :data:`ALIKE` that for one of ``others``."""
    rows = list(spec.base_rows([*tokens, *others]).values())[-1]
    norms = np.linalg.norm(rows, axis=1, keepdims=True)
    directions = rows / np.maximum(norms, 1e-12)
    cosines = directions[: len(tokens)] @ directions[len(tokens) :].T
    return bool((cosines > ALIKE).any()) or not norms[: len(tokens)].all()
