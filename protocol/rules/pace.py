"""Lets a round run at the pace of its faster majority (docs/spec/protocol.md, Slow members).

Who is slow, and the advised rates, are local policy. Only :func:`check_pace` with :func:`most_slow`,
:func:`course_of` and :class:`Course` are consensus.

The coordinator lists the members whose links would delay the round as *slow*, and allots each as many chunks as its
uplink carries while the others average. A slow member's chunks are the last that each reducer averages, so they have
the whole round to arrive. Each round starts at another chunk, so a slow member sends different chunks each time.

Rates are in bytes per second.
"""

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.messages import Partition, Roster

from .cost import DIRECT, Link, Load, Routes, completed, ideal_time, link_seconds
from .deadline import SLOWEST
from .manifest import Manifest

SPARE = 0.03
"""A round may always wait for slow members for this share of the training time between two rounds.

It may wait longer if the nodes train meanwhile, as in a hosted run (:func:`_spare_seconds`).
"""
DELAY = 0.9
"""The largest share of a fragment's inner steps by which slow members may delay its average.

The delay is limited because the model learns less from a late average.
"""
TOLERATED_OF_TRANSFER = 0.25
"""A member is not slow if it delays the round by at most this share of the others' transfer time."""
TOLERATED_OF_SILENCE = 0.1
"""Nor is it slow if it delays the round by at most this share of the failure timeout."""
MARGIN = 0.9
"""The share of its stated upload rate that a slow member is expected to reach."""
HEADROOM = 1.25
"""A link's rate as a multiple of the payload that it can be relied on to carry."""
CHECKPOINTS = 2
"""The intervals between checkpoints in which a newcomer should get the state. Its donors keep only the last two."""
_GOLDEN_RATIO = 0x9E3779B9
_ROOT_OF_TWO = 0x6A09E667
"""The fractional parts of the golden ratio and of √2, times 2³². Their multiples spread evenly at every scale, so a
member's chunks cover the model whatever its share is, and whichever rounds it misses."""


class Slack(NamedTuple):
    """The time that a round can take without costing any training."""

    interval: float = 0.0
    """The seconds of training between two rounds."""
    overlap: float = 0.0
    """The seconds for which training may overlap a round."""
    window: float = 0.0
    """The seconds for which a round may stay open for slow members, if nobody stops training for it."""


def window_of(interval: float, fragments: int) -> float:
    """Return :attr:`Slack.window` in a run whose nodes train through rounds that are ``interval`` seconds apart."""
    return interval * min(DELAY * fragments, 1.0)


class Pacing(NamedTuple):
    """Who is slow in a round."""

    seconds: float
    """The ideal transfer time of the other members."""
    spare: float
    """The seconds for which a reducer may wait for the slow members."""
    slow: dict[int, int]
    """The chunks allotted to each slow member, by roster index."""


def sufficient_upload(load: Load, seconds: float, spare: float) -> float:
    """Return the upload rate that carries a whole contribution in a round of this transfer time and spare time."""
    return load.contribution / (MARGIN * (seconds + spare))


def advised_download(in_rounds: float, averages: float, state: float, checkpoint_seconds: float) -> float:
    """Return a download rate with which a newcomer catches up and then stays in the rounds.

    Args:
        in_rounds: The rate at which a member gets each round's averages before the next round begins.
        averages: The bytes of averages that the run makes in a second.
        state: The bytes of a checkpoint.
        checkpoint_seconds: The time between two checkpoints.
    """
    # While a newcomer fetches the state, the run goes on, so only what exceeds the new averages brings it closer.
    catching_up = averages + max(state / (CHECKPOINTS * checkpoint_seconds), averages)
    return acceptable(HEADROOM * max(in_rounds, catching_up))


def acceptable(rate: float) -> float:
    """Raise an advised rate to the lowest cap that a node accepts. 0 means that there is no advice, and stays."""
    return max(rate, SLOWEST) if rate else 0.0


