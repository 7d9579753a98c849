"""The objections that members raise to a valid roster. A coordinator tests its own roster for them before signing.

A roster can be *early*, so that it wastes a round on little work, or *narrow*, so that a few peers could outvote the
rest. See docs/spec/protocol.md, Objections.
"""

from collections.abc import Collection, Sequence

from atoll.protocol.diloco.robust import counted_within
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.rules.counting.work import token_multiple
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Member

EARLY = 1 / 2
"""Members that are still training penalise the coordinator of a roster with less than this share of a round's work."""
WASTEFUL = 1 / 4
"""Members that are still training also leave a roster with less than this share of a round's work."""


def is_early(context: Context, members: Sequence[Member], share: float) -> bool:
    """Return whether the work that a roster's members state is less than ``share`` of what makes their round due."""
    rules = context.manifest.round
    if rules.quorum == 1:
        return False  # The coordinator could commit alone anyway.
    contributors = [member for member in members if member.weight]
    if not contributors or context.is_flushing:
        return False  # Rounds for leases and the closing rounds need no particular amount of work.
    if rules.by == "steps":
        return _has_too_few_steps(context, contributors, share)
    if rules.by == "tokens" and rules.robust:
        return _has_too_few_tokens(context, contributors, share)
    return False  # By time, or by tokens without robust merging, only the coordinator can tell.


def _has_too_few_steps(context: Context, contributors: list[Member], share: float) -> bool:
    """Return whether fewer members have done ``share`` of their steps than a round waits for."""
    manifest = context.manifest
    # A new peer's first contribution may hold only the steps between two rounds.
    due_steps = manifest.inner_steps(context.replica.rank) // manifest.round.fragments
    done = [member for member in contributors if member.steps >= share * due_steps or _has_run_out(member, manifest)]
    return len(done) < manifest.schedule.needed(len(contributors))


def _has_too_few_tokens(context: Context, contributors: list[Member], share: float) -> bool:
    """Return whether the members have less than ``share`` of their part of a round's tokens.

    If a round is due at 8,000 tokens and 4 of 8 peers contribute, their part is 4,000. With a ``share`` of 1/2, they
    have too few below 2,000.
    """
    manifest = context.manifest
    weight_cap = manifest.round.weight_cap
    done = [member for member in contributors if _has_run_out(member, manifest) or member.weight >= weight_cap]
    if 2 * len(done) > len(contributors):
        return False  # Most of them could not bring more by waiting.
    multiples = [token_multiple(member, manifest) for member in contributors]
    tokens = sum(counted_within([member.weight for member in contributors], multiples))
    peers = max(len(context.directory.candidates()) + 1, len(contributors))
    # The round may be due at the planned tokens, or at those that bring the run back to its budget. Take the fewer.
    outer_step = context.head.outer_step
    due_tokens = min(manifest.schedule.tokens(outer_step), context.rosters.schedule.tokens(outer_step))
    return tokens * peers < share * due_tokens * len(contributors)


def _has_run_out(member: Member, manifest: Manifest) -> bool:
    """Return whether a member asks for so many samples that it counts as having done its part.

    Asking for half of ``round.first_lease`` or more is taken to mean that it has run out of samples, or has trained a
    whole round.
    """
    return member.want >= max(manifest.round.first_lease // 2, 1)


def is_narrow(context: Context, members: Sequence[Member], coordinator: str = "") -> bool:
    """Return whether a roster leaves out at least half of the recent contributors (:func:`omits_most`)."""
    contributors = [member.peer for member in members if member.weight]
    idle = [member.peer for member in members if not member.weight]
    return omits_most(context, contributors, idle, coordinator)


def omits_most(context: Context, contributors: Collection[str], idle: Collection[str], coordinator: str = "") -> bool:
    """Return whether a roster lacks at least half of the recent contributors, not counting those known to be gone.

    Such a roster could have a dishonest majority.

    Args:
        context: The peer's context.
        contributors: The roster's members with tokens.
        idle: Its other members.
        coordinator: Its coordinator, if that is another peer.
    """
    rules = context.manifest.round
    if not rules.nodes or rules.contributors <= 1:
        return False  # The objection applies only to runs with a divided batch whose members can outvote a liar.
    is_full = len(contributors) + len(idle) >= rules.max_group
    if is_full or not contributors:
        return False  # A roster of ``max_group`` has no room for the others, and one without work averages nothing.
    # A peer that we have only given up still counts, because the members that judge the roster may not have.
    away = set(filter(context.messenger.has_failed, context.messenger.unreachable()))
    present = {context.me, *context.directory.recent(away)}
    # A restarted peer has no work until a commit leases it samples, so as an idle member it is not expected.
    # A peer's record counts the tokens that it has contributed since its process started, so 0 shows a restart.
    restarted = {peer for peer, known in context.directory.known.items() if known.record and not known.record.tokens}
    # A coordinator can list anybody as idle, but speaks for itself.
    excused = set(idle) & {context.me, coordinator, *restarted}
    recent_contributors = set[str]().union(*context.rosters.contributors)
    expected = (recent_contributors & present) - excused
    included = expected.intersection(contributors)
    return bool(expected) and 2 * len(included) <= len(expected)
