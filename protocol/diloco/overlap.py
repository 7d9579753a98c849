"""The arithmetic of overlap, in which training continues while a round is running.

The functions work on float32 vectors that cover one chunk or fragment. Let g be the global weights and θ the local
weights, so that g − θ is the progress that has not been contributed yet.

When a round starts, the peer takes the snapshot ``frozen`` ← θ and contributes g − frozen. Training resumes from the
weights θ̃ that :meth:`Overlap.start` returns.

Some inner steps later, a commit changes g_old to g_new. If it includes this peer's contribution::

    θ ← θ + (g_new − θ̃)

Otherwise the peer gets its contribution back::

    left out of the commit:  θ ← θ + (frozen − θ̃) + (g_new − g_old)
    round aborted:           θ ← θ + (frozen − θ̃)

Each update adds a vector that does not depend on θ, the *shift*. :meth:`Overlap.committed`, :meth:`Overlap.left_out`
and :meth:`Overlap.aborted` can therefore compute it during training, which pauses only for the addition.

The rules differ in θ̃. They come from Decoupled DiLoCo (carry; arXiv 2604.21428), arXiv 2502.12996 (eager) and DiLoCoX
(delay; arXiv 2506.21263).
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
STRETCH = 1 << 13
"""The slice length for operations that need a temporary. Small temporaries are allocated without a system call."""


class Merge(StrEnum):
    """What a commit does with the inner steps that were taken while its round was running."""

    CARRY = "carry"
    """The steps are kept on top of the new global weights, and go into the next contribution."""
    EAGER = "eager"
    """Like carry, but training resumes from a local estimate of the outer step."""
    DELAY = "delay"
    """Like carry, but training resumes from the old global weights, without the progress that it contributed."""


@dataclass(frozen=True)
class Overlap:
    """An overlap rule and its constants.

    All vectors are float32 and have the same length. ``out`` may be the same array as any other argument.

    Args:
        merge: The rule.
        lr: The outer learning rate, for the estimate of ``eager``.
        mu: The outer momentum coefficient (0 for plain SGD), for the estimate of ``eager``.
        share: The fraction of this peer's own progress that ``eager`` expects to remain in the average.
            The rest is noise, and shares from 0.5 to 0.7 learned best.
    """

    merge: Merge = Merge.CARRY
    lr: float = 0.0
    mu: float = 0.0
    share: float = 0.5

    @property
    def departs(self) -> bool:
        """Whether training resumes from weights other than the snapshot ``frozen``."""
        return self.merge in (Merge.EAGER, Merge.DELAY)

    def start(self, frozen: Floats, params: Floats, out: Floats) -> Floats:
        """Compute the weights from which training resumes, given the round's global weights ``params``.

        The result is written to ``out`` and is bit-identical on every call.
        """
        if self.merge is Merge.EAGER:
            lead = np.float32(self.share * self.lr * (1 + self.mu))
            for part in _stretches(len(out)):
                step = lead * (params[part] - frozen[part])
                np.subtract(params[part], step, out=out[part])
        else:
            out[:] = params if self.merge is Merge.DELAY else frozen
        return out

    def committed(self, start: Floats, new: Floats, out: Floats) -> None:
        """Write the shift to ``out``, for a commit that includes this peer's contribution."""
        np.subtract(new, start, out=out)

    def left_out(self, frozen: Floats, start: Floats, old: Floats, new: Floats, out: Floats) -> None:
        """Write the shift to ``out``, for a commit without this peer's contribution."""
        for part in _stretches(len(out)):
            moved = new[part] - old[part]
            if self.departs:
                moved += frozen[part] - start[part]
            out[part] = moved

    def aborted(self, frozen: Floats, start: Floats, out: Floats) -> None:
        """Write the shift to ``out``, for an aborted round."""
        np.subtract(frozen, start, out=out)


def left(now: int, share: float, snapshot: int | None = None) -> int:
    """Return what remains of a progress counter (steps, tokens or sample units) after a commit.

    An aborted round changes no counter.

    Args:
        now: The counter's current value.
        share: The fraction of the parameters, from 0 to 1, for which this peer's contribution was averaged.
        snapshot: The counter's value at the snapshot. If given, ``share`` applies to it and later progress is kept.
    """
    return round(now * (1 - share)) if snapshot is None else max(now - round(snapshot * share), 0)


def _stretches(length: int) -> Iterator[slice]:
    for start in range(0, length, STRETCH):
        yield slice(start, start + STRETCH)
