"""Decides when a node stands by because every seat of a run is taken, and when it takes one over.

The rules need only the last roster and the peers' records, so a node that stands by follows no commits.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from atoll.protocol.rules.leader_order import rank
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Member
from atoll.protocol.wire.transport import PeerId, Transport

from .directory import Directory

SEAT = "a seat, because as many nodes train as can help; it takes over when one leaves"
"""What a peer lacks while a full group trains without it."""
FULL = "{} nodes train, and more would make the model worse or the run no faster; this one takes over when one leaves"
YIELDED = "more nodes are present than can help, so they take turns; this one takes over again when a seat is free"
ROTATION = 20
"""Every so many rounds, the member that helps least gives its seat to a node that stands by."""
STARTS_IN = 90.0
"""The seconds that the nodes first in line get to take the free seats, before the next ones try."""


def is_unseated(me: str, members: Sequence[Member], directory: Directory, manifest: Manifest) -> bool:
    """Return whether the last roster, ``members``, was full without this peer, and all of them are still there."""
    if not manifest.has_seats or len(members) < manifest.round.max_group or any(one.peer == me for one in members):
        return False
    return {one.peer for one in members}.issubset(directory.recent())


def should_yield(me: str, members: Sequence[Member], outer_step: int, directory: Directory, manifest: Manifest) -> bool:
    """Return whether it is this peer's turn to make room. The run then keeps its quorum meanwhile."""
    rules = manifest.round
    if not manifest.has_seats or not rules.quorum < len(members) == rules.max_group:
        return False
    is_due = outer_step > 0 and outer_step % (ROTATION * rules.fragments) == 0 and any(one.weight for one in members)
    return is_due and min(members, key=lambda one: one.weight).peer == me and bool(_waiting(directory))


async def wait_for_seat(
    transport: Transport, directory: Directory, manifest: Manifest, *, has_yielded: bool, has_ended: Callable[[], bool]
) -> bool:
    """Return True when this peer should try for a seat, or False when the run has finished and nobody trains.

    ``directory`` must be reading, and publishing ``standby``. ``has_ended`` tells whether the run's ending is known.
    """
    me, since, seats = PeerId(transport.peer_id), math.inf, manifest.round.max_group
    await asyncio.sleep(directory.spreads_in)  # The records need time to spread.
    earliest = transport.now() + has_yielded * STARTS_IN  # Whoever has made room must not take that seat back.
    while manifest.has_seats:
        step = max((one.record.head.outer_step for one in directory.known.values() if one.record), default=0)
        free, is_over = seats - sum(1 for _ in directory.recent()), step >= manifest.outer_steps or has_ended()
        if is_over and free == seats:
            return False
        since = min(since, max(transport.now(), earliest)) if free > 0 else math.inf
        if free > 0:
            # The line is shuffled in step with the rotation, so that everybody gets a turn.
            turn = (step // (ROTATION * manifest.round.fragments)).to_bytes(8, "big")
            line = sorted([me, *_waiting(directory)], key=lambda peer: rank(manifest.run_id, turn, peer))
            # Anybody can claim that the run is over, so while others train, that only delays this peer.
            if transport.now() - since >= (line.index(me) // free + is_over) * STARTS_IN:
                break
        await asyncio.sleep(manifest.round.silence / 2)
    return True


def _waiting(directory: Directory) -> list[PeerId]:
    return [peer for peer, known in directory.known.items() if known.record and known.record.state == "standby"]
