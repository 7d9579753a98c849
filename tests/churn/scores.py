"""The two scores of a seed: how much of the present compute is merged, and how long the budget takes."""

from dataclasses import dataclass

from ..simulated.fairness import averaged_by_commit
from ..simulated.time_ledger import PRESENT, shares


@dataclass
class Scores:
    """How a run has used its honest peers, from its start until its budget was finished. Nothing is excused."""

    present: dict[str, float]
    """Where all present compute went (:data:`.time_ledger.PRESENT`), weighted by speed."""
    seconds: float
    """The virtual seconds until the budget was finished, or until the trial gave up."""
    fewest_seconds: float
    """The seconds in which the peers would train the budget if none was ever away and all work was merged."""
    trained: float = 1.0
    """The share of the budget that was really trained, up to all of it. A run that stops short is not faster."""


def score(ledger, steps, seconds, fewest_seconds, trained=1.0):
    """Return the scores of a closed ledger, for a budget that took ``seconds``. ``steps`` has the peers' step times."""
    speeds = {name: 1 / step for name, step in steps.items()}
    looks = [look for look in ledger.looks if look.at < seconds]
    return Scores(shares(looks, speeds, PRESENT), seconds, fewest_seconds, min(trained, 1.0))


def reached_at(swarm, names, budget):
    """Return the virtual second at which the final chain had averaged so many tokens of these peers, or None.

    A run shortens its last round to fit its budget, so the time is interpolated between two commits.
    """
    before, total = 0.0, 0.0
    for at, tokens in averaged_by_commit(swarm, names):
        if total + tokens >= budget:
            return before + (at - before) * (budget - total) / tokens
        total += tokens
        if tokens:
            before = at
    return None
