"""The vote on whether a run has diverged. Each node judges its own training, and this module counts the answers."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ..updates import PeerRow
from .model import LIVE

LEAST = 2
"""The fewest nodes that can speak for a run of several, so that one liar decides nothing while others are silent."""


@dataclass(frozen=True)
class Vote:
    answers: Mapping[str, str | None]
    """For each voter, why its training has diverged. That is empty if it has not, and None without an answer."""

    @classmethod
    def among(cls, peers: Iterable[PeerRow]) -> Vote:
        """Return the vote of those peers that train, or have trained until the end of the run."""
        return cls({peer.peer: peer.divergence for peer in peers if _is_voter(peer)})

    @property
    def reasons(self) -> dict[str, str]:
        """The answers of the voters that have diverged."""
        return {peer: reason for peer, reason in self.answers.items() if reason}

    @property
    def turnout(self) -> int:
        return sum(answer is not None for answer in self.answers.values())

    @property
    def is_diverged(self) -> bool | None:
        """Whether more than half of the answers say so, or None if there is no answer."""
        if not self.turnout:
            return None
        diverged = len(self.reasons)
        return 2 * diverged > self.turnout and diverged >= min(LEAST, len(self.answers))

    def justifies_pause(self, tokens: Mapping[str, int]) -> bool:
        """Return whether a server may pause the run, given the ``tokens`` that each voter has trained lately.

        A pause stops everybody, so it needs more than a warning does. Silence counts as no, a node that trains alone
        does not suffice, and the majority must have done most of the work.
        """
        with_silent = Vote({peer: answer or "" for peer, answer in self.answers.items()})
        if not with_silent.is_diverged or len(self.reasons) < LEAST:
            return False
        total = sum(tokens.values())
        theirs = sum(tokens[peer] for peer in self.reasons)
        return 2 * theirs > total or not total


def _is_voter(peer: PeerRow) -> bool:
    if peer.is_observer:
        return False
    if peer.state == "finished":  # A node that has only stood by finishes too.
        return peer.tokens > 0 or peer.loss is not None or bool(peer.divergence)
    return peer.state in LIVE
