"""Finds the peers that are clipped heavily or ride free round after round, so that the organiser can remove them.

This is local policy, not consensus. The exceptions are :func:`free_riders_in` and :data:`HEAVY`, on which the counted
tokens of :mod:`.counting.work` depend.
"""

import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from atoll.protocol.diloco.robust import FEWEST, FULL, LENGTH_LIMIT, kept_with, leeway_of
from atoll.protocol.wire.messages import Body

from .attestation import Mark
from .counting.contributions import included_in

COMMITS = 64
"""The number of recent commits that are examined."""
ROUNDS = 8
"""The number of a peer's own recent rounds, among those commits, by which it is judged."""
HEAVY = 0.5
"""The share of a contribution that must be clipped away for its round to count against the peer."""
REPEATS = 3
"""The fewest heavily clipped rounds that make a peer an offender. They must also be at least half of its rounds."""


class Standing(NamedTuple):
    """How a peer has fared in its recent rounds."""

    rounds: int
    heavy_rounds: int
    """The rounds in which at least :data:`HEAVY` of its contribution was clipped away."""
    clipped: float
    """The median share that was clipped away."""

    @property
    def is_offender(self) -> bool:
        return _is_repeated(self.heavy_rounds, self.rounds)


class Riding(NamedTuple):
    """How a free rider has behaved in its recent rounds."""

    rounds: int
    idle_rounds: int
    kind: str
    """What it sent most often when riding free: ``zero``, the last ``average``, or a ``copy`` of a contribution."""


def clipped_of(body: Body) -> dict[str, float]:
    """Return the share, from 0 to 1, that a sound commit clipped away from each contributor, by peer id.

    The result is empty without robust merging, and if the round had too few contributors to clip any.
    """
    if not body.clipped:
        return {}
    contributors = included_in(body)
    if len(contributors) < FEWEST:
        return {}
    members = body.roster.members
    return {members[number].peer: round(body.clipped[number] / FULL, 3) for number in sorted(contributors)}


def judged_of(body: Body, inner_steps: int) -> dict[str, float]:
    """Return :func:`clipped_of` without what clipping takes from honest members too.

    A member with fewer tokens than the median member sends a noisier update, so only the clipping that this noise does
    not explain counts.

    The result omits a member with over 4 times the median steps, after all steps are capped at ``inner_steps``. Such a
    member may be honest: a peer that missed a round brings all that work to the next, which may be a short one.
    """
    clipped = clipped_of(body)
    if not clipped:
        return {}
    contributors = [member for member in body.roster.members if member.peer in clipped]
    steps = {member.peer: min(member.steps, inner_steps) for member in contributors}
    most_steps = LENGTH_LIMIT * max(statistics.median(steps.values()), 1)
    leeways = leeway_of([max(member.weight, 1) for member in contributors])
    judged = {}
    for member, leeway in zip(contributors, leeways, strict=True):
        if steps[member.peer] <= most_steps:
            kept = kept_with(1 - clipped[member.peer], leeway)
            judged[member.peer] = round(1 - kept, 3)
    return judged


def standings(commits: Iterable[Mapping[str, float]]) -> dict[str, Standing]:
    """Return each contributor's standing, given :func:`judged_of` for the recent commits, oldest first."""
    shares: dict[str, list[float]] = {}
    for commit in commits:
        for peer, share in commit.items():
            shares.setdefault(peer, []).append(share)
    return {peer: _standing(history[-ROUNDS:]) for peer, history in shares.items()}


def _standing(clipped_shares: list[float]) -> Standing:
    return Standing(
        rounds=len(clipped_shares),
        heavy_rounds=sum(share >= HEAVY for share in clipped_shares),
        clipped=round(statistics.median(clipped_shares), 3),
    )


def offenders(found: Mapping[str, Standing], names: Mapping[str, str]) -> list[dict[str, object]]:
    """Return the offenders as JSON-compatible rows, the most heavily clipped first. ``names`` may lack peers."""
    ordered = sorted(found.items(), key=lambda item: (-item[1].clipped, item[0]))
    return [{"peer": peer, "name": names.get(peer, ""), **row._asdict()} for peer, row in ordered if row.is_offender]


def free_riders_in(body: Body) -> dict[str, str]:
    """Return the members that a commit records as free riders, each with its :attr:`Riding.kind`."""
    kinds = {mark.value: mark.name.lower() for mark in (Mark.ZERO, Mark.AVERAGE, Mark.COPY)}
    marks = zip(body.roster.members, body.idle, strict=False)  # The record is empty if nobody rides free.
    return {member.peer: kinds[mark] for member, mark in marks if mark in kinds}


def free_riders(commits: Iterable[tuple[Collection[str], Mapping[str, str]]]) -> dict[str, Riding]:
    """Return the peers that rode free in at least :data:`REPEATS` of their recent rounds, and in at least half of them.

    Args:
        commits: For each recent commit, oldest first, its contributors and the result of :func:`free_riders_in`.
    """
    rounds: dict[str, list[str]] = {}
    for contributors, idle in commits:
        for peer in contributors:
            rounds.setdefault(peer, []).append(idle.get(peer, ""))
    riders = {}
    for peer, kinds in rounds.items():
        recent = kinds[-ROUNDS:]
        idle_kinds = Counter(kind for kind in recent if kind)
        if _is_repeated(idle_kinds.total(), len(recent)):
            usual_kind, _ = idle_kinds.most_common(1)[0]
            riders[peer] = Riding(len(recent), idle_kinds.total(), usual_kind)
    return riders


def _is_repeated(times: int, rounds: int) -> bool:
    """Return whether something happened in at least :data:`REPEATS` of a peer's recent rounds, and in half of them."""
    return times >= REPEATS and 2 * times >= rounds
