"""Decides when a node stands by because every seat of a run is taken, and when it takes one over.

A *seat* is a place in a group of ``round.max_group`` members. The members of the last roster keep theirs, and the other
nodes wait in line. See docs/spec/protocol.md, The batch.

The rules need only the last roster and the peers' records, so a node that stands by follows no commits.
"""

import asyncio
import math
from collections.abc import Callable, Container, Sequence

from atoll.protocol.base import waits
from atoll.protocol.rules.leader_order import rank
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Member
from atoll.protocol.wire.transport import PeerId, Transport

from .directory import Directory

SEAT = "a seat, because as many nodes train as can help; it takes over when one leaves"
"""What a peer lacks while a full group trains without it."""
FULL = "{} nodes train, and more would make the model worse or the run no faster; this one takes over when one leaves"
"""Why a node stands by that has found no seat. It is formatted with the number of seats."""
YIELDED = "more nodes are present than can help, so they take turns; this one takes over again when a seat is free"
"""Why a node stands by that has given up its seat."""
ROTATION = 20
"""The planned rounds between two changes of seats. In the commit that completes them, the member with the fewest
counted tokens gives its seat to a node that stands by."""
LAST_ROUNDS = 5
"""The number of rounds at the end of a run in which nobody gives up a seat. A newcomer would hardly train after loading
the model."""
STARTS_IN = 90.0
"""The seconds that the nodes first in line get to take the free seats, before the next ones try."""


def is_unseated(me: str, members: Sequence[Member], directory: Directory, manifest: Manifest) -> bool:
    """Return whether the last roster, ``members``, filled every seat without this peer, and its members remain."""
    if not manifest.has_seats or len(members) < manifest.round.max_group:
        return False
    seated = {member.peer for member in members}
    if me in seated:
        return False
    return seated.issubset(directory.recent())


def may_yield(members: Sequence[Member], outer_step: int, directory: Directory, manifest: Manifest) -> bool:
    """Return whether a member of the last roster can give its seat to a node that stands by."""
    rules = manifest.round
    if not manifest.has_seats or len(members) != rules.max_group:
        return False
    if len(members) <= rules.quorum:
        return False  # The others could not commit until the newcomer trains.
    if outer_step >= manifest.regular_steps - LAST_ROUNDS * rules.fragments:
        return False
    return bool(_standing_by(directory))


async def wait_for_seat(
    transport: Transport, directory: Directory, manifest: Manifest, *, has_yielded: bool, has_ended: Callable[[], bool]
) -> bool:
    """Return True when this peer should try for a seat, or False when the run has finished and nobody trains.

    The waiting peers try in waves that are :data:`STARTS_IN` seconds apart, each with one peer for every free seat.
    With two free seats, the first two in line try at once, and the next two after 90 s if the seats are still free.

    Args:
        transport: Provides the clock and this peer's id.
        directory: It must be reading, and publishing ``standby``.
        manifest: The run's manifest.
        has_yielded: Whether this peer has just given up its seat.
        has_ended: Returns whether the run's ending is known.
    """
    me = PeerId(transport.peer_id)
    seats = manifest.round.max_group
    await asyncio.sleep(directory.spreads_in)  # The records need time to spread.

    # When each peer last had a seat, for those that had one in the last STARTS_IN seconds.
    seated_at: dict[PeerId, float] = {}
    if has_yielded:
        seated_at[me] = transport.now()
    free_since = math.inf
    while manifest.has_seats:
        seated_at |= dict.fromkeys(directory.recent(), transport.now())
        seated_at = {peer: at for peer, at in seated_at.items() if at > transport.now() - STARTS_IN}

        outer_step = _newest_outer_step(directory)
        free_seats = seats - sum(1 for _ in directory.recent())
        seems_over = outer_step >= manifest.outer_steps or has_ended()
        if seems_over and free_seats == seats:
            return False

        if free_seats > 0:
            free_since = min(free_since, transport.now())
            line = _line_up([me, *_standing_by(directory)], seated_at, outer_step, manifest)
            wave = line.index(me) // free_seats
            if seems_over:
                wave += 1  # Anybody can claim that the run is over, so while others train, that only delays this peer.
            if transport.now() - free_since >= wave * STARTS_IN:
                break
        else:
            free_since = math.inf
        await asyncio.sleep(waits.SLOW_POLL(manifest.round.silence))
    return True


def _line_up(
    peers: Sequence[PeerId], just_seated: Container[PeerId], outer_step: int, manifest: Manifest
) -> list[PeerId]:
    """Return the order in which waiting peers take free seats. Each of them computes it for itself.

    The line is shuffled every :data:`ROTATION` planned rounds, so that everybody gets a turn. Every peer puts the nodes
    in ``just_seated``, which have just left a seat, at the end. They then do not take their seats back, and nobody
    waits for them to try.
    """
    rotation = outer_step // (ROTATION * manifest.round.fragments)
    shuffle = rotation.to_bytes(8, "big")
    return sorted(peers, key=lambda peer: (peer in just_seated, rank(manifest.run_id, shuffle, peer)))


def _newest_outer_step(directory: Directory) -> int:
    """Return the highest outer step that any peer's record claims."""
    return max((known.record.head.outer_step for known in directory.known.values() if known.record), default=0)


def _standing_by(directory: Directory) -> list[PeerId]:
    return [peer for peer, known in directory.known.items() if known.record and known.record.state == "standby"]
