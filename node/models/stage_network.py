"""The torch modules of pipeline stages. A stage maps tokens or hidden states to hidden states or logits."""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.protocol.diloco.initial_weights import TensorSpec

from .config import HFModelConfig, ModelConfig
from .cuts import projection
from .device_batch import DeviceBatch, select
from .huggingface.balancing import add_routing, loss_of_routing
from .huggingface.hf import HFSpec
from .huggingface.hf_loading import outside_stage
from .huggingface.hf_network import equip, moved, position_inputs, scored_output, use_views
from .huggingface.tensor_kinds import expert_stacks, tensor_kinds
from .network import NextLogits, Outputs, views_of
from .rms_norm import RMSNorm
from .spec import Floats, ModelSpec
from .tensor_specs import matrices
from .transformer import Block, rotations, run_blocks


class CutModel(Protocol):
    """What the modules need from a :class:`.staged.StagedSpec`."""

    config: ModelConfig | HFModelConfig
    count: int

    @property
    def base(self) -> ModelSpec: ...
    @property
    def experts(self) -> int: ...
    @property
    def blocks(self) -> Sequence[range]: ...
    @property
    def tensors(self) -> Sequence[TensorSpec]: ...
    @property
    def embeddings(self) -> frozenset[str]: ...


class Stage(nn.Module):
    """One stage, whose parameters are views into ``flat``. Only the last one uses ``scored``, for its logits."""

    def __init__(self, spec: CutModel, flat: Tensor) -> None:
        super().__init__()
        assert spec.config.stage is not None
        self.index = spec.config.stage
        self.is_first, self.is_last = self.index == 0, self.index == spec.count - 1
        self.named = views_of(spec.tensors, flat)
        self.decayed: frozenset[str] = frozenset()
        self.matrices: dict[str, tuple[int, ...]] = {}


