"""A group's share of the swarm's tokens, which scales its outer step if the manifest has ``outer.group_scaling``.

This is consensus (docs/spec/protocol.md, Group scaling), apart from :func:`capacity`, which only advises.

When more peers train than fit in a roster, groups take turns, and the chain takes several outer steps in the time that
one large group would take one. The chain remembers its recent groups, so it knows how many tokens were committed since
a peer last contributed. Each contributor's *estimate* is the share of those tokens that the present group holds. The
group's share is the weighted median of the estimates. The arithmetic is exact, so all peers agree on it.

A body lists the groups that its parent remembers, followed by its own. The share therefore follows from the body alone,
and so does the parent's memory, which a peer needs when it starts from a checkpoint.
"""

from collections import Counter
from collections.abc import Sequence
from fractions import Fraction

from blake3 import blake3

from atoll.protocol.diloco.robust import cap_weights
from atoll.protocol.wire.messages import MAX_GROUPS, TAG_BYTES, Body, Group, Roster

from .manifest import Manifest

TURNS = 64
"""The most groups of one fragment that are remembered, and so about the most turns that a swarm may need."""
MAX_TAGS = 4096
"""The most peers that are remembered, counting a peer once for each fragment."""


def capacity(manifest: Manifest) -> int:
    """Return the number of nodes up to which a run's outer steps have the right size."""
    rules = manifest.round
    if manifest.has_seats:
        return MAX_TAGS
    if not _is_scaled(manifest):
        return rules.max_group * manifest.outer.period
    turns = min(TURNS, MAX_GROUPS // rules.fragments)
    # The step is scaled by the groups that the chain remembers, and the fragments share that memory.
    remembered_nodes = min(rules.max_group * turns, MAX_TAGS // rules.fragments)
    return max(remembered_nodes, rules.max_group)


def tag_of(peer: str, size: int = TAG_BYTES) -> bytes:
    """Return the short hash by which a group names a peer. One of a larger ``size`` begins with the same bytes."""
    return blake3(b"atoll group 1\0" + peer.encode()).digest(size)


def groups_of(roster: Roster, before: tuple[Group, ...], manifest: Manifest) -> tuple[Group, ...]:
    """Return the groups that a roster's commit lists, given those that its parent remembers."""
    tags = b"".join(tag_of(member.peer) for member in roster.members if member.weight)
    if not manifest.outer.group_scaling or not tags:
        return before
    return (*before, Group(roster.fragment, sum(_counted(roster, manifest)), tags))


def groups_before(body: Body) -> tuple[Group, ...]:
    """Return the groups that a commit's parent remembers."""
    return body.groups[:-1] if body.chunks else body.groups


def groups_after(body: Body) -> tuple[Group, ...]:
    """Return the groups that the chain remembers after a commit, oldest first.

    A peer stays only in its newest group of a fragment. A group is forgotten when neither it nor an older group of its
    fragment names a peer, or when it exceeds a limit.
    """
    if not body.groups or not body.chunks:
        return body.groups
    return _without_leading_empty(_within_limits(body))


def _within_limits(body: Body) -> list[Group]:
    """Return a commit's newest groups that fit the limits, oldest first. Its members leave their earlier groups."""
    own = body.groups[-1]
    own_tags = set(_tags(own))
    kept = [own]
    groups_of_fragment = Counter([body.fragment])
    tag_count = len(own_tags)
    for group in reversed(body.groups[:-1]):
        staying = _tags(group)
        if group.fragment == body.fragment:
            staying = [tag for tag in staying if tag not in own_tags]
        groups_of_fragment[group.fragment] += 1
        if groups_of_fragment[group.fragment] > TURNS:
            continue
        tag_count += len(staying)
        if tag_count > MAX_TAGS or len(kept) == MAX_GROUPS:
            break
        kept.append(Group(group.fragment, group.tokens, b"".join(staying)))
    return kept[::-1]


def _without_leading_empty(groups: list[Group]) -> tuple[Group, ...]:
    """Drop the oldest groups of each fragment that name nobody. Later empty ones count for the peers before them."""
    kept: list[Group] = []
    begun_fragments: set[int] = set()
    for group in groups:
        if group.tags or group.fragment in begun_fragments:
            begun_fragments.add(group.fragment)
            kept.append(group)
    return tuple(kept)


def group_share(body: Body, manifest: Manifest) -> Fraction:
    """Return the share of the swarm's tokens, above 0 and at most 1, by which a sound body scales its outer step.

    If three full groups with equal tokens take turns, each member finds two other groups since its last turn, and the
    share is 1/3.
    """
    if not body.groups or not body.chunks or not _is_scaled(manifest):
        return Fraction(1)
    own = body.groups[-1]
    members = body.roster.members
    max_group = manifest.round.max_group
    # The window starts as the commit's own group, and grows into the past.
    window_tokens = own.tokens
    window_peers = set(_tags(own))

    def share_of_window() -> Fraction:
        # Peers that would all have fitted into one roster are one group, even if some of them missed rounds.
        return Fraction(own.tokens, window_tokens) if len(window_peers) > max_group else Fraction(1)

    estimate_by_tag: dict[bytes, Fraction] = {}
    for group in reversed(body.groups[:-1]):
        if group.fragment == own.fragment:
            estimate_by_tag |= dict.fromkeys(_tags(group), share_of_window())
            window_tokens += group.tokens
            window_peers.update(_tags(group))
    # A newcomer to a full roster may have waited through all remembered groups. Otherwise it did not have to wait.
    newcomer_estimate = share_of_window() if len(members) == max_group else Fraction(1)
    estimates = [estimate_by_tag.get(tag_of(member.peer), newcomer_estimate) for member in members]
    median = _weighted_median(estimates, _counted(body.roster, manifest))
    return max(median, Fraction(1, 2 * TURNS))


def _is_scaled(manifest: Manifest) -> bool:
    # Delayed Nesterov divides its steps by its period already.
    return manifest.outer.group_scaling and manifest.outer.optimizer != "delayed-nesterov" and not manifest.has_seats


def _counted(roster: Roster, manifest: Manifest) -> list[int]:
    """Return the tokens that each member counts for. Nobody counts for more than the member with the second most."""
    tokens = [member.weight for member in roster.members]
    limit = min(sorted(count for count in tokens if count)[-2:])
    limited = [min(count, limit) for count in tokens]
    return cap_weights(limited) if manifest.round.robust else limited


def _weighted_median(values: Sequence[Fraction], weights: Sequence[int]) -> Fraction:
    """Return the smallest value for which the values up to it hold more than half of the weight."""
    total = sum(weights)
    below = 0
    for value, weight in sorted(zip(values, weights, strict=True)):
        below += weight
        if 2 * below > total:
            return value
    raise ValueError("expected a positive weight")


def _tags(group: Group) -> list[bytes]:
    return [group.tags[at : at + TAG_BYTES] for at in range(0, len(group.tags), TAG_BYTES)]
