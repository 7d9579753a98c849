"""Implements :class:`atoll.protocol.audit.prober.Prober` with a run's model and samples."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from atoll.node.data.loader import epoch_tokens
from atoll.node.data.samples import Batch, Samples
from atoll.node.models.spec import ModelSpec
from atoll.protocol.audit.prober import Update
from atoll.protocol.base.shutdown import aside
from atoll.protocol.base.vectors import Floats
from atoll.protocol.wire.messages import Span

from ..fetching.data_feed import DataFeed
from .rows import by_part, draw_units

if TYPE_CHECKING:
    from atoll.node.training.held_model import HeldModel

WHITENING_ROWS = 16
"""The rows of a check from which the whitening is learned."""


class Means(Protocol):
    """What a prober needs in the present phase. The first calls open it, and may raise :class:`AtollError`."""

    async def spec(self) -> ModelSpec: ...

    async def model(self) -> HeldModel: ...

    async def data(self) -> tuple[Samples, DataFeed | None]: ...


def matrices_of(spec: ModelSpec) -> list[slice]:
    """Return the ranges of the trained matrices. Embeddings count only if a run trains nothing else."""
    tensors = spec.tensors
    ends = accumulate(tensor.size for tensor in tensors)
    places = {t.name: slice(end - t.size, end) for t, end in zip(tensors, ends, strict=True) if len(t.shape) > 1}
    return [place for name, place in places.items() if name not in spec.embeddings] or list(places.values())


class ModelProber:
    """Works on one row at a time in a thread, so an audit can end and an evaluation can begin between any two.

    Args:
        means: Provides the model and the data.
        run: Runs a blocking function.
    """

    def __init__(self, means: Means, run: Callable[[Callable[[], Any]], Awaitable[Any]] = aside) -> None:
        self._means = means
        self._run = run

    async def matrices(self) -> Sequence[slice]:
        places: list[slice] = await self._run(partial(matrices_of, await self._means.spec()))
        return places

    async def epoch_units(self) -> int:
        samples, _ = await self._means.data()
        return epoch_tokens(samples) // (await self._means.spec()).config.context

    async def draw(self, spans: Sequence[Span], count: int, random: np.random.Generator) -> list[int]:
        samples, _ = await self._means.data()
        units: list[int] = await self._run(partial(draw_units, samples, spans, count, _child_of(random)))
        return units

    async def match(
        self,
        weights: NDArray[np.float16],
        places: Sequence[slice],
        updates: Sequence[Update],
        units: Sequence[int],
        random: np.random.Generator,
    ) -> Floats:
        model = await self._means.model()
        from atoll.node.training.probes import Probes

        rows = await self._read(units)
        # Whitening damps the directions of its own rows, so those must not be scored.
        chosen = set(random.choice(len(units), min(WHITENING_ROWS, len(units) // 3), replace=False).tolist())
        scored = [number for number in range(len(units)) if number not in chosen]
        with model.checking():
            probes = await self._run(partial(Probes, model, weights, places, _child_of(random)))
            for number in chosen:
                await self._run(partial(probes.learn, rows[units[number]]))
            await self._run(partial(probes.whiten, updates))
            for number in scored:
                await self._run(partial(probes.probe, rows[units[number]]))
        scores = np.full((len(updates), len(units), 2), np.nan, np.float32)
        scores[:, scored] = await self._run(probes.scores)
        return scores

    async def _read(self, units: Sequence[int]) -> dict[int, Batch]:
        samples, feed = await self._means.data()
        rows: dict[int, Batch] = {}
        with contextlib.nullcontext() if feed is None else feed.auditing() as audit_feed:
            for part, some in (await self._run(partial(by_part, samples, units))).items():
                if audit_feed is not None and part is not None:
                    await audit_feed.prepare(part)
                batch = await self._run(partial(samples.batch, np.array(some, np.int64)))
                rows |= {unit: batch.rows(slice(row, row + 1)) for row, unit in enumerate(some)}
        return rows


def _child_of(random: np.random.Generator) -> np.random.Generator:
    """Return a generator for another thread."""
    return np.random.default_rng(random.integers(2**63, size=4))
