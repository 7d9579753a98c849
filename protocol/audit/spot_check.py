"""One spot check: chooses some members of a commit, and takes a look at each."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from atoll.protocol.rules.statements import units_in
from atoll.protocol.wire.messages import Span

from .collection import Contributions
from .look import Look
from .prober import Drawn, Prober

ROWS = 40
"""The rows of a look. It has as many controls."""
USUAL_LOAD = 0.002
"""The claimed rows for each compared value up to which those are enough. A member of a run of ``150m`` has 0.0007."""
LARGE_CLAIM = 4
"""A larger claim gets up to this multiple of the rows, because each of them says less."""
FEW_ROUNDS = 8
"""If an epoch has fewer rounds, members train on the same rows too often for the specific test."""
MAX_MEMBERS = 12
"""The most members in a check."""
FEWEST_URGENT = 2
"""A check has room for so many urgent members, even if it then takes longer than a round."""


class Claim(NamedTuple):
    """What a member states of its work in a commit."""

    spans: Sequence[Span]
    steps: int
    """Its inner steps, up to those of a planned round. Otherwise a cheat could state so many that it had no equal."""
    multiple: float = 1.0
    """Its rows divided by an ordinary member's if the claim is large, and otherwise 1."""
    can_show_multiple: bool = True
    may_be_copy: bool = False
    """See :class:`.look.Look` for this and ``can_show_multiple``."""

    @property
    def rows(self) -> int:
        return units_in(self.spans)


class Candidate(NamedTuple):
    """A member that a check can look at."""

    rows: int
    """Those that a look at it needs."""
    urgency: float
    """Above 0 for a member that waits for a verdict."""
    overdue: float
    """How much it is due for a routine look."""


def rows_of_look(claimed_rows: float, compared_values: int, multiple: float = 1.0) -> int:
    """Return how many rows to draw of a claim, and as many controls.

    ``multiple`` is the claim divided by an ordinary one, if the look is to decide whether it is overstated.
    """
    load = claimed_rows / max(compared_values, 1)
    useful = min(ROWS * min(max(load / USUAL_LOAD, multiple), LARGE_CLAIM), claimed_rows)
    return max(round(useful), ROWS)


def rows_for(candidates: Mapping[int, Candidate], budget: int, random: np.random.Generator) -> dict[int, int]:
    """Return the members of a check, and how many rows of each to draw. ``budget`` counts the controls too.

    The urgent members come first. At least one routine look follows, so that nobody is safe while others are watched,
    and so that they have a witness.
    """
    luck = {number: random.uniform(0.5, 1.5) for number in candidates}
    urgent = [number for number, candidate in candidates.items() if candidate.urgency > 0]
    urgent.sort(key=lambda number: (-candidates[number].urgency, luck[number]))
    routine = [number for number in candidates if number not in urgent]
    routine.sort(key=lambda number: -candidates[number].overdue * luck[number])
    routine += reversed(urgent)  # If all are urgent, the one that is least so is the witness.

    rows: dict[int, int] = {}

    def take(members: Sequence[int], fewest: int, kept_free: int) -> None:
        """Add members until there are at least ``fewest``, and the budget has room for only ``kept_free`` looks."""
        for number in members:
            wanted = candidates[number].rows
            has_room = 2 * (sum(rows.values()) + wanted + kept_free * ROWS) <= budget
            if len(rows) >= fewest and not (has_room and len(rows) < MAX_MEMBERS - kept_free):
                return
            rows.setdefault(number, wanted)

    take(urgent, FEWEST_URGENT, kept_free=1)
    take(routine, max(len(rows) + 1, 2), kept_free=0)
    return rows


async def spot_check(
    prober: Prober,
    sent: Contributions,
    claims: Mapping[int, Claim],
    rows: Mapping[int, int],
    halves: Mapping[int, int],
    random: np.random.Generator,
) -> tuple[dict[int, Look], int]:
    """Look at so many ``rows`` of each member, and return the looks and the number of all probes."""
    has_controls = await prober.epoch_units() >= FEW_ROUNDS * sum(claim.rows for claim in claims.values())
    looks = {}
    probes = 0
    for number, count in rows.items():
        claim = claims[number]
        drawn = await prober.draw(claim.spans, count, random)
        if not has_controls:
            drawn = Drawn(drawn.rows, [])
        update = partial(sent.values, number)
        match = await prober.match(sent.weights, sent.places, update, drawn, halves[number], random)
        look = Look.of(match, claim.rows, claim.steps)
        looks[number] = replace(
            look, multiple=claim.multiple, can_show_multiple=claim.can_show_multiple, may_be_copy=claim.may_be_copy
        )
        probes += len(drawn.rows) + len(drawn.controls)
    return looks, probes
