"""Joins the states of all chains at one outer step. No commit names another chain's, so only that step links them."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.vectors import Vectors
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position

KEPT = 3
"""The outer steps of one stage that wait for the other stages. Lanes keep the stages closer together than that."""


@dataclass(frozen=True)
class StageState:
    """The global weights of a stage at a position of its chain."""

    position: Position
    digest: bytes
    params: NDArray[np.float32]


@dataclass(frozen=True)
class WholeModel:
    """The weights of all stages at one outer step."""

    position: Position
    """The first stage's position, whose tokens are the run's."""
    digest: bytes
    """See :meth:`Manifest.whole_digest`."""
    params: NDArray[np.float32]
    commits: str
    """The hex ids of the stages' commits, separated by commas."""
    positions: tuple[Position, ...] = ()
    """The position of each stage."""

    @classmethod
    def of(cls, manifest: Manifest, states: Sequence[StageState], vectors: Vectors | None = None) -> WholeModel:
        """Join the states of all chains in one of ``vectors``. The weights of a single chain are not copied."""
        position, params = states[0].position, states[0].params
        digest = manifest.whole_digest(position.head.outer_step, [state.digest for state in states])
        if len(states) > 1:
            params = (vectors or Vectors()).zeros(sum(state.params.size for state in states))
            np.concatenate([state.params for state in states], out=params)
        commits = ",".join(state.position.head.id.hex() for state in states)
        return cls(position, digest, params, commits, tuple(state.position for state in states))


class Assembly:
    """Collects the states of stages that advance independently."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._waiting: list[dict[int, StageState]] = [{} for _ in manifest.chains]

    def add(self, stage: int, state: StageState) -> list[StageState] | None:
        """Keep a state that no longer changes. Return the states of all stages if it completes an outer step."""
        step = state.position.head.outer_step
        # Later steps can only be left over from a chain that the stage has abandoned.
        earlier = sorted(other for other in self._waiting[stage] if other < step)[1 - KEPT :]
        self._waiting[stage] = {other: self._waiting[stage][other] for other in earlier} | {step: state}
        if not all(step in states for states in self._waiting):
            return None
        whole = [states[step] for states in self._waiting]
        self._waiting = [{other: kept for other, kept in states.items() if other > step} for states in self._waiting]
        return whole
