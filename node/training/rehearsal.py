"""The rehearsal loss: the KL divergence of a model with adapters from its base, on ordinary conversations."""

from __future__ import annotations

from typing import Protocol

import torch
import torch.nn.functional as F
from torch import Tensor

from atoll.node.data.samples import Batch
from atoll.node.models.network import select
from atoll.node.sizing.passes import fixed_passes

from .passes.trimming import Pass, split, trimmed_lengths

LOGIT_COPIES = 3
"""The divergence holds about so many times the logits that the cross-entropy holds."""


class Adapted(Protocol):
    """A network whose trained weights are adapters on a frozen base."""

    def scored_logits(self, tokens: Tensor, scored: Tensor | None, *, is_base: bool = False) -> Tensor:
        """Return the logits of the predictions at the flat indices ``scored``, with the adapters or without."""


def rehearsal_passes(rows: Batch, tokens_at_once: int) -> list[Pass]:
    """Divide rows into passes. Their number depends only on the shape of ``rows``, so all ranks make as many."""
    width = rows.tokens.shape[1] - 1
    lengths = trimmed_lengths(rows, range(1, width)).tolist()
    return split(rows, fixed_passes(lengths, max(tokens_at_once // (LOGIT_COPIES * width), 1)))


def divergence(network: Adapted, tokens: Tensor, mask: Tensor, scored: Tensor | None) -> Tensor:
    """Return the sum of KL(base ‖ model) over the predictions that ``mask`` keeps.

    The arguments are those of :meth:`atoll.node.models.network.Network.loss`.
    """
    inputs = tokens[:, :-1]
    with torch.no_grad():
        base = F.log_softmax(network.scored_logits(inputs, scored, is_base=True), dim=-1, dtype=torch.float32)
    own = F.log_softmax(network.scored_logits(inputs, scored), dim=-1, dtype=torch.float32)
    return (token_divergences(base, own) * select(mask, scored)).sum()


def token_divergences(base: Tensor, own: Tensor) -> Tensor:
    """Return KL(base ‖ own) for each prediction, given log-probabilities along the last dimension."""
    return F.kl_div(own, base, reduction="none", log_target=True).sum(dim=-1)
