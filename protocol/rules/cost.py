"""The cost model of an all-reduce: who should reduce how much, and how long that takes.

With n members and a fragment of S bytes, a member that reduces the share s sends and receives S (1 + (n - 2) s), and a
helper S n s. The relay is one more link, which carries the traffic between members behind NAT that could not punch a
hole. The best shares minimise the time of the busiest link. Coordinators, members and ``atoll plan`` use this model.

Rates are in bytes per second. Nothing here is consensus.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.wire.messages import Helper, Member, Part

from .deadline import ASSUMED
from .load_balancing import believed, shares

RELAY = -1
"""Stands for the relay among the indices of a roster's members and helpers."""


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
        sizes, contributors = [wire.size(index) for index in range(wire.count)], sum(m.weight > 0 for m in members)
        average = sum(averages_codec(codec).expected_size(size, contributors) for size in sizes)
        return cls(sum(map(get_codec(codec).encoded_size, sizes)), average, wire.count)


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
        return Routes(self.hidden, self.relay)

    def relayed(self, awaited: Collection[int]) -> float:
        """Return how many of the members ``awaited`` reach a reducer behind NAT through the relay."""
        return self.relay.share * max(len(self.hidden.intersection(awaited)) - 1, 0)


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


def divide(rates: Mapping[int, float], awaited: Collection[int], routes: Routes = DIRECT) -> dict[int, float]:
    """Return the best share of each reducer and helper. They sum to 1.

    Args:
        rates: The stated rate of each member that may reduce, in its slower direction, or 0 if it is unknown.
        awaited: The members that the round waits for.
        routes: The relay and the helpers.
    """
    trusted = tuple(zip(rates, believed(list(rates.values())), strict=True))
    through = 2 * routes.relayed(awaited)
    if rates and (len(awaited) <= 2 or not (routes.helpers or through)):
        return dict(zip(rates, shares([rate for _, rate in trusted], len(awaited)), strict=True))
    return dict(_divide(trusted, len(awaited), through, routes))


@lru_cache(maxsize=256)
def _divide(rates: tuple[tuple[int, float], ...], count: int, through: float, routes: Routes) -> dict[int, float]:
    """Bisect for the shortest time in which the links have room for the whole fragment.

    ``through`` is the bytes at the relay for each byte that a member behind NAT reduces.
    """
    helpers, relay = dict(routes.helpers), routes.relay.rate

    def room(time: float) -> dict[int, float]:
        found = {member: max(time * rate - 1, 0.0) / (count - 2) for member, rate in rates}
        found |= {helper: time * rate / count for helper, rate in helpers.items()}
        wanted = through * sum(found.get(member, 0.0) for member in routes.hidden)
        carried = min(wanted, time * relay)
        if (server := routes.server) is not None:  # The use that costs its link less comes first.
            whole = time * max(helpers[server], relay)
            carried = carried if through < count else min(carried, max(whole - count * found[server], 0.0))
            found[server] = min(found[server], (whole - carried) / count)
        factor = carried / wanted if wanted else 1.0
        return {number: share * (factor if number in routes.hidden else 1.0) for number, share in found.items()}

    low, high = 0.0, 1 / max(rate for _, rate in (*rates, *routes.helpers))
    while sum(room(high).values()) < 1:
        low, high = high, 2 * high
    for _ in range(24):
        middle = (low + high) / 2
        low, high = (middle, high) if sum(room(middle).values()) < 1 else (low, middle)
    total = sum((best := room(high)).values())
    return {number: share / total for number, share in best.items()}


def cut(found: Mapping[int, float], first: int, count: int) -> list[Part]:
    """Return partitions with these shares of the ``count`` chunks from ``first`` on."""
    parts, given, total = list[Part](), 0, 0.0
    for reducer, share in found.items():
        total += share
        if (upto := min(round(count * total), count)) > given:
            parts.append(Part(reducer, first + given, upto - given))
            given = upto
    return parts


def shares_of(parts: Sequence[Part]) -> dict[int, float]:
    """Return the share of each reducer of a roster."""
    chunks = sum(part.count for part in parts)
    return {part.reducer: part.count / chunks for part in parts}


def link_seconds(link: Link, load: Load, share: float = 0.0, others: int = 0) -> float:
    """Return the seconds for which a member's link is busy if it reduces ``share`` of the fragment for ``others``."""
    sent = (1 - share) * load.contribution + others * share * load.average
    received = (1 - share) * load.average + others * share * load.contribution
    return max(sent / link.upload, received / link.download)


def shared_seconds(
    load: Load, awaited: Collection[int], found: Mapping[int, float], routes: Routes
) -> dict[int, float]:
    """Return the seconds for which the link of each helper, and the :data:`RELAY`, are busy with these shares."""
    hidden = sum(share for reducer, share in found.items() if reducer in routes.hidden)
    relayed = routes.relayed(awaited) * hidden * (load.contribution + load.average)
    busy = {RELAY: relayed / routes.relay.rate}
    for helper, rate in routes.helpers:
        carried = len(awaited) * found.get(helper, 0.0) * max(load.contribution, load.average)
        both = (carried + relayed) / max(rate, routes.relay.rate) if helper == routes.server else 0.0
        busy[helper] = max(carried / rate, both)
    return busy


def busy_seconds(
    links: Sequence[Link], load: Load, awaited: Collection[int], found: Mapping[int, float], routes: Routes = DIRECT
) -> dict[int, float]:
    """Like :func:`shared_seconds`, with the links of the members ``awaited`` too. The longest is the round's time."""
    own = {member: link_seconds(links[member], load, found.get(member, 0.0), len(awaited) - 1) for member in awaited}
    return own | shared_seconds(load, awaited, found, routes)


def ideal_time(
    links: Sequence[Link], load: Load, awaited: Sequence[int], reducers: Sequence[int], routes: Routes = DIRECT
) -> float:
    """Return the shortest all-reduce among the members ``awaited`` in seconds, or infinity if nobody can reduce."""
    if not (reducers or routes.helpers):
        return math.inf
    found = divide({member: min(links[member]) for member in reducers}, awaited, routes)
    return max(busy_seconds(links, load, awaited, found, routes).values())
