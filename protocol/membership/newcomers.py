"""When a stranger is admitted and when it loses one, as pure functions of what a server knows (docs/spec/seats.md).

A *stranger* holds a public ticket. It is a *newcomer* from its admission until it has passed three audits.
Invited members, and strangers that have, are *trusted*. :mod:`atoll.protocol.audit.gate` collects the arguments.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from statistics import median_high

TRUSTED_PER_NEWCOMER = 3
"""This keeps the newcomers within a quarter of those who train."""
ABSENT_AFTER = 300.0
"""The seconds without a word from a node after which it has left. A restart takes less."""
IDLE_AFTER = 3600.0
"""The seconds that a newcomer gets to download the run and contribute, if :data:`IDLE_ROUNDS` have passed too."""
IDLE_ROUNDS = 3
WASTED_AFTER = 600.0
"""The seconds without a contribution, while it was there, after which losing its seat costs its network a penalty."""
STALLED_AFTER = 6 * 3600.0
"""The seconds that it gets in any case. Idle newcomers that fill the quorum would otherwise stop the rounds forever."""
UNPROVEN_AFTER = 24 * 3600.0
"""The seconds that it gets to pass. It may send work that no audit can judge."""
AUDITS_PER_ADMISSION = 3.5
"""The usual number of checks from one admission to the next: three passes, and one that is under way or has none."""


class Admit(Enum):
    """Why the first in line is admitted."""

    QUORUM = "the run lacks a quorum"
    ALONE = "no other newcomer awaits an audit"
    ROOM = "the newcomers stay within a quarter"


class Wait(Enum):
    """Why nobody is admitted, in the words for a volunteer."""

    STARTING = "the server is finding out who trains"
    PAUSED = "the run is not training now"
    STOPPED = "the organiser has stopped the run"
    FINISHED = "the run has finished, and takes nobody unless the organiser extends it"
    ELSEWHERE = (
        "another of the run's servers admits newcomers, and it does not answer this node; if that lasts, check your "
        "firewall with `atoll doctor`, or tell the organiser"
    )
    NO_AUDITOR = "the run's auditor is not working, and only the organiser can change that"
    QUARTER = "earlier newcomers have to pass their audits first"
    TURN = "others come first"
    NETWORK = "a member from the same network was removed, or was admitted and never trained, a short time ago"
    NAMED = "this node has failed its audits, and needs the organiser's pardon"
    CROWD = "the line is full, and this network has the most places in it"


class Lapse(Enum):
    """Why a newcomer loses its seat to somebody who waits."""

    RESTING = "it rests"
    NAMED = "it has failed its audits"
    ABSENT = "it has left"
    IDLE = "it contributes nothing"
    UNPROVEN = "no audit could confirm its work"


@dataclass(frozen=True, kw_only=True)
class Newcomer:
    """A newcomer that holds a seat, whether or not it is there. Times are seconds."""

    tokens: int = 0
    """What counted of its claim in its latest contribution, or 0 if it has made none lately."""
    seated_for: float = 0.0
    silent_for: float = 0.0
    idle_for: float = 0.0
    """The time since its latest contribution, or else since its admission."""
    idle_rounds: float = 0.0
    """The rounds in that time."""
    is_resting: bool = False
    """Whether it has just said that its owner lets it rest. Its times start again whenever it says so."""


@dataclass(frozen=True, kw_only=True)
class Situation:
    """What a server knows at one moment."""

    quorum: int
    trusted: Sequence[int]
    """The latest tokens of each trusted node that is there. They are 0 if it has not contributed lately."""
    newcomers: Sequence[Newcomer]
    returning: int = 0
    """The trusted nodes that were there a moment ago, and may only be restarting or entering a new phase."""
    has_auditor: bool = True
    is_running: bool = True
    is_stopped: bool = False
    is_finished: bool = False
    is_settled: bool = True
    """Whether the server has had the time to hear of the members and of the other servers' badges."""


@dataclass(frozen=True)
class Admissions:
    """What a server's page says of the seats."""

    trusted: int
    newcomers: int
    waiting: int
    is_protected: bool
    has_auditor: bool


def may_enter(situation: Situation) -> Admit | Wait:
    """Return whether one more stranger is admitted now, and why.

    Three trusted nodes allow one newcomer, six allow two, and nine allow three.
    """
    if not situation.is_running:
        return Wait.STOPPED if situation.is_stopped else Wait.PAUSED
    if not situation.is_settled:
        return Wait.STARTING
    if situation.is_finished:
        return Wait.FINISHED
    members = len(situation.trusted) + situation.returning + len(situation.newcomers)
    if members < situation.quorum:
        return Admit.QUORUM  # Without a round, nobody could ever pass an audit.
    if not situation.has_auditor:
        return Wait.NO_AUDITOR
    if not situation.newcomers:
        return Admit.ALONE  # A run of two could not grow otherwise.
    trusted, newcomers = _seats(situation)
    return Admit.ROOM if TRUSTED_PER_NEWCOMER * (newcomers + 1) <= trusted else Wait.QUARTER


def is_protected(situation: Situation) -> bool:
    """Return whether the trusted nodes could train by themselves, and outnumber the newcomers that are there."""
    present = sum(newcomer.silent_for < ABSENT_AFTER for newcomer in situation.newcomers)
    return not present or len(situation.trusted) >= max(situation.quorum, present + 1)


def _seats(situation: Situation) -> tuple[int, int]:
    """Return the seats that the trusted nodes and the newcomers count for, in units of the median member's tokens.

    A newcomer that claims eight times the median takes eight. A trusted node never counts for more than one, and for
    less if it is slow, because it then weighs less in the average than a newcomer can.

    The median is the highest that the newcomers and the next one could make it, since they can raise their claims
    once they are in. Three that join five nodes of 10 tokens and four of 100 would raise it from 10 to 100.
    """
    claims = [newcomer.tokens for newcomer in situation.newcomers]
    working = [tokens for tokens in situation.trusted if tokens]
    highest_claims = [max(working, default=1)] * (len(claims) + 1)
    median = median_high([*working, *highest_claims])
    trusted = round(sum(min(tokens / median, 1) for tokens in situation.trusted))
    return trusted, sum(max(round(tokens / median), 1) for tokens in claims)


def why_lapsed(newcomer: Newcomer, *, has_auditor: bool) -> Lapse | None:
    """Return why a newcomer must give its seat to somebody who waits, or None if it keeps the seat."""
    if newcomer.is_resting:
        return Lapse.RESTING
    if newcomer.silent_for >= ABSENT_AFTER:
        return Lapse.ABSENT
    has_missed_rounds = newcomer.idle_for >= IDLE_AFTER and newcomer.idle_rounds >= IDLE_ROUNDS
    if has_missed_rounds or newcomer.idle_for >= STALLED_AFTER:
        return Lapse.IDLE
    if has_auditor and newcomer.seated_for >= UNPROVEN_AFTER:
        return Lapse.UNPROVEN
    return None


def has_wasted_admission(newcomer: Newcomer) -> bool:
    """Return whether a newcomer has kept its seat through rounds without work, even if it has left since."""
    return newcomer.idle_for - newcomer.silent_for >= WASTED_AFTER and newcomer.idle_rounds >= IDLE_ROUNDS


def expected_wait(place: int, round_seconds: float, audit_seconds: float) -> float:
    """Return roughly how many seconds a place in line takes. An audit waits for a round, and then checks it."""
    return place * AUDITS_PER_ADMISSION * (round_seconds + max(audit_seconds, round_seconds))
