"""Checks that a run trains: its commits must average a share of the tokens that its healthy peers could deliver.

A peer is healthy unless a fault affects it, did so recently, or will within a round. Time counts while a quorum is
healthy, and a period is :data:`PERIOD` rounds of such time. The length of a round follows from the manifest and the
peers' speeds alone, so neither aborts nor deadlines can stretch a period, and an empty commit adds nothing to it.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from dataclasses import dataclass
from itertools import accumulate

from atoll.protocol.rules.commits import averaged_tokens
from atoll.protocol.wire.messages import hash_of

from .accounts import RECOVERS
from .bound import Fault

STEP_TOKENS = 40
"""The tokens in an inner step of a simulated island."""
PERIOD = 5
SHARE = 0.25
"""The share of the healthy peers' tokens that every period must average."""
STARTS = 2
"""The failure timeouts at the start of a run that do not count."""


@dataclass(frozen=True)
class Period:
    """The tokens that were averaged between two virtual seconds, and those that the healthy peers could deliver."""

    begin: int
    end: int
    averaged: int
    possible: float

    @property
    def share(self):
        return self.averaged / self.possible

    def __str__(self):
        return (
            f"from {self.begin} s to {self.end} s the run averaged {self.averaged} tokens, {self.share:.0%} of the "
            f"{self.possible:.0f} that its healthy peers could deliver"
        )


def round_length(rules, steps):
    """Return the seconds of training in a round of peers with these step times, and at least those of H usual steps."""
    steps = sorted(steps)
    usual = steps[min(max(rules.quorum - 1, len(steps) // 2), len(steps) - 1)]
    seconds = rules.inner_steps * usual * (1 + rules.grace)
    if rules.by == "tokens":  # With allowances, a faster peer does not make a round due sooner.
        return max(seconds, rules.every / sum(STEP_TOKENS / max(step, usual) for step in steps))
    return max(seconds, rules.every)


def averaged(swarm):
    """Return the time and the averaged tokens of each commit on a swarm's best chain."""
    bodies = [commit.body for commit in swarm.chain(swarm.best_head().id)]
    return [(swarm.committed_at[hash_of(b)], averaged_tokens(b.seal, b.chunks, swarm.layout)) for b in bodies]


def faults_of(network, chaos):
    """Return the faults of a run. The network's record names the smaller side of a split."""
    strikes = [strike for strike in (chaos.log if chaos is not None else []) if strike.kind != "split"]
    return [*network.faults, *(Fault(strike.at, strike.until, frozenset(strike.victims)) for strike in strikes)]


def worst_period(commits, steps, faults, rules_at, end):
    """Return the period with the lowest share, or None if a quorum was not healthy for a whole one.

    Args:
        commits: The time and the averaged tokens of each commit.
        steps: The seconds of an inner step, for each peer that trains honestly.
        faults: Who could not take part, and when.
        rules_at: Returns the ``[round]`` table at a virtual second, or None while the run is not meant to train.
        end: The virtual second at which the run ends.
    """
    rounds, possible = [0.0], [0.0]
    for now in range(math.floor(end)):
        progress = rate = 0.0
        if (rules := rules_at(now)) is not None and now >= STARTS * rules.silence:
            ahead, behind = now + round_length(rules, steps.values()), now - RECOVERS * rules.silence
            out = {name for fault in faults if fault.at < ahead and fault.until > behind for name in fault.victims}
            healthy = [step for name, step in steps.items() if name not in out]
            if len(healthy) >= rules.quorum:
                progress = 1 / round_length(rules, healthy)
                rate = sum(STEP_TOKENS / step for step in healthy) * min(rules.max_group / len(healthy), 1)
        rounds.append(rounds[-1] + progress)
        possible.append(possible[-1] + rate)
    commits = sorted(commits)
    times, totals = [at for at, _ in commits], [0, *accumulate(tokens for _, tokens in commits)]
    periods = []
    for begin in range(len(rounds) - 1):
        until = bisect_right(rounds, rounds[begin] + PERIOD - 1e-9)
        if until < len(rounds) and rounds[begin + 1] > rounds[begin]:
            tokens = totals[bisect_right(times, until)] - totals[bisect_right(times, begin)]
            periods.append(Period(begin, until, tokens, possible[until] - possible[begin]))
    return min(periods, key=lambda period: period.share, default=None)
