"""Checks the bound on the time to the next commit for peers that no fault affects.

The bound ``(v + 1)(D + 3T)`` (v aborted rounds, round deadline D, failure timeout T) applies to any group that could
commit throughout: a quorum of unaffected peers that can reach one another. A fault of a peer outside the group does not
restart the clock.

One case gets more time: a peer that has no head yet, and has read that others have one, waits before it starts a chain
of its own.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from atoll.protocol.codecs import averages_codec
from atoll.protocol.rules import deadline
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Roster


def round_seconds(seal: Roster, manifest: Manifest) -> float:
    """D of a roster, as the documents have it, and by none of the functions with which it was sealed and checked."""
    rules, count = manifest.round, len(seal.members)
    weighed = sum(member.weight > 0 for member in seal.members)
    if not weighed:
        return 4 * rules.silence
    wire, codec = manifest.layout.wire(seal.fragment, seal.rank), averages_codec(manifest.codec.format)
    size = sum(own.average_size(size, weighed) for own, size in wire.coded(codec))
    awaited = [member for number, member in enumerate(seal.members) if number not in seal.slow]
    rates = [rate for member in awaited for rate in (member.upload, member.download) if rate]
    slowest = max(min(rates, default=deadline.ASSUMED), deadline.SLOWEST)
    return 4 * rules.silence + 4 * rules.in_flight * (2 * (count - 1) / count * size / slowest) + seal.spare


class Commit(NamedTuple):
    """When a commit was first had by anybody, and who was in its roster."""

    at: float
    members: frozenset[str]


class Fault(NamedTuple):
    """Who could not take part, from when until when. apart: the victims still reach one another, and nobody else."""

    at: float
    until: float
    victims: frozenset[str]
    apart: bool = False
    is_without_server: bool = False
    """Whether victims that are apart have lost the run's server too."""


@dataclass(frozen=True)
class Stall:
    """A group that could have committed, and did not."""

    since: float
    seconds: float
    allowed: float
    group: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"{', '.join(self.group)} could commit all the while, and did not for {self.seconds:.1f} s from "
            f"{self.since:.1f} s, {self.allowed:.1f} s at most"
        )


def stalls(
    commits: Iterable[Commit],
    faults: Collection[Fault],
    peers: Collection[str],
    *,
    end: float,
    quorum: int,
    recovers: float,
    able: Callable[[Collection[str]], bool],
    allowed: Callable[[float, float], float],
    founding: float = 0.0,
    needs: Callable[[Collection[str], float, float], float] = lambda *_: 0.0,
) -> tuple[list[Stall], float]:
    """Groups that stood still for longer than they may, and the largest share of what was allowed that any wait took.

    able: whether these peers can commit by themselves (that some of them can be dialled). recovers: seconds after a
    fault's end from which its victims count again. allowed: seconds between two moments without a commit of a group.
    founding: more of them for a group of which nobody ever was in a commit, while there is one of others.
    needs: more of them for a group between two moments, for work of its own.
    """
    done = sorted(commits)
    began: dict[str, float] = {}
    for commit in done:
        for name in commit.members:
            began.setdefault(name, commit.at)
    times = [commit.at for commit in done]
    edges = {0.0, end, *(t for t in times if t < end)}
    for fault in faults:
        edges |= {t for t in (fault.at, fault.until + recovers) if 0 <= t < end}
    marks = sorted(edges)
    worst, found, covered = 0.0, list[Stall](), float("-inf")
    for index, begin in enumerate(marks):
        first, stall = bisect_right(times, begin), None
        for groups, until in _groups(begin, marks[index + 1 :], faults, peers, recovers):
            since = done[first : bisect_left(times, until)]  # a commit at that moment ends the wait until then
            waiting = [
                group
                for group in groups
                if len(group) >= quorum and able(group) and not any(group & commit.members for commit in since)
            ]
            if not waiting:
                break
            limit, run = allowed(begin, until), bool(done) and done[0].at < until
            for group in waiting:
                new = run and all(began.get(name, until) >= until for name in group)
                most = limit + (founding if new else 0.0) + needs(group, begin, until)
                worst = max(worst, (until - begin) / most)
                if until - begin > most and begin >= covered:
                    stall = Stall(begin, until - begin, most, tuple(sorted(group)))
        if stall is not None:
            found.append(stall)
            covered = begin + stall.seconds
    return found, worst


def _groups(
    begin: float, later: Sequence[float], faults: Collection[Fault], peers: Collection[str], recovers: float
) -> Iterable[tuple[list[frozenset[str]], float]]:
    """For each of the later moments the groups of peers that no fault has touched since ``begin``."""
    for until in later:
        at_once = [f for f in faults if f.at < until and f.until + recovers > begin]
        whole = frozenset(peers).difference(*(f.victims for f in at_once if not f.apart))
        groups = [whole]
        for fault in at_once:
            if fault.apart:
                groups = [part for group in groups for part in (group & fault.victims, group - fault.victims)]
        yield [group for group in groups if group], until
