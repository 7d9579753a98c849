"""Names what an older manifest trains wrongly because of its model. This module does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from atoll.protocol.rules.manifest import Manifest

from .config import HFModelConfig, read_model_table
from .files import folder_of, read_settings

FIELDS_PROTOCOL = 4
"""The protocol version from which new manifests have the fields that avoid these faults."""
_EXPERT_COUNTS = ("num_local_experts", "num_experts", "n_routed_experts", "moe_num_experts")
_BALANCING_WEIGHTS = ("router_aux_loss_coef", "aux_loss_coef", "moe_loss_weight")


def balancing_weight(settings: Mapping[str, Any]) -> float:
    """Return the weight that the contents of a ``config.json`` give the balancing loss of experts, or 0."""
    values = dict(settings)
    for key in ("text_config", "ffn_config"):
        values |= values[key] if isinstance(values.get(key), dict) else {}
    experts = [values[key] for key in _EXPERT_COUNTS if isinstance(values.get(key), int)]
    if max(experts, default=0) < 2:  # Hybrid families have dense members with the same configuration class.
        return 0.0
    return next((float(values[key]) for key in _BALANCING_WEIGHTS if isinstance(values.get(key), int | float)), 0.0)


def model_faults(manifest: Manifest) -> list[str]:
    """Return a warning for each known fault in how a run trains its model. Only the pinned ``config.json`` is read."""
    config = read_model_table(manifest.model)
    if manifest.protocol >= FIELDS_PROTOCOL or not isinstance(config, HFModelConfig):
        return []
    settings = read_settings(folder_of(config.pins()["config"]) / "config.json", "the model's config.json")
    if not balancing_weight(settings):
        return []
    return [
        "this run trains a mixture of experts without its balancing loss, so a few experts may get most tokens; a new "
        "manifest from `atoll manifest new` adds the loss if transformers defines it"
    ]
