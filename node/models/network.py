"""What training, evaluation and generation need from a model on a device."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

import torch.nn.functional as F
from torch import Tensor, nn

from atoll.protocol.diloco.initial_weights import TensorSpec, elements

NextLogits = Callable[[list[int]], Tensor]
"""Returns the logits of the token that follows a text. Each call passes the previous text with tokens appended."""
IGNORED = -100


class Network(Protocol):
    """A module whose trained parameters are views into one flat float32 vector."""

    @property
    def named(self) -> Mapping[str, nn.Parameter]:
        """The trained parameters by name, in flat order."""

    @property
    def matrices(self) -> Mapping[str, tuple[int, ...]]:
        """For each parameter that Muon updates, the row counts of the matrices that are stacked in it."""

    @property
    def embeddings(self) -> Collection[str]:
        """The parameters that are indexed by token or position. They get no weight decay."""

    def __call__(self, tokens: Tensor) -> Tensor:
        """Return the logits [batch, time, vocabulary] for ``tokens`` [batch, time]."""

    def loss(self, tokens: Tensor, reduction: str = "mean", mask: Tensor | None = None) -> Tensor:
        """Return the cross-entropy, in nats, of predicting each next token.

        Args:
            tokens: Token ids with shape [batch, time + 1].
            reduction: ``"mean"`` or ``"sum"``.
            mask: With shape [batch, time], which predictions count. None means all.
        """

    def predictor(self) -> NextLogits:
        """Return a function that predicts the continuation of one text."""

    def eval(self) -> object:
        """Switch dropout off."""


def cross_entropy(logits: Tensor, targets: Tensor, reduction: str, mask: Tensor | None) -> Tensor:
    """Return the float32 cross-entropy of ``logits`` [batch, time, vocabulary] at the positions that ``mask`` keeps."""
    if mask is not None:
        targets = targets.masked_fill(~mask, IGNORED)
    return F.cross_entropy(logits.float().flatten(0, 1), targets.flatten(), reduction=reduction, ignore_index=IGNORED)


def views_of(tensors: Sequence[TensorSpec], flat: Tensor) -> dict[str, nn.Parameter]:
    """Return a parameter for each tensor that shares its memory with ``flat``."""
    if elements(tensors) != flat.numel():
        raise ValueError(f"expected a flat vector of {elements(tensors)} elements, got {flat.numel()}")
    views, start = {}, 0
    for spec in tensors:
        views[spec.name] = nn.Parameter(flat[start : start + spec.size].view(spec.shape))
        start += spec.size
    return views
