"""What a member of an audited run states about its samples (docs/spec/audits.md).

Only :func:`has_valid_statement` is consensus, and it limits nothing but the size. Whether a statement is true is for
the auditor to say.
"""

from collections.abc import Iterable, Sequence

from atoll.protocol.wire.messages import Member, Span, Trained

from .manifest import Manifest


def max_spans(manifest: Manifest) -> int:
    """Return the most spans in a statement. Each commit can lease a separate one, and each fragment has commits."""
    return 8 + 2 * manifest.round.fragments


def has_valid_statement(member: Member, manifest: Manifest) -> bool:
    """Return whether a member states no samples, or not too many spans in a run with an auditor."""
    trained = member.trained
    return trained is None or (bool(manifest.audit.auditor) and len(trained.spans) <= max_spans(manifest))


def statement_of(history: Sequence[Span], units: int, steps: int, manifest: Manifest) -> Trained:
    """Return the statement for a contribution that holds the last ``units`` of an island's ``history``.

    If not all of them are known or fit, it has the newest ones, and their share of the ``steps``.
    """
    spans = last_units(history, units)[-max_spans(manifest) :]
    stated = units_in(spans)
    stated_steps = steps * stated // max(units, 1)
    if stated:
        stated_steps = max(stated_steps, 1)  # The auditor calls a statement without a step false.
    return Trained(steps=stated_steps, spans=tuple(spans))


def units_in(spans: Iterable[Span]) -> int:
    return sum(span.count for span in spans)


def joined(spans: Iterable[Span]) -> list[Span]:
    """Return the same units in the same order, in as few spans as possible."""
    result: list[Span] = []
    for span in spans:
        if result and result[-1].start + result[-1].count == span.start:
            result[-1] = Span(result[-1].start, result[-1].count + span.count)
        elif span.count:
            result.append(span)
    return result


def first_units(spans: Iterable[Span], units: int) -> list[Span]:
    """Return the first so many units of some spans, or all if they have fewer."""
    result = []
    for span in spans:
        count = min(span.count, units)
        units -= count
        result.append(Span(span.start, count))
    return joined(result)


def last_units(spans: Sequence[Span], units: int) -> list[Span]:
    """Return the last so many units of some spans, or all if they have fewer."""
    result = []
    for span in reversed(spans):
        count = min(span.count, units)
        units -= count
        result.append(Span(span.start + span.count - count, count))
    return joined(reversed(result))
