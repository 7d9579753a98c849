"""LoRA (arXiv:2106.09685) and QLoRA (arXiv:2305.14314) through peft. Only the adapters are averaged."""

import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.protocol.base.errors import ConfigError
from atoll.protocol.diloco.initial_weights import TensorSpec, theta0

from ..layer_files import Span, WeightFiles
from ..spec import ROUTED, Floats
from .hf import HFSpec

if TYPE_CHECKING:
    import torch

ALL_LINEAR = "all-linear"
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
EXPERT_TARGETS = ("gate_proj", "up_proj", "down_proj", "w1", "w2", "w3")
"""peft takes these names for those of the experts too, as they were called in transformers 4."""
_PEFT_PREFIX = "base_model.model."
_PEFT_ROWS = ".token_adapter.trainable_tokens_delta"


def default_targets(model: Any, *, is_multimodal: bool) -> str | None:
    """Return the ``lora_targets`` of a new run, or None for a model that ``all-linear`` suits.

    Routers and routed experts get no adapters. A Mamba layer gets one only on its input projection, because it passes
    the weights of its other linear layers to a fused kernel, which would bypass their adapters. Nor do subclasses of
    ``nn.Linear`` that compute something else, such as DeepSeek-V4's projection in groups, nor the towers
    of a multimodal model.
    """
    from torch import nn

    from .multimodal import outside_language_model

    head = model.get_output_embeddings()
    called: list[str] = []
    left_out = [name for name, _ in model.named_parameters() if re.search(ROUTED, name)]
    for path, parent in model.named_modules():
        is_mamba = hasattr(parent, "A_log") and re.search("Mamba|Mixer", type(parent).__name__)
        for name, child in parent.named_children():
            if isinstance(child, nn.Linear) and child is not head:
                full_name = f"{path}.{name}"
                is_router = re.search(r"\.(\w*router|gate|shared_expert_gate)\.", f"{full_name}.")
                is_expert = re.search(ROUTED, f"{full_name}.")
                is_fused = is_mamba and name != "in_proj"
                if is_router or is_expert or is_fused or not _has_linear_shapes(child):
                    left_out.append(full_name)
                else:
                    called.append(full_name)
    if not left_out:
        return None
    if is_multimodal:
        outside = outside_language_model(model)
        called = [name for name in called if not re.fullmatch(outside, name)]

    # Each adapted layer is named by its shortest ending that selects nothing that is left out.
    taken = {ending for name in left_out for ending in _endings(name)}
    if re.search(ROUTED, " ".join(left_out)):
        taken.update(EXPERT_TARGETS)
    targets = {next(ending for ending in _endings(name) if ending not in taken) for name in called}
    return ",".join(sorted(targets))


def _has_linear_shapes(layer: torch.nn.Linear) -> bool:
    """Return whether a layer's input and output have the shapes that an adapter's have."""
    if type(layer).__name__ == "Linear":
        return True
    try:
        return bool(layer(layer.weight.new_zeros(1, layer.in_features)).shape == (1, layer.out_features))
    except AttributeError, RuntimeError:
        return False


def _names_in_file(base: Any, names: Iterable[str]) -> dict[str, str]:
    """Return the name under which peft finds each tensor of an adapter.

    peft renames them as transformers renames a checkpoint's tensors. That can spoil a name which is already right:
    Laguna's rule for ``shared_expert.`` also matches ``shared_experts``. Such a tensor gets its name in checkpoints.
    """
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import WeightRenaming, rename_source_key

    loading = [rule for rule in get_model_conversion_mapping(base) if isinstance(rule, WeightRenaming)]
    saving: list[Any] = [rule.reverse_transform() for rule in reversed(loading)]

    def as_loaded(name: str) -> str:
        return rename_source_key(name, loading, [])[0]

    def in_file(name: str) -> str:
        if as_loaded(name) == name:
            return name
        saved = rename_source_key(name, saving, [])[0]
        return saved if as_loaded(saved) == name else name

    return {name: in_file(name) for name in names}


def _endings(name: str) -> list[str]:
    """Return the targets that select a module, shortest first. A number alone is not among them."""
    parts = name.split(".")
    fewest = 2 if parts[-1].isdigit() else 1
    return [".".join(parts[-count:]) for count in range(fewest, len(parts) + 1)]


