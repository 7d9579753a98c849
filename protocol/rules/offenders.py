"""Finds the peers that are clipped heavily or ride free round after round, so that the organiser can remove them."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from atoll.protocol.diloco.robust import FEWEST, FULL, LENGTH_LIMIT, kept_with, leeway_of
from atoll.protocol.wire.messages import Body

from .attestation import Mark
from .counting.contributions import members_in

COMMITS = 64
"""The number of recent commits that are examined."""
ROUNDS = 8
"""The number of a peer's own recent rounds, among those commits, by which it is judged."""
HEAVY = 0.5
"""The share of a contribution that must be clipped away for its round to count against the peer."""
REPEATS = 3
"""The fewest such rounds that make an offender. They must also be at least half of its recent rounds."""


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
    """What it sent most often in those: ``zero``, the last ``average``, or a ``copy`` of another contribution."""


def clipped_of(body: Body) -> dict[str, float]:
    """Return the share, from 0 to 1, that a sound commit clipped away from each contributor, by peer id.

    The result is empty without robust merging, and if the round had too few contributors to clip any.
    """
    if not body.clipped:
        return {}
    members = body.seal.members
    inside = {i for bits in {entry.contributors for entry in body.chunks} for i in members_in(bits, len(members))}
    return {members[i].peer: round(body.clipped[i] / FULL, 3) for i in sorted(inside) if len(inside) >= FEWEST}


def judged_of(body: Body, inner_steps: int) -> dict[str, float]:
    """Return :func:`clipped_of` without what clipping takes from honest members too.

    A member with fewer tokens than the median member sends a noisier update, so only the clipping that this noise does
    not explain counts. A member with far more of a round's steps than the median member is left out. This happens to
    the few peers that did not fit into a round, because the others have hardly trained when the next round begins.
    """
    found = clipped_of(body)
    if not found:
        return {}
    members = [member for member in body.seal.members if member.peer in found]
    steps = {member.peer: min(member.steps, inner_steps) for member in members}
    limit = LENGTH_LIMIT * max(statistics.median(steps.values()), 1)
    leeways = leeway_of([max(member.weight, 1) for member in members])
    return {
        member.peer: round(1 - kept_with(1 - found[member.peer], leeway), 3)
        for member, leeway in zip(members, leeways, strict=True)
        if steps[member.peer] <= limit
    }


def standings(commits: Iterable[Mapping[str, float]]) -> dict[str, Standing]:
    """Return each contributor's standing, given :func:`judged_of` for the recent commits, oldest first."""
    shares: dict[str, list[float]] = {}
    for commit in commits:
        for peer, share in commit.items():
            shares.setdefault(peer, []).append(share)
    recent = {peer: found[-ROUNDS:] for peer, found in shares.items()}
    return {
        peer: Standing(len(found), sum(share >= HEAVY for share in found), round(statistics.median(found), 3))
        for peer, found in recent.items()
    }


def offenders(found: Mapping[str, Standing], names: Mapping[str, str]) -> list[dict[str, object]]:
    """Return the offenders as JSON-compatible rows, the most heavily clipped first. ``names`` may lack peers."""
    ordered = sorted(found.items(), key=lambda item: (-item[1].clipped, item[0]))
    return [{"peer": peer, "name": names.get(peer, ""), **row._asdict()} for peer, row in ordered if row.is_offender]


def idle_of(body: Body) -> dict[str, str]:
    """Return the members that a commit records as free riders, each with its :attr:`Riding.kind`."""
    kinds = {mark.value: mark.name.lower() for mark in (Mark.ZERO, Mark.AVERAGE, Mark.COPY)}
    return {m.peer: kinds[mark] for m, mark in zip(body.seal.members, body.idle, strict=False) if mark in kinds}


def free_riders(commits: Iterable[tuple[Collection[str], Mapping[str, str]]]) -> dict[str, Riding]:
    """Return the peers that were idle as often as an offender is clipped.

    Args:
        commits: For each recent commit, oldest first, its contributors and the result of :func:`idle_of`.
    """
    rounds: dict[str, list[str]] = {}
    for contributors, idle in commits:
        for peer in contributors:
            rounds.setdefault(peer, []).append(idle.get(peer, ""))
    found = {}
    for peer, kinds in rounds.items():
        counts = Counter(filter(None, recent := kinds[-ROUNDS:]))
        if _is_repeated(counts.total(), len(recent)):
            found[peer] = Riding(len(recent), counts.total(), counts.most_common(1)[0][0])
    return found


def _is_repeated(times: int, rounds: int) -> bool:
    return times >= REPEATS and 2 * times >= rounds
