"""How much an auditor may train. All amounts are tokens, so they do not depend on the speed of its machine."""

from __future__ import annotations

from statistics import median_high

from atoll.protocol.rules.counting.work import work_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Body

SHARE = 0.02
"""The share of each round's tokens that the auditor earns."""
WAITING_SHARE = 0.125
"""That share while strangers wait for a seat, each of whom needs an audit of an earlier one."""
ADVANCE = 0.005
"""The share of the remaining run that it may spend at once when it starts, because nobody has been audited then."""
FEWEST_NODES = 8
"""A smaller run earns as much as one with so many nodes, or a member would hardly ever be audited."""
MOST_ROUNDS = 2
"""The most rounds of all members that it saves up. After a failure it gets so many, to look at the others too."""


def replays_per_round(nodes: int) -> float:
    """Return how many members' rounds an auditor may repeat in each round of so many nodes, while all pass."""
    return SHARE * max(nodes, FEWEST_NODES)


class Allowance:
    """The tokens that an auditor has left. An audit may overdraw them, and the next one then waits."""

    def __init__(self) -> None:
        self._tokens: float | None = None

    @property
    def is_left(self) -> bool:
        return self._tokens is not None and self._tokens >= 0

    def begin(self, manifest: Manifest, outer_step: int) -> None:
        """Grant the advance, unless this process has had it.

        A run for few nodes gets the most. It may have only 15 rounds, in which it would earn two audits.
        """
        if self._tokens is not None:
            return
        rounds_left = max(manifest.regular_steps - outer_step, 0) / manifest.round.fragments
        is_small = manifest.round.nodes < FEWEST_NODES
        rounds = MOST_ROUNDS if is_small else min(ADVANCE * rounds_left, MOST_ROUNDS)
        self._tokens = rounds * manifest.round_tokens

    def earn(self, manifest: Manifest, body: Body, *, has_waiting: bool = False) -> None:
        """Add a commit's share."""
        share = WAITING_SHARE if has_waiting else SHARE
        tokens = _round_tokens(manifest, body)
        earned = (self._tokens or 0) + share * tokens / manifest.round.fragments
        self._tokens = min(earned, max(MOST_ROUNDS * tokens, self._tokens or 0))

    def grant_after_failure(self, manifest: Manifest, body: Body) -> None:
        self._tokens = max(MOST_ROUNDS * _round_tokens(manifest, body), self._tokens or 0)

    def spend(self, tokens: float) -> None:
        self._tokens = (self._tokens or 0) - tokens

    def spend_on_fetch(self, manifest: Manifest, body: Body) -> None:
        """Charge for a round in which nobody could be audited, or its evidence would be fetched in every round."""
        self.spend(median_high([member.weight for member in body.seal.members if member.weight] or [0]) / 2)


def _round_tokens(manifest: Manifest, body: Body) -> float:
    """Return the tokens of a commit's members since its fragment's last round, as if there were enough of them."""
    tokens = [work.allowed for work in work_of(body, manifest) if work.counted]
    return sum(tokens) * max(FEWEST_NODES / max(len(tokens), 1), 1)