def choose_pace(
    links: Sequence[Link],
    load: Load,
    slack: Slack,
    silence: float,
    reducers: Callable[[Sequence[int]], list[int]],
    turn: int | None = None,
    *,
    contributors: int = 1,
    idle: Container[int] = (),
    routes: Routes = DIRECT,
    roster: float = 0.0,
    is_remnant: bool = False,
) -> Pacing:
    """Find the slow members of a roster, who are a minority or one of two, and allot them their chunks.

    Args:
        links: The stated rates of each member.
        load: What the round transfers.
        slack: How much time the round has.
        silence: The failure timeout in seconds.
        reducers: Returns those of the given members that can reduce if no others do.
        turn: The number of the fragment's earlier outer steps, which decides whether this round waits longer for a
            very slow upload. With None, it does not.
        contributors: The fewest members with a contribution that the round must wait for.
        idle: The members without a contribution.
        routes: The relay and the helpers.
        roster: The bytes of the roster, with which each stream to a reducer begins.
        is_remnant: Whether the roster is two peers of a larger swarm, and one of them :func:`may be slow <most_slow>`.
    """
    links = completed(links)
    own_seconds = [link_seconds(link, load) for link in links]  # to send one contribution, or receive one average
    everyone = sorted(range(len(links)), key=lambda member: own_seconds[member])
    # Slow members are a minority. Most chunks would otherwise have only half of the members in them, of whom a
    # dishonest quarter is half. Two peers of a larger swarm are the exception: the rest would miss their long round.
    is_one_far_slower = is_remnant and 2 * links[everyone[-1]].upload < links[everyone[0]].upload
    fewest_awaited = 1 if is_one_far_slower else len(links) // 2 + 1
    majority = _faster_members(everyone, fewest_awaited, contributors, idle)

    # The round waits for the majority, and for each other member that would hardly delay it.
    majority_seconds = _majority_seconds(links, load, majority, everyone, reducers, routes)
    tolerated_delay = max(
        # A member that needs all of the window at its stated rate would overrun it.
        _spare_seconds(slack._replace(window=MARGIN * slack.window), majority_seconds),
        TOLERATED_OF_TRANSFER * majority_seconds,
        TOLERATED_OF_SILENCE * silence,
    )
    limit = majority_seconds + tolerated_delay
    awaited = majority + [member for member in everyone[len(majority) :] if own_seconds[member] <= limit]
    if not (reducers(awaited) or routes.helpers):
        awaited = everyone  # Only slow members could reduce, so the round has to wait for them.
    seconds = ideal_time(links, load, awaited, reducers(awaited), routes)
    spare = _spare_seconds(slack, seconds)

    # A slow member whose upload is fast enough still contributes every chunk. One with a slow upload gets a portion.
    portions = dict.fromkeys(sorted(set(everyone) - set(awaited)), load.chunks)
    slow_uploads = {
        member: links[member].upload for member in portions if load.contribution / links[member].upload > limit
    }
    streams = len(reducers(awaited)) + len(routes.helpers)

    # If one chunk needs k times the spare time, every k-th round waits for it, which on average costs no more than the
    # spare time. Without that, no chunk would arrive, and an upload rate that is stated too low could never rise.
    chunk_bytes = load.contribution / load.chunks
    waits = [(chunk_bytes + roster) / (MARGIN * upload) - seconds for upload in slow_uploads.values()]
    wait = min(max(waits, default=0.0), silence)
    if turn is not None and wait > spare > 0:
        period = math.ceil(min(wait / spare, 2**32))
        if turn % period == 0:
            spare = wait

    for member, upload in slow_uploads.items():
        carried_bytes = MARGIN * upload * (seconds + spare)
        portions[member] = _portion(carried_bytes, load, roster, streams)
    return Pacing(seconds, spare, portions)


def _faster_members(everyone: list[int], count: int, contributors: int, idle: Container[int]) -> list[int]:
    """Return the shortest start of ``everyone`` that has ``count`` members, and ``contributors`` with work."""
    contributor_places = [place for place, member in enumerate(everyone) if member not in idle]
    last_place = max([count - 1, *contributor_places[:contributors]])
    return everyone[: last_place + 1]


def _majority_seconds(
    links: Sequence[Link],
    load: Load,
    majority: list[int],
    everyone: list[int],
    reducers: Callable[[Sequence[int]], list[int]],
    routes: Routes,
) -> float:
    """Return the ideal time of an all-reduce among the faster majority, by which the other members are judged."""

    def best_seconds(by_routes: Routes) -> float:
        return min(ideal_time(links, load, majority, reducers(among), by_routes) for among in (majority, everyone))

    # Take the longer of the times with and without helpers, so that helpers cannot turn members into slow ones.
    compared = {routes, DIRECT} if reducers(everyone) else {routes}
    return max(map(best_seconds, compared))


def _spare_seconds(slack: Slack, transfer_seconds: float) -> float:
    """Return how long a round may wait for slow members, beyond the transfer time of the others."""
    # With rounds 100 s apart and a transfer of 10 s, that is 3 s, or 20 s with an overlap of 50 s, or 80 s with a
    # window of 90 s.
    always = SPARE * slack.interval
    within_overlap = (slack.overlap - transfer_seconds) / 2
    within_window = slack.window - transfer_seconds
    return max(always, within_overlap, within_window)


