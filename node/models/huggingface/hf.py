"""A Hugging Face causal language model as a :class:`..spec.ModelSpec`.

Only transformers knows a model's tensors and how its files map to them, but the daemon must not import torch. The list
of tensors and the initial vector are therefore computed once and kept in the cache (see :mod:`..prepare`).
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from atoll.node.hub.access import check_space
from atoll.protocol.base.errors import ConfigError
from atoll.protocol.base.vectors import pieces
from atoll.protocol.diloco.initial_weights import TensorSpec
from atoll.protocol.sync.locations import without_tag

from ..config import HFModelConfig
from ..files import Pin, cache_errors, folder_of, new_file
from ..layer_files import Span
from ..spec import ROUTED, Floats, ModelSpec
from .derived_files import derived_file
from .special_tokens import model_ids

if TYPE_CHECKING:
    import torch

    from ..network import Network


class Description(msgspec.Struct, frozen=True):
    """What atoll needs to know about a model without building it."""

    layers: list[list[TensorSpec]]
    embeddings: list[str]
    total_parameters: int
    vocab: int
    """The rows of the input embedding."""
    max_context: int | None
    """The longest sequence that the model accepts, or None if its configuration states no limit."""
    tables: int = 0
    """The number of trained and frozen parameters in the embeddings and the output head."""
    experts: int = 0
    """The number of parameters in the routed experts of a mixture."""


class HFSpec(ModelSpec):
    """A Hugging Face model whose whole language model is trained. Tied parameters are averaged once.

    Args:
        config: The ``[model]`` table.
        weights: The layers of pipeline stages, which take the place of ``model.weights_hash``.
    """

    config: HFModelConfig

    def __init__(self, config: HFModelConfig, weights: Sequence[Pin] = ()) -> None:
        self.config, self._weights = config, weights

    @cached_property
    def description(self) -> Description:
        """The model's tensors and limits. Computing them needs the configuration but not the weights."""
        path = self._description_file
        try:
            return msgspec.json.decode(path.read_bytes(), type=Description)
        except OSError, msgspec.DecodeError:
            description = self.describe(self.empty_base())[0]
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
        name = without_tag(config.name)
        return f"{name}{revision}{', from scratch' if config.from_scratch else ''}, context {config.context}"

    @property
    def is_prepared(self) -> bool:
        has_initial = self.config.initial_hash is not None or self._initial_file.exists()
        return has_initial and self.is_described

    @property
    def is_described(self) -> bool:
        """Whether the tensors are known without importing torch."""
        return self._description_file.exists()

    @cached_property
    def changed_settings(self) -> dict[str, Any]:
        """The values that the run gives to settings of the pinned ``config.json``. None of them shapes a tensor."""
        changes = model_ids(self.config)
        if self.config.any_context:
            changes["max_position_embeddings"] = max(self.config.context, self.description.max_context or 0)
        return changes

    def build(self, flat: torch.Tensor, frozen_dtype: torch.dtype | None = None) -> Network:
        from .hf_network import HFNetwork

        model = self.load(flat.device, frozen_dtype)
        return HFNetwork(model, self.tensors, self.embeddings, flat, self.config.router_aux_loss_coef)

    def export(self, params: Floats, folder: Path, *, merge: bool = False, dtype: str = "float32") -> float:
        from .hf_saving import save_model

        model, change = self._with_weights(params)
        return save_model(self._with_towers(model), folder, dtype, change)

    def config_folder(self) -> Path:
        """Return the folder with the pinned configuration."""
        return folder_of(self.config.pins()["config"])

    def weights_folder(self) -> Path:
        """Return the folder with the configuration and the pinned weights."""
        pins = self.config.pins()
        return folder_of(pins["config"], *self._weights or [pins["weights"]])

    def empty_base(self, changes: Mapping[str, Any] | None = None) -> Any:
        """Return the pinned model without weights and adapters. Only one that will compute needs ``changes``."""
        from .hf_loading import empty_model
        from .token_rows import add_rows

        model = empty_model(self.config_folder(), multimodal=bool(self.config.multimodal), changes=changes)
        return add_rows(model, self.config.token_ids("added_rows"))

    def pretrained(self, *arguments: Any, **options: Any) -> Any:
        """Return the pinned model without adapters. The arguments are those of :func:`.hf_loading.load_pretrained`."""
        from .hf_loading import load_pretrained
        from .token_rows import add_rows

        options = {"multimodal": bool(self.config.multimodal), "dequantize": self.config.dequantize} | options
        model = load_pretrained(self.weights_folder(), *arguments, changes=self.changed_settings, **options)
        return add_rows(model, self.config.token_ids("added_rows"))

    def _with_weights(self, params: Floats) -> tuple[Any, float]:
        """Return the trained float32 model on the CPU, and the squared norm of what training has added to it."""
        import torch

        from .hf_loading import trained_parameters
        from .hf_saving import squared_norm

        model = self._adapt(self.pretrained())
        trained, change = trained_parameters(model), 0.0
        for name, values in self.unflatten(params).items():
            change += squared_norm(torch.from_numpy(values) - trained[name].data)
            trained[name].data = torch.from_numpy(values)
        return model, change

    def _lacks_towers(self, model: Any) -> bool:
        """Return whether ``model`` is the text-only class of a multimodal base, as without ``model.multimodal``."""
        from .hf_loading import read_configuration
        from .multimodal import is_multimodal

        whole = read_configuration(self.config_folder())
        return type(model.config) is not type(whole) and is_multimodal(whole) and not self.config.from_scratch

    def _with_towers(self, model: Any) -> Any:
        """Return ``model`` in the architecture of its base."""
        from .multimodal import language_modules, name_in_whole

        if self._lacks_towers(model):
            with suppress(ConfigError):  # The base's files may hold only its language model.
                whole = self.pretrained(multimodal=True)
                names = language_modules(model), language_modules(whole)
                state = {name_in_whole(name, *names): tensor for name, tensor in model.state_dict().items()}
                whole.load_state_dict(whole.state_dict() | state)
                return whole
        return model

    def load(
        self, device: torch.device | None = None, frozen_dtype: torch.dtype | None = None, span: Span | None = None
    ) -> Any:
        """Return the model that nodes train, with the pinned weights of all layers or of those in ``span``."""
        return self._load_as(span)

    def _load_as(self, span: Span | None, *arguments: Any, **options: Any) -> Any:
        """Like :meth:`load`, with the type and the quantization that :func:`.hf_loading.load_pretrained` takes."""
        from .multimodal import remove_towers

        model = self.pretrained(*arguments, span=span, **options)
        if self.config.multimodal:
            remove_towers(model)
        return self._adapt(model)

    def _adapt(self, model: Any) -> Any:
        """Return ``model`` with gradients enabled for exactly the tensors that are trained."""
        for parameter in self._unused_parameters(model):
            parameter.requires_grad_(False)
        return model

    def _unused_parameters(self, model: Any) -> list[Any]:
        """Return the parameters of a multimodal model that do not belong to its language model."""
        from .multimodal import outside_language_model

        if not self.config.multimodal:
            return []
        outside = outside_language_model(model)
        return [parameter for name, parameter in model.named_parameters() if re.fullmatch(outside, name)]

    def _tensor(self, name: str, shape: tuple[int, ...]) -> TensorSpec:
        # The initialiser is unused, because the initial values come from the pinned weights.
        return TensorSpec(name, shape, "zeros")

    def describe(self, base: Any) -> tuple[Description, Any]:
        """Return the description for a model of this architecture, and that model with any adapters."""
        from .hf_loading import embedding_names, max_context, trained_parameters

        unused = set(self._unused_parameters(base))
        sizes = {name: parameter.numel() for name, parameter in base.named_parameters() if parameter not in unused}
        tables = sum(sizes.get(name, 0) for name in embedding_names(base))
        experts = sum(size for name, size in sizes.items() if re.search(ROUTED, name))
        vocab, limit = base.get_input_embeddings().weight.shape[0], max_context(base.config)
        model = self._adapt(base)
        trained, embeddings = trained_parameters(model), embedding_names(model)
        layers: dict[tuple[int, str, int], list[TensorSpec]] = {}
        # The order depends on the names alone, not on the order in which a version of transformers creates modules.
        for name in sorted(trained):
            block = re.match(r"(.*?)\.(\d+)\.", name)
            key = (1, block[1], int(block[2])) if block else (0 if name in embeddings else 2, "", 0)
            layers.setdefault(key, []).append(self._tensor(name, tuple(trained[name].shape)))
        total = sum(parameter.numel() for parameter in model.parameters() if parameter not in unused)
        ordered = [layers[key] for key in sorted(layers)]
        return Description(ordered, embeddings, total, vocab, limit, tables, experts), model

    def _default_initial(self, out: Floats) -> Floats:
        return read_pretrained(self, self._initial_file, self.load, out)

    @property
    def _description_file(self) -> Path:
        config = self.config
        lora = config.lora_rank, config.lora_targets, config.lora_tokens
        return derived_file(".json", config.config_hash, *lora, config.multimodal, config.added_rows)

    @property
    def _initial_file(self) -> Path:
        return float32_copy(self.config)


def float32_copy(config: HFModelConfig) -> Path:
    """Return the place in the cache for the pretrained weights as one vector, or for those of its stage."""
    if config.stage is not None:
        weights = config.pins()["weights"]
        return derived_file(".float32", config.config_hash, weights.digest, weights.span, config.added_rows)
    return derived_file(".float32", config.config_hash, config.weights_hash, config.multimodal, config.added_rows)


def read_pretrained(spec: ModelSpec, path: Path, load: Callable[[], Any], out: Floats) -> Floats:
    """Fill ``out`` with the tensors of ``spec`` from ``path``, which is written once from the model of ``load``."""
    if not (path.exists() and path.stat().st_size == 4 * spec.parameters):
        check_space(path.parent, 4 * spec.parameters, "the float32 copy of the initial weights")
        model = load()
        with cache_errors(), new_file(path) as temporary, temporary.open("wb") as file:
            for tensor in spec.tensors:
                file.write(np.ascontiguousarray(model.get_parameter(tensor.name).detach().numpy(), np.float32).data)
        del model
    with cache_errors(), path.open("rb") as source:
        for piece in pieces(out):
            source.readinto(piece.data)
    return out