class BuiltinStage(Stage):
    """A stage of the built-in transformer."""

    turn: Tensor

    def __init__(self, spec: CutModel, flat: Tensor, config: ModelConfig) -> None:
        super().__init__(spec, flat)
        named = self.named
        self.blocks = nn.ModuleList(
            Block(config, {name.rsplit(".", 1)[1]: p for name, p in named.items() if name.startswith(f"layers.{i}.")})
            for i in spec.blocks[self.index]
        )
        self.norm = RMSNorm(named["norm"]) if self.is_last else None
        self.up = named.get(projection(self.index, "up"))
        self.down = named.get(projection(self.index + 1, "down"))
        turn = rotations(config.width // config.heads, config.context, config.rope_theta)
        self.register_buffer("turn", turn.to(flat.device), persistent=False)
        self.matrices = {name: rows for name, rows in matrices(config) if name in named}
        # The projections of a bottleneck are decayed too.
        self.decayed = frozenset(name for name, p in named.items() if p.dim() == 2 and name not in spec.embeddings)

    def forward(self, x: Tensor, positions: Tensor | None = None, scored: Tensor | None = None) -> Tensor:
        if self.is_first:
            x = F.embedding(x, self.named["embedding"])
        elif self.up is not None:
            x = F.linear(x, self.up).float()
        x = run_blocks(self.blocks, x, self.turn, positions)
        if self.norm is not None:
            return F.linear(select(self.norm(x), scored), self.named["head"])
        return x if self.down is None else F.linear(x, self.down)


class _Absent(nn.Module):
    """Stands in for a module of another stage. Blocks keep their numbers, which select their attention masks."""

    def forward(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        return hidden_states


class HFStage(Stage):
    """A stage of a Hugging Face model. The other stages' weights are never allocated."""

    def __init__(self, spec: CutModel, flat: Tensor, frozen_dtype: torch.dtype | None = None) -> None:
        super().__init__(spec, flat)
        config, base = spec.config, spec.base
        assert isinstance(config, HFModelConfig)
        assert isinstance(base, HFSpec)
        span, self._balancing = config.spans[self.index], config.router_aux_loss_coef or 0.0
        if config.lora_rank is None:
            model = _with_buffers(_untied(base.empty_base(base.changed_settings), self.named))
        else:  # peft sees all layers, so that it chooses the same adapters as for the whole model.
            use_views(adapted := base.load(flat.device, frozen_dtype, span), self.named)
            model = adapted.get_base_model()
        self.decayed, self.matrices = tensor_kinds(model, self.named, spec.embeddings)
        for name in outside_stage(model, span):
            model.set_submodule(name, _Absent())
        if not self.is_first and hasattr(model.model, "embedding_multiplier"):  # Granite scales any input.
            model.model.embedding_multiplier = 1.0
        equip(model)
        self.model, self._settings = moved(model, flat.device), model.config.to_dict()
        self._has_routers = bool(spec.experts) and bool(expert_stacks(model))
        self._options = {"use_cache": False} | ({"output_router_logits": False} if spec.experts else {})
        self.train()

    def forward(self, x: Tensor, positions: Tensor | None = None, scored: Tensor | None = None) -> Tensor:
        return self._run(x, positions, scored)[0]

    def routed(
        self, x: Tensor, sums: Tensor, positions: Tensor | None = None, scored: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Like :meth:`forward`, but also add this stage's layers to the sums of :func:`add_routing`."""
        output, router_logits = self._run(x, positions, scored, output_router_logits=self._has_routers)
        is_text = torch.ones(x.shape[:2], device=x.device) if positions is None else positions >= 0
        return output, add_routing(sums, router_logits, self.model.config.num_experts_per_tok, is_text)

    def balancing_loss(self, sums: Tensor) -> Tensor:
        """Return what a mixture of experts adds to the loss of a prediction, from the sums of the last stage."""
        return self._balancing * loss_of_routing(sums, self.model.config.num_experts_per_tok)

    def _run(
        self, x: Tensor, positions: Tensor | None, scored: Tensor | None, **options: bool
    ) -> tuple[Tensor, Sequence[Tensor]]:
        given = {"input_ids": x} if self.is_first else {"inputs_embeds": x.to(self._hidden_dtype)}
        arguments = {**given, **position_inputs(self._settings, positions), **self._options, **options}
        if self.is_last:
            output = scored_output(self.model, x.shape[:2], scored, arguments)
        else:
            output = self.model.model(**arguments)
        return output.logits if self.is_last else output.last_hidden_state, output.get("router_logits") or ()

    @property
    def _hidden_dtype(self) -> torch.dtype:
        """The type of the hidden state in the whole model, which is that of its frozen weights."""
        frozen = (p.dtype for p in self.model.parameters() if p.is_floating_point() and not p.requires_grad)
        return next(frozen, torch.float32)


def build_stage(spec: CutModel, flat: Tensor, frozen_dtype: torch.dtype | None = None) -> Stage:
    """Return the stage that ``spec`` describes, in training mode and on the device of ``flat``."""
    if isinstance(spec.config, ModelConfig):
        return BuiltinStage(spec, flat, spec.config)
    return HFStage(spec, flat, frozen_dtype)


class JoinedStages(nn.Module):
    """Consecutive stages on one device, as a :class:`.network.Network` without chunks or a balancing loss."""

    logits_at_once: int | None = None

    def __init__(self, stages: Sequence[Stage], context: int) -> None:
        super().__init__()
        self.stages = nn.Sequential(*stages)
        self.named = {name: parameter for stage in stages for name, parameter in stage.named.items()}
        self.matrices = {name: rows for stage in stages for name, rows in stage.matrices.items()}
        self.decayed = frozenset(name for stage in stages for name in stage.decayed)
        self._context = context

    def forward(self, tokens: Tensor, positions: Tensor | None = None, scored: Tensor | None = None) -> Tensor:
        x = tokens
        for stage in self.stages:
            x = stage(x, positions, scored)
        return x

    def outputs(self, batch: DeviceBatch) -> Outputs:
        """See :meth:`.network.Network.outputs`."""
        return Outputs(self(batch.inputs, batch.positions, batch.scored))

    def predictor(self) -> NextLogits:
        """See :meth:`.network.Network.predictor`."""
        device = next(iter(self.named.values())).device
        return lambda text: self(torch.tensor([text[-self._context :]], device=device))[0, -1]


def untied_model(spec: CutModel, tensors: Mapping[str, Floats]) -> Any:
    """Return the transformers model with these weights, for saving. Any towers are the pretrained ones."""
    base = spec.base
    assert isinstance(base, HFSpec)
    model = base.pretrained() if base.config.multimodal else base.empty_base(base.changed_settings)
    return _untied(model, {name: nn.Parameter(torch.from_numpy(values)) for name, values in tensors.items()})


def _untied(model: Any, named: Mapping[str, nn.Parameter]) -> Any:
    """Untie a transformers model, and give it these parameters."""
    model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = False
    for name, parameter in named.items():
        module, _, attribute = name.rpartition(".")
        setattr(model.get_submodule(module), attribute, parameter)
    return model


def _with_buffers(model: Any) -> Any:
    """Compute the buffers of a transformers model that was built on the ``meta`` device."""
    body, embedding = model.get_decoder(), model.get_input_embeddings()
    body.rotary_emb = type(body.rotary_emb)(config=body.config)
    if hasattr(embedding, "embed_scale"):
        embedding.embed_scale = torch.tensor(embedding.scalar_embed_scale)
    return model
