"""How many nodes behind NAT the streams of a relay can connect (docs/spec/relay.md, Limits)."""

import math

from .job import Job

RELAY_STREAMS = 4096
"""``MAX_STREAMS`` of ``bootstrap/peer/duties/relay.py``, which a node may not import."""


def relay_seats(hidden_share: float, relayed: float = 1.0, stages: int = 1, idle: float = 0.0) -> float:
    """Return the most members of a round that one relay connects, or infinity if none needs it.

    A node behind NAT holds one stream, and a relayed pair two. So 64 nodes that all need the relay hold 64² streams.

    Args:
        hidden_share: The share of the nodes that are behind NAT.
        relayed: The share of their pairs that cannot punch a hole.
        stages: The stages of the run, each of which has its own rounds.
        idle: The further nodes behind NAT, which stand by.
    """
    if not hidden_share or not relayed:
        return math.inf
    # This solves relayed × h × (h − 1) + h = streams for the h members behind NAT, in a form that suits a tiny share.
    streams = max(RELAY_STREAMS - idle, 1) / stages
    direct = 1 - relayed
    hidden = 2 * streams / (direct + math.sqrt(direct**2 + 4 * relayed * streams))
    return math.floor(hidden / hidden_share)


def seats_for(job: Job, stages: int = 1) -> float:
    """Return :func:`relay_seats` for the machines of a job."""
    hidden = sum(machine.count for machine in job.machines if machine.is_behind_nat)
    return relay_seats(hidden / job.nodes, job.relayed, stages)
