"""Decides from a node's progress, or from an observer's evaluations, whether training has diverged."""

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from atoll.protocol.base.errors import NonFinite
from atoll.protocol.status.series import is_rising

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
ADAPTING_REPORTS = 100
"""This replaces :data:`REPORTS` after the data has changed. A model does worse than guessing on a script that it has
never seen, until it has adapted."""
HOPELESS = 4.0
"""New data excuses no loss above this multiple of the loss of guessing."""
SKIPPED = 30
"""The number of consecutive inner steps without a finite gradient that count as a divergence. Loss scaling skips
fewer while it finds its scale."""
GIVE_UP = 60.0
"""Seconds without a finite gradient, counted from the report, after which a node exits."""
ADVANCED = 3
"""If the run takes this many outer steps while a node has no finite gradient, the fault is that node's own."""

RUN_REMEDY = (
    "the organiser should go back to before the divergence with lower learning rates (inner.lr, inner.adamw_lr, "
    "outer.lr), by `atoll run rewind`"
)
NODE_REMEDY = (
    "other nodes keep training, so the cause is this node's device or data; check it with `atoll doctor`, or try "
    "--device cpu"
)


class DivergenceDetector:
    """Logs a ``diverged`` event when training diverges, and a ``recovered`` event if it returns to normal.

    Losses are compared only on the same kind of text, because harder data raises the loss too.

    Args:
        vocabulary: The size of the model's vocabulary, or None for a model whose loss has no known scale.
        log: Called with the name and the fields of each event.
        before: The ``diverged`` event that held when the peer last ran. A restart does not repair the weights.
        lowest: The loss of the last ``lowest_loss`` event, unless the run was rewound or its data has changed since.
        token_mix: The fingerprint of the data in that event (:mod:`atoll.node.data.tokens.token_mix`).
        has_new_data: Whether the organiser has changed the data since that event.
        sees_data: False for a stage, which has no fingerprint. Only a rise above ``lowest`` itself is then a
            divergence, and one above a later low is a warning.
    """

    def __init__(
        self,
        vocabulary: int | None,
        log: Callable[..., None],
        before: Event | None = None,
        lowest: float = math.inf,
        *,
        token_mix: Sequence[float] = (),
        has_new_data: bool = False,
        sees_data: bool = True,
    ) -> None:
        self._lowest = self._given_lowest = lowest
        self._token_mix = token_mix
        """The fingerprint of the data whose losses are being compared."""
        self._is_adapting = has_new_data
        """Whether the data has changed, and the loss has not held below the limit since."""
        self._sees_data = sees_data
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
        self,
        now: float,
        *,
        outer_step: int,
        loss: float | None,
        work: int,
        skipped: int,
        is_last: bool = False,
        token_mix: Sequence[float] = (),
    ) -> None:
        """Take note of a node's progress.

        Args:
            now: The time in seconds.
            outer_step: The outer step of the node's head.
            loss: The moving average of the finite training losses.
            work: A number that grows with every inner step that updates the weights.
            skipped: The number of inner steps whose gradient was not finite.
            is_last: Whether the run has ended, so that no further report can confirm a high loss.
            token_mix: The fingerprint of the data behind ``loss``, if there is one.

        Raises:
            NonFinite: No gradient has been finite for :data:`GIVE_UP` seconds since that was reported.
        """
        has_stepped = work > self._work
        if has_stepped or skipped < self._skipped:
            self._skipped, self._outer_step = skipped, outer_step
        self._work, series = work, skipped - self._skipped
        if has_stepped and outer_step and loss is not None and self._guess < math.inf:
            self._note_data(token_mix)
            self._note_loss(loss, token_mix)
        if series >= SKIPPED:
            remedy = NODE_REMEDY if outer_step - self._outer_step >= ADVANCED else RUN_REMEDY
            reason = f"the gradients of the last {series} inner steps were NaN or infinite"
            self._tell(now, "not_finite", outer_step, reason, remedy)
            if now - self._told_at >= GIVE_UP:
                self.check()
        elif loss is not None and self._is_high(outer_step, loss):
            if has_stepped:
                self._high += 1
            is_excused = self._is_adapting and self._high < ADAPTING_REPORTS
            if (self._high >= REPORTS or is_last) and not is_excused:
                self._tell(now, "loss", outer_step, self._too_high("training", loss), RUN_REMEDY)
        elif len(self._recent) == WINDOW and is_rising(min(self._recent), self._lowest):
            self._on_rise(now, outer_step)
        else:
            self._high = 0
            # A loss that hovers at the limit must not end a divergence.
            is_low = loss is not None and loss < RECOVERED * self._guess and not is_rising(1.1 * loss, self._lowest)
            if is_low or (self._told or {}).get("kind") == "not_finite":
                self._recover(outer_step)

    def _note_data(self, token_mix: Sequence[float]) -> None:
        """Start afresh if the data has changed. That does not end a divergence that began before."""
        if not any(token_mix) or self.is_diverged:
            return
        from atoll.node.data.tokens.token_mix import is_different  # Its package is too heavy for `atoll --help`.

        if not any(self._token_mix):
            self._token_mix = token_mix
        elif is_different(token_mix, self._token_mix):
            self._token_mix = token_mix
            self._is_adapting = True
            self._lowest = math.inf
            self._recent.clear()

    def _note_loss(self, loss: float, token_mix: Sequence[float]) -> None:
        self._recent.append(loss)
        # Every report of the window was at least this low.
        held = max(self._recent) if len(self._recent) == WINDOW else math.inf
        if held <= self._limit or loss > HOPELESS * self._guess:
            self._is_adapting = False
        if held < 0.98 * self._lowest:
            self._lowest = held
            self._token_mix = token_mix
            self._log("lowest_loss", loss=held, token_mix=[round(count, 2) for count in token_mix])

    def _on_rise(self, now: float, outer_step: int) -> None:
        reason = f"the training loss has risen from {self._lowest:.3g} to {self._recent[-1]:.3g}"
        if self._sees_data or self.is_diverged or is_rising(min(self._recent), self._given_lowest):
            self._tell(now, "loss", outer_step, reason, RUN_REMEDY)
            return
        self._lowest = math.inf
        self._log("warning", message=f"{reason}: the data has become harder, unless the validation loss has risen too")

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
