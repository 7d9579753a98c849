"""A Hugging Face causal language model as a :class:`.spec.ModelSpec`.

Only transformers knows a model's tensors and how its files map to them, but the daemon must not import torch. The list
of tensors and the initial vector are therefore computed once and kept in the cache (see :mod:`.prepare`).
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import re
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from atoll.protocol.base.vectors import pieces
from atoll.protocol.diloco.initial_weights import TensorSpec

from .config import HFModelConfig
from .files import cache_errors, folder_of, new_file
from .hub import cache_home, check_space
from .spec import Floats, ModelSpec

if TYPE_CHECKING:
    import torch

    from .network import Network


class Description(msgspec.Struct, frozen=True):
    """What atoll needs to know about a model without building it."""

    layers: list[list[TensorSpec]]
    embeddings: list[str]
    total_parameters: int
    vocab: int
    """The rows of the input embedding."""
    max_context: int | None
    """The longest sequence that the model accepts, or None if its configuration states no limit."""


class HFSpec(ModelSpec):
    """A Hugging Face model of which every parameter is trained. Tied parameters are averaged once."""

    config: HFModelConfig

    def __init__(self, config: HFModelConfig) -> None:
        self.config = config

    @cached_property
    def description(self) -> Description:
        """The model's tensors and limits. Computing them needs the configuration but not the weights."""
        path = self._description_file
        try:
            return msgspec.json.decode(path.read_bytes(), type=Description)
        except (OSError, msgspec.DecodeError):
            description = self._describe()
        with cache_errors(), new_file(path) as temporary:
            temporary.write_bytes(msgspec.json.encode(description))
        return description

    @property
    def layers(self) -> list[list[TensorSpec]]:
        return self.description.layers

    @property
    def embeddings(self) -> list[str]:
        return self.description.embeddings

    @property
    def total_parameters(self) -> int:
        return self.description.total_parameters

    @property
    def vocabulary(self) -> int:
        return self.description.vocab

    @property
    def summary(self) -> str:
        config = self.config
        revision = f" at {config.revision[:12]}" if config.revision else ""
        return f"{config.name}{revision}{', from scratch' if config.from_scratch else ''}, context {config.context}"

    @property
    def is_prepared(self) -> bool:
        has_initial = self.config.initial_hash is not None or self._initial_file.exists()
        return has_initial and self.is_described

    @property
    def is_described(self) -> bool:
        """Whether the tensors are known without importing torch."""
        return self._description_file.exists()

    def build(self, flat: torch.Tensor, frozen_dtype: torch.dtype | None = None) -> Network:
        from .hf_network import HFNetwork

        return HFNetwork(self._load(flat.device, frozen_dtype), self.tensors, self.embeddings, flat)

    def export(self, params: Floats, folder: Path, *, merge: bool = False) -> None:
        self._with_weights(params).save_pretrained(folder)

    def weights_folder(self) -> Path:
        """Return the folder with the configuration and the pinned weights."""
        pins = self.config.pins()
        return folder_of(pins["config"], pins["weights"])

    def _with_weights(self, params: Floats) -> Any:
        """Return the float32 model on the CPU with ``params`` as its trained weights."""
        import torch

        from .hf_network import HFNetwork, load_pretrained

        model = self._adapt(load_pretrained(self.weights_folder()))
        return HFNetwork(model, self.tensors, self.embeddings, torch.from_numpy(params)).model

    def _load(self, device: torch.device, frozen_dtype: torch.dtype | None) -> Any:
        """Return the model that nodes train, with the pinned weights."""
        from .hf_network import load_pretrained

        return load_pretrained(self.weights_folder())

    def _adapt(self, model: Any) -> Any:
        """Return ``model`` with gradients enabled for exactly the tensors that are trained."""
        return model

    def _tensor(self, name: str, shape: tuple[int, ...]) -> TensorSpec:
        # The initialiser is unused, because the initial values come from the pinned weights.
        return TensorSpec(name, shape, "zeros")

    def _describe(self) -> Description:
        from .hf_network import embedding_names, empty_model, max_context, trained_parameters

        base = empty_model(folder_of(self.config.pins()["config"]))
        vocab, limit = base.get_input_embeddings().weight.shape[0], max_context(base.config)
        model = self._adapt(base)
        trained, embeddings = trained_parameters(model), embedding_names(model)
        layers: dict[tuple[int, str, int], list[TensorSpec]] = {}
        # The order depends on the names alone, not on the order in which a version of transformers creates modules.
        for name in sorted(trained):
            block = re.match(r"(.*?)\.(\d+)\.", name)
            key = (1, block[1], int(block[2])) if block else (0 if name in embeddings else 2, "", 0)
            layers.setdefault(key, []).append(self._tensor(name, tuple(trained[name].shape)))
        total = sum(parameter.numel() for parameter in model.parameters())
        return Description([layers[key] for key in sorted(layers)], embeddings, total, vocab, limit)

    def _default_initial(self, out: Floats) -> Floats:
        path = self._initial_file
        if not (path.exists() and path.stat().st_size == 4 * self.parameters):
            self._write_initial(path)
        with cache_errors(), path.open("rb") as file:
            for piece in pieces(out):
                file.readinto(piece.data)
        return out

    def _write_initial(self, path: Path) -> None:
        from .hf_network import load_pretrained, trained_parameters

        check_space(path.parent, 4 * self.parameters, "the float32 copy of the initial weights")
        trained = trained_parameters(load_pretrained(self.weights_folder()))
        self._check_shapes({name: tuple(parameter.shape) for name, parameter in trained.items()})
        with cache_errors(), new_file(path) as temporary, temporary.open("wb") as file:
            for tensor in self.tensors:
                file.write(np.ascontiguousarray(trained[tensor.name].detach().numpy(), np.float32).data)

    @property
    def _description_file(self) -> Path:
        config = self.config
        return _derived_file(".json", config.config_hash, config.lora_rank, config.lora_targets)

    @property
    def _initial_file(self) -> Path:
        return _derived_file(".float32", self.config.config_hash, self.config.weights_hash)


def _derived_file(suffix: str, *inputs: object) -> Path:
    """Return the place in the cache for a result that depends on ``inputs`` and on the installed libraries."""
    versions = [importlib.metadata.version(name) for name in ("atoll", "transformers", "peft")]
    return cache_home() / "derived" / (hashlib.sha256(repr((inputs, versions)).encode()).hexdigest()[:32] + suffix)
