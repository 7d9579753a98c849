"""One spot check: chooses rows of several members of a commit, and counts those that their updates do not show."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial

import numpy as np

from atoll.protocol.base.vectors import Floats
from atoll.protocol.rules.statements import units_in
from atoll.protocol.wire.messages import Span

from .collection import Contributions
from .findings import DOUBTED_AT, GENERAL, SPECIFIC, Count, Findings
from .prober import Prober

ROUTINE_ROWS = 12
NEWCOMER_ROWS = 40
"""That is usually enough for a pass."""
DOUBTED_ROWS = 112
"""So many rows of a member that has not trained give nearly the most evidence of a round."""
LARGE_CLAIM = 3
"""A member that claims more than the smallest does gets up to this multiple of those rows, since each says less."""
CONTROLS = 40
"""The fewest rows of others with which a member's rows are compared. They are also at least as many as its own."""
PROBES = (128, 1024)
"""The rows of a check, if a round leaves time for fewer and for more."""
FEW_ROUNDS = 8
"""If an epoch has fewer rounds, members train on the same rows too often for the specific test."""
MAX_MEMBERS = 12
"""The most members in a check. The prober holds a part of each one's update."""

Claims = Mapping[int, Sequence[Span]]
"""The stated samples of members, by their index in the roster."""


def rows_for(
    claims: Claims,
    findings: Mapping[int, Findings],
    newcomers: Collection[int],
    budget: int,
    random: np.random.Generator,
) -> dict[int, int]:
    """Return the members of a check, and how many rows of each to probe.

    Doubted members and newcomers come first, and then slightly suspected ones.
    Then comes the member whose rows are found best, because it shows what the tests can see, and then any.
    """
    units = {number: units_in(spans) for number, spans in claims.items()}

    def wanted(number: int) -> int:
        known = findings[number]
        if known.suspicion > 0 or known.is_doubted:
            return round(DOUBTED_ROWS * min(math.sqrt(units[number] / min(units.values())), LARGE_CLAIM))
        return NEWCOMER_ROWS if number in newcomers else ROUTINE_ROWS

    def urgency(number: int) -> float:
        known = findings[number]
        return max(known.suspicion, DOUBTED_AT if number in newcomers or known.is_doubted else 0.0)

    shuffled = [int(number) for number in random.permutation(list(claims))]
    best = min(shuffled, key=lambda number: findings[number].tallies[SPECIFIC].highest_rate)
    total = left = min(max(budget, PROBES[0]), PROBES[1])
    rows: dict[int, int] = {}
    for number in sorted(shuffled, key=urgency, reverse=True):
        room = min(left - ROUTINE_ROWS, total // 2)  # The rows of each member are controls for the others.
        if wanted(number) > ROUTINE_ROWS and room >= NEWCOMER_ROWS and len(rows) < MAX_MEMBERS - 2:
            rows[number] = min(wanted(number), units[number], room)
            left -= rows[number]
    if any(number in newcomers or findings[number].is_doubted for number in rows):
        most = max(rows.values())
        lacking = max(CONTROLS, most) - (total - left - most)
        left = min(left, max(lacking, ROUTINE_ROWS) + ROUTINE_ROWS // 2)  # Verdicts should not wait for routine work.
    for number in best, *shuffled:
        if number not in rows and left >= ROUTINE_ROWS and len(rows) < MAX_MEMBERS:
            rows[number] = min(ROUTINE_ROWS, units[number])
            left -= rows[number]
    return rows


async def spot_check(
    prober: Prober, sent: Contributions, claims: Claims, rows: Mapping[int, int], random: np.random.Generator
) -> tuple[dict[int, tuple[Count, Count]], int]:
    """Probe so many ``rows`` of each member, and return its counts in both tests, and the number of all probes."""
    drawn = {number: await prober.draw(claims[number], count, random) for number, count in rows.items()}
    units = [unit for own in drawn.values() for unit in own]
    owners = [number for number, own in drawn.items() for _ in own]
    most = max(map(len, drawn.values()))
    lacking = max(CONTROLS, most) - (len(units) - most)
    has_controls = await prober.epoch_units() >= FEW_ROUNDS * sum(map(units_in, claims.values()))
    if has_controls and lacking > 0:  # The units after the stated ones resemble those even in sorted data.
        end = max(span.start + span.count for number in rows for span in claims[number])
        spare = await prober.draw([Span(end, 4 * lacking)], lacking, random)
        units += spare
        owners += [-1] * len(spare)
    updates = [partial(sent.values, number) for number in rows]
    scores = await prober.match(sent.weights, sent.places, updates, units, random)
    counts = {}
    for number, own_scores in zip(rows, scores, strict=True):
        is_control = [not any(0 <= unit - span.start < span.count for span in claims[number]) for unit in units]
        controls = own_scores[is_control] if has_controls else own_scores[:0]
        counts[number] = counts_of(own_scores[np.array(owners) == number], controls)
    return counts, len(units)


def counts_of(claimed: Floats, controls: Floats) -> tuple[Count, Count]:
    """Return the counts of the specific and the general test, given the scores of a member's rows and of controls."""
    early = _known(claimed[:, GENERAL])
    general = Count(int((early <= 0).sum()), len(early))
    controls = _known(controls[:, SPECIFIC])
    if len(controls) < CONTROLS / 2:
        return Count(0, 0), general
    # With more rows than controls, the error of the median would outweigh that of the count.
    claimed = _known(claimed[:, SPECIFIC])[: len(controls)]
    return Count(int((claimed <= np.median(controls)).sum()), len(claimed)), general


def _known(scores: Floats) -> Floats:
    return np.extract(~np.isnan(scores), scores)
