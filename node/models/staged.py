"""A model that is cut into pipeline stages, as a :class:`.spec.ModelSpec`.

``model.cuts`` says where the model is cut. With ``model.stage``, which only a stage's derived manifest has, the spec
describes that stage alone. Otherwise it describes the whole model, whose flat vector is the stages' vectors in order.
"""

import math
from collections.abc import Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from atoll.protocol.base.errors import ConfigError, ManifestError
from atoll.protocol.diloco.initial_weights import TensorSpec, elements, fill

from .builtin import BuiltinSpec
from .config import HFModelConfig, ModelConfig
from .cuts import balanced_cuts, block_ranges, parse_cuts, projection
from .files import MissingFile, folder_of, read_settings
from .huggingface.hf import HFSpec, float32_copy, read_pretrained
from .huggingface.lora import LoraSpec
from .layer_files import EMBEDDING, HEAD, layer_of
from .spec import Floats, ModelSpec

if TYPE_CHECKING:
    import torch

    from .network import Network

_EXPERT_FAMILIES = ("mixtral", "qwen2_moe", "qwen3_moe", "olmoe", "granitemoe", "gpt_oss")
FAMILIES = (
    *("llama", "mistral", "qwen2", "qwen3", "smollm3", "olmo2", "phi3", "gemma", "gemma2", "gemma3_text", "gemma3"),
    *_EXPERT_FAMILIES,
)
"""The ``model_type`` values of the Hugging Face architectures that can be cut. Only the hidden state passes from one
of their blocks to the next."""
HF_EMBEDDING, HF_NORM, HF_HEAD = "model.embed_tokens.weight", "model.norm.weight", "lm_head.weight"

Layer = Sequence[TensorSpec]


class Parts(NamedTuple):
    """The tensors of an uncut model, by where they belong."""

    embedding: Layer
    blocks: Sequence[Layer]
    head: Layer
    """The final norm and the output head, which is never tied to the embedding."""
    is_tied: bool
    """Whether the uncut model uses its embedding as its head."""

    def balanced_cuts(self, stages: int) -> tuple[int, ...]:
        """Return the cuts that give the stages equal numbers of parameters, as far as possible."""
        sizes = [elements(block) for block in self.blocks]
        return balanced_cuts(sizes, stages, before=elements(self.embedding), after=elements(self.head))


def uncut(config: ModelConfig | HFModelConfig) -> BuiltinSpec | HFSpec:
    """Return the model from which the stages of ``config`` are cut."""
    whole = dict.fromkeys(("cuts", "stage", "stage_hashes"))
    if isinstance(config, ModelConfig):
        return BuiltinSpec(config.model_copy(update=whole | {"bottleneck": None}))
    layers = [pin for pin in config.pins().values() if pin.span is not None]
    kind = HFSpec if config.lora_rank is None else LoraSpec
    return kind(config.model_copy(update=whole | {"layer_hashes": None}), layers)


def _without_adapters(config: HFModelConfig) -> HFSpec:
    fields = ("lora_rank", "lora_alpha", "lora_targets", "lora_tokens", "base_dtype", "quantize_experts")
    return HFSpec(config.model_copy(update=dict.fromkeys(fields)))


def parts_of(spec: ModelSpec) -> Parts:
    """Sort the tensors of an uncut model, without adapters. Raises :class:`ManifestError` if it cannot be cut."""
    config = spec.config
    if isinstance(config, ModelConfig):
        untied = BuiltinSpec(config.model_copy(update={"tied": False})).layers
        return Parts(untied[0], untied[1:-1], untied[-1], config.tied)
    if not isinstance(config, HFModelConfig):
        raise ManifestError("a model of your own cannot be cut into stages, because atoll does not have its code")
    check_family(config)
    spec = _without_adapters(config)
    named = {tensor.name.replace(".language_model.", "."): tensor for tensor in spec.tensors}
    blocks = [layer for layer in spec.layers if layer_of(layer[0].name).startswith("layers.")]
    head = named.get(HF_HEAD, TensorSpec(HF_HEAD, named[HF_EMBEDDING].shape, "zeros"))
    return Parts([named[HF_EMBEDDING]], blocks, [named[HF_NORM], head], HF_HEAD not in named)


