"""Decides when a node stands by because every seat of a run is taken, and when it takes one over.

The rules need only the last roster and the peers' records, so a node that stands by follows no commits.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from atoll.protocol.base import waits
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
LAST_ROUNDS = 5
"""Nobody gives up a seat in so many last rounds, because the newcomer would hardly train after loading the model."""
STARTS_IN = 90.0
"""The seconds that the nodes first in line get to take the free seats, before the next ones try."""


def is_unseated(me: str, members: Sequence[Member], directory: Directory, manifest: Manifest) -> bool:
    """Return whether the last roster, ``members``, was full without this peer, and all of them are still there."""
    if not manifest.has_seats or len(members) < manifest.round.max_group or any(one.peer == me for one in members):
        return False
    return {one.peer for one in members}.issubset(directory.recent())


def may_yield(members: Sequence[Member], outer_step: int, directory: Directory, manifest: Manifest) -> bool:
    """Return whether a member of the last roster can give its seat to a node that stands by."""
    rules = manifest.round
    if not manifest.has_seats or not rules.quorum < len(members) == rules.max_group:
        return False
    if outer_step >= manifest.regular_steps - LAST_ROUNDS * rules.fragments:
        return False
    return bool(_waiting(directory))


async def wait_for_seat(
    transport: Transport, directory: Directory, manifest: Manifest, *, has_yielded: bool, has_ended: Callable[[], bool]
) -> bool:
    """Return True when this peer should try for a seat, or False when the run has finished and nobody trains.

    ``directory`` must be reading, and publishing ``standby``. ``has_ended`` tells whether the run's ending is known.
    """
    me, since, seats = PeerId(transport.peer_id), math.inf, manifest.round.max_group
    await asyncio.sleep(directory.spreads_in)  # The records need time to spread.
    seated_at = {me: transport.now()} if has_yielded else {}
    while manifest.has_seats:
        # Whoever has just made room goes to the end of the line, in every view, so that nobody waits for its turn.
        seated_at |= dict.fromkeys(directory.recent(), transport.now())
        seated_at = {peer: at for peer, at in seated_at.items() if at > transport.now() - STARTS_IN}
        step = max((one.record.head.outer_step for one in directory.known.values() if one.record), default=0)
        free, is_over = seats - sum(1 for _ in directory.recent()), step >= manifest.outer_steps or has_ended()
        if is_over and free == seats:
            return False
        since = min(since, transport.now()) if free > 0 else math.inf
        if free > 0:
            # The line is shuffled in step with the rotation, so that everybody gets a turn.
            turn = (step // (ROTATION * manifest.round.fragments)).to_bytes(8, "big")
            line = sorted(
                [me, *_waiting(directory)], key=lambda peer: (peer in seated_at, rank(manifest.run_id, turn, peer))
            )
            # Anybody can claim that the run is over, so while others train, that only delays this peer.
            if transport.now() - since >= (line.index(me) // free + is_over) * STARTS_IN:
                break
        await asyncio.sleep(waits.SLOW_POLL(manifest.round.silence))
    return True


def _waiting(directory: Directory) -> list[PeerId]:
    return [peer for peer, known in directory.known.items() if known.record and known.record.state == "standby"]
