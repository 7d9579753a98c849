"""Decides from a node's progress, or from an observer's evaluations, whether training has diverged."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Any

from atoll.protocol.base.errors import NonFinite
from atoll.protocol.watch.curves import is_rising

from .events import Event

MARGIN = 1.25
"""A loss counts as diverged above this multiple of the loss of uniform guessing. An untrained model stays below it."""
LEARNED, COLLAPSED, RECOVERED = 0.75, 0.95, 0.9
"""Further multiples of that loss. Weights that have overflowed guess uniformly, so the limit falls to ``COLLAPSED``
once the loss has been below ``LEARNED`` or above :data:`MARGIN`. A divergence ends below ``RECOVERED``."""
REPORTS = 3
"""The number of consecutive progress reports with new steps and such a loss that count as a divergence."""
WINDOW = 10
"""The number of consecutive such reports for which a loss must hold to count as the lowest, or as a rise above it."""
SKIPPED = 30
"""The number of consecutive inner steps without a finite gradient that count as a divergence. Loss scaling skips
fewer while it finds its scale."""
GIVE_UP = 60.0
"""Seconds without a finite gradient, counted from the report, after which a node exits."""
ADVANCED = 3
"""If the run takes this many outer steps while a node has no finite gradient, the fault is that node's own."""

RUN_REMEDY = (
    "the organiser should go back to before the divergence with lower learning rates (inner.lr, inner.adamw_lr, "
    "outer.lr): by `atoll run rewind`, or below protocol 4 by `atoll manifest new --init-from`"
)
NODE_REMEDY = (
    "other nodes keep training, so the cause is this node's device or data; check it with `atoll doctor`, or try "
    "--device cpu"
)


class DivergenceDetector:
    """Logs a ``diverged`` event when training diverges, and a ``recovered`` event if it returns to normal.

    Args:
        vocabulary: The size of the model's vocabulary, or None for a model whose loss has no known scale.
        log: Called with the name and the fields of each event.
        before: The ``diverged`` event that held when the peer last ran. A restart does not repair the weights.
        lowest: The loss of the last ``lowest_loss`` event, unless the run was rewound or its data has changed since.
    """

    def __init__(
        self, vocabulary: int | None, log: Callable[..., None], before: Event | None = None, lowest: float = math.inf
    ) -> None:
        self._lowest = lowest
        self._recent = deque[float](maxlen=WINDOW)
        self._guess = math.log(vocabulary) if vocabulary else math.inf
        self._limit = MARGIN * self._guess
        self._log = log
        self._told: dict[str, Any] | None = None
        """The fields of the last ``diverged`` event, while it holds."""
        self._told_at = 0.0
        self._high = 0
        """The number of consecutive reports with a loss above the limit."""
        self._work = self._skipped = self._outer_step = 0
        """The useful tokens, the skipped steps and the outer step at the last report that showed a useful step."""
        self._has_warned = False
        if before and before.get("kind") == "loss":
            self._tell(0.0, "loss", int(before.get("outer_step") or 0), str(before.get("reason")), RUN_REMEDY)

    @property
    def is_diverged(self) -> bool:
        return self._told is not None

    def on_progress(
        self, now: float, *, outer_step: int, loss: float | None, work: int, skipped: int, is_last: bool = False
    ) -> None:
        """Take note of a node's progress.

        Args:
            now: The time in seconds.
            outer_step: The outer step of the node's head.
            loss: The moving average of the finite training losses.
            work: A number that grows with every inner step that updates the weights.
            skipped: The number of inner steps whose gradient was not finite.
            is_last: Whether the run has ended, so that no further report can confirm a high loss.

        Raises:
            NonFinite: No gradient has been finite for :data:`GIVE_UP` seconds since that was reported.
        """
        has_stepped = work > self._work
        if has_stepped or skipped < self._skipped:
            self._skipped, self._outer_step = skipped, outer_step
        self._work, series = work, skipped - self._skipped
        if has_stepped and outer_step and loss is not None and self._guess < math.inf:
            self._recent.append(loss)
            held = max(self._recent)  # Every report of the window was at least this low.
            if len(self._recent) == WINDOW and held < 0.98 * self._lowest:
                self._lowest = held
                self._log("lowest_loss", loss=self._lowest)
        if series >= SKIPPED:
            remedy = NODE_REMEDY if outer_step - self._outer_step >= ADVANCED else RUN_REMEDY
            reason = f"the gradients of the last {series} inner steps were NaN or infinite"
            self._tell(now, "not_finite", outer_step, reason, remedy)
            if now - self._told_at >= GIVE_UP:
                self.check()
        elif loss is not None and self._is_high(outer_step, loss):
            self._high += has_stepped
            if self._high >= REPORTS or is_last:
                self._tell(now, "loss", outer_step, self._too_high("training", loss), RUN_REMEDY)
        elif len(self._recent) == WINDOW and is_rising(min(self._recent), self._lowest):
            reason = f"the training loss has risen from {self._lowest:.3g} to {self._recent[-1]:.3g}"
            self._tell(now, "loss", outer_step, reason, RUN_REMEDY)
        else:
            self._high = 0
            # A loss that hovers at the limit must not end a divergence.
            is_low = loss is not None and loss < RECOVERED * self._guess and not is_rising(1.1 * loss, self._lowest)
            if is_low or (self._told or {}).get("kind") == "not_finite":
                self._recover(outer_step)

    def on_evaluation(self, outer_step: int, loss: float) -> None:
        """Take note of an observer's validation loss. A high one is only a warning, since overfitting causes it too."""
        if not math.isfinite(loss):
            self._tell(0.0, "not_finite", outer_step, "the validation loss is NaN or infinite", RUN_REMEDY)
            return
        self._recover(outer_step)
        if self._is_high(outer_step, loss) and not self._has_warned:
            self._has_warned = True
            cause = "the model has overfitted if the nodes' training loss is low, and otherwise it has diverged"
            self._log("warning", message=f"{self._too_high('validation', loss)}: {cause}")

    def check(self) -> None:
        """Raise :class:`NonFinite` with the cause and the remedy if training has diverged and not recovered."""
        if self._told is not None:
            raise NonFinite(describe_divergence(self._told))

    def _is_high(self, outer_step: int, loss: float) -> bool:
        if outer_step and not LEARNED * self._guess <= loss <= MARGIN * self._guess:
            self._limit = COLLAPSED * self._guess
        return outer_step > 0 and loss > self._limit

    def _too_high(self, name: str, loss: float) -> str:
        return f"the {name} loss is {loss:.3g}, while guessing at random scores {self._guess:.1f}"

    def _tell(self, now: float, kind: str, outer_step: int, reason: str, remedy: str) -> None:
        before, self._told = self._told, {"kind": kind, "outer_step": outer_step, "reason": reason, "remedy": remedy}
        if before is None or before["kind"] != kind:
            self._told_at = now
        if before is None or (before["kind"], before["remedy"]) != (kind, remedy):
            self._log("diverged", **self._told)

    def _recover(self, outer_step: int) -> None:
        if self._told is not None:
            self._told = None
            self._log("recovered", outer_step=outer_step)


def describe_divergence(event: dict[str, Any]) -> str:
    """Return the cause and the remedy of a ``diverged`` event as one line."""
    return f"training has diverged: {event.get('reason')}; {event.get('remedy')}"