def check_family(config: HFModelConfig) -> None:
    """Raise :class:`ManifestError` if a Hugging Face model cannot be cut. Only its ``config.json`` is read."""
    if (family := _family(config)) not in FAMILIES:
        kind = "multimodal architecture" if config.multimodal else "architecture"
        raise ManifestError(
            f"the {kind} {family!r} cannot be cut into stages; those "
            f"that can are {', '.join(FAMILIES)} and the built-in model"
        )
    if family == "gemma3" and not config.multimodal:
        raise ManifestError("gemma3 with stages needs multimodal = true in [model]")


def _family(config: HFModelConfig) -> str:
    settings = read_settings(folder_of(config.pins()["config"]) / "config.json", "the model's config.json")
    return str(settings.get("model_type"))[:80]


class StagedSpec(ModelSpec):
    """A model with cuts, or one of its stages."""

    config: ModelConfig | HFModelConfig

    def __init__(self, config: ModelConfig | HFModelConfig) -> None:
        self.config = config
        self.base = uncut(config)
        self.count = len(parse_cuts(config.cuts)) + 1
        """The number of stages of the whole model."""
        self.has_adapters = isinstance(self.base, LoraSpec)
        self.bottleneck = config.bottleneck if isinstance(config, ModelConfig) else None

    def stage(self, index: int) -> StagedSpec:
        """Return the spec of one stage."""
        return StagedSpec(self.config.model_copy(update={"stage": index}))

    @cached_property
    def parts(self) -> Parts:
        return parts_of(self.base)

    @cached_property
    def blocks(self) -> list[range]:
        """The transformer blocks of each stage."""
        return block_ranges(parse_cuts(self.config.cuts), len(self.parts.blocks))

    @property
    def vocabulary(self) -> int:
        return self.parts.embedding[0].shape[0]

    @property
    def width(self) -> int:
        """The number of values per token that cross a cut."""
        return self.bottleneck or self.parts.embedding[0].shape[1]

    @property
    def experts(self) -> int:
        """The number of experts in a block of a mixture, or 0."""
        return next((one.shape[0] for block in self.parts.blocks for one in block if len(one.shape) == 3), 0)

    @property
    def sums(self) -> int:
        """The number of further values that cross a cut with each micro-batch, for the balancing loss of experts."""
        return 2 * self.experts if isinstance(self.config, HFModelConfig) and self.config.router_aux_loss_coef else 0

    @cached_property
    def layers(self) -> list[Layer]:
        layers_of = self._adapters_of if self.has_adapters else self._layers_of
        return [layer for index in self._held for layer in layers_of(index)]

    @property
    def total_parameters(self) -> int:
        if not self.has_adapters:
            return self.parameters
        if self.config.stage is None:
            return self.base.total_parameters
        return self.parameters + sum(map(elements, self._layers_of(self.config.stage)))

    @property
    def _held(self) -> Sequence[int]:
        return range(self.count) if self.config.stage is None else [self.config.stage]

    def _layers_of(self, index: int) -> list[Layer]:
        parts, narrow = self.parts, self.bottleneck
        wide = parts.embedding[0].shape[1]
        layers = [parts.blocks[block] for block in self.blocks[index]]
        if index == 0:
            layers.insert(0, parts.embedding)
        elif narrow:
            layers.insert(0, [TensorSpec(projection(index, "up"), (wide, narrow), "zeros")])
        if index == self.count - 1:
            layers.append(parts.head)
        elif narrow:
            layers.append([TensorSpec(projection(index + 1, "down"), (narrow, wide), "zeros")])
        return layers

    def _adapters_of(self, index: int) -> list[Layer]:
        assert isinstance(self.config, HFModelConfig)
        if self.config.lora_tokens and self.parts.is_tied:
            raise ManifestError(
                "model.lora_tokens does not go with --stages if the embedding and the head are tied; leave out "
                "--stages, or choose a model that knows the chat template's tokens, such as an instruction-tuned one. "
                "With --set model.lora_tokens= the rows stay frozen, and the model may not learn to end its turns"
            )
        found: dict[str, list[TensorSpec]] = {
            EMBEDDING: [],
            **{f"layers.{n}": [] for n in self.blocks[index]},
            HEAD: [],
        }
        span = self.config.spans[index]
        for tensor in self.base.tensors:
            if span.holds(layer := layer_of(tensor.name)):
                found[layer].append(tensor)
        return [tensors for tensors in found.values() if tensors]

    @property
    def embeddings(self) -> frozenset[str]:
        if self.has_adapters:
            return frozenset(self.base.embeddings)
        return frozenset((self.parts.embedding[0].name, self.parts.head[-1].name))

    @property
    def summary(self) -> str:
        if self.config.stage is not None:
            return f"stage {self.config.stage} of {self.base.summary}"
        narrow = f" with a bottleneck of {self.bottleneck}" if self.bottleneck else ""
        return f"{self.base.summary}, in {self.count} stages{narrow}"

    @property
    def is_prepared(self) -> bool:
        if not isinstance(self.base, HFSpec):
            return True
        files = (self.stage(index)._initial_file for index in self._held)
        is_described = self.base.is_described and _without_adapters(self.base.config).is_described
        return is_described and all(file is None or file.exists() for file in files)

    @property
    def _initial_file(self) -> Path | None:
        """The float32 copy of a stage's pretrained layers, if they are its initial weights."""
        pins = self.config.pins()
        if self.has_adapters or "weights" not in pins or "initial" in pins:
            return None
        assert isinstance(self.config, HFModelConfig)  # No other model pins weights.
        return float32_copy(self.config)

    def build(self, flat: torch.Tensor, frozen_dtype: torch.dtype | None = None) -> Network:
        from .stage_network import JoinedStages, build_stage

        if isinstance(self.base, LoraSpec) and self.config.stage is None:
            from .huggingface.hf_network import HFNetwork

            model = self.base.load(flat.device, frozen_dtype)
            return HFNetwork(model, self.tensors, self.embeddings, flat, self.base.config.router_aux_loss_coef)
        stages = [self.stage(index) for index in self._held]
        pieces = flat.split([stage.parameters for stage in stages])
        built = [build_stage(stage, piece, frozen_dtype) for stage, piece in zip(stages, pieces, strict=True)]
        return JoinedStages(built, self.config.context)

    def export(self, params: Floats, folder: Path, *, merge: bool = False, dtype: str = "float32") -> float:
        if self.config.stage is not None:
            raise ConfigError(f"these weights are only stage {self.config.stage} of the model; give the run's address")
        if self.bottleneck:
            raise ConfigError(
                "a model with a bottleneck between its stages has no class in transformers; use its "
                "checkpoint, which is a safetensors file that `atoll generate` and `--init-from` read"
            )
        if isinstance(self.base, BuiltinSpec):
            return self.base.export(params, folder, dtype=dtype)
        if self.has_adapters:
            return self.base.export(self.base.flatten(self.unflatten(params)), folder, merge=merge, dtype=dtype)
        from .huggingface.hf_saving import save_model
        from .stage_network import untied_model

        change = 0.0 if dtype == "float32" else self._squared_change(params)
        return save_model(untied_model(self, self.unflatten(params)), folder, dtype, change)

    def _squared_change(self, params: Floats) -> float:
        """Return the squared distance from the initial weights, or NaN if they are not on this machine."""
        if not self.is_prepared:
            return math.nan
        try:
            difference = self.initial()
        except MissingFile:
            return math.nan
        difference -= params
        return float(np.linalg.norm(difference)) ** 2

    def _default_initial(self, out: Floats) -> Floats:
        if self.config.stage is None:
            sizes = [self.stage(index).parameters for index in self._held]
            for index, piece in enumerate(np.split(out, np.cumsum(sizes)[:-1])):
                self.stage(index).initial(piece)
            return out
        if isinstance(self.base, HFSpec) and (path := self._initial_file) is not None:
            return read_pretrained(self, path, partial(self.base.load, span=self.config.pins()["weights"].span), out)
        # A tensor keeps its number in the uncut model, and with it its initial values.
        numbers = {tensor.name: number for number, tensor in enumerate(self.base.tensors)}
        for tensor, values in zip(self.tensors, self.unflatten(out).values(), strict=True):
            if tensor.name in numbers:
                fill(self.config.seed, numbers[tensor.name], tensor, values.reshape(-1))
            else:  # A bottleneck starts by passing on the first values of the hidden state unchanged.
                values[:] = np.eye(*tensor.shape, dtype=np.float32)
        return out
