"""What a node says of its own machine. None of it is verified, so readers bound it by what the others say."""

from collections.abc import Sequence
from typing import Literal

import msgspec

from atoll.protocol.watch.links import LinkStatus
from atoll.protocol.watch.messages import Status
from atoll.protocol.wire.peer_records import Record

Presence = Literal["seated", "standby", "away"]
"""Whether a node trains or tries to, waits for a seat, or has paused or left in good order."""
SEATED = ("training", "averaging", "waiting", "joining")


class Volunteer(msgspec.Struct, frozen=True):
    """One node. Rates are in bytes per second, and 0 stands for an unknown number."""

    peer: str
    presence: Presence
    speed: float = 0.0
    """The tokens per second while its device computes."""
    step_time: float = 0.0
    """The seconds of an inner step."""
    upload: float = 0.0
    download: float = 0.0
    is_reachable: bool = False
    link: LinkStatus | None = None

    @property
    def is_slow(self) -> bool:
        """Whether its link is too slow for the rounds."""
        return self.link is not None and self.link.is_slow


def without_extremes(values: Sequence[float]) -> list[float]:
    """Move the lowest and the highest value to their neighbours, so that each value is vouched for by a second node.

    For example, ``[9, 1, 4, 5]`` becomes ``[5, 4, 4, 5]``.
    """
    if len(values) < 3:
        return list(values)
    ordered = sorted(values)
    second_lowest = ordered[1]
    second_highest = ordered[-2]
    return [min(max(value, second_lowest), second_highest) for value in values]


def volunteer_of(record: Record, status: Status | None) -> Volunteer | None:
    """Return what a node's record and its answer to ``watch/1`` say, or None for a peer that never trains."""
    if record.state in ("serving", "observing"):
        return None
    presence: Presence = "away"
    if record.state == "standby":
        presence = "standby"
    elif record.state in SEATED:
        presence = "seated"
    details = None if status is None else status.details
    return Volunteer(
        record.peer,
        presence,
        speed=0.0 if status is None else status.tokens_per_second,
        step_time=record.step_time,
        upload=record.upload,
        download=record.download,
        is_reachable=record.reachable,
        link=None if details is None else details.link,
    )
