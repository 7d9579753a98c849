"""Keeps what a frozen base predicts along rehearsed conversations, so that a node computes each of them only once.

It keeps hidden states, because whole distributions would take gigabytes, and the likeliest tokens alone would change
the loss.
"""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from .rehearsal import Conversation

MAX_BYTES = 1 << 28
"""More is not kept from one step to the next. All conversations take less, unless the states have to be logits."""


class BaseStates:
    """The results of :meth:`atoll.node.models.loss.Adapted.base_states` in the host's memory, by conversation."""

    def __init__(self) -> None:
        self._states: dict[Conversation, Tensor] = {}
        self._bytes = 0
        self._precision: tuple[torch.dtype, bool] | None = None

    def begin_step(self, dtype: torch.dtype, *, has_bfloat16_base: bool) -> None:
        """Forget all states if they are too large, or from another precision of the passes or of the base.

        Such states may have overflowed, or have a type that the head no longer takes.
        """
        precision = dtype, has_bfloat16_base
        if self._bytes > MAX_BYTES or precision != self._precision:
            self._states.clear()
            self._bytes = 0
        self._precision = precision

    def missing(self, conversations: Iterable[Conversation]) -> list[Conversation]:
        """Return those that have no states yet, each of them once."""
        return [conversation for conversation in dict.fromkeys(conversations) if conversation not in self._states]

    def keep(self, conversations: Sequence[Conversation], states: Tensor) -> None:
        """Keep ``states`` [predictions, size], which end with those of the conversations, in their order."""
        counts = [conversation.predictions for conversation in conversations]
        on_host = states[-sum(counts) :].cpu()
        self._states.update(zip(conversations, on_host.split(counts), strict=True))  # type: ignore[no-untyped-call]
        self._bytes += on_host.nbytes

    def of(self, conversations: Iterable[Conversation]) -> Tensor:
        """Return the states of some conversations, one after another."""
        return torch.cat([self._states[conversation] for conversation in conversations])
