"""Finds the gradient of a single row in members' updates (docs/spec/audits.md, A probe).

An update is nearly a sum of its rows' gradients, which are nearly orthogonal apart from a few directions that all rows
share. *Whitening* damps those directions: as in Shampoo (arXiv:1802.09568), each matrix is multiplied on both sides by
the inverse square root of the gradients' second moments. That is linear, so it is applied to each update once, and
not to every gradient.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from atoll.node.data.samples import Batch
from atoll.node.models.loss import next_token_loss
from atoll.node.sizing.passes import pass_lengths
from atoll.protocol.audit.prober import Update
from atoll.protocol.base.vectors import Floats

from .held_model import HeldModel
from .passes.trimming import trim, trimmed_lengths

TILE = 1024
"""The most rows and columns that are whitened together. The time of that grows with the third power of this."""
DAMPING = 0.03
"""What is added to each eigenvalue of a second moment, as a share of their mean."""


class _Tile(NamedTuple):
    """A rectangle of one of the compared matrices."""

    matrix: int
    rows: slice
    columns: slice

    def of(self, matrices: Sequence[Tensor]) -> Tensor:
        return matrices[self.matrix][self.rows, self.columns]


class Probes:
    """The arithmetic of one spot check. Call :meth:`learn`, :meth:`whiten`, :meth:`probe` and :meth:`scores` in turn.

    Each call blocks, and holds the model only for one row.

    Args:
        model: The run's model.
        weights: The global weights before the round.
        places: The ranges of the flat vector to compare. Each begins where a matrix does.
        random: The auditor's secret randomness.
    """

    def __init__(
        self, model: HeldModel, weights: NDArray[np.float16], places: Sequence[slice], random: np.random.Generator
    ) -> None:
        self._model = model
        self._weights = weights
        self._places = places = sorted(places, key=lambda place: place.start)
        self._random = random
        self._user = object()
        by_start = {parameter.storage_offset(): parameter for parameter in model.network.named.values()}
        self._parameters = [by_start[place.start] for place in places]
        self._shapes = [
            ((place.stop - place.start) // parameter.shape[-1], parameter.shape[-1])
            for place, parameter in zip(places, self._parameters, strict=True)
        ]
        self._tiles = [
            _Tile(number, rows, columns)
            for number, (height, width) in enumerate(self._shapes)
            for rows in _cut(height)
            for columns in _cut(width)
        ]
        self._moments = [(_zeros(tile.rows), _zeros(tile.columns)) for tile in self._tiles]
        self._updates: list[Tensor] = []
        """For each tile, the whitened updates, with shape [updates, values]."""
        self._products: list[Tensor] = []

    def learn(self, row: Batch) -> None:
        """Add a row's gradient to the second moments."""
        for gradient, (left, right) in zip(self._gradient(row) or (), self._moments, strict=False):
            left.addmm_(gradient, gradient.T)
            right.addmm_(gradient.T, gradient)

    def whiten(self, updates: Sequence[Update]) -> None:
        roots = [(_inverse_root(left), _inverse_root(right)) for left, right in self._moments]
        self._moments = []
        self._updates = [
            torch.zeros(len(updates), len(left) * len(right), dtype=torch.bfloat16) for left, right in roots
        ]
        for number, update in enumerate(updates):
            sent = self._as_matrices([torch.from_numpy(update(place)) for place in self._places])
            for tile, (left, right), whitened in zip(self._tiles, roots, self._updates, strict=True):
                values = tile.of(sent)
                if values.isnan().all():
                    continue
                values = values.nan_to_num(0.0)
                if not values.any():  # Sending nothing for a matrix must not be better than sending noise.
                    values = torch.from_numpy(self._random.standard_normal(values.shape, np.float32))
                whitened[number] = _unit(left @ _unit(values) @ right).flatten()

    def probe(self, row: Batch) -> None:
        """Multiply a row's gradient with every update."""
        gradient = self._gradient(row)
        if gradient is None:
            self._products.append(torch.full((len(self._tiles), len(self._updates[0])), math.nan))
            return
        pairs = zip(self._updates, gradient, strict=True)
        self._products.append(torch.stack([updates.float() @ tile.flatten() for updates, tile in pairs]))

    def scores(self) -> Floats:
        """Return how well each update matches each probed row, in all tiles and in their first half.

        The result has the shape [updates, rows, 2], and is NaN where nothing could be compared. The tiles count by
        their sizes, and not by their values, which would let a member hide in a few of them.
        """
        products = torch.stack(self._products)
        spread = (products - products.nanmean(0)).square().nanmean(0).sqrt()
        sizes = torch.tensor([[updates.shape[1]] for updates in self._updates]) * (spread > 0)
        weighted = products * torch.where(spread > 0, sizes.sqrt() / spread, 0.0)
        is_early = sizes.cumsum(0) - sizes < sizes.sum(0) / 2
        sums = torch.stack([weighted.sum(1).T, (weighted * is_early).sum(1).T], -1)
        scores: Floats = sums.masked_fill(sums == 0, math.nan).numpy()
        return scores

    def _gradient(self, row: Batch) -> list[Tensor] | None:
        """Return the tiles of a row's gradient, each with a length of 1 or 0, or None if it has none.

        The loss starts at a random place in the first half of the row's predictions, so that training on the starts
        of rows is not enough. Each prediction is weighted by its own loss, since the surprising ones set a row apart.
        """
        mask = np.ones(row.targets.shape, bool) if row.mask is None else row.mask.copy()
        counted = np.flatnonzero(mask)
        if not len(counted):
            return None
        mask.flat[counted[: self._random.integers(len(counted) // 2 + 1)]] = False
        row = Batch(row.tokens, mask, row.positions)
        part = trim(row, int(trimmed_lengths(row, pass_lengths(row.length)).max()))
        model = self._model
        with model.using(self._user) as is_loaded:
            if not is_loaded:
                with torch.no_grad():
                    model.flat.copy_(torch.from_numpy(self._weights))
            losses = next_token_loss(model.network, part.to(model.device), "none")
            gradients = torch.autograd.grad(losses.square().sum(), self._parameters, materialize_grads=True)
        matrices = self._as_matrices([gradient.cpu() for gradient in gradients])
        tiles = [_unit(tile.of(matrices)) for tile in self._tiles]
        total = sum(float(tile.square().sum()) for tile in tiles)
        return tiles if 0 < total < math.inf else None

    def _as_matrices(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return the whole rows that the places hold. A stack of experts counts as one tall matrix."""
        return [
            tensor.flatten()[: rows * columns].view(rows, columns)
            for tensor, (rows, columns) in zip(tensors, self._shapes, strict=True)
        ]


def _cut(size: int) -> Iterator[slice]:
    count = math.ceil(size / TILE)
    for number in range(count):
        yield slice(number * size // count, (number + 1) * size // count)


def _zeros(side: slice) -> Tensor:
    return torch.zeros(side.stop - side.start, side.stop - side.start)


def _unit(values: Tensor) -> Tensor:
    """Return values with a length of 1, or zeros. They may be so large or small that their squares are not float32."""
    values = values / values.abs().max().clamp_min(torch.finfo(torch.float32).tiny)
    unit: Tensor = values / values.norm().clamp_min(1.0)
    return unit


def _inverse_root(moment: Tensor) -> Tensor:
    if not moment.any():
        return torch.eye(len(moment))
    values, vectors = torch.linalg.eigh(moment / moment.diagonal().mean())
    root: Tensor = vectors * (values.clamp_min(0) + DAMPING).rsqrt() @ vectors.T
    return root
