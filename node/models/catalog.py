"""Selects the :class:`.spec.ModelSpec` for a ``[model]`` table."""

from atoll.protocol.base.errors import AtollError
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.manifest import Manifest

from .builtin import BuiltinSpec
from .config import AnyModelConfig, ModelConfig, read_model_table
from .huggingface.hf import HFSpec
from .huggingface.lora import LoraSpec
from .module import ModuleSpec
from .module_config import ModuleConfig
from .spec import ModelSpec
from .staged import StagedSpec


def spec_of(config: AnyModelConfig) -> ModelSpec:
    """Return the model that ``config`` describes. No file is read until the model is used."""
    if not isinstance(config, ModuleConfig) and config.cuts is not None:
        return StagedSpec(config)
    if isinstance(config, ModelConfig):
        return BuiltinSpec(config)
    if isinstance(config, ModuleConfig):
        return ModuleSpec(config)
    return HFSpec(config) if config.lora_rank is None else LoraSpec(config)


def local_initial(chain: Manifest) -> GlobalState | None:
    """Return the state that a chain of the first phase starts from, if this machine has it without a download."""
    try:
        spec = spec_of(read_model_table(chain.model))
        state = GlobalState.fresh(chain.layout, spec.initial()) if spec.is_prepared else None
    except AtollError, OSError, ValueError:
        return None
    return state if state is not None and state.digest().hex() == chain.state.theta0 else None
