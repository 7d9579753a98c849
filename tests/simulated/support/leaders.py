"""States who coordinates. The usual order follows from the run's id, which every new protocol changes."""

from atoll.protocol.engine.trigger import leader_election
from atoll.protocol.rules.leader_order import rank


def lead_in_order(monkeypatch, *names, last=()):
    """Put these peers first in every round's order, and the ``last`` ones at its end. The others keep their order."""
    places = {f"sim-{name}": place for place, name in enumerate((*names, None, *last))}

    def stated(run, base, peer):
        return bytes([places.get(peer, len(names))]) + rank(run, base, peer)

    monkeypatch.setattr(leader_election, "rank", stated)
