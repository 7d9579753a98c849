"""Finds the weight of the balancing loss in a mixture of experts. This module does not import torch."""

from collections.abc import Mapping
from typing import Any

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
