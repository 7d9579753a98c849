"""Turns the model options of ``atoll manifest new`` and ``atoll swarm`` into a ``[model]`` table."""

import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from atoll.node.hub.access import REVISION, cache_home
from atoll.node.models.config import AnyModelConfig, HFModelConfig
from atoll.node.models.export import Checkpoint
from atoll.node.models.files import cache_errors, folder_of, read_settings
from atoll.node.models.huggingface.hf import HFSpec
from atoll.node.models.huggingface.lora import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from atoll.node.models.module_config import is_module
from atoll.node.models.staged import uncut
from atoll.protocol.base.errors import ConfigError, UsageError
from atoll.protocol.sync.locations import located, location_of

from .unused_settings import warn

KNOWN_ADAPTER_SETTINGS = (
    *("peft_type", "peft_version", "task_type", "auto_mapping", "inference_mode"),
    *("base_model_name_or_path", "revision", "r", "lora_alpha", "trainable_token_indices"),
    *("lora_dropout", "fan_in_fan_out", "megatron_core", "qalora_group_size"),
    # These select the tensors, which are compared with the run's when they are read.
    *("target_modules", "target_parameters", "exclude_modules", "layers_to_transform", "layers_pattern"),
)
"""The settings of a peft adapter that a run takes over, or that leave its logits as they are. Others must be off."""
PLAIN_ADAPTER_VALUES = {"bias": ("none",), "init_lora_weights": (True, "gaussian", "orthogonal")}
"""Further values that mean plain LoRA. Other initialisations, such as PiSSA, change the base when peft loads it."""


@dataclass(frozen=True)
class ModelChoice:
    """The model options of the command line. None means that an option was not given."""

    preset: str | None = None
    model: str | None = None
    from_scratch: bool = False
    init_from: Path | None = None
    tokenizer: str | None = None
    context: int | None = None
    lora: int | None = None
    base_dtype: str | None = None
    stages: int | None = None
    activations: str | None = None
    bottleneck: int | None = None

    def stages_table(self) -> dict[str, Any]:
        """Return the fields of ``[stages]`` that the options set."""
        given = {"count": self.stages, "activations": self.activations}
        return {key: value for key, value in given.items() if value is not None}

    def table(self) -> dict[str, Any]:
        """Return the ``[model]`` table, without the hashes that :func:`.model_pins.pin_model` adds.

        Raises:
            UsageError: The options contradict each other.
        """
        self._check()
        if self.init_from is not None:
            table = self._continued(Path(os.path.expanduser(self.init_from)).absolute())
        elif self.model is not None:
            table = {"source": "hf", "name": self.model, "from_scratch": self.from_scratch}
        else:
            table = {"preset": self.preset} if self.preset is not None else {}
        if self.base_dtype is not None and self.lora is None and "lora_rank" not in table:
            raise UsageError("--base-dtype sets how frozen weights are held, so it needs --lora RANK")
        if self.context == 0:
            warn(["--context 0 has no effect, so the model's default context is used"])
        given = {"tokenizer": self.tokenizer, "context": self.context}
        given |= {"lora_rank": self.lora, "base_dtype": self.base_dtype, "bottleneck": self.bottleneck}
        return table | {key: value for key, value in given.items() if value is not None}

    def _check(self) -> None:
        sources = {"--preset": self.preset, "--model": self.model, "--init-from": self.init_from}
        if len(given := [option for option, value in sources.items() if value is not None]) > 1:
            raise UsageError(f"{given[0]} and {given[1]} both choose the model; give only one of them")
        if self.from_scratch and self.model is None:
            raise UsageError("--from-scratch needs --model; the built-in model starts from random weights by default")
        if self.lora is not None and (self.from_scratch or (self.model is None and self.init_from is None)):
            raise UsageError(
                "--lora adapts trained weights, which a new built-in model and --from-scratch lack; give --model or "
                "--init-from"
            )
        for option, value in (("--activations", self.activations), ("--bottleneck", self.bottleneck)):
            if value is not None and (self.stages or 1) == 1:
                raise UsageError(f"{option} applies between the stages of a model; give --stages too, or leave it out")
        if self.bottleneck is not None and (self.model is not None or self.init_from is not None):
            raise UsageError("--bottleneck changes the architecture, so it needs a new built-in model")
        if self.tokenizer is not None and self.init_from is not None:
            raise UsageError("a continued run keeps the tokenizer that it was trained with; leave out --tokenizer")

    def _continued(self, path: Path) -> dict[str, Any]:
        from atoll.organiser.exports.model_export import read_record
        from atoll.organiser.exports.saved_weights import read_weights

        old = read_record(path)["model"]
        _refuse_module(old, path)
        kept = {"context": old["context"]} if "context" in old else {}
        if os.path.isfile(path / ADAPTER_CONFIG):
            table = _adapter_table(path, old) | kept
        elif os.path.isfile(path / "config.json"):
            return {"source": "hf", "name": str(path)} | kept
        else:
            found = read_weights(path)
            table = located(found.model.to_table())
            _refuse_module(table, path)
            if self.lora is not None and "lora_rank" not in table:
                return {"source": "hf", "name": str(_as_base(found)), "context": found.model.context}
            pins = {str(part): pin for part, pin in found.model.pins().items()}
            for key, parts in (("tokenizer", ["tokenizer"]), ("name", ["config", "weights"])):
                is_local = all(part in pins and pins[part].revision is None for part in parts)
                if is_local and not os.path.isdir(str(table[key])):  # The old run was made on another machine.
                    table[key] = str(folder_of(*(pins[part] for part in parts)))
            table.pop("initial_hash", None)
            table.pop("stage_hashes", None)
            if self.stages not in (None, str(table.get("cuts")).count(",") + 2):
                table.pop("cuts", None)
                if table.pop("layer_hashes", None) and "revision" not in table:
                    table["name"] = _frozen_base(found.model)
            # With the same seed, the new run would begin with the samples that the old one has already trained on.
            table["seed"] = (found.model.seed + 1) % 2**53
        if self.lora not in (None, table.get("lora_rank")):
            raise UsageError(
                f"{path} has adapters of rank {table['lora_rank']}; leave out --lora to continue them, or first merge "
                "them with `atoll export --merge`"
            )
        return table | {"init_from": str(path)}


