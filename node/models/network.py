"""What training, evaluation and generation need from a model on a device."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.protocol.diloco.initial_weights import TensorSpec, elements

from .device_batch import DeviceBatch

NextLogits = Callable[[list[int]], Tensor]
"""Returns the logits of the token that follows a text. Each call passes the previous text with tokens appended."""


class Outputs(NamedTuple):
    """What a network computes for a batch, and from which :mod:`.loss` computes the loss."""

    values: Tensor
    """The logits of the scored predictions, with shape [batch, time, vocabulary], or else the input of ``head``."""
    head: ChunkedHead | None = None
    """Given if the logits exceed :attr:`Network.logits_at_once`."""
    balancing: Balancing | None = None
    """Given by a mixture of experts in training mode, if the run asks for a balancing loss."""


class ChunkedHead(NamedTuple):
    """Turns hidden states into logits, for at most ``rows`` tokens at a time."""

    logits_of: Callable[[Tensor], Tensor]
    rows: int


class Balancing(NamedTuple):
    """How unevenly a pass has used the experts. Each prediction that counts adds ``weight`` times ``loss``."""

    loss: Tensor
    weight: float = 1.0


class Network(Protocol):
    """A module whose trained parameters are views into one flat float32 vector."""

    logits_at_once: int | None
    """The most logits that a loss holds at a time, or None for no limit. It changes the result by rounding."""

    @property
    def named(self) -> Mapping[str, nn.Parameter]:
        """The trained parameters by name, in flat order."""

    @property
    def matrices(self) -> Mapping[str, tuple[int, ...]]:
        """For each parameter that Muon updates, the row counts of the matrices that are stacked in it."""

    @property
    def decayed(self) -> Collection[str]:
        """The parameters that get weight decay: the :attr:`matrices`, and other weights such as a stack of experts."""

    def __call__(self, tokens: Tensor, positions: Tensor | None = None) -> Tensor:
        """Return the logits [batch, time, vocabulary] for ``tokens`` and their ``positions``, both [batch, time]."""

    def outputs(self, batch: DeviceBatch) -> Outputs:
        """Run the forward pass of a loss on the inputs of ``batch``.

        Raises:
            ConfigError: A sequence has several examples, and the model cannot keep them apart.
        """

    def predictor(self) -> NextLogits:
        """Return a function that predicts the continuation of one text."""

    def eval(self) -> object:
        """Switch dropout off."""


class _Rounded(torch.autograd.Function):
    """Stands for a weight with an existing half-precision copy. The gradients of its uses add up in float32."""

    @staticmethod
    def forward(ctx: Any, weight: Tensor, copy: Tensor) -> Tensor:
        return copy.view_as(copy)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None


def linear_head(weight: Tensor, bias: Tensor | None = None) -> Callable[[Tensor], Tensor]:
    """Return the function of a :class:`ChunkedHead`. Its weight is rounded once, not by autocast in every call."""
    kind = weight.device.type
    if not (torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)):
        return lambda hidden: F.linear(hidden, weight, bias)
    copy = weight.detach().to(torch.get_autocast_dtype(kind))
    return lambda hidden: F.linear(hidden, _Rounded.apply(weight, copy), bias)  # type: ignore[no-untyped-call]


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
