"""What each member has brought into a commit, and what its link has carried for it."""

import msgspec

from atoll.protocol.rules.cost import Load, shares_of
from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.shares import merged_shares_of
from atoll.protocol.wire.messages import Body, Roster


class Work(msgspec.Struct, frozen=True, array_like=True):
    """One contributor's part in a commit."""

    tokens: float
    """The tokens that it has trained. A token is in the rounds of all fragments, so each has only its share of it."""
    step_tokens: float
    """The tokens in one of its inner steps."""
    arrived: float
    """The share of its update that has arrived."""
    counted: float
    """The share that has reached the model, which is at most ``arrived``."""
    traffic: float
    """The bytes of updates and averages that it has sent and received."""


def traffic_in(roster: Roster, manifest: Manifest) -> dict[str, float]:
    """Return the bytes of updates and averages that each member of a roster sends and receives, by peer id."""
    load = Load.of(manifest.layout.wire(roster.fragment, roster.rank), manifest.codec.format, roster.members)
    reduced_shares = shares_of(roster.parts)
    traffic: dict[str, float] = {}
    for number, member in enumerate(roster.members):
        # For each byte that it reduces, it exchanges one with every other member, in place of one with a reducer.
        # One of 8 members that reduces a quarter of the chunks makes 3/4 * 1 + 1/4 * 7 = 2.5 exchanges per byte.
        exchanges = 1 + (len(roster.members) - 2) * reduced_shares.get(number, 0.0)
        traffic[member.peer] = exchanges * (load.contribution + load.average)
    return traffic


def work_in(body: Body, manifest: Manifest) -> dict[str, Work]:
    """Return the work of each contributor to a sound commit, by peer id. A commit of leases has none."""
    if not body.chunks:
        return {}
    roster = body.roster
    layout = manifest.layout
    fragment_share = layout.fragment(roster.fragment).parameters / layout.parameters
    arrived = contributed(roster, body.chunks, layout)
    counted = merged_shares_of(body, manifest)
    traffic = traffic_in(roster, manifest)
    work: dict[str, Work] = {}
    for number, member in enumerate(roster.members):
        if not member.weight:
            continue
        work[member.peer] = Work(
            tokens=member.weight * fragment_share,
            step_tokens=member.weight / max(member.steps, 1),
            arrived=arrived[number],
            counted=min(counted[member.peer].share, arrived[number]),
            traffic=traffic[member.peer],
        )
    return work
