"""Per-fragment counts of the inner steps, tokens and sample units that have not been committed yet."""

from dataclasses import dataclass

from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.overlap import left

from .island import Progress
from .snapshot import Snapshot


def early(fragment: int, due: int, fragments: int, inner_steps: int) -> int:
    """Return how many inner steps early a peer's first contribution to ``fragment`` is due.

    Staggering the first contributions spreads the rounds evenly over ``inner_steps`` from the start. ``due`` is the
    next fragment to be averaged when the peer starts. With 4 fragments and 100 inner steps, they are 75, 50, 25 and 0
    steps early in the order of their turns.
    """
    turn = (fragment - due) % fragments
    due_after = (turn + 1) * inner_steps // fragments
    return inner_steps - due_after


@dataclass
class _Counts:
    steps: int = 0
    tokens: int = 0
    units: int = 0


_COUNTERS = ("steps", "tokens", "units")


class Accounts:
    """Counts the steps, tokens and sample units that a peer has trained since it last contributed to each fragment.

    The island keeps its own counters (:class:`.island.Progress`). Every commit *spends* a share of this peer's
    contribution, usually the share that it averaged, and that share is subtracted from the counters. With one fragment
    those counters are enough. With several, they only cover the work since the last commit of any fragment, so this
    class stores the older work that each fragment has not contributed yet.

    The *length* of a contribution is the number of steps that its pseudo-gradient holds. It is below the counted steps
    after stale work has been scaled down.
    """

    def __init__(self, layout: ChunkLayout, inner_steps: int) -> None:
        self._layout = layout
        self.inner_steps = inner_steps
        """The number of inner steps per round that currently applies."""
        self.clear(0)

    def clear(self, due: int) -> None:
        """Reset all counts, at the start or after progress was lost. ``due`` is the fragment of the next round."""
        count = self._layout.fragments
        self._more = [_Counts() for _ in range(count)]
        """Per fragment, what must be added to the island's counters to get its uncommitted work."""
        self._ages = [0] * count
        self._shortened_by = [0] * count
        """Per fragment, the counted steps minus the contribution's length."""
        self._steps_before_round = [0] * count
        """Per fragment, the uncommitted steps from before its last round. That round counts from this peer's freeze if
        the steps since then were kept, and otherwise from the commit, or as :meth:`note_missed` says."""
        self._missed_steps = [0] * count
        """Per fragment, the argument of :meth:`note_missed` for the commit that is being applied, or 0."""
        self._early = [early(fragment, due, count, self.inner_steps) for fragment in range(count)]

    def progress(self, of: Progress, fragment: int) -> Progress:
        """Return the island's progress as it counts for one fragment."""
        more = self._more[fragment]
        if not (more.steps or more.tokens or more.units):
            return of
        # A sum is negative if this fragment had already written off work that a dead island then lost for all
        # fragments.
        return Progress(
            max(of.steps + more.steps, 0),
            max(of.tokens + more.tokens, 0),
            max(of.units + more.units, 0),
            of.leased,
            of.step_time,
            of.loss,
            of.fields,
            of.token_mix,
        )

    def snapshot(self, of: Snapshot, fragment: int) -> Snapshot:
        """Return the counters of a frozen island as they count for one fragment."""
        more = self._more[fragment]
        return Snapshot(
            max(of.steps + more.steps, 0),
            max(of.tokens + more.tokens, 0),
            max(of.units + more.units, 0),
            of.leased,
            of.stopped,
        )

    def total(self, of: Snapshot, fragment: int) -> tuple[int, int, int]:
        """Return the steps, tokens and units of :meth:`snapshot` without clamping them at 0.

        For a given moment these totals stay the same when another fragment is committed.
        """
        more = self._more[fragment]
        return of.steps + more.steps, of.tokens + more.tokens, of.units + more.units

    def steps_until_ready(self, steps: int, fragment: int) -> int:
        """Return how many more inner steps this peer needs before it is ready for a round of ``fragment``.

        The target is ``inner_steps`` since the last contribution, or fewer for the first one. ``steps`` is the number
        already taken, as counted for this fragment.
        """
        return max(self.inner_steps - self._early[fragment] - steps, 0)

    def age(self, fragment: int) -> int:
        """Return how many rounds of ``fragment`` in a row missed this peer's work
        (:mod:`atoll.protocol.diloco.staleness`)."""
        return self._ages[fragment]

    def length(self, steps: int, fragment: int) -> tuple[int, int]:
        """Measure a contribution of ``steps`` steps for :meth:`atoll.protocol.diloco.staleness.Stale.share`.

        Returns:
            The length of its pseudo-gradient in steps, and the steps taken since the fragment's last round.
        """
        length = max(steps - self._shortened_by[fragment], 0)
        since_last_round = max(steps - self._steps_before_round[fragment], 0)
        return length, since_last_round

    def shorten(self, steps: int, fragment: int, share: float) -> None:
        """Record that the pseudo-gradient of a contribution of ``steps`` steps was scaled down to ``share``."""
        length, _ = self.length(steps, fragment)
        self._shortened_by[fragment] = steps - round(length * share)

    def update_age(self, fragment: int, missed: bool) -> int:
        """Record whether a finished round of ``fragment`` missed this peer's work, and return the new age."""
        self._ages[fragment] = self._ages[fragment] + 1 if missed else 0
        return self._ages[fragment]

    def note_missed(self, fragment: int, steps: int) -> None:
        """Record the usual member's ``steps`` in a missed round, before :meth:`commit`.

        The members have trained on during that round. Our further steps are as fresh as theirs, and need no shortening.
        That holds for at most ``steps`` of them. More are older, such as the saved work of an earlier process.
        """
        self._missed_steps[fragment] = steps

    def unmerged(self, of: Progress) -> int:
        """Return the tokens not yet averaged, weighting each fragment's count by its share of the model."""
        tokens = [
            self._layout.fragment(fragment).parameters / self._layout.parameters * self.progress(of, fragment).tokens
            for fragment in range(len(self._more))
        ]
        return round(sum(tokens))

    def commit(
        self,
        fragment: int,
        share: float,
        now: Snapshot,
        of: Snapshot | None,
        *,
        total: tuple[int, int, int] | None = None,
        leases: bool = False,
    ) -> None:
        """Record that a commit averaged a share of this peer's contribution to a fragment.

        The island subtracts the same share from its own counters. For the other fragments that work is still
        uncommitted, so it moves into this object.

        Args:
            fragment: The fragment that was committed.
            share: The share of the contribution that is spent, from 0 to 1.
            now: The island's counters when the commit reaches it.
            of: The counters that ``share`` refers to, if training went on after the freeze (see
                :func:`atoll.protocol.diloco.overlap.left`).
            total: The value of :meth:`total` at the freeze. It is needed if other fragments were committed since.
            leases: Whether the commit only granted leases.
        """
        for number, more in enumerate(self._more):
            for position, name in enumerate(_COUNTERS):
                on_island = getattr(now, name)
                at_freeze = getattr(of, name) if of is not None else None
                older = getattr(more, name)
                uncommitted = older + on_island
                if number == fragment:
                    contributed = None  # The share then applies to all of the uncommitted work.
                    if at_freeze is not None:
                        contributed = older + at_freeze if total is None else total[position]
                    uncommitted = left(uncommitted, share, contributed)
                # This object holds the part of the uncommitted work that the island no longer counts.
                setattr(more, name, uncommitted - left(on_island, share, at_freeze))

        if share > 0:
            self._early[fragment] = 0
        self._shortened_by[fragment] = left(self._shortened_by[fragment], share)
        if not leases:
            steps_on_island = left(now.steps, share, of.steps if of is not None else None)
            steps_since_freeze = max(now.steps - of.steps, 0) if of is not None else 0
            before_round = steps_on_island + self._more[fragment].steps - steps_since_freeze
            if of is None:
                # We took our steps beyond the usual member's during the missed round, so they are fresh. If the usual
                # member brought 20 and we have 26 new ones, 6 count for the next round.
                usual = self._missed_steps[fragment]
                further = before_round - self._steps_before_round[fragment] - usual
                fresh = min(max(further, 0), usual)
                before_round -= fresh
            self._missed_steps[fragment] = 0
            self._steps_before_round[fragment] = before_round
