"""The times from which a member derives every wait of a round (docs/spec/protocol.md, The deadline).

This is local policy, not consensus. A roster's deadline follows from the slowest stated link alone. Each member
corrects it with the cost model, which knows the partitions and the relay. Members may differ in the result, because no
commit's validity depends on time.
"""

import math
from typing import NamedTuple

from atoll.protocol.base import waits
from atoll.protocol.wire.messages import Roster

from .cost import Link, Load, Relay, Routes, busy_seconds, ideal_time, links_of, shares_of
from .deadline import SLOWEST, slowest_link
from .manifest import Manifest

ROUNDING = 1.25
"""The model may exceed the roster's transfer time by this factor without changing it, because chunks are whole."""
STRETCH = 2.0
"""Slow stated rates can make a transfer this many times as long as it would be with the median link.

The usual time between two rounds is added to that limit.
"""


class Times(NamedTuple):
    """The seconds of one round."""

    deadline: float
    """How long after the roster's arrival the round is aborted."""
    spare: float
    """How long a reducer may wait for slow members."""
    travel: float
    """The ideal transfer time that the deadline allows for, also if the members take over from all helpers."""
    rate: float
    """The bytes per second with which equal members would need that time."""
    ideal: float = 0.0
    """The ideal transfer time with the signed partitions."""
    unhelped: float = 0.0
    """The same with the best partitions among the members."""
    hindered: float = math.inf
    """A longer round counts against its coordinator, whose own link is far busier than it had to be."""


def times_of(roster: Roster, manifest: Manifest, relay: Relay, usual: float) -> Times:
    """Return the times of a sound roster. ``usual`` is the seconds between two rounds, as this peer has seen them."""
    rules = manifest.round
    members = roster.members
    # The signed deadline is 4 × silence + 4 × in_flight × transfer time + spare time. Solve it for the transfer time.
    for_transfers = max(roster.deadline - roster.spare - 4 * rules.silence, 0.0)
    roster_travel = for_transfers / (4 * rules.in_flight)
    roster_rate = slowest_link(members, roster.slow)
    if not (roster.parts and roster_travel):
        return Times(roster.deadline, roster.spare, roster_travel, roster_rate)

    load = Load.of(manifest.layout.wire(roster.fragment, roster.rank), manifest.codec.format, members)
    links = _raised_to(SLOWEST, links_of(members))
    for slow in roster.slow:
        # One of two members must get the averages to vote. Hardly any downlink is slower than its uplink.
        if not members[slow].download:
            links[slow] = Link(links[slow].upload, links[slow].upload)
    routes = Routes.of(members, relay, roster.helpers)
    awaited = [number for number in range(len(members)) if number not in roster.slow]
    dialable = [number for number in awaited if members[number].reachable or members[number].peer in relay.reserved]
    reducers = dialable or awaited
    busy = busy_seconds(links, load, awaited, shares_of(roster.parts), routes)
    ideal = max(busy.values())
    unhelped = ideal_time(links, load, awaited, reducers, routes.unhelped())

    # A slow relay or a single reducer gets the time that it needs. So do the members if the helpers fail.
    needed = max(ideal, unhelped if roster.helpers else 0.0)
    travel = roster_travel
    if needed > ROUNDING * roster_travel:  # Whole chunks explain a smaller difference.
        travel = needed
    spare = roster.spare
    hindered = math.inf

    if rules.pace == "majority":
        # One stated rate must not hold a round for long. The yardstick is a round with no link below the median.
        median_rate = sorted(map(min, links), reverse=True)[len(links) // 2]
        yardstick = ideal_time(_raised_to(median_rate, links), load, awaited, reducers, routes.unhelped())
        longest = STRETCH * yardstick
        travel = min(travel, longest + usual)
        spare = min(spare, longest + usual + rules.silence)
        if manifest.trains_through and roster.slow:
            # The roster reaches a slow member later than a reducer, so its last chunk would often come just too late.
            spare += waits.LATENCY(rules.silence)
        coordinator = roster.peers.index(roster.coordinator)
        if busy.get(coordinator, 0.0) > longest:
            hindered = longest + 2 * rules.silence

    # No commit's validity depends on time, so each member may correct the signed deadline for itself.
    travel_correction = 4 * rules.in_flight * (travel - roster_travel)
    spare_correction = spare - roster.spare
    return Times(
        deadline=roster.deadline + travel_correction + spare_correction,
        spare=spare,
        travel=travel,
        rate=roster_rate * roster_travel / travel,
        ideal=min(ideal, travel),
        unhelped=unhelped,
        hindered=hindered,
    )


def _raised_to(rate: float, links: list[Link]) -> list[Link]:
    """Return the links with at least ``rate`` bytes per second in each direction."""
    return [Link(max(link.upload, rate), max(link.download, rate)) for link in links]
