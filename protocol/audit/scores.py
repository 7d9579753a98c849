"""Compares an update with a replay of its round. These are pure functions of a few windows of the model.

Every score is a cosine, taken in each window and averaged over the values. One cosine of everything would let a member
hide in a few tensors that are cheap to imitate, such as the embeddings, by making them large.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from atoll.protocol.base.vectors import Floats
from atoll.protocol.codecs import Codec

VANISHED = 1e-3
"""A vector counts as zero if less than this share of its length is left after a projection."""
FEEDBACK_ROUNDS = 16
"""The rounds after which a member's residual has reached its usual size."""

Parts = Sequence[Floats]
"""The values of one vector in each window."""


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


def cosine(update: Parts, replay: Parts, ignored: Sequence[Sequence[Floats]]) -> float:
    """Return how well an update agrees with a replay, apart from the directions that are ``ignored`` in each window.

    A window counts only if the replay has moved it. It counts as 0 if nothing is left of the update there.
    """
    total = 0.0
    values = 0
    for own, repeated, directions in zip(update, replay, ignored, strict=True):
        own_rest, repeated_rest = _projected_out(np.stack([own, repeated]), directions)
        if repeated_rest.any():
            total += len(own) * float(own_rest @ repeated_rest)
            values += len(own)
    return total / max(values, 1)


def _projected_out(rows: Floats, directions: Sequence[Floats]) -> np.ndarray:
    """Return the rows without their parts along the directions, each with a length of 1 or 0."""
    rest = _unit_rows(rows)
    if directions:
        basis = _unit_rows(np.stack(directions))
        coefficients = np.linalg.lstsq(basis @ basis.T, basis @ rest.T, rcond=1e-10)[0]
        rest = rest - coefficients.T @ basis
    return _unit_rows(rest, VANISHED)


def _unit_rows(rows: np.ndarray, shortest: float = 0.0) -> np.ndarray:
    exact = rows.astype(np.float64)
    lengths = np.linalg.norm(exact, axis=1, keepdims=True)
    unit: np.ndarray = exact / np.where(lengths > shortest, lengths, np.inf)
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
