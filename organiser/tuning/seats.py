"""The numbers of seats that a tuning considers, each with its batch of all nodes."""

import math

from atoll.node.models.config import InnerConfig
from atoll.organiser.drafts import scaling
from atoll.organiser.planning.relay_streams import relay_seats
from atoll.protocol.rules.manifest import Manifest

from .swarm import Swarm

MANY = 0.25
"""Seats are added only for at least this share of further nodes, because a few come and go all the time."""
FEWEST_SEATS = 2
"""The fewest seats that are added. A node on standby has shown no work, so a single one must not change a run."""
RUNGS = 4
"""The steps in which the way to the most or the fewest seats is tried."""
DESERTED = 2
"""A crowd has left if each remaining node takes this multiple of its planned batch."""

Seats = tuple[int, int]
"""A ``round.nodes``, which sets the batch of all nodes, and a ``round.max_group``."""


def seat_choices(manifest: Manifest, swarm: Swarm, *, has_date: bool, is_crowded: bool = False) -> list[Seats]:
    """Return the seats to try, beginning with the present ones.

    None are fewer than the run has started with, unless it ``is_crowded``. Then the planned nodes are tried too.
    """
    rules = manifest.round
    pairs = [(rules.nodes, rules.max_group)]
    if not manifest.has_seats:
        return pairs
    present = len(swarm.nodes)
    counts = []
    most = int(min(present, scaling.TESTED_GROUP, connected_seats(swarm)))
    min_added = max((1 + MANY) * rules.max_group, rules.max_group + FEWEST_SEATS)
    counts += [seats for seats in _ladder(rules.max_group, most) if seats >= min_added]
    if has_date and present in counts:
        # A crowd that is still growing should not have to wait for the next change.
        counts[counts.index(present)] = _with_spare_seats(swarm)
    if is_crowded:
        # No number in between is tried: one spare seat in a run for four has cost three times the predicted loss.
        planned = min(manifest.first.round.nodes or rules.nodes, rules.nodes)
        counts.append(max(planned, rules.quorum))
    if has_date:
        fewer = _ladder(swarm.seated, _first_seats(manifest))
        counts += [seats for seats in fewer if (1 + MANY) * seats <= swarm.seated]
    pairs += [(_nodes_for(seats, manifest), seats) for seats in counts]
    return list(dict.fromkeys(pairs))


def after_desertion(manifest: Manifest, swarm: Swarm) -> Seats | None:
    """Return the seats for the nodes that remain, if a crowd for which the batch was raised has left."""
    if not manifest.has_seats or DESERTED * len(swarm.nodes) > manifest.round.nodes:
        return None
    seats = max(_with_spare_seats(swarm), _first_seats(manifest))
    nodes = _nodes_for(seats, manifest)
    return (nodes, seats) if nodes < manifest.round.nodes else None


def connected_seats(swarm: Swarm) -> float:
    """Return the most seats for which the relay has streams. Each node behind NAT holds one, even on standby."""
    hidden = sum(node.is_behind_nat for node in swarm.nodes)
    share = hidden / len(swarm.nodes)
    standing_by = max(len(swarm.nodes) - relay_seats(share, swarm.relayed), 0)
    return relay_seats(share, swarm.relayed, idle=share * standing_by)


def _with_spare_seats(swarm: Swarm) -> int:
    return int(min(math.ceil((1 + MANY) * len(swarm.nodes)), scaling.TESTED_GROUP, connected_seats(swarm)))


def _first_seats(manifest: Manifest) -> int:
    first = manifest.first
    return max(min(first.round.max_group, manifest.round.max_group), manifest.round.quorum)


def _ladder(start: int, end: int) -> list[int]:
    """Return the steps after ``start``, in equal ratios. From 16 to 64 they are 23, 32, 45 and 64."""
    return sorted({round(start * math.pow(end / start, rung / RUNGS)) for rung in range(1, RUNGS + 1)})


def _nodes_for(seats: int, manifest: Manifest) -> int:
    """Return the smallest batch of all nodes that so many may divide. A smaller share would slow each node's steps."""
    now = manifest.round
    batch = InnerConfig.from_table(manifest.inner).batch
    least = now.nodes
    if seats <= now.max_group:
        least = min(manifest.first.round.nodes or now.nodes, now.nodes)
    return next((count for count in range(least, seats) if scaling.seats(count, batch) >= seats), max(seats, least))
