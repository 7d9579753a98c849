"""The cost model of an all-reduce: who should reduce how much, and how long that takes.

This is local policy, not consensus. The exception is :func:`links_of`, with :func:`completed`, from which
:mod:`.attestation` derives the members that a chunk must include.

With n members and a fragment of S bytes, a member that reduces the share s sends and receives S (1 + (n - 2) s), and a
helper S n s. The relay is one more link, which carries the traffic between members behind NAT that could not punch a
hole. The best shares minimise the time of the busiest link. Coordinators, members and ``atoll plan`` use this model.

Rates are in bytes per second.
"""

import math
import statistics
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.wire.messages import Helper, Member, Partition

from .deadline import ASSUMED
from .load_balancing import believed
from .load_balancing import shares as balanced_shares

RELAY = -1
"""Stands for the relay among the indices of a roster's members and helpers."""
_BISECTIONS = 24


class Link(NamedTuple):
    """The rates of a member's link, or 0 where they are unknown."""

    upload: float
    download: float


class Load(NamedTuple):
    """The bytes of one contribution to a fragment and of its average, and the number of their chunks."""

    contribution: float
    average: float
    chunks: int

    @classmethod
    def of(cls, wire: ChunkLayout, codec: str, members: Sequence[Member]) -> Load:
        """Return the load of a fragment whose wire layout is ``wire``. A sparse average grows with its members."""
        contributors = sum(member.weight > 0 for member in members)
        average = sum(own.expected_size(size, contributors) for own, size in wire.coded(averages_codec(codec)))
        contribution = sum(wire.payload_sizes(get_codec(codec)))
        return cls(contribution, average, wire.count)


class Relay(NamedTuple):
    """What a peer knows of the relay that a roster's members use."""

    peer: str = ""
    rate: float = math.inf
    share: float = 1.0
    """The share of the pairs behind NAT that need it."""
    reserved: frozenset[str] = frozenset()
    """The members behind NAT that the others can call through a relay."""


class Routes(NamedTuple):
    """The links of a round besides the members' own."""

    hidden: frozenset[int] = frozenset()
    """The members behind NAT."""
    relay: Relay = Relay()
    helpers: tuple[tuple[int, float], ...] = ()
    """The index and the rate of each helper. Their indices follow those of the members."""
    server: int | None = None
    """The helper that is also the relay, and has one link for both."""

    @classmethod
    def of(cls, members: Sequence[Member], relay: Relay, helpers: Sequence[Helper] = ()) -> Routes:
        hidden = frozenset(number for number, member in enumerate(members) if not member.reachable)
        numbered = list(enumerate(helpers, len(members)))
        server = next((number for number, helper in numbered if helper.peer == relay.peer), None)
        return cls(hidden, relay, tuple((number, helper.rate) for number, helper in numbered), server)

    def unhelped(self) -> Routes:
        """Return the same routes without any helper."""
        return Routes(self.hidden, self.relay)

    def relayed(self, awaited: Collection[int]) -> float:
        """Return how many of the members ``awaited`` reach a reducer behind NAT through the relay.

        These are the other members behind NAT that could not punch a hole. With five behind NAT, and half of the pairs
        relayed, it is 0.5 × 4 = 2.
        """
        others_behind_nat = max(len(self.hidden.intersection(awaited)) - 1, 0)
        return self.relay.share * others_behind_nat


DIRECT = Routes()


def completed(links: Sequence[Link]) -> list[Link]:
    """Return the links with a usual rate for each unknown upload, and infinity for each unknown download."""
    known = [link.upload for link in links if link.upload]
    usual = statistics.median_high(known) if known else 0.0
    if 2 * len(known) <= len(links):  # The few known rates may be the caps of slow links.
        usual = max(usual, ASSUMED)
    return [Link(link.upload or usual, link.download or math.inf) for link in links]


def links_of(members: Sequence[Member]) -> list[Link]:
    """Return the :func:`completed` links of a roster's members."""
    return completed([Link(member.upload, member.download) for member in members])


