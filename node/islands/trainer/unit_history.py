"""Remembers on which sample units a trainer has trained, so that its peer can state them in an audited run."""

from atoll.protocol.rules.statements import first_units, joined, units_in
from atoll.protocol.wire.messages import Span

from .lease_gate import Spans

MAX_SPANS = 256
"""The most spans of finished steps that are remembered. No statement has more (``statements.max_spans``)."""


class UnitHistory:
    """The leased sample units in the order in which the child takes them.

    A position counts the units of finished steps, as ``Counters.finished`` does. The units before the child's position
    are its history, and those after it are the rest of its lease.
    """

    def __init__(self) -> None:
        self.reset([], 0)

    def reset(self, spans: Spans, position: int) -> None:
        """Forget everything but these spans, which end at ``position``."""
        self._spans = _joined([], spans)
        self._first = position - units_in(self._spans)
        """The position of the first remembered unit."""
        self._waiting: list[Span] | None = None
        """What was leased since a revocation whose position is not known yet, or None if there is no such one."""

    def add(self, spans: Spans) -> None:
        """Append newly leased units."""
        if self._waiting is None:
            self._spans = _joined(self._spans, spans)
        else:
            self._waiting = _joined(self._waiting, spans)

    def revoke(self) -> None:
        """Note a revocation. The child may finish further steps before it hears of it, so :meth:`settle` follows."""
        self._waiting = []

    def settle(self, position: int) -> None:
        """Note the position at which the child has learned of the last revocation."""
        if self._waiting is not None:
            waiting = self._waiting
            self.cut(position)
            self._spans = joined([*self._spans, *waiting])

    def cut(self, position: int) -> None:
        """Forget the units from ``position`` on, because they are revoked or their steps are lost."""
        self.reset([(span.start, span.count) for span in self.before(position)], position)

    def trim(self, position: int) -> None:
        """Forget the spans that are too old for a history that ends at ``position``."""
        surplus = len(first_units(self._spans, max(position - self._first, 0))) - MAX_SPANS
        if surplus > 0:
            self._first += units_in(self._spans[:surplus])
            del self._spans[:surplus]

    def before(self, position: int) -> tuple[Span, ...]:
        """Return the newest units before ``position``."""
        return tuple(first_units(self._spans, max(position - self._first, 0))[-MAX_SPANS:])


def _joined(old: list[Span], new: Spans) -> list[Span]:
    return joined([*old, *(Span(start, count) for start, count in new)])
