"""Decides when a round is due: by the inner steps of a quorum, by the swarm's tokens or by time.

A hosted run goes by tokens. The default of ``round.by`` is the steps of a quorum, as in Decoupled DiLoCo (arXiv
2604.21428). With allowances, a round also waits for more than half of the *running* peers, those that are ready or not
paused, so that a minority cannot start it. The rules are pure functions of the reports that a coordinator has received.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

By = Literal["steps", "tokens", "time"]

MOMENT = 1e-3
"""The shortest wait, in seconds, that is predicted while tokens are still missing."""
PAUSED = 1e9
"""The ``eta`` of a peer whose training is paused. The peer counts towards the quorum, but is not waited for."""


class Done(Protocol):
    """A peer's progress since it last contributed to a fragment; see :class:`~..averaging.island.Progress`."""

    @property
    def steps(self) -> int: ...

    @property
    def tokens(self) -> int: ...

    @property
    def leased(self) -> int: ...

    @property
    def step_time(self) -> float: ...


class Told(Done, Protocol):
    """A peer's unverified progress report; see :class:`atoll.protocol.wire.control_messages.Report`."""

    @property
    def ready(self) -> bool: ...

    @property
    def eta(self) -> float: ...


@dataclass(frozen=True)
class Schedule:
    """A run's rule for starting rounds.

    Args:
        by: The quantity that makes a round due.
        every: The interval between two rounds of the same fragment, in tokens of all live peers or in seconds. It is 0
            when ``by`` is ``steps``.
        quorum: The manifest's quorum.
        fragments: The number of fragments.
        cap: The most tokens that one peer counts for (``round.weight_cap``).
        regular: The number of outer steps after which the run's closing rounds begin.
        majority: A round waits for more than half of the running peers, but for at most this many. It is
            ``round.max_group`` in a run with allowances. Otherwise it is 0, which turns this rule off.
        contributors: The fewest peers with tokens that a round needs.
        is_lease_guessed: Whether the first lease was sized without knowing the batch, as for a user's own loop.
    """

    by: By
    every: float
    quorum: int
    fragments: int
    cap: int
    regular: int
    majority: int = 0
    contributors: int = 1
    is_lease_guessed: bool = False

    def tokens(self, outer_step: int) -> float:
        """Return the uncommitted tokens that the live peers need for the next round, when scheduling by tokens.

        Each fragment's first round needs fewer tokens, which staggers the fragments evenly.
        """
        return self.every * min(outer_step + 1, self.fragments) / self.fragments

    @property
    def seconds(self) -> float:
        """The seconds from an outer step to the next round of any fragment, when scheduling by time."""
        return self.every / self.fragments

    def needed(self, running: int) -> int:
        """Return for how many of the ``running`` peers a round waits.

        With a quorum of 2 and 7 running peers, that is 4 in a run with allowances, and otherwise 2. By steps, that many
        must be ready. By tokens, they only need to have some tokens.
        """
        more_than_half = min(running // 2 + 1, self.majority)
        return min(max(self.quorum, more_than_half), running)

    def own(self, done: Done, wanting: int, *, outer_step: int, elapsed: float, peers: float) -> tuple[bool, float]:
        """Return whether this peer is ready for a round and, if it is not, the estimated seconds until it is.

        By steps, a peer is ready when it has done the round's steps. By tokens, it is ready when it has its share of
        the round's tokens, although the round is due by the sum over all peers (:meth:`wait`). In both cases a peer
        with progress but no samples left is ready too. By time, it is ready when it has progress and the interval has
        passed. In the closing rounds any progress is enough. A peer whose guessed first lease was too small for its
        steps has no estimate, so that it gets another lease before the first round.

        Args:
            done: The peer's progress.
            wanting: The inner steps that it still has to do for the round.
            outer_step: The number of outer steps so far.
            elapsed: The seconds since it saw the last outer step.
            peers: The number of peers that it knows, including itself, or the inverse of its share of the batch.
        """
        is_flushing = self.regular <= outer_step < self.regular + self.fragments - 1
        if self.by == "steps":
            if self.is_lease_guessed and outer_step < self.fragments and wanting and done.tokens and not done.leased:
                return False, 0.0
            ready = wanting == 0 or (done.tokens > 0 and (done.leased == 0 or is_flushing))
            if ready:
                return True, 0.0
            steps_left = 1 if is_flushing else wanting
            return False, steps_left * done.step_time
        if self.by == "time":
            left = 0.0 if is_flushing else max(self.seconds - elapsed, 0.0)
            ready = done.tokens > 0 and left == 0
            return ready, 0.0 if ready else max(left, 0.0 if done.tokens else done.step_time)
        share = self.tokens(outer_step) / max(peers, 1)
        ready = done.tokens > 0 and (done.tokens >= share or done.leased == 0 or is_flushing)
        if ready or not done.tokens:
            return ready, 0.0 if ready else done.step_time
        return False, (share - done.tokens) * done.step_time * done.steps / done.tokens

    def wait(self, trainers: Sequence[Told], *, outer_step: int, elapsed: float) -> float:
        """Return the seconds until the next round is due: 0 if it is due now, and infinity if there is no estimate.

        ``trainers`` holds the reports of the live peers that have samples or uncommitted tokens.
        """
        running = [told for told in trainers if told.ready or told.eta < PAUSED]
        if not running or len(trainers) < self.contributors:
            return math.inf
        wait = self._until_due(trainers, running, outer_step, elapsed)
        if self.contributors == 1:
            return wait
        seconds_to_contribute = sorted(0.0 if told.tokens or told.ready else told.eta or math.inf for told in trainers)
        return max(wait, seconds_to_contribute[self.contributors - 1])

    def _until_due(self, trainers: Sequence[Told], running: Sequence[Told], outer_step: int, elapsed: float) -> float:
        needed = self.needed(len(running))
        # The seconds until ``needed`` peers are ready.
        until_ready = sorted([0.0 if told.ready else told.eta or math.inf for told in trainers])[needed - 1]
        if self.by == "steps" or outer_step >= self.regular:
            return until_ready
        # The seconds until ``needed`` peers have tokens.
        until_tokens = sorted([0.0 if told.tokens else told.eta or math.inf for told in trainers])[needed - 1]
        if self.by == "time":
            # A coordinator that has just joined relies on the other peers' timers.
            return max(until_tokens, 0.0 if until_ready == 0 else self.seconds - elapsed, 0.0)
        if all(told.tokens and (not told.leased or told.tokens >= self.cap) for told in running):
            return 0.0  # Every running peer has reached the cap or has run out of samples.
        missing = self.tokens(outer_step) - sum(min(told.tokens, self.cap) for told in trainers)
        if missing <= 0:
            return until_tokens
        pace = sum(
            told.tokens / (told.steps * told.step_time)
            for told in running
            if told.leased and told.steps and told.step_time
        )
        # Missing tokens always mean a wait, however fast a peer claims to be.
        return max(until_tokens, missing / pace if pace else math.inf, MOMENT)
