"""The objections that members raise to a valid roster. A coordinator raises them to its own before it seals it."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from atoll.protocol.diloco.robust import counted_within
from atoll.protocol.engine.context import Context
from atoll.protocol.rules.counting.work import token_speed
from atoll.protocol.wire.messages import Member

EARLY, WASTEFUL = 1 / 2, 1 / 4
"""A roster with less than the first share of a round's work is held against its coordinator. Members leave one that has
less than the second."""


def is_early(core: Context, members: Sequence[Member], share: float) -> bool:
    """Return whether a roster has less than ``share`` of the work for which its round is due.

    This goes by what its members declare. Those that have run out of samples have done their part. If rounds are
    triggered by time, or by tokens without allowances, only the coordinator can tell.
    """
    manifest, rules = core.manifest, core.manifest.round
    bringing = [member for member in members if member.weight]
    if rules.quorum == 1 or not bringing or core.winding_up:
        return False  # With a quorum of one, the coordinator could commit alone anyway.
    # A member that asks for half a first lease or more has almost no samples left.
    want = max(rules.first_lease // 2, 1)
    if rules.by == "steps":
        # A new peer's first contribution may hold only the steps between two rounds.
        steps = manifest.inner_steps(core.replica.rank) // rules.fragments
        done = sum(member.steps >= share * steps or member.want >= want for member in bringing)
        return done < manifest.schedule.needed(len(bringing))
    done = sum(member.want >= want or member.weight >= rules.weight_cap for member in bringing)
    if rules.by == "time" or not rules.is_guarded or 2 * done > len(bringing):
        return False
    speeds = [token_speed(member, manifest) for member in bringing]
    tokens = sum(counted_within([member.weight for member in bringing], speeds))
    peers = max(len(core.directory.candidates()) + 1, len(bringing))
    due = min(schedule.tokens(core.head.outer_step) for schedule in (manifest.schedule, core.rosters.schedule))
    return tokens * peers < share * due * len(bringing)


def omits_most(core: Context, bringing: Collection[str], idle: Collection[str]) -> bool:
    """Return whether a roster lacks half of the recent contributors, not counting those known to be gone.

    Such a roster could have a dishonest majority. ``bringing`` has its members with tokens, and ``idle`` the others.
    """
    rules = core.manifest.round
    if not (rules.nodes and rules.contributors > 1 and bringing and len(bringing) + len(idle) < rules.max_group):
        return False
    present = {core.me, *core.directory.recent(core.messenger.unreachable())}
    # Peers that have restarted bring nothing until a commit leases them samples. Their own records prove it.
    fresh = {peer for peer, one in core.directory.known.items() if one.record and not one.record.tokens}
    excused = set(idle) & {core.me, *fresh}
    last = set[str]().union(*core.rosters.contributors) & present - excused
    return bool(last) and 2 * len(last.intersection(bringing)) <= len(last)


def is_narrow(core: Context, members: Sequence[Member]) -> bool:
    """Return :func:`omits_most` for the members of a roster."""
    bringing = [member.peer for member in members if member.weight]
    return omits_most(core, bringing, [member.peer for member in members if not member.weight])