def _refuse_module(model: Mapping[str, Any], path: Path) -> None:
    if is_module(model):
        raise UsageError(
            f"{path} holds the weights of your own PyTorch model, whose code atoll does not have; load the export into "
            "the model with load_state_dict(), and give the model to atoll.create_run()"
        )


def _frozen_base(model: AnyModelConfig) -> str:
    """Return a folder with the frozen layers of stages. The one that the run names may have changed since."""
    assert isinstance(model, HFModelConfig)
    base = uncut(model)
    assert isinstance(base, HFSpec)
    return str(base.weights_folder()) if model.lora_rank or model.multimodal else location_of(model.name)


def _as_base(checkpoint: Checkpoint) -> Path:
    """Export a fully trained model into the cache, where it serves as the frozen base of a LoRA run."""
    from atoll.organiser.exports.model_export import export_model

    folder = cache_home() / "bases" / re.sub(r"\W", "", checkpoint.metadata.digest)[:32].ljust(32, "0")
    with cache_errors():
        shutil.rmtree(folder, ignore_errors=True)
        export_model(checkpoint, folder, dtype="float32")
    return folder


def _adapter_table(folder: Path, old: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``[model]`` table that continues an adapter. ``old`` is that of its run, if atoll has exported it."""
    settings = read_settings(folder / ADAPTER_CONFIG, str(folder / ADAPTER_CONFIG))
    targets, base = settings.get("target_modules"), settings.get("base_model_name_or_path")
    # For fused experts, peft rewrites the targets and adds patterns. The run's own settings give the same result again.
    derived = ("rank_pattern", "alpha_pattern") if old else ()
    switched_on = [key for key, value in settings.items() if value and value not in PLAIN_ADAPTER_VALUES.get(key, ())]
    unsupported = [key for key in switched_on if key not in (*KNOWN_ADAPTER_SETTINGS, *derived)]
    # peft has one list of trained rows, or one for each table. A run trains the same rows in all tables.
    indices = settings.get("trainable_token_indices") or []
    rows, *others = indices.values() if isinstance(indices, dict) else [indices]
    if not isinstance(rows, list) or any(other != rows for other in others):
        unsupported.append("trainable_token_indices")
    if settings.get("peft_type") != "LORA" or unsupported or not isinstance(targets, list) or not isinstance(base, str):
        feature = f" with {unsupported[0][:80]}" if unsupported else ""
        raise ConfigError(
            f"{folder} is an adapter{feature} that atoll cannot continue; merge it into its base with peft, and give "
            "the result to --model"
        )
    table = {
        "source": "hf",
        "name": str(folder / "base") if os.path.isdir(folder / "base") else base,
        "lora_rank": settings.get("r"),
        "lora_alpha": settings.get("lora_alpha"),
        "lora_targets": ",".join(sorted(map(str, targets))),
    }
    if rows:
        table["lora_tokens"] = ",".join(map(str, rows))
    if old:
        del table["lora_targets"]
        kept = ("lora_targets", "base_dtype", "quantize_experts", "multimodal", "added_rows")
        table |= {key: old[key] for key in kept if key in old}
    if _adapts_only_language_model(folder / ADAPTER_WEIGHTS):
        table["multimodal"] = True
    if re.fullmatch(REVISION, str(settings.get("revision"))):
        table["revision"] = settings["revision"]
    if os.path.isfile(folder / "tokenizer.json"):
        table["tokenizer"] = str(folder)
    return table


def _adapts_only_language_model(path: Path) -> bool:
    """Return whether an adapter's tensors are named as those of the language model within a multimodal model."""
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(path, "numpy") as file:
            names = [name for name in file.keys() if ".lm_head." not in name]  # noqa: SIM118 (the file is no mapping)
    except OSError, SafetensorError:
        return False  # Reading the tensors reports this.
    return bool(names) and all(re.search(r"\.(language|text)_model\.", name) for name in names)
