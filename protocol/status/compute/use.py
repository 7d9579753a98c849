"""Divides the compute of a run's volunteers by where it went (docs/reference/monitoring.md, Where the compute goes).

A node's compute is its speed times the seconds for which it was there. The commits show how much of that it has
trained and what became of it. The rest is time in which it did not train, or work that never came.
"""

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
"""The largest factor between a node's stated speed and what it has trained. It keeps absurd claims finite."""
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
    """The bytes that the median contributor moves in a day, in both directions together."""
    most_traffic: float
    """The same for the busiest one, which usually has an open port."""

    def to_json(self) -> dict[str, Any]:
        shares = {kind: round(share, 4) for kind, share in self.shares.items()}
        return {"shares": shares, "rounds": self.rounds, "seconds": round(self.seconds, 1)}


def compute_use(window: Window, volunteers: Iterable[Volunteer]) -> ComputeUse:
    """Return where the compute of the present nodes, and of those that have left since, went during ``window``."""
    present = {volunteer.peer: volunteer for volunteer in volunteers}
    contributors = {peer for row in window.rows for peer in row.work}
    merged_speeds = {peer: _merged_tokens(peer, window) / window.seconds for peer in contributors}
    speeds = _believed_speeds(sorted(contributors), present, merged_speeds, window)
    # A node without a commit has had no chance to show its speed.
    median_speed = statistics.median(speeds.values())
    speeds |= {peer: median_speed for peer in present if peer not in contributors}

    tokens_by_kind = dict.fromkeys(KINDS, 0.0)
    for peer, speed in speeds.items():
        for kind, seconds in _seconds_of(peer, present.get(peer), speed, window).items():
            tokens_by_kind[kind] += seconds * speed
    all_tokens = sum(tokens_by_kind.values()) or 1.0
    traffic = [_daily_traffic(peer, window) for peer in contributors]
    return ComputeUse(
        shares={kind: tokens / all_tokens for kind, tokens in tokens_by_kind.items()},
        rounds=window.rounds,
        seconds=window.seconds,
        speeds={peer: speeds[peer] for peer, volunteer in present.items() if volunteer.presence != "away"},
        merged_speed=sum(merged_speeds.values()),
        usual_traffic=statistics.median(traffic),
        most_traffic=max(traffic),
    )


def _merged_tokens(peer: str, window: Window) -> float:
    contributions = [row.work[peer] for row in window.commits if peer in row.work]
    return sum(work.tokens * work.counted for work in contributions)


def _daily_traffic(peer: str, window: Window) -> float:
    """Return the bytes that a contributor would move in a day, if it were in every round."""
    bytes_per_commit = statistics.fmean(work.traffic for work in window.work_of(peer))
    return bytes_per_commit * len(window.commits) * DAY / window.seconds


def _believed_speeds(
    contributors: Sequence[str], present: Mapping[str, Volunteer], merged_speeds: Mapping[str, float], window: Window
) -> dict[str, float]:
    """Return each contributor's tokens per second while it computes, bounded so that one liar gains little.

    ``merged_speeds`` has the tokens per second that the commits have merged for each.
    """
    trained = {peer: _trained_rate(peer, window) for peer in contributors}
    busy_shares = _busy_shares(trained, present, window)
    median_share = statistics.median(busy_shares.values()) if busy_shares else 1.0
    speeds = {peer: trained[peer] / busy_shares.get(peer, median_share) for peer in contributors}

    # A node's tokens are a claim too, so it is believed to be the fastest only as far as they have been merged.
    second_fastest = min(sorted(speeds.values())[-2:])
    believed: dict[str, float] = {}
    for peer, speed in speeds.items():
        proven_speed = merged_speeds[peer] / min(median_share, 1.0)
        believed[peer] = min(speed, max(second_fastest, proven_speed))
    return believed


def _busy_shares(trained: Mapping[str, float], present: Mapping[str, Volunteer], window: Window) -> dict[str, float]:
    """Return the share of the time in which each contributor computes, for those that claim a speed.

    ``trained`` has the result of :func:`_trained_rate` for each. A node that trains 800 tokens per second over the
    window, and claims 1,000 while it computes, is busy for 0.8 of the time.
    """
    shares: dict[str, float] = {}
    for peer, trained_rate in trained.items():
        claimed_speed = _claimed_speed(peer, present.get(peer), window)
        if claimed_speed:
            shares[peer] = min(max(trained_rate / claimed_speed, 1 / MAX_RATIO), MAX_RATIO)
    # Rounds pause all nodes alike, so none is believed to train for more or less of the time than all others.
    return dict(zip(shares, without_extremes(list(shares.values())), strict=True))


