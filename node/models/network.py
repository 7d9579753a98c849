"""What training, evaluation and generation need from a model on a device."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from atoll.protocol.diloco.initial_weights import TensorSpec, elements

NextLogits = Callable[[list[int]], Tensor]
"""Returns the logits of the token that follows a text. Each call passes the previous text with tokens appended."""
TokenLosses = Callable[[Tensor, Tensor], Tensor]
"""Returns the cross-entropy of each row of logits, given the targets."""
IGNORED = -100
_compiled_losses: list[TokenLosses] = []
"""All threads share this, because a backward pass repeats the chunks of the loss in a thread of its own."""


class Network(Protocol):
    """A module whose trained parameters are views into one flat float32 vector."""

    logits_at_once: int | None
    """The most logits that :meth:`loss` holds at a time, or None for no limit. It changes the result by rounding."""

    @property
    def named(self) -> Mapping[str, nn.Parameter]:
        """The trained parameters by name, in flat order."""

    @property
    def matrices(self) -> Mapping[str, tuple[int, ...]]:
        """For each parameter that Muon updates, the row counts of the matrices that are stacked in it."""

    @property
    def embeddings(self) -> Collection[str]:
        """The parameters that are indexed by token or position. They get no weight decay."""

    def __call__(self, tokens: Tensor, positions: Tensor | None = None) -> Tensor:
        """Return the logits [batch, time, vocabulary] for ``tokens`` and their ``positions``, both [batch, time]."""

    def loss(
        self,
        tokens: Tensor,
        reduction: str = "mean",
        mask: Tensor | None = None,
        positions: Tensor | None = None,
        scored: Tensor | None = None,
    ) -> Tensor:
        """Return the cross-entropy, in nats, of predicting each next token.

        In training mode, a mixture of experts adds its balancing loss to each prediction if the run asks for that.

        Args:
            tokens: Token ids with shape [batch, time + 1].
            reduction: ``"mean"`` or ``"sum"``.
            mask: With shape [batch, time], which predictions count. None means all.
            positions: With shape [batch, time], the position of each of ``tokens[:, :-1]`` in its example, or -1 for
                padding. A token attends only to its own example. None means that each sequence is one example.
            scored: The flat indices of the predictions whose logits are computed. They include all that ``mask``
                keeps, so the loss is the same. None means all.

        Raises:
            ConfigError: A sequence has several examples, and the model cannot keep them apart.
        """

    def predictor(self) -> NextLogits:
        """Return a function that predicts the continuation of one text."""

    def eval(self) -> object:
        """Switch dropout off."""


def select(values: Tensor, scored: Tensor | None) -> Tensor:
    """Return the tokens of ``values`` [batch, time, ...] at the flat indices ``scored``, as one sequence."""
    return values if scored is None else values.flatten(0, 1).index_select(0, scored)[None]


def targets_of(tokens: Tensor, mask: Tensor | None, scored: Tensor | None) -> Tensor:
    """Return the next token of each scored prediction, or :data:`IGNORED` where it does not count."""
    targets = tokens[:, 1:]
    return select(targets if mask is None else targets.masked_fill(~mask, IGNORED), scored)


def cross_entropy(logits: Tensor, targets: Tensor, reduction: str, mask: Tensor | None) -> Tensor:
    """Return the float32 cross-entropy of ``logits`` [batch, time, vocabulary] at the positions that ``mask`` keeps."""
    if mask is not None:
        targets = targets.masked_fill(~mask, IGNORED)
    is_compiled = _compiled_losses and targets.numel() > 1  # A last chunk of one token would need code of its own.
    token_losses: TokenLosses = _compiled_losses[-1] if is_compiled else _TokenLosses.apply
    losses = token_losses(logits.flatten(0, 1), targets.flatten())
    if reduction == "none":
        return losses
    return losses.sum() if reduction == "sum" else losses.sum() / (targets != IGNORED).sum()


@contextlib.contextmanager
def computing_losses_with(token_losses: TokenLosses) -> Iterator[None]:
    """Make :func:`cross_entropy` use compiled code, in whichever kind of model calls it."""
    _compiled_losses.append(token_losses)
    try:
        yield
    finally:
        _compiled_losses.remove(token_losses)


class _TokenLosses(torch.autograd.Function):
    """The cross-entropy of each row of logits. The backward pass turns the log-probabilities into the gradient in
    place, where ``F.cross_entropy`` writes two more float32 tensors of their size."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, targets: Tensor) -> Tensor:
        log_probabilities = F.log_softmax(logits, dim=-1, dtype=torch.float32)
        ctx.save_for_backward(log_probabilities, targets)
        ctx.dtype = logits.dtype
        return F.nll_loss(log_probabilities, targets, reduction="none", ignore_index=IGNORED)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        log_probabilities, targets = ctx.saved_tensors
        counts = (targets != IGNORED).float()[:, None]
        errors = log_probabilities.exp_().scatter_add_(1, targets.clamp(min=0)[:, None], -counts)
        weights = gradient[:, None] * counts
        if errors.is_cuda and ctx.dtype is not torch.float32:  # CUDA rounds in the same kernel, and MPS cannot.
            return torch.mul(errors, weights, out=torch.empty_like(errors, dtype=ctx.dtype)), None
        return errors.mul_(weights).to(ctx.dtype), None


