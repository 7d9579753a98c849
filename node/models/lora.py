"""LoRA (arXiv:2106.09685) and QLoRA (arXiv:2305.14314) through peft. Only the adapters are averaged."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.protocol.base.errors import ConfigError
from atoll.protocol.diloco.initial_weights import TensorSpec, theta0

from .hf import HFSpec
from .spec import Floats

if TYPE_CHECKING:
    import torch

ALL_LINEAR = "all-linear"
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"


class LoraSpec(HFSpec):
    """A frozen Hugging Face model with trained adapters. The tensors have the names that peft gives them in files."""

    @property
    def summary(self) -> str:
        base = f" on a base in {self.config.base_dtype}" if self.config.base_dtype else ""
        return f"LoRA of rank {self.config.lora_rank}{base} for {super().summary}"

    @property
    def is_prepared(self) -> bool:
        return self._description_file.exists()

    def export(self, params: Floats, folder: Path, *, merge: bool = False) -> None:
        from safetensors.numpy import save_file

        if merge:
            self._with_weights(params).merge_and_unload().save_pretrained(folder)
            return
        from .files import folder_of
        from .hf_network import empty_model

        settings = self._adapt(empty_model(folder_of(self.config.pins()["config"]))).peft_config["default"]
        settings.base_model_name_or_path, settings.revision = self.config.name, self.config.revision
        settings.inference_mode = True
        settings.save_pretrained(folder)
        save_file(self.unflatten(params), folder / ADAPTER_WEIGHTS, {"format": "pt"})

    def _load(self, device: torch.device, frozen_dtype: torch.dtype | None) -> Any:
        import torch

        from .hf_network import load_pretrained

        chosen = self.config.base_dtype
        dtype = getattr(torch, chosen) if chosen in ("float32", "bfloat16") else frozen_dtype or torch.float32
        return self._adapt(load_pretrained(self.weights_folder(), dtype, device if chosen == "nf4" else None))

    def _adapt(self, model: Any) -> Any:
        from peft import LoraConfig, get_peft_model

        config = self.config
        assert config.lora_rank is not None
        targets = config.lora_targets or ALL_LINEAR
        alpha = config.lora_alpha or 2 * config.lora_rank
        settings = LoraConfig(
            task_type="CAUSAL_LM",
            r=config.lora_rank,
            lora_alpha=int(alpha) if alpha == int(alpha) else alpha,
            target_modules=targets if targets == ALL_LINEAR else targets.split(","),
        )
        try:
            with warnings.catch_warnings():
                # GPT-2 stores its matrices transposed. peft detects that, corrects the setting and warns.
                warnings.filterwarnings("ignore", "fan_in_fan_out is set to")
                return get_peft_model(model, settings)
        except ValueError as error:
            reason = str(error).partition("\n")[0][:200].rstrip(".")
            raise ConfigError(f"LoRA cannot be applied to {targets}: {reason}; correct [model] lora_targets") from None

    def _tensor(self, name: str, shape: tuple[int, ...]) -> TensorSpec:
        """Give one factor the variance that peft uses and make the other zero, so that training starts at the base."""
        if ".lora_A" in name:
            return TensorSpec(name, shape, "normal", (3 * shape[-1]) ** -0.5)
        return (
            TensorSpec(name, shape, "normal", 1.0) if ".lora_embedding_B" in name else TensorSpec(name, shape, "zeros")
        )

    def _default_initial(self, out: Floats) -> Floats:
        return theta0(self.config.seed, self.tensors, out)
