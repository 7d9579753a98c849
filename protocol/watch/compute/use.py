"""Divides the compute of a run's volunteers by where it went (docs/reference/monitoring.md, Where the compute goes).

A node's compute is its speed times the seconds for which it was there. The commits show how much of that it has
trained and what became of it. The rest is time in which it did not train, or work that never came.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .volunteers import Volunteer, without_extremes
from .window import Window

KINDS = {
    "merged": "reached the model",
    "paused": "paused for rounds",
    "slow_links": "lost to slow links",
    "standing_by": "standing by",
    "clipped": "clipped",
    "failures": "lost to failures",
}
"""Where compute can go, in words."""
CRASH_ROUNDS = 0.5
"""The rounds of work that a node is taken to have lost if it vanishes without a word."""
MAX_FAILED_ROUNDS = 2
"""A node that is missing from more rounds was switched off, and so gave no compute that could be lost."""
MAX_RATIO = 1e4
"""The most by which a stated speed may differ from what the node has trained. It keeps absurd claims finite."""
DAY = 86400


@dataclass(frozen=True)
class ComputeUse:
    """The measurement of a :class:`Window`."""

    shares: Mapping[str, float]
    """The share of each of :data:`KINDS`. They sum to 1."""
    rounds: int
    seconds: float
    speeds: Mapping[str, float]
    """The believed tokens per second of each node that is there, while it computes."""
    merged_speed: float
    """The tokens per second that have reached the model."""
    usual_traffic: float
    """The bytes of a day that the median contributor moves, in both directions together."""
    most_traffic: float
    """The same for the busiest one, which usually has an open port."""

    def to_json(self) -> dict[str, Any]:
        shares = {kind: round(share, 4) for kind, share in self.shares.items()}
        return {"shares": shares, "rounds": self.rounds, "seconds": round(self.seconds, 1)}


def compute_use(window: Window, volunteers: Iterable[Volunteer]) -> ComputeUse:
    """Return where the compute of the present nodes, and of those that have left since, went during ``window``."""
    present = {volunteer.peer: volunteer for volunteer in volunteers}
    contributors = {peer for row in (window.start, *window.commits) for peer in row.work}
    merged = {peer: _merged_tokens(peer, window) / window.seconds for peer in contributors}
    speeds = _believed_speeds(sorted(contributors), present, merged, window)
    # A node without a commit has had no chance to show its speed.
    usual = statistics.median(speeds.values())
    speeds |= {peer: usual for peer in present if peer not in contributors}
    totals = dict.fromkeys(KINDS, 0.0)
    for peer, speed in speeds.items():
        for kind, seconds in _seconds_of(peer, present.get(peer), speed, window).items():
            totals[kind] += seconds * speed
    whole = sum(totals.values()) or 1.0
    traffic = [_traffic_of(peer, window) for peer in contributors]
    return ComputeUse(
        shares={kind: total / whole for kind, total in totals.items()},
        rounds=window.rounds,
        seconds=window.seconds,
        speeds={peer: speeds[peer] for peer, volunteer in present.items() if volunteer.presence != "away"},
        merged_speed=sum(merged.values()),
        usual_traffic=statistics.median(traffic),
        most_traffic=max(traffic),
    )


def _merged_tokens(peer: str, window: Window) -> float:
    return sum(work.tokens * work.counted for row in window.commits if (work := row.work.get(peer)))


def _traffic_of(peer: str, window: Window) -> float:
    """Return the bytes that a contributor would move in a day, if it were in every round."""
    each = statistics.fmean(row.work[peer].traffic for row in (window.start, *window.commits) if peer in row.work)
    return each * len(window.commits) * DAY / window.seconds


def _believed_speeds(
    contributors: Sequence[str], present: Mapping[str, Volunteer], merged: Mapping[str, float], window: Window
) -> dict[str, float]:
    """Return each contributor's tokens per second while it computes, bounded so that one liar gains little.

    ``merged`` has the tokens per second that the commits have merged for each.
    """
    trained = {peer: _trained_rate(peer, window) for peer in contributors}
    claimed = {peer: speed for peer in contributors if (speed := _claimed_speed(peer, present.get(peer), window))}
    # Rounds pause all nodes alike, so none is believed to train for more or less of the time than all others.
    stated = [min(max(trained[peer] / claimed[peer], 1 / MAX_RATIO), MAX_RATIO) for peer in claimed]
    parts = dict(zip(claimed, without_extremes(stated), strict=True))
    usual = statistics.median(parts.values()) if parts else 1.0
    speeds = {peer: trained[peer] / parts.get(peer, usual) for peer in contributors}
    # Its tokens are a claim too, so it is believed to be the fastest only as far as they have been merged.
    second = sorted(speeds.values())[-2:][0]
    return {peer: min(speed, max(second, merged[peer] / min(usual, 1.0))) for peer, speed in speeds.items()}


def _trained_rate(peer: str, window: Window) -> float:
    """Return the tokens per second that a contributor would train if it were in every round."""
    each = statistics.fmean(row.work[peer].tokens for row in (window.start, *window.commits) if peer in row.work)
    return each * len(window.commits) / window.seconds


def _claimed_speed(peer: str, volunteer: Volunteer | None, window: Window) -> float:
    """Return the tokens per second that a contributor states for the time in which it computes, or 0 if none."""
    if volunteer is None or volunteer.speed or not volunteer.step_time:
        return 0.0 if volunteer is None else volunteer.speed
    newest = next(row.work[peer] for row in reversed((window.start, *window.commits)) if peer in row.work)
    return newest.step_tokens / volunteer.step_time


def _seconds_of(peer: str, volunteer: Volunteer | None, speed: float, window: Window) -> dict[str, float]:
    """Divide the seconds for which a node was there among :data:`KINDS`."""
    seconds = dict.fromkeys(KINDS, 0.0)
    is_slow = volunteer is not None and volunteer.is_slow
    attended = 0.0
    missed = 0.0
    first, last = _stay_of(peer, volunteer, window)
    for row, duration in list(zip(window.commits, window.durations, strict=True))[first:last]:
        is_full = len(row.work) >= window.rules.max_group
        if work := row.work.get(peer):
            trained = work.tokens / speed
            seconds["merged"] += trained * work.counted
            seconds["clipped"] += trained * (work.arrived - work.counted)
            seconds["slow_links"] += trained * (1 - work.arrived)
            attended += duration
        elif is_full and not window.rules.has_seats:
            attended += duration  # Groups take turns, and it trains meanwhile.
        elif is_full or (volunteer is not None and volunteer.presence == "standby"):
            seconds["standing_by"] += duration
        else:
            missed += duration
    trained = seconds["merged"] + seconds["clipped"] + seconds["slow_links"]
    if trained > attended + missed:  # It has understated its speed, or overstated its tokens.
        for kind in ("merged", "clipped", "slow_links"):
            seconds[kind] *= (attended + missed) / trained
    # Work that has missed a round may have come with the next, so only the time without any work is lost.
    idle = max(attended + missed - trained, 0.0)
    lost = min(idle, missed)
    round_seconds = window.seconds / window.rounds
    if is_slow:
        seconds["slow_links"] += lost
    else:
        seconds["failures"] += min(lost, MAX_FAILED_ROUNDS * round_seconds)
    seconds["failures"] += (idle - lost) * window.aborted_share
    seconds["paused"] += (idle - lost) * (1 - window.aborted_share)
    if volunteer is None and last < len(window.commits):
        seconds["failures"] += CRASH_ROUNDS * round_seconds
    return seconds


def _stay_of(peer: str, volunteer: Volunteer | None, window: Window) -> tuple[int, int]:
    """Return the range of the window's commits during which a node was there."""
    count = len(window.commits)
    # Position 0 is the start of the window, so a position is also the index of the following commit.
    positions = [position for position, row in enumerate((window.start, *window.commits)) if peer in row.work]
    if volunteer is not None and (volunteer.presence == "standby" or volunteer.is_slow):
        return 0, count  # Such a node can be there for long without being in any commit.
    if not positions:
        return 0, 0
    # It is unknown when a newcomer began to train, so its first contribution to each fragment is left out.
    first = positions[0] and positions[0] + window.rules.fragments - 1
    is_there = volunteer is not None and volunteer.presence == "seated"
    return first, count if is_there else positions[-1]