def _trained_rate(peer: str, window: Window) -> float:
    """Return the tokens per second that a contributor would train if it were in every round."""
    tokens_per_commit = statistics.fmean(work.tokens for work in window.work_of(peer))
    return tokens_per_commit * len(window.commits) / window.seconds


def _claimed_speed(peer: str, volunteer: Volunteer | None, window: Window) -> float:
    """Return the tokens per second that a contributor states for the time in which it computes, or 0 if none."""
    if volunteer is None:
        return 0.0
    if volunteer.speed or not volunteer.step_time:
        return volunteer.speed
    # It has reported no speed, but its record states the seconds of an inner step.
    newest = window.work_of(peer)[-1]
    return newest.step_tokens / volunteer.step_time


def _seconds_of(peer: str, volunteer: Volunteer | None, speed: float, window: Window) -> dict[str, float]:
    """Divide the seconds for which a node was there among :data:`KINDS`. ``volunteer`` is None if it has vanished."""
    seconds = dict.fromkeys(KINDS, 0.0)
    is_on_standby = volunteer is not None and volunteer.presence == "standby"
    attended = 0.0  # The seconds before the commits that it was in, or for which it was not its turn.
    missed = 0.0  # The seconds before the commits that had room for it, but lack it.
    first, last = _stay_of(peer, volunteer, window)
    for row, duration in zip(window.commits[first:last], window.durations[first:last], strict=True):
        is_full = len(row.work) >= window.rules.max_group
        work = row.work.get(peer)
        if work is not None:
            training_time = work.tokens / speed
            seconds["merged"] += training_time * work.counted
            seconds["clipped"] += training_time * (work.arrived - work.counted)
            seconds["slow_links"] += training_time * (1 - work.arrived)
            attended += duration
        elif is_full and not window.rules.has_seats:
            attended += duration  # Groups take turns, and it trains meanwhile.
        elif is_full or is_on_standby:
            seconds["standing_by"] += duration
        else:
            missed += duration

    available = attended + missed
    trained = seconds["merged"] + seconds["clipped"] + seconds["slow_links"]
    if trained > available:  # It has understated its speed, or overstated its tokens.
        for kind in ("merged", "clipped", "slow_links"):
            seconds[kind] *= available / trained

    # Work that has missed a round may have come with the next, so only the time without any work is lost.
    idle = max(available - trained, 0.0)
    lost = min(idle, missed)
    round_seconds = window.seconds / window.rounds
    if volunteer is not None and volunteer.is_slow:
        seconds["slow_links"] += lost
    else:
        seconds["failures"] += min(lost, MAX_FAILED_ROUNDS * round_seconds)

    # The rest was spent waiting for rounds. The waits for those that were aborted count as failures.
    waited = idle - lost
    seconds["failures"] += waited * window.aborted_share
    seconds["paused"] += waited * (1 - window.aborted_share)
    has_vanished = volunteer is None and last < len(window.commits)
    if has_vanished:
        seconds["failures"] += CRASH_ROUNDS * round_seconds
    return seconds


def _stay_of(peer: str, volunteer: Volunteer | None, window: Window) -> tuple[int, int]:
    """Return the start and the stop of the slice of ``window.commits`` during which a node was there."""
    count = len(window.commits)
    if volunteer is not None and (volunteer.presence == "standby" or volunteer.is_slow):
        return 0, count  # Such a node can be there for long without being in any commit.
    # Position 0 is the start of the window, so a position is also the index of the following commit.
    positions = [position for position, row in enumerate(window.rows) if peer in row.work]
    if not positions:
        return 0, 0
    first = positions[0]
    if first > 0:
        # It is unknown when a newcomer began to train, so its first contribution to each fragment is left out.
        first += window.rules.fragments - 1
    if volunteer is not None and volunteer.presence == "seated":
        return first, count
    return first, positions[-1]