def _portion(carried_bytes: float, load: Load, roster_bytes: float, streams: int) -> int:
    """Return how many chunks, at least one, fit into ``carried_bytes`` if every open stream begins with the roster."""
    chunk_bytes = load.contribution / load.chunks
    with_all_streams = (carried_bytes - streams * roster_bytes) / chunk_bytes
    # A member with fewer chunks than there are reducers opens only the streams that carry one.
    with_one_stream_each = min(carried_bytes / (chunk_bytes + roster_bytes), streams)
    chunks = max(with_all_streams, with_one_stream_each)
    return max(int(min(chunks, load.chunks)), 1)


def most_slow(members: int, manifest: Manifest | None = None) -> int:
    """Return how many members of a roster may be slow.

    A minority without partitions cannot keep the others from committing, nor leave most chunks to a dishonest quarter.
    Two members need each other anyway and are not clipped, so one may be slow if a single contributor is enough.
    """
    if members == 2 and manifest is not None and manifest.trains_through and manifest.round.contributors == 1:
        return 1
    return (members - 1) // 2


def check_pace(roster: Roster, longest: float, manifest: Manifest | None = None) -> None:
    """Raise :class:`PeerMisbehaved` if the slow members of a roster break the rules.

    ``longest`` is the deadline that the roster would have if it waited for them. Without the run's ``manifest``, they
    must be a minority.
    """
    if roster.pace is None:
        return
    slow = [portion.member for portion in roster.pace.slow]
    chunks = sum(part.count for part in roster.parts)
    is_ascending = slow == sorted(set(slow))
    if not is_ascending or slow[-1] >= len(roster.members) or len(slow) > most_slow(len(roster.members), manifest):
        raise PeerMisbehaved("slow members that are no minority or one of two, in order", roster.coordinator)
    if any(part.reducer in slow for part in roster.parts):
        raise PeerMisbehaved("a slow member that reduces", roster.coordinator)
    if not all(0 < portion.chunks <= chunks for portion in roster.pace.slow):
        raise PeerMisbehaved(f"a slow member whose portion is not 1 to {chunks} chunks", roster.coordinator)
    if roster.spare > 1.01 * longest:
        raise PeerMisbehaved(f"a wait of {roster.spare:.1f} s for slow members", roster.coordinator)


@dataclass(frozen=True)
class Course:
    """The order in which a partition is averaged. Its *positions* have the same range as its chunks.

    For the chunks 10 to 13 and an offset of 1, the positions 10, 11, 12 and 13 stand for the chunks 11, 12, 13 and 10.
    """

    part: Partition
    offset: int = 0
    """The chunk that comes first, counted from the start of the partition."""
    slow: frozenset[int] = frozenset()
    starts: Mapping[int, int] = field(default_factory=dict)
    """The first position to which a slow member contributes, for those that do not contribute everything."""
    spare: float = 0.0
    window: float = 0.0
    """The seconds in which the slow members' portions were planned to arrive, even if the rest finish sooner."""
    is_trained_through: bool = False
    """Whether the members train during the round, so that none of them needs its averages before the others."""

    def chunk(self, position: int) -> int:
        """Return the index of the chunk at a position."""
        # With an offset of 1, the chunks 4 to 7 are averaged in the order 5, 6, 7, 4.
        rotated = (position - self.part.first + self.offset) % self.part.count
        return self.part.first + rotated

    def start(self, member: int) -> int:
        """Return the first position to which a member contributes. It contributes to all later ones too."""
        return self.starts.get(member, self.part.first)


def course_of(roster: Roster, part: Partition, turn: int) -> Course:
    """Return the course of an original or reassigned partition. ``turn`` counts the fragment's earlier outer steps."""
    if roster.pace is None:
        return Course(part)
    chunks = sum(original.count for original in roster.parts)
    end = part.first + part.count
    # A portion is spread over the partitions in proportion to their sizes. The shift varies which ones round up.
    shift = _spread(turn, _ROOT_OF_TWO, chunks)
    starts = {}
    for member, portion in roster.slow.items():
        if portion < chunks:
            in_earlier_parts = (part.first * portion + shift) // chunks
            in_this_part = (end * portion + shift) // chunks - in_earlier_parts
            # It contributes to the last positions, so that its chunks have the whole round to arrive.
            starts[member] = end - in_this_part
    # The order rotates, so that portions cover the fragment evenly from round to round.
    offset = _spread(turn, _GOLDEN_RATIO, part.count)
    return Course(part, offset, frozenset(roster.slow), starts, roster.spare)


def _spread(turn: int, multiplier: int, count: int) -> int:
    """Return a number from 0 to ``count`` - 1. Those of consecutive turns are spread evenly over that range."""
    fraction = turn * multiplier % 2**32
    return (fraction * count) >> 32