def slow_uplinks(
    members: Sequence[Member], median: Callable[[list[float]], float] = statistics.median_high
) -> set[str]:
    """Return the members that state less than half the ``median`` upload rate."""
    uploads = [link.upload for link in links_of(members)]
    usual = median(uploads)
    return {member.peer for member, upload in zip(members, uploads, strict=True) if 2 * upload < usual}


def divide(rates: Mapping[int, float], awaited: Collection[int], routes: Routes = DIRECT) -> dict[int, float]:
    """Return the best share of each reducer and helper. They sum to 1.

    Args:
        rates: The stated rate of each member that may reduce, in its slower direction, or 0 if it is unknown.
        awaited: The members that the round waits for.
        routes: The relay and the helpers.
    """
    believed_rates = believed(list(rates.values()))
    # Each relayed member sends its contribution through the relay, and gets the average back the same way.
    relay_cost = 2 * routes.relayed(awaited)
    has_shared_links = bool(routes.helpers or relay_cost)
    # Two members exchange the fragment once whoever reduces it, so a helper would gain nothing.
    if rates and (len(awaited) <= 2 or not has_shared_links):
        return dict(zip(rates, balanced_shares(believed_rates, len(awaited)), strict=True))
    reducers = tuple(zip(rates, believed_rates, strict=True))
    return dict(_search_shares(reducers, len(awaited), relay_cost, routes))  # a copy, because the result is cached


@lru_cache(maxsize=256)
def _search_shares(
    reducers: tuple[tuple[int, float], ...], members: int, relay_cost: float, routes: Routes
) -> dict[int, float]:
    """Return the shares at the shortest time in which the links have room for the whole fragment."""

    def is_too_short(time: float) -> bool:
        return sum(_shares_within(time, reducers, members, relay_cost, routes).values()) < 1

    # Double the time until it is enough, and then bisect.
    low = 0.0
    high = 1 / max(rate for _, rate in (*reducers, *routes.helpers))
    while is_too_short(high):
        low = high
        high = 2 * high
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        if is_too_short(middle):
            low = middle
        else:
            high = middle

    shares = _shares_within(high, reducers, members, relay_cost, routes)
    total = sum(shares.values())
    return {number: share / total for number, share in shares.items()}


def _shares_within(
    time: float, reducers: Sequence[tuple[int, float]], members: int, relay_cost: float, routes: Routes
) -> dict[int, float]:
    """Return the largest share that each reducer and helper can average in a given time.

    Args:
        time: The seconds for each byte of the fragment. A link thus carries ``time * rate`` fragments.
        reducers: The index and the rate of each member that may reduce.
        members: The number of members that the round waits for.
        relay_cost: The bytes at the relay for each byte that a member behind NAT reduces.
        routes: The relay and the helpers.
    """
    helper_rates = dict(routes.helpers)
    # A member's link carries 1 + (n - 2) s fragments, and a helper's n s. Solve both for the share s.
    # Among 6 members, a link that carries 2 fragments allows a member the share 1/4, and a helper 1/3.
    shares = {member: max(time * rate - 1, 0.0) / (members - 2) for member, rate in reducers}
    shares |= {helper: time * rate / members for helper, rate in helper_rates.items()}

    relay_demand = relay_cost * sum(shares.get(member, 0.0) for member in routes.hidden)
    relayed = min(relay_demand, time * routes.relay.rate)

    server = routes.server
    if server is not None:
        # The server relays and helps over one link. The use that costs fewer bytes for a reduced byte comes first:
        # helping costs one for each member, and relaying costs relay_cost.
        capacity = time * max(helper_rates[server], routes.relay.rate)
        if relay_cost >= members:
            left_after_helping = max(capacity - members * shares[server], 0.0)
            relayed = min(relayed, left_after_helping)
        shares[server] = min(shares[server], (capacity - relayed) / members)

    # The members behind NAT reduce only as much as the relay carries.
    if relay_demand:
        carried_share = relayed / relay_demand
        for member in routes.hidden.intersection(shares):
            shares[member] *= carried_share
    return shares


