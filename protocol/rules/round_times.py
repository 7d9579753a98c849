"""The times from which a member derives every wait of a round (docs/spec/protocol.md, The deadline).

A seal's deadline follows from the slowest stated link alone. Each member corrects it with the cost model, which knows
the partitions and the relay. Members may differ in the result, because no commit's validity depends on time.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from atoll.protocol.wire.messages import Seal

from .cost import Link, Load, Relay, Routes, busy_seconds, ideal_time, links_of, shares_of
from .deadline import SLOWEST, slowest_link
from .manifest import Manifest

ROUNDING = 1.25
"""The model may exceed the seal's transfer time by this factor without changing it, because chunks are whole."""
STRETCH = 2.0
"""Stated rates can make the transfer time this many times the usual one, plus the usual time between two rounds."""


class Times(NamedTuple):
    """The seconds of one round."""

    deadline: float
    spare: float
    """How long a reducer may wait for slow members."""
    travel: float
    """The ideal transfer time that the deadline allows for, also if the members take over from all helpers."""
    rate: float
    """The bytes per second with which equal members would need that time."""
    ideal: float = 0.0
    """The ideal transfer time with the sealed partitions."""
    unhelped: float = 0.0
    """The same with the best partitions among the members."""
    hindered: float = math.inf
    """A longer round counts against its coordinator, whose own link is far busier than it had to be."""


def times_of(seal: Seal, manifest: Manifest, relay: Relay, usual: float) -> Times:
    """Return the times of a sound roster. ``usual`` is the seconds between two rounds, as this peer has seen them."""
    rules, members = manifest.round, seal.members
    stated = max(seal.deadline - seal.spare - 4 * rules.silence, 0.0) / (4 * rules.in_flight)
    rate = slowest_link(members, seal.slow)
    if not (seal.parts and stated):
        return Times(seal.deadline, seal.spare, stated, rate)
    load = Load.of(manifest.layout.wire(seal.fragment, seal.rank), manifest.codec.format, members)
    links = [Link(max(up, SLOWEST), max(down, SLOWEST)) for up, down in links_of(members)]
    routes, awaited = Routes.of(members, relay, seal.helpers), [m for m in range(len(members)) if m not in seal.slow]
    busy = busy_seconds(links, load, awaited, shares_of(seal.parts), routes)
    able = [m for m in awaited if members[m].reachable or members[m].peer in relay.reserved] or awaited
    ideal, unhelped = max(busy.values()), ideal_time(links, load, awaited, able, routes.unhelped())
    needed = max(ideal, unhelped if seal.helpers else 0.0)
    travel, spare, hindered = needed if needed > ROUNDING * stated else stated, seal.spare, math.inf
    if rules.pace == "majority":
        # This is the round if no link were slower than those of the faster majority.
        floor = sorted(map(min, links), reverse=True)[len(links) // 2]
        raised = [Link(max(up, floor), max(down, floor)) for up, down in links]
        most = STRETCH * ideal_time(raised, load, awaited, able, routes.unhelped())
        travel, spare = min(travel, most + usual), min(spare, most + usual + rules.silence)
        if busy.get(seal.peers.index(seal.coordinator), 0.0) > most:
            hindered = most + 2 * rules.silence
    deadline = seal.deadline + 4 * rules.in_flight * (travel - stated) + (spare - seal.spare)
    return Times(deadline, spare, travel, rate * stated / travel, min(ideal, travel), unhelped, hindered)
