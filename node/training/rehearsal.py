"""The passes over rehearsed conversations, whose loss is :func:`atoll.node.models.loss.divergence`."""

from __future__ import annotations

from atoll.node.data.samples import Batch
from atoll.node.sizing.passes import fixed_passes

from .passes.trimming import Pass, split, trimmed_lengths

LOGIT_COPIES = 3
"""The divergence holds about so many times the logits that the cross-entropy holds."""


def rehearsal_passes(rows: Batch, tokens_at_once: int) -> list[Pass]:
    """Divide rows into passes. Their number depends only on the shape of ``rows``, so all ranks make as many."""
    width = rows.length
    lengths = trimmed_lengths(rows, range(1, width)).tolist()
    return split(rows, fixed_passes(lengths, max(tokens_at_once // (LOGIT_COPIES * width), 1)))
