"""How likely the auditor is to check a commit. It tosses a coin for each, so that a member never knows a safe round."""

from dataclasses import dataclass

TOKEN_SHARE = 0.05
"""While nobody is in doubt, the auditor probes at most this share of the rows that the members claim."""
EVIDENCE_SHARE = 0.15
"""The share of the contributions that it fetches from others. That adds under 4 % to a reducer's traffic."""
SAVINGS = 32
"""How many commits' contributions urgent checks may fetch beyond that. One more is saved in so many commits."""


@dataclass
class Allowance:
    """What the last check has cost. The limits are averages over many commits."""

    seconds: float = 0.0
    probes: int = 0
    fetched: float = 0.0
    """The share of its commit's contributions that came from other peers."""
    savings: float = SAVINGS

    def chance(self, interval: float, rows: float, *, is_urgent: bool) -> float:
        """Return the probability of checking the next commit.

        Args:
            interval: The seconds between two commits.
            rows: The rows that all members train in that time.
            is_urgent: Whether a member is new or in doubt.
        """
        limits = [1.0]
        if self.seconds:  # With twice as many as it can do, one is usually ready when the last has ended.
            limits.append((2 if is_urgent else 1) * interval / self.seconds)
        if self.probes and not is_urgent:
            limits.append(TOKEN_SHARE * rows / self.probes)
        if self.fetched and not (is_urgent and self.savings >= 1):
            limits.append(EVIDENCE_SHARE / self.fetched)
        return min(limits)

    def probes_in(self, seconds: float) -> int:
        """Return how many rows can be probed in some time, or 0 before the first check."""
        return int(seconds * self.probes / self.seconds) if self.seconds else 0

    def note_check(self, seconds: float, probes: int) -> None:
        self.seconds = seconds
        self.probes = probes

    def note_commit(self) -> None:
        self.savings = min(self.savings + 1 / SAVINGS, SAVINGS)

    def note_fetch(self, fetched: float, *, is_urgent: bool) -> None:
        self.fetched = fetched
        if is_urgent and self.savings >= 1:
            self.savings -= fetched
