"""Says what a run does not do for the experts of a mixture: balance them, or train them with Muon."""

import math
import re

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import HFModelConfig, InnerConfig, read_model_table
from atoll.node.models.huggingface.hf import HFSpec
from atoll.node.models.spec import ROUTED
from atoll.node.models.staged import StagedSpec
from atoll.protocol.rules.manifest import Manifest


def expert_warnings(manifest: Manifest) -> list[str]:
    """Return the warnings for a run that trains routed experts, if this machine has described its model before."""
    config = read_model_table(manifest.model)
    if not isinstance(config, HFModelConfig) or config.unpinned():
        return []
    spec = spec_of(config)
    whole = spec.base if isinstance(spec, StagedSpec) else spec
    if not isinstance(whole, HFSpec) or not whole.is_described:
        return []
    experts = [tensor for tensor in whole.tensors if re.search(ROUTED, tensor.name)]
    if not experts:  # LoRA leaves experts and routers frozen.
        return []

    warnings = []
    # A weight of 0 is the organiser's choice.
    if config.router_aux_loss_coef is None:
        warnings.append(_unbalanced(whole))
    inner = InnerConfig.from_table(manifest.inner)
    stacked = sum(math.prod(tensor.shape) for tensor in experts if len(tensor.shape) > 2)
    optimizer = inner.optimizer_spec
    if optimizer.needs_whole_matrices and stacked:
        warnings.append(
            f"{optimizer.title} does not train the experts, which are {stacked / whole.parameters:.0%} of the trained "
            "weights; AdamW does, so set their rate with inner.adamw_lr"
        )
    return warnings


def _unbalanced(spec: HFSpec) -> str:
    from atoll.node.models.huggingface.balancing import has_balancing_loss

    model = spec.empty_base()
    if has_balancing_loss(model):
        return (
            "the balancing loss of this model's experts has no weight, so a few experts may get most tokens; give a "
            "new run --set model.router_aux_loss_coef=0.001, or 0 to do without it"
        )
    cause = (
        f"atoll cannot balance the experts of {model.config.model_type}, for which transformers defines no such loss"
    )
    if spec.config.from_scratch:
        return f"{cause}, so most of them may stay unused; choose a family that has one, such as qwen3_moe or olmoe"
    return f"{cause}, so a long run may leave some of them unused; with LoRA, the routers stay as they are"
