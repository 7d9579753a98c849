"""Resolves the names and folders in a draft's ``[model]`` table to pinned revisions and hashes.

This is the only place where a path in ``[model]`` is read, and it runs on the organiser's machine. The cheap checks
come first, so that a mistake is reported before the weights are downloaded.
"""

import json
import math
import os
import re
import shutil
import tempfile
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, cast

import msgspec

from atoll.node.data.tokens.tokenizer import Tokenizer, load_tokenizer
from atoll.node.hub.access import REPOSITORY, Snapshot, cache_home, check_space, list_files
from atoll.node.models import files
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, HFModelConfig, read_model_table
from atoll.node.models.faults import balancing_weight
from atoll.node.models.files import Part
from atoll.node.models.huggingface.derived_files import derived_file
from atoll.node.models.huggingface.hf import HFSpec
from atoll.node.models.huggingface.lora import ADAPTER_CONFIG, LoraSpec, default_targets
from atoll.node.models.huggingface.pretrained import BASE_FOLDER
from atoll.node.models.layer_files import EMBEDDING, HEAD, MAX_HEADER, NORM, WEIGHTS_INDEX, Span, WeightFiles, file_of
from atoll.node.models.module_config import ModuleConfig
from atoll.node.models.staged import StagedSpec
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import ConfigError, ManifestError
from atoll.protocol.base.private_files import make_private_folder
from atoll.protocol.sync.locations import is_alias, without_tag

from .model_tensors import check_targets, check_tensors

MODEL_PINS = tuple(("model", f"{part}_hash") for part in ("config", "tokenizer", "processor", "weights", "initial"))
"""The fields that signing computes from the files."""
DEFAULT_CONTEXT = 1024
"""The context of a Hugging Face model, unless the model allows less."""
VOCABULARY_MULTIPLE = 64
"""A GPU's fast matrix products need aligned sizes, so GPT-2's 50,257 tokens get 50,304 rows."""
LFS_POINTER = b"version https://git-lfs"
_NEEDS_SAFETENSORS = (
    "and atoll needs safetensors; give the Hub name or the folder of the original model from which it was converted"
)