def cut(shares: Mapping[int, float], first: int, count: int) -> list[Partition]:
    """Return partitions with these shares of the ``count`` chunks from ``first`` on.

    The boundaries are rounded rather than the sizes, so no chunk is lost: three equal shares of 10 chunks end at 3, 7
    and 10. A reducer whose share rounds to nothing gets no partition.
    """
    parts: list[Partition] = []
    start = 0
    total_share = 0.0
    for reducer, share in shares.items():
        total_share += share
        end = min(round(count * total_share), count)
        if end > start:
            parts.append(Partition(reducer, first + start, end - start))
            start = end
    return parts


def shares_of(parts: Sequence[Partition]) -> dict[int, float]:
    """Return the share of each reducer of a roster.

    Honest members take part only if each reducer has one partition, but a sound commit may give it several.
    """
    reduced: Counter[int] = Counter()
    for part in parts:
        reduced[part.reducer] += part.count
    chunks = reduced.total()
    return {reducer: count / chunks for reducer, count in reduced.items()}


def link_seconds(link: Link, load: Load, share: float = 0.0, others: int = 0) -> float:
    """Return the seconds for which a member's link is busy if it reduces ``share`` of the fragment for ``others``."""
    # As a contributor, it sends the chunks that others reduce, and gets their averages. As a reducer, it gets the
    # others' contributions to its share, and sends each of them the averages.
    reduced_elsewhere = 1 - share
    served = others * share
    sent = reduced_elsewhere * load.contribution + served * load.average
    received = reduced_elsewhere * load.average + served * load.contribution
    return max(sent / link.upload, received / link.download)


def shared_seconds(
    load: Load, awaited: Collection[int], shares: Mapping[int, float], routes: Routes
) -> dict[int, float]:
    """Return the seconds for which the link of each helper, and the :data:`RELAY`, are busy with these shares."""
    hidden_share = sum(share for reducer, share in shares.items() if reducer in routes.hidden)
    # The relay forwards both the contributions and the averages, so each of its directions carries both.
    relayed_bytes = routes.relayed(awaited) * hidden_share * (load.contribution + load.average)
    busy = {RELAY: relayed_bytes / routes.relay.rate}
    for helper, rate in routes.helpers:
        # A helper receives contributions and sends averages. The direction with the larger ones counts.
        helped_bytes = len(awaited) * shares.get(helper, 0.0) * max(load.contribution, load.average)
        busy[helper] = helped_bytes / rate
        if helper == routes.server:
            for_both_uses = (helped_bytes + relayed_bytes) / max(rate, routes.relay.rate)
            busy[helper] = max(busy[helper], for_both_uses)
    return busy


def busy_seconds(
    links: Sequence[Link], load: Load, awaited: Collection[int], shares: Mapping[int, float], routes: Routes = DIRECT
) -> dict[int, float]:
    """Like :func:`shared_seconds`, with the links of the members ``awaited`` too. The longest is the round's time."""
    others = len(awaited) - 1
    busy = {member: link_seconds(links[member], load, shares.get(member, 0.0), others) for member in awaited}
    if len(links) == 2 and not others:
        # Two members need both votes, so the round lasts until the slow one has the averages.
        (fast,) = awaited
        busy[1 - fast] = load.average / min(links[fast].upload, links[1 - fast].download)
    return busy | shared_seconds(load, awaited, shares, routes)


def ideal_time(
    links: Sequence[Link], load: Load, awaited: Sequence[int], reducers: Sequence[int], routes: Routes = DIRECT
) -> float:
    """Return the shortest all-reduce among the members ``awaited`` in seconds, or infinity if nobody can reduce."""
    if not (reducers or routes.helpers):
        return math.inf
    # A reducer sends about as much as it receives, so its slower direction counts.
    rates = {member: min(links[member]) for member in reducers}
    shares = divide(rates, awaited, routes)
    return max(busy_seconds(links, load, awaited, shares, routes).values())
