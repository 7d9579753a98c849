"""Lets a round run at the pace of its faster majority (docs/spec/protocol.md, Slow members).

The coordinator lists the members whose links would delay the round as *slow*, and allots each as many chunks as its
uplink carries while the others average. A slow member's chunks are the last that each reducer averages, so they have
the whole round to arrive. The reducers start at another chunk in every round, which rotates that portion.

Rates are in bytes per second. Apart from :func:`check_pace` and :func:`course_of`, nothing here is consensus.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.messages import Part, Seal

from .cost import DIRECT, Routes, link_seconds
from .cost import Link as Link
from .cost import Load as Load
from .cost import completed as completed
from .cost import ideal_time as ideal_time
from .deadline import SLOWEST

SPARE = 0.03
"""The share of the training time between two rounds that a round may spend waiting for slow members."""
DELAY = 0.9
"""The most of a fragment's inner steps by which slow members may delay its average. Late averages teach less."""
TOLERATED = 0.25, 0.1
"""A member is not slow if it delays the round by at most this share of the transfer time, or of the failure timeout."""
MARGIN = 0.9
"""The share of its stated upload rate that a slow member is expected to reach."""
HEADROOM = 1.25
"""A link's rate as a multiple of the payload that it can be relied on to carry."""
CHECKPOINTS = 2
"""The intervals between checkpoints in which a newcomer should get the state. Its donors keep only the last two."""
_ROTATION, _SHIFT = 0x9E3779B9, 0x6A09E667
"""The fractional parts of the golden ratio and of √2, times 2³². Their multiples spread evenly at every scale, so a
member's chunks cover the model whatever its share is, and whichever rounds it misses."""


class Slack(NamedTuple):
    """The seconds of training between two rounds, and the seconds for which training may overlap a round."""

    interval: float = 0.0
    overlap: float = 0.0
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
) -> Pacing:
    """Find the slow members of a roster, who are always a minority, and allot them their chunks.

    Args:
        links: The stated rates of each member.
        load: What the round transfers.
        slack: How much time the round has.
        silence: The failure timeout in seconds.
        reducers: Returns those of the given members that can reduce if no others do.
        turn: The number of the fragment's earlier outer steps, or None for a usual round.
        contributors: The fewest members with a contribution that the round must wait for.
        idle: The members without a contribution.
        routes: The relay and the helpers.
        roster: The bytes of the roster, with which each stream to a reducer begins.
    """
    links = completed(links)
    everyone = sorted(range(len(links)), key=lambda member: link_seconds(links[member], load))
    bringing = [place for place, member in enumerate(everyone) if member not in idle][:contributors]
    majority = everyone[: max([len(links) // 2, *bringing]) + 1]
    # Helpers shorten a round, but must not turn members into slow ones.
    seconds = max(
        min(ideal_time(links, load, majority, reducers(among), ways) for among in (majority, everyone))
        for ways in ({routes, DIRECT} if reducers(everyone) else {routes})
    )

    def spare_after(seconds: float) -> float:
        return max(SPARE * slack.interval, (slack.overlap - seconds) / 2, slack.window - seconds)

    limit = seconds + max(spare_after(seconds), TOLERATED[0] * seconds, TOLERATED[1] * silence)
    fast = majority + [member for member in everyone[len(majority) :] if link_seconds(links[member], load) <= limit]
    if not (reducers(fast) or routes.helpers):
        fast = everyone
    seconds = ideal_time(links, load, fast, reducers(fast), routes)
    spare, slow = spare_after(seconds), dict.fromkeys(sorted(set(everyone) - set(fast)), load.chunks)
    # The other slow members have only a slow download.
    uploads = {member: links[member].upload for member in slow if load.contribution / links[member].upload > limit}
    # If a link does not carry even one chunk in time, one round in a few gets the spare time of them all.
    chunk, streams = load.contribution / load.chunks, len(reducers(fast)) + len(routes.helpers)
    waits = ((chunk + roster) / (MARGIN * upload) - seconds for upload in uploads.values())
    wait = min(max(waits, default=0.0), silence)  # A rate that is stated too low can rise only if a chunk arrives.
    if turn is not None and wait > spare > 0 and turn % math.ceil(min(wait / spare, 2**32)) == 0:
        spare = wait
    for member, upload in uploads.items():
        carried = MARGIN * upload * (seconds + spare)
        fit = max((carried - streams * roster) / chunk, min(carried / (chunk + roster), streams))
        slow[member] = max(int(min(fit, load.chunks)), 1)
    return Pacing(seconds, spare, slow)


def check_pace(seal: Seal, longest: float) -> None:
    """Raise :class:`PeerMisbehaved` if the slow members of a roster break the rules.

    ``longest`` is the deadline that the roster would have if it waited for them.
    """
    if seal.pace is None:
        return
    listed, chunks = [portion.member for portion in seal.pace.slow], sum(part.count for part in seal.parts)
    if listed != sorted(set(listed)) or listed[-1] >= len(seal.members) or 2 * len(listed) >= len(seal.members):
        raise PeerMisbehaved("slow members that are no minority of the roster, in order", seal.coordinator)
    if any(part.reducer in listed for part in seal.parts):
        raise PeerMisbehaved("a slow member that reduces", seal.coordinator)
    if not all(0 < portion.chunks <= chunks for portion in seal.pace.slow):
        raise PeerMisbehaved(f"a slow member whose portion is not 1 to {chunks} chunks", seal.coordinator)
    if seal.spare > 1.01 * longest:
        raise PeerMisbehaved(f"a wait of {seal.spare:.1f} s for slow members", seal.coordinator)


@dataclass(frozen=True)
class Course:
    """The order in which a partition is averaged. Its *positions* have the same range as its chunks."""

    part: Part
    offset: int = 0
    """The chunk that comes first, counted from the start of the partition."""
    slow: frozenset[int] = frozenset()
    starts: Mapping[int, int] = field(default_factory=dict)
    """The first position to which a slow member contributes, for those that do not contribute everything."""
    spare: float = 0.0
    window: float = 0.0
    """The seconds in which the slow members' portions were planned to arrive. The others may need less than planned."""

    def chunk(self, position: int) -> int:
        """Return the index of the chunk at a position."""
        return self.part.first + (position - self.part.first + self.offset) % self.part.count

    def start(self, member: int) -> int:
        return self.starts.get(member, self.part.first)


def course_of(seal: Seal, part: Part, turn: int) -> Course:
    """Return the course of a sealed or reassigned partition. ``turn`` counts the fragment's earlier outer steps."""
    if seal.pace is None:
        return Course(part)
    chunks, end = sum(piece.count for piece in seal.parts), part.first + part.count
    shift = (turn * _SHIFT % 2**32) * chunks >> 32
    starts = {
        member: end - ((end * allotted + shift) // chunks - (part.first * allotted + shift) // chunks)
        for member, allotted in seal.slow.items()
        if allotted < chunks
    }
    return Course(part, (turn * _ROTATION % 2**32) * part.count >> 32, frozenset(seal.slow), starts, seal.spare)
