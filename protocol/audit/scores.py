"""Compares an update with a replay of its round. These are pure functions of a few windows of the model.

Every score is a cosine, taken in each window and averaged over the values. One cosine of everything would let a member
hide in a few tensors that are cheap to imitate, such as the embeddings, by making them large.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.vectors import Floats
from atoll.protocol.codecs import Codec

VANISHED = 1e-3
"""A vector counts as zero if less than this share of its length is left after a projection."""
FEEDBACK_ROUNDS = 16
"""The rounds after which a member's residual has reached its usual size."""

Parts = Sequence[Floats]
"""The values of one vector in each window."""
Cosines = NDArray[np.float64]


@dataclass
class Window:
    """A range of the model's elements."""

    place: slice
    public: list[Floats]
    """Directions that were known before the round, so that following them proves no work."""
    sent: dict[int, Floats] = field(default_factory=dict)
    """What each member has contributed, by roster index."""

    @property
    def size(self) -> int:
        return int(self.place.stop - self.place.start)


def cosines(update: Parts, other: Parts, ignored: Sequence[Sequence[Floats]]) -> Cosines:
    """Return the cosine of two vectors in each window, apart from the directions that are ``ignored`` there.

    It is 0 where nothing is left of one of them.
    """
    found = []
    for first, second, directions in zip(update, other, ignored, strict=True):
        first_rest, second_rest = _projected_out(np.stack([first, second]), directions)
        found.append(first_rest @ second_rest)
    return np.array(found)


def overall(values: Cosines, replay: Parts) -> float:
    """Return the mean of the windows' values by their sizes. Those that the replay has not moved do not count."""
    sizes = np.array([len(part) if part.any() else 0 for part in replay])
    return float(values @ sizes / max(sizes.sum(), 1))


def _projected_out(rows: Floats, directions: Sequence[Floats]) -> NDArray[Any]:
    """Return the rows without their parts along the directions, each with a length of 1 or 0."""
    rest = _unit_rows(rows)
    if directions:
        basis = _unit_rows(np.stack(directions))
        coefficients = np.linalg.lstsq(basis @ basis.T, basis @ rest.T, rcond=1e-10)[0]
        rest = rest - coefficients.T @ basis
    return _unit_rows(rest, VANISHED)


def _unit_rows(rows: NDArray[Any], shortest: float = 0.0) -> NDArray[Any]:
    exact = rows.astype(np.float64)
    lengths = np.linalg.norm(exact, axis=1, keepdims=True)
    unit: NDArray[Any] = exact / np.where(lengths > shortest, lengths, np.inf)
    return unit


def as_sent(delta: Floats, earlier: Floats, codec: Codec, feedback: float, random: np.random.Generator) -> Floats:
    """Return what arrives of an honest member's ``delta``, after its residual has been added and it has been encoded.

    The residual is that of many rounds like ``earlier``, each with other signs.
    """
    residual = np.zeros_like(delta)
    for _ in range(FEEDBACK_ROUNDS if feedback else 0):
        owed = earlier * random.choice(np.array([-1, 1], np.float32), len(delta)) + np.float32(feedback) * residual
        residual = owed - _decoded(owed, codec)
    return _decoded(delta + np.float32(feedback) * residual, codec)


def _decoded(values: Floats, codec: Codec) -> Floats:
    decoded = np.empty_like(values)
    codec.decode(codec.encode(values), len(values), decoded)
    return decoded
