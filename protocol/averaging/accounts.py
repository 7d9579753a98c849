"""Per-fragment counts of the inner steps, tokens and sample units that have not been committed yet."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.overlap import left

from .island import Progress, Snapshot


def early(fragment: int, due: int, fragments: int, inner_steps: int) -> int:
    """Inner steps by which a peer's first contribution to a fragment comes early, when ``due`` is the next fragment at
    the moment in which it begins: so that the rounds are spread over H steps from the first one on. The last in order
    is not early."""
    turn = (fragment - due) % fragments
    return inner_steps - (turn + 1) * inner_steps // fragments


@dataclass
class _Counts:
    steps: int = 0
    tokens: int = 0
    units: int = 0


class Accounts:
    """What one peer has done since its last contribution to each fragment: steps, tokens and sample units.

    The island has counters of its own (:class:`.island.Progress`), out of which every commit takes the share in which
    this peer's contribution was averaged. With one fragment they are the account. With more, they tell what was done
    since the last commit of any fragment; what was done before, and that fragment has not handed over, stands here.
    """

    def __init__(self, layout: ChunkLayout, inner_steps: int) -> None:
        self._layout = layout
        self.inner_steps = inner_steps
        """H, as it is in force."""
        self.clear(0)

    def clear(self, due: int) -> None:
        """All progress is gone, or there was none: begin anew, ``due`` being the fragment of the next round."""
        count = self._layout.fragments
        self._more = [_Counts() for _ in range(count)]
        self._ages = [0] * count
        self._short = [0] * count
        """Steps by which each contribution has been shortened."""
        self._before = [0] * count
        """Steps of it that were made before the fragment's last commit."""
        self._early = [early(fragment, due, count, self.inner_steps) for fragment in range(count)]

    def progress(self, of: Progress, fragment: int) -> Progress:
        """The island's progress, as it counts for one fragment."""
        more = self._more[fragment]
        if not (more.steps or more.tokens or more.units):
            return of
        # Below 0 by what an island that died had lost to this fragment already, and now to all.
        return Progress(
            max(of.steps + more.steps, 0), max(of.tokens + more.tokens, 0), max(of.units + more.units, 0), of.leased,
            of.step_time, of.loss, of.fields,
        )  # fmt: skip

    def snapshot(self, of: Snapshot, fragment: int) -> Snapshot:
        """The counters of a frozen island, as they count for one fragment."""
        more = self._more[fragment]
        return Snapshot(
            max(of.steps + more.steps, 0), max(of.tokens + more.tokens, 0), max(of.units + more.units, 0), of.leased,
            of.stopped,
        )  # fmt: skip

    def total(self, of: Snapshot, fragment: int) -> tuple[int, int, int]:
        """Steps, tokens and units of :meth:`snapshot`, below 0 where they are: no commit of another fragment changes
        what these are of a given moment."""
        more = self._more[fragment]
        return of.steps + more.steps, of.tokens + more.tokens, of.units + more.units

    def wanting(self, steps: int, fragment: int) -> int:
        """Inner steps until this peer has done its part for a round of that fragment: H since its last contribution,
        and fewer for the first. steps: those that it has done, as they count for that fragment."""
        return max(self.inner_steps - self._early[fragment] - steps, 0)

    def age(self, fragment: int) -> int:
        """Rounds of a fragment that have missed what this peer has for it (:mod:`atoll.protocol.diloco.staleness`)."""
        return self._ages[fragment]

    def length(self, steps: int, fragment: int) -> tuple[int, int]:
        """Of a contribution of so many steps: the length of its Δ, in steps, and those since the fragment's last
        commit (:meth:`atoll.protocol.diloco.staleness.Stale.share`)."""
        return max(steps - self._short[fragment], 0), max(steps - self._before[fragment], 0)

    def shorten(self, steps: int, fragment: int, share: float) -> None:
        """The Δ of a contribution of so many steps has been shortened to that share."""
        length, _ = self.length(steps, fragment)
        self._short[fragment] = steps - round(length * share)

    def grow_old(self, fragment: int, missed: bool) -> int:
        """A round of that fragment is over, and has missed it or not; its age then."""
        self._ages[fragment] = self._ages[fragment] + 1 if missed else 0
        return self._ages[fragment]

    def unmerged(self, of: Progress) -> int:
        """Tokens that have not been averaged: each in the share of the model in which it has not."""
        shares = [self._layout.fragment(f).parameters / self._layout.parameters for f in range(len(self._more))]
        return round(sum(share * self.progress(of, number).tokens for number, share in enumerate(shares)))

    def commit(
        self, fragment: int, share: float, now: Snapshot, of: Snapshot | None, *, overwrite: bool = False,
        total: tuple[int, int, int] | None = None, leases: bool = False,
    ) -> None:  # fmt: skip
        """A commit has averaged a share (0 … 1) of this peer's contribution to a fragment.

        now: the island's counters at the moment in which the commit reaches it. of: those that the share is of, where
        steps have been made since (see :func:`atoll.protocol.diloco.overlap.left`). The island takes the same share out
        of its own counters; for the other fragments that moves to here. overwrite: the steps made since are lost to
        this fragment, in the same share. They stay in the island's counters, for it may die before what it has learnt
        is written down.
        total: what :meth:`total` was at the freeze that ``of`` tells of; it is what counts where other fragments have
        been committed in between. leases: it granted leases alone.
        """
        for number, more in enumerate(self._more):
            for at, name in enumerate(("steps", "tokens", "units")):
                counted, since = getattr(now, name), getattr(of, name) if of is not None else None
                kept, before = left(counted, share, since), getattr(more, name)
                after = before + counted
                if number == fragment:
                    handed = None
                    if since is not None and not overwrite:
                        handed = before + since if total is None else total[at]
                    after = left(after, share, handed)
                setattr(more, name, after - kept)
        if share > 0:
            self._early[fragment] = 0
        self._short[fragment] = left(self._short[fragment], share)
        if not leases:
            kept = left(now.steps, share, of.steps if of is not None else None)
            self._before[fragment] = kept + self._more[fragment].steps