def new_model_settings(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the further fields that a new run of this ``[model]`` table gets. No weights are downloaded."""
    if table.get("source") != "hf":
        return {}
    from atoll.node.models.huggingface.balancing import has_balancing_loss
    from atoll.node.models.huggingface.hf_loading import read_configuration
    from atoll.node.models.huggingface.multimodal import is_multimodal

    pinned = dict(table)
    read_model_table(pinned)
    if "config_hash" not in pinned:
        _check_weights(pin_model_config(pinned), pinned)
    config = read_configuration(files.folder_of(read_model_table(pinned).pins()["config"]))
    found: dict[str, Any] = {}
    if "revision" not in pinned and _stems_from_builtin(Path(os.path.expanduser(pinned["name"]))):
        found["any_context"] = True
    if is_multimodal(config) and "init_from" not in table:  # Continued weights have their tensors already.
        found["multimodal"] = True
    weight = balancing_weight(config.to_dict())
    if weight and has_balancing_loss(_hf_spec(found | pinned).empty_base()):
        found["router_aux_loss_coef"] = weight
    if "lora_rank" in table and _can_quantize_experts(found | pinned):
        found["quantize_experts"] = True
    return found


def _can_quantize_experts(table: dict[str, Any]) -> bool:
    add_default_targets(table)
    spec = _hf_spec(table)
    return isinstance(spec, LoraSpec) and spec.can_quantize_experts


def _stems_from_builtin(folder: Path) -> bool:
    """Return whether ``folder`` holds an export of the built-in model, or of a run that has continued one."""
    from atoll.organiser.exports.model_export import read_record

    # The record of an adapter lies beside its base.
    old = read_record(folder)["model"] or (read_record(folder.parent)["model"] if folder.name == BASE_FOLDER else {})
    return "preset" in old or old.get("any_context") is True


def with_tokenizer_settings(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a ``[model]`` table in which a new built-in model has the rows and the architecture for its tokenizer."""
    if "tokenizer" not in table or table.keys() & {"source", "init_from", "tokenizer_hash"}:
        return dict(table)
    from atoll.organiser.exports.gguf_tokenizer import suits_qwen3

    pinned = pin_model(table)
    settings: dict[str, Any] = {"vocab": VOCABULARY_MULTIPLE * math.ceil(pinned["vocab"] / VOCABULARY_MULTIPLE)}
    if suits_qwen3(_tokenizer(spec_of(read_model_table(pinned)).tokenizer_folder())):
        settings["architecture"] = "qwen3"
    return settings | dict(table)


def pin_model(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a ``[model]`` table with its revisions, its hashes and the defaults that depend on the files.

    The files are put into the local store. Hashes that the table has already are kept.

    Raises:
        ConfigError: The model or tokenizer is missing, unusable, or does not fit the other settings.
        NetworkError: The Hub cannot be reached.
        DiskFull: There is no room for the files.
    """
    table = dict(table)
    if not read_model_table(table).unpinned():
        return table
    if "source" in table:
        _pin_hf_model(table)
    elif "tokenizer" in table and "tokenizer_hash" not in table:
        pin_tokenizer(table)
        table.setdefault("vocab", max(_tokenizer(spec_of(read_model_table(table)).tokenizer_folder()).size, 256))
    if "init_from" in table and "initial_hash" not in table:
        _pin_initial(table)
    check_model(read_model_table(table))
    return table


def check_model(config: AnyModelConfig) -> None:
    """Raise :class:`ManifestError` if a model is not pinned, or its tokenizer or context do not fit it."""
    if missing := config.unpinned():
        raise ManifestError(f"model.{missing[0]}: missing; sign the manifest to compute it")
    if not isinstance(config, ModuleConfig):
        _check_limits(config)


def _check_limits(config: AnyModelConfig) -> None:
    spec = spec_of(config)
    spec = spec.base if isinstance(spec, StagedSpec) else spec
    if isinstance(spec, HFSpec):
        vocab, limit = spec.description.vocab, spec.description.max_context
        if spec.config.any_context:
            _check_rotary(spec.config)
        elif limit is not None and config.context > limit:
            raise ManifestError(
                f"a context of {config.context} tokens is longer than {spec.config.name} allows; set --context to "
                f"{limit} or less"
            )
    else:
        vocab = int(config.to_table()["vocab"])
    if (size := _tokenizer(spec.tokenizer_folder()).size) > vocab:
        remedy = "use the model's own tokenizer, or enlarge the embedding"
        if isinstance(config, HFModelConfig) and config.from_scratch:
            remedy = f"set vocab_size in its config.json to {size} or more"
        raise ManifestError(
            f"the tokenizer {config.tokenizer} has {size:,} tokens, but the model's embedding has only {vocab:,} rows; "
            f"{remedy}"
        )


def _check_rotary(config: HFModelConfig) -> None:
    """Refuse ``model.any_context`` for a model that has a learned vector for each position, or may have."""
    outer = files.read_settings(files.folder_of(config.pins()["config"]) / "config.json", "the model's config.json")
    if not (outer.get("text_config") or outer).keys() & {"rope_theta", "rope_parameters"}:
        raise ManifestError(f"model.any_context needs rotary positions, which {config.name} lacks; leave it out")


@lru_cache(maxsize=1)
def _tokenizer(folder: Path | None) -> Tokenizer:
    return load_tokenizer(folder)


class _Source:
    """A Hub repository or a local folder that a draft names.

    Args:
        table: The ``[model]`` table. The resolved name and revision are written back to it.
        name_key: The field with the name.
        revision_key: The field with the revision.
        kind: What the source holds, for messages.
    """

    def __init__(self, table: dict[str, Any], name_key: str, revision_key: str, kind: str) -> None:
        self.name, revision = table[name_key], table.get(revision_key)
        self._folder = Path(os.path.expanduser(self.name))
        self._snapshot: Snapshot | None = None
        if revision is None and is_alias(self.name):
            raise ConfigError(
                f"a signed manifest holds no paths, and this machine has no record of where {without_tag(self.name)} "
                f"is; write the folder of the {kind} as {name_key} in [model]"
            )
        if revision is None and os.path.isdir(self._folder):
            table[name_key] = str(self._folder.resolve())
            with files.cache_errors():
                self.names = files.names_in(self._folder)
        elif revision is None and os.path.lexists(self._folder):
            if _is_gguf(self.name):
                raise ConfigError(f"{self.name} is a GGUF file, {_NEEDS_SAFETENSORS}")
            raise ConfigError(f"{self.name} is a file; give the folder that holds the {kind}")
        elif re.fullmatch(REPOSITORY, self.name):
            self._snapshot = list_files(self.name, revision, kind)
            table[revision_key] = self._snapshot.revision
            self.names = list(self._snapshot.sizes)
        else:
            raise ConfigError(f"there is no folder {self.name}; give the folder or the Hub name of a {kind}")

    def add(self, part: Part) -> str:
        """Put a part into the store and return its hash."""
        if self._snapshot is not None:
            return files.add_from_hub(part, self.name, self._snapshot.revision, self._snapshot.sizes)
        paths = {name: self._folder / name for name in files.select(part, self.names)}
        for path in paths.values():
            with files.cache_errors(), path.open("rb") as file:
                if file.read(len(LFS_POINTER)) == LFS_POINTER:
                    raise ConfigError(f"{path} is a Git LFS pointer, not the file itself; run `git lfs pull` there")
        with files.cache_errors():
            make_private_folder(cache_home())
            with tempfile.TemporaryDirectory(dir=cache_home()) as folder:
                return files.add_part({name: _without_paths(path, Path(folder)) for name, path in paths.items()})


def _without_paths(file: Path, folder: Path) -> Path:
    """Return a model's file, or a copy in ``folder`` without what no node uses and may name a local path."""
    copy = folder / file.name
    if file.suffix == ".safetensors":
        return _without_metadata(file, copy)
    if not file.name.endswith(("config.json", WEIGHTS_INDEX)):
        return file
    settings = files.read_settings(file, f"the model's {file.name}")
    if file.name == WEIGHTS_INDEX:
        metadata = settings.get("metadata")
        stated = metadata if isinstance(metadata, dict) else {}
        sizes = {key: value for key, value in stated.items() if isinstance(value, int)}
        public = {"metadata": sizes, "weight_map": settings.get("weight_map")}
    else:
        public = files.without_unsafe(settings)
    if public == settings:
        return file
    copy.write_text(json.dumps(public), "utf-8")
    return copy


def _without_metadata(file: Path, copy: Path) -> Path:
    """Return a safetensors file, or ``copy`` with the same tensors if its metadata says more than the format."""
    with file.open("rb") as source:
        length = int.from_bytes(source.read(8), "little")
        try:
            header = msgspec.json.decode(source.read(min(length, MAX_HEADER)), type=dict[str, dict[str, Any] | None])
        except ValueError, RecursionError:
            return file  # Loading the model reports the damage.
        if (header.get("__metadata__") or {}).keys() <= {"format"}:
            return file
        check_space(cache_home(), 2 * file.stat().st_size, f"a copy of {file.name} without its metadata")
        public = msgspec.json.encode(header | {"__metadata__": {"format": "pt"}})
        public += b" " * (-len(public) % 8)
        with copy.open("wb") as target:
            target.write(len(public).to_bytes(8, "little") + public)
            shutil.copyfileobj(source, target)
    return copy


def _is_gguf(name: str) -> bool:
    return name.lower().endswith(".gguf")


def pin_tokenizer(table: dict[str, Any]) -> None:
    """Pin only the tokenizer that ``table`` names."""
    source = _Source(table, "tokenizer", "tokenizer_revision", "tokenizer")
    if not any(
        re.fullmatch(r"tokenizer\.json|vocab\..*|.*\.model", n) for n in files.select("tokenizer", source.names)
    ):
        raise ConfigError(
            f"{source.name} has no tokenizer files, such as tokenizer.json; specify a --tokenizer that has"
        )
    table["tokenizer_hash"] = source.add("tokenizer")


def pin_model_config(table: dict[str, Any]) -> _Source:
    """Pin only the configuration of a Hugging Face model in ``table``, and return where its files are."""
    source = _Source(table, "name", "revision", "model")
    if "config.json" not in source.names:
        _refuse_gguf(source)
        remedy = "use --init-from for an adapter" if ADAPTER_CONFIG in source.names else "check the name"
        raise ConfigError(f"{source.name} has no config.json, so it is not a transformers model; {remedy}")
    if "config_hash" not in table:
        table["config_hash"] = source.add("config")
    return source


def longest_context(table: Mapping[str, Any]) -> int | None:
    """Return the longest context that the configuration of a Hugging Face model allows, if it states one."""
    from atoll.node.models.huggingface.hf_loading import max_context, read_configuration

    pinned = {"source": "hf"} | {key: table[key] for key in ("name", "revision") if key in table}
    pin_model_config(pinned)
    return max_context(read_configuration(files.folder_of(read_model_table(pinned).pins()["config"])))


def _check_weights(source: _Source, table: Mapping[str, Any]) -> None:
    """Raise :class:`ConfigError` if the model of a whole ``[model]`` table needs weights that ``source`` lacks."""
    if table.get("from_scratch") or files.select("weights", source.names):
        return
    _refuse_gguf(source)
    raise ConfigError(
        f"{source.name} has no weights in safetensors, the only format that atoll reads; convert them with "
        "save_pretrained(), or use --from-scratch"
    )


def _refuse_gguf(source: _Source) -> None:
    if any(map(_is_gguf, source.names)):
        raise ConfigError(f"{source.name} has its weights only as GGUF, {_NEEDS_SAFETENSORS}")


def _pin_hf_model(table: dict[str, Any]) -> None:
    lacks_processor = table.get("multimodal") and "processor_hash" not in table
    if "config_hash" in table and "weights_hash" in table and "tokenizer_hash" in table and not lacks_processor:
        return
    source = pin_without_weights(table)
    if "weights_hash" not in table:
        spec = _hf_spec(table)
        if spec.config.lora_rank is None:
            copies = 2 if spec.config.from_scratch else 1
            check_space(cache_home(), 4 * copies * spec.parameters, f"the initial state of {source.name}")
        if spec.config.from_scratch:
            table["weights_hash"] = _add_random_weights(spec)
        else:
            table["weights_hash"] = source.add("weights")
            with files.cache_errors():
                check_tensors(spec, WeightFiles(str(files.folder_of(files.Pin("weights", table["weights_hash"])))))


def pin_without_weights(table: dict[str, Any]) -> _Source:
    """Pin and check all of a Hugging Face model in ``table`` but its weights, and return where its files are."""
    from atoll.node.models.huggingface.hf_loading import check_dequantizable, stored_quantization

    source = pin_model_config(table)
    _check_weights(source, table)
    if stored := stored_quantization(files.folder_of(read_model_table(table).pins()["config"])):
        if not table.get("from_scratch"):
            check_dequantizable(stored)
        table["dequantize"] = not table.get("from_scratch")
    if table.get("multimodal") and "processor_hash" not in table:
        table["processor_hash"] = source.add("processor")
    add_default_targets(table)
    if table.get("router_aux_loss_coef"):
        _check_balancing(_hf_spec(table))
    spec = _hf_spec(table)
    if isinstance(spec, LoraSpec):
        spec.check_experts()
    description = spec.description
    if "tokenizer" not in table:
        table["tokenizer"] = table["name"]
        if "revision" in table:
            table["tokenizer_revision"] = table["revision"]
    if "tokenizer_hash" not in table:
        pin_tokenizer(table)
    table.setdefault("context", min(description.max_context or DEFAULT_CONTEXT, DEFAULT_CONTEXT))
    _check_limits(read_model_table(table))
    check_step(table)
    return source


def add_default_targets(table: dict[str, Any]) -> None:
    """Write the ``lora_targets`` of a new run into a table with a pinned configuration, unless ``all-linear`` suits."""
    is_new_lora = "lora_rank" in table and not table.keys() & {"lora_targets", "init_from", "weights_hash"}
    if not is_new_lora:
        return
    spec = _hf_spec(table)
    if targets := default_targets(spec.empty_base(), is_multimodal=bool(spec.config.multimodal)):
        table["lora_targets"] = targets


def check_step(table: Mapping[str, Any]) -> None:
    """Raise :class:`ConfigError` unless a tiny model with the settings of a ``[model]`` table takes a training step."""
    if table.get("source") != "hf":
        return
    # An empty file in the cache records that the step has worked with these settings.
    fields = (
        "config_hash",
        "lora_rank",
        "lora_targets",
        "multimodal",
        "router_aux_loss_coef",
        "added_rows",
        "lora_tokens",
    )
    spec = _hf_spec(table)
    check_targets(spec)
    note = derived_file(".step", *map(table.get, fields), spec.changed_settings)
    if note.exists():
        return
    from atoll.node.models.huggingface.trial import try_step

    warning = try_step(spec)
    if warning is not None:
        print_warning(warning)
        return
    with files.cache_errors(), files.new_file(note) as temporary:
        temporary.touch()


def pin_layers(spec: StagedSpec) -> str:
    """Return ``model.layer_hashes``. The layers of a model on the Hub are only hashed, and others are stored.

    Raises:
        ConfigError: The model's files are damaged, or lack a layer.
    """
    config = spec.config
    assert isinstance(config, HFModelConfig)
    is_on_hub = config.revision is not None and not config.from_scratch
    if is_on_hub or config.weights_hash is None:
        source = WeightFiles(config.name, config.revision)
    else:
        source = WeightFiles(str(files.folder_of(spec.base.config.pins()["weights"])))
    with files.cache_errors():
        tables = [HEAD] if spec.parts.is_tied and HEAD in source.layers else [EMBEDDING]
        blocks = [f"layers.{number}" for number in range(len(spec.parts.blocks))]
        for layer in (*(tables if spec.parts.is_tied else (EMBEDDING, HEAD)), *blocks, NORM):
            if layer not in source.layers:
                raise ConfigError(
                    f"the model's weights do not match its config.json: {layer} is missing; choose a complete causal "
                    "language model, or use --from-scratch"
                )
        check_tensors(cast("HFSpec", spec.base), source)
        if not is_on_hub:
            return ",".join(_add_layers(source, span) for span in config.spans)
        hashes = source.hashes()
    entries = {layer: files.PinnedFile(file_of(layer), source.layers[layer].size, hashes[layer]) for layer in hashes}
    return ",".join(files.add_listing(entries[layer] for layer in span.stored(entries)) for span in config.spans)


def _add_layers(source: WeightFiles, span: Span) -> str:
    with tempfile.TemporaryDirectory(dir=cache_home()) as folder:
        return files.add_part(source.save(span, Path(folder)))


def _check_balancing(spec: HFSpec) -> None:
    from atoll.node.models.huggingface.balancing import has_balancing_loss

    if not has_balancing_loss(model := spec.empty_base()):
        raise ManifestError(
            f"model.router_aux_loss_coef: transformers has no balancing loss for {model.config.model_type}; remove it"
        )


def _hf_spec(table: Mapping[str, Any]) -> HFSpec:
    spec = spec_of(read_model_table(table))
    spec = spec.base if isinstance(spec, StagedSpec) else spec
    assert isinstance(spec, HFSpec)
    return spec


def _add_random_weights(spec: HFSpec) -> str:
    """Initialise the model here. torch's random numbers differ between machines, so peers download the result."""
    from atoll.node.models.huggingface.hf_loading import write_random_weights

    config = spec.config
    with files.cache_errors(), tempfile.TemporaryDirectory(dir=cache_home()) as folder:
        source = files.folder_of(config.pins()["config"])
        write_random_weights(
            source, config.seed, Path(folder), multimodal=bool(config.multimodal), changes=spec.changed_settings
        )
        return files.add_part({name: Path(folder, name) for name in files.select("weights", os.listdir(folder))})


def _pin_initial(table: dict[str, Any]) -> None:
    from safetensors.numpy import save

    from atoll.organiser.exports.saved_weights import read_initial

    path = Path(os.path.expanduser(table["init_from"])).absolute()
    spec = spec_of(read_model_table(table))
    data = save(spec.unflatten(spec.flatten(read_initial(path, spec))))
    check_space(cache_home(), len(data), "the initial weights")
    with files.cache_errors():
        cache_home().mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache_home()) as folder:
            Path(folder, files.INITIAL_FILE).write_bytes(data)
            table["initial_hash"] = files.add_part({files.INITIAL_FILE: Path(folder, files.INITIAL_FILE)})
    table["init_from"] = str(path)