class LoraSpec(HFSpec):
    """A frozen Hugging Face model with trained adapters. The tensors have the names that peft gives them in files."""

    @property
    def summary(self) -> str:
        base = f" on a base in {self.config.base_dtype}" if self.config.base_dtype else ""
        return f"LoRA of rank {self.config.lora_rank}{base} for {super().summary}"

    @property
    def is_prepared(self) -> bool:
        return self.is_described

    def export(self, params: Floats, folder: Path, *, merge: bool = False, dtype: str = "float32") -> float:
        import torch
        from safetensors.torch import save_file

        if merge:
            return super().export(params, folder, dtype=dtype)
        settings, tensors = self._adapter(params)
        settings.base_model_name_or_path, settings.revision = self.config.name, self.config.revision
        settings.inference_mode = True
        settings.save_pretrained(folder)
        rounded = {name: torch.from_numpy(values).to(getattr(torch, dtype)) for name, values in tensors.items()}
        save_file(rounded, folder / ADAPTER_WEIGHTS, {"format": "pt"})
        return 0.0  # An adapter is the change itself, so it keeps the precision of the type.

    def _adapter(self, params: Floats) -> tuple[Any, dict[str, Floats]]:
        """Return peft's configuration and the tensors of the adapter, for the base's own class."""
        from .hf_loading import empty_model, read_configuration
        from .multimodal import is_multimodal, language_modules, name_in_whole, outside_language_model

        base = self.empty_base()
        tensors = self.unflatten(params)
        folder = self.config_folder()
        for own_name, peft_name, rows, factor in self._trained_rows():
            tensors[peft_name] = rows + factor * tensors.pop(own_name)
        settings = self._adapt(self.empty_base()).peft_config["default"]
        if self._lacks_towers(base):
            own, base = language_modules(base), empty_model(folder, multimodal=True)
            rename = partial(name_in_whole, own=own, whole=language_modules(base))
            tensors = {_PEFT_PREFIX + rename(name.removeprefix(_PEFT_PREFIX)): t for name, t in tensors.items()}
            settings.target_modules = set(map(rename, settings.target_modules))
            settings.exclude_modules = outside_language_model(base)
        tables = [name[len(_PEFT_PREFIX) : -len(_PEFT_ROWS)] for name in tensors if name.endswith(_PEFT_ROWS)]
        settings.trainable_token_indices = dict.fromkeys(tables, self.config.token_ids("lora_tokens")) or None
        if is_multimodal(read_configuration(folder)):
            # peft has no task for these models. Without one, AutoPeftModel loads the class that is named here.
            settings.task_type = None
            settings.auto_mapping = {"base_model_class": type(base).__name__, "parent_library": type(base).__module__}
        return settings, {stored: tensors[name] for name, stored in _names_in_file(base, tensors).items()}

    def from_adapter(self, tensors: dict[str, Floats]) -> dict[str, Floats]:
        """Return the tensors of a peft adapter, which has trained rows in place of their changes, as this model's."""
        missing = [tensor.name for tensor in self.tensors if tensor.name not in tensors]
        own = {stored: name for name, stored in _names_in_file(self.empty_base(), missing).items()} if missing else {}
        tensors = {own.get(name, name): values for name, values in tensors.items()}
        for own_name, peft_name, rows, factor in self._trained_rows():
            if peft_name in tensors and tensors[peft_name].shape == rows.shape:
                tensors[own_name] = (tensors.pop(peft_name) - rows) / factor
        return tensors

    def base_rows(self, tokens: Sequence[int]) -> dict[str, Floats]:
        """Return the rows of some tokens in each of :func:`.token_rows.token_tables`. Nothing else is read."""
        from .token_rows import token_tables

        added = self.config.token_ids("added_rows")
        if self._weights and self._weights[0].repository is not None:
            source = WeightFiles(self.config.name, self.config.revision)
        else:
            source = WeightFiles(str(self.weights_folder()))
        rows = {}
        for number, (name, module) in enumerate(token_tables(self.empty_base()).items()):
            stored_rows = len(module.weight) - len(added)
            # An added token is not in the files. It starts with the row of another token.
            stored_tokens = [token if token < stored_rows else added[token - stored_rows] for token in tokens]
            rows[name] = source.token_rows([stored_rows, module.weight.shape[1]], stored_tokens, is_head=number == 1)
        return rows

    def _trained_rows(self) -> Iterator[tuple[str, str, Floats, float]]:
        """Yield the name of each table's changes here and in peft, the base's rows, and the factor of the changes."""
        from .token_rows import CHANGES, gain

        tokens = self.config.token_ids("lora_tokens")
        if not tokens:
            return
        for name, rows in self.base_rows(tokens).items():
            yield f"{_PEFT_PREFIX}{name}.{CHANGES}", _PEFT_PREFIX + name + _PEFT_ROWS, rows, gain(rows.shape[1])

    def _with_weights(self, params: Floats) -> tuple[Any, float]:
        from peft.tuners.lora import LoraLayer

        from .hf_saving import merged, squared_norm
        from .token_rows import merge_rows

        model, _ = super()._with_weights(params)
        layers = [module for module in model.modules() if isinstance(module, LoraLayer)]
        change = sum(squared_norm(layer.get_delta_weight("default")) for layer in layers)
        model = merged(model)
        if self.config.lora_tokens:
            change += merge_rows(model)
        return model, change

    def load(
        self, device: torch.device | None = None, frozen_dtype: torch.dtype | None = None, span: Span | None = None
    ) -> Any:
        import torch

        chosen = self.config.base_dtype
        dtype = getattr(torch, chosen) if chosen in ("float32", "bfloat16") else frozen_dtype or torch.float32
        if chosen != "nf4":
            return self._load_as(span, dtype)
        self.check_experts()
        quantize_experts = bool(self.config.quantize_experts)
        return self._load_as(span, dtype, device or torch.device("cpu"), quantize_experts=quantize_experts)

    @property
    def can_quantize_experts(self) -> bool:
        """Whether the model has experts that can be held in 4 bits. peft cannot adapt them there."""
        from .tensor_kinds import expert_stacks

        return bool(expert_stacks(self.empty_base())) and not any(re.search(ROUTED, one.name) for one in self.tensors)

    def check_experts(self) -> None:
        """Raise :class:`ConfigError` if the run would quantize experts for which that is not possible."""
        if self.config.base_dtype == "nf4" and self.config.quantize_experts and not self.can_quantize_experts:
            raise ConfigError(
                "the experts cannot be held in 4 bits, because lora_targets gives them adapters, or the model has none "
                "of the usual kind; remove quantize_experts from [model]"
            )

    def _adapt(self, model: Any) -> Any:
        from peft import LoraConfig, get_peft_model

        from .multimodal import outside_language_model
        from .token_rows import train_rows

        config = self.config
        assert config.lora_rank is not None
        targets = config.lora_targets or ALL_LINEAR
        alpha = config.lora_alpha or 2 * config.lora_rank
        settings = LoraConfig(
            task_type="CAUSAL_LM",
            r=config.lora_rank,
            lora_alpha=int(alpha) if alpha == int(alpha) else alpha,
            target_modules=targets if targets == ALL_LINEAR else targets.split(","),
            exclude_modules=outside_language_model(model) if config.multimodal else None,
        )
        try:
            with warnings.catch_warnings():
                # GPT-2 stores its matrices transposed. peft detects that, corrects the setting and warns.
                warnings.filterwarnings("ignore", "fan_in_fan_out is set to")
                # Adapters on tied tables stay apart, and merging unties the tables.
                warnings.filterwarnings("ignore", ".*`tie_word_embeddings=True`")
                adapted = get_peft_model(model, settings)
        except ValueError as error:
            reason = str(error).partition("\n")[0][:200].rstrip(".")
            raise ConfigError(f"LoRA cannot be applied to {targets}: {reason}; correct [model] lora_targets") from None
        if config.lora_tokens:
            train_rows(model, config.token_ids("lora_tokens"))
        return adapted

    def _tensor(self, name: str, shape: tuple[int, ...]) -> TensorSpec:
        """Give one factor the variance that peft uses and make the other zero, so that training starts at the base."""
        if ".lora_A" in name:
            return TensorSpec(name, shape, "normal", (3 * shape[-1]) ** -0.5)
        return (
            TensorSpec(name, shape, "normal", 1.0) if ".lora_embedding_B" in name else TensorSpec(name, shape, "zeros")
        )

    def _default_initial(self, out: Floats) -> Floats:
        return theta0(self.config.seed, self.tensors, out)