class _Rounded(torch.autograd.Function):
    """Stands for a weight with an existing half-precision copy. The gradients of its uses add up in float32."""

    @staticmethod
    def forward(ctx: Any, weight: Tensor, copy: Tensor) -> Tensor:
        return copy.view_as(copy)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None


def linear_head(weight: Tensor, bias: Tensor | None = None) -> Callable[[Tensor], Tensor]:
    """Return a head for :func:`chunked_cross_entropy`. Its weight is rounded once, not by autocast in every call."""
    kind = weight.device.type
    if not (torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)):
        return lambda hidden: F.linear(hidden, weight, bias)
    copy = weight.detach().to(torch.get_autocast_dtype(kind))
    return lambda hidden: F.linear(hidden, _Rounded.apply(weight, copy), bias)  # type: ignore[no-untyped-call]


def chunked_cross_entropy(
    hidden: Tensor, head: Callable[[Tensor], Tensor], targets: Tensor, reduction: str, mask: Tensor | None, rows: int
) -> Tensor:
    """Like :func:`cross_entropy` of ``head(hidden)``, but with the logits of only ``rows`` tokens in memory at a time.

    The backward pass computes each chunk's logits again, which adds a third to the cost of the head.
    """

    def chunk_loss(part: Tensor, wanted: Tensor) -> Tensor:
        return cross_entropy(head(part[None]), wanted[None], "sum", None)

    if mask is not None:
        targets = targets.masked_fill(~mask, IGNORED)
    chunks = zip(hidden.flatten(0, 1).split(rows), targets.flatten().split(rows), strict=True)
    total = torch.stack([checkpoint(chunk_loss, *chunk, use_reentrant=False) for chunk in chunks]).sum()
    return total if reduction == "sum" else total / (targets != IGNORED).sum()


def chunk_rows(logits_at_once: int | None, tokens: int, vocab: int) -> int | None:
    """Return the tokens in one chunk of the loss, or None if all logits may exist at once."""
    return None if logits_at_once is None or tokens * vocab <= logits_at_once else max(logits_at_once // vocab, 1)


def groups_cost_memory(device: torch.device) -> bool:
    """Return whether grouped-query attention would make torch store all context² scores of each head.

    On CUDA, the only memory-efficient kernel for grouped heads needs half precision and a card that has bfloat16.
    """
    if device.type != "cuda":
        return False
    return not torch.is_autocast_enabled("cuda") or torch.get_autocast_dtype("cuda") is not torch.bfloat16


def views_of(tensors: Sequence[TensorSpec], flat: Tensor) -> dict[str, nn.Parameter]:
    """Return a parameter for each tensor that shares its memory with ``flat``."""
    if elements(tensors) != flat.numel():
        raise ValueError(f"expected a flat vector of {elements(tensors)} elements, got {flat.numel()}")
    views, start = {}, 0
    for spec in tensors:
        views[spec.name] = nn.Parameter(flat[start : start + spec.size].view(spec.shape))
        start += spec.size
    return views
