"""The bytes and the time of one round, and of a newcomer's download."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from atoll.protocol.averaging.checking import SAMPLED
from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.rules.cost import RELAY, Link, Load, Relay, Routes, divide, shared_seconds
from atoll.protocol.rules.pace import MARGIN, Pacing, Slack, choose_pace, sufficient_upload
from atoll.protocol.rules.tables.defaults import suggested_chunk

from .machines import Machine

LINK_OVERHEAD = 1.15
"""The time of a transfer relative to its bytes divided by the link's rate.

``python -m bench.link`` measured 1.13 to 1.26 for four peers.
"""
ROUND_TRIPS = 5
"""The round trips of matchmaking, opening streams and voting."""
DAEMON_RATE = 240e6
"""The bytes per second that a node's p2p daemon moves each way, from 120 MB/s measured on one core."""
HOST_SECONDS = 8e-9
"""The seconds per parameter in which the host copies, encodes, steps and hashes a fragment. Measured on one core."""
MEMBER_BYTES, CHUNK_BYTES, COPIES = 185, 37, 1.3
"""The bytes of a commit for each member and each chunk, and how often a member sends one to each of the others."""
SERVING_RATE = 32e6
"""The bytes per second at which one peer serves state."""
_SAMPLE = 1 << 20


@dataclass(frozen=True)
class ServerBytes:
    """What the server moves while one group averages one fragment."""

    sent: float = 0.0
    """The helper's averages, and the contributions with which members check it."""
    received: float = 0.0
    """The contributions to the helper, and the other reducers' averages for the archive."""
    relayed: float = 0.0
    """What the relay both receives and sends."""

    @property
    def outbound(self) -> float:
        return self.sent + self.relayed


@dataclass(frozen=True)
class Round:
    """The cost of averaging one fragment in one group."""

    sent: tuple[float, ...]
    """The bytes that one node of each kind of machine sends."""
    received: tuple[float, ...]
    average: float
    """The bytes of the averaged fragment."""
    transfer: float
    """The seconds for which the slowest link that the round waits for is busy."""
    limit: str
    """What decides that time: "upload", "download", "daemon", "relay" or "helper"."""
    latency: float
    host: float
    own_share: float
    """The share of ``transfer`` that is not spent on the averages of other groups."""
    portions: Mapping[int, float] = field(default_factory=dict)
    """For each kind of machine whose nodes are slow members, by its index, the share of the chunks that they send."""
    sufficient_up: float = 0.0
    """The upload rate in bytes per second with which a slow member would send everything."""
    busy: float = 0.0
    """Like ``transfer``, but including the averages that slow members get afterwards."""
    is_relayed: bool = False
    helped: float = 0.0
    """The share of the fragment that the helper reduces."""
    server: float = 0.0
    """The seconds for which this group alone keeps the relay and the helper busy. All groups share them."""
    server_bytes: ServerBytes = ServerBytes()

    @property
    def seconds(self) -> float:
        return self.transfer + self.latency + self.host

    @property
    def own_seconds(self) -> float:
        """The seconds from the group's invitation to its commit, in which no other group can commit."""
        return self.own_share * self.transfer + self.latency + self.host


@lru_cache
def bytes_per_parameter(codec: str, members: int) -> tuple[float, float]:
    """Return the encoded bytes per parameter of a contribution and of an average."""
    contribution = get_codec(codec).encoded_size(_SAMPLE)
    average = averages_codec(codec).expected_size(_SAMPLE, members)
    return contribution / _SAMPLE, average / _SAMPLE


def predict_round(  # noqa: PLR0915 - one calculation, whose times and bytes share nearly all of their terms
    machines: Sequence[Machine],
    parameters: float,
    codec: str,
    members: int,
    groups: float,
    rtt: float,
    *,
    slack: Slack | None = None,
    silence: float = 0.0,
    relay: float = math.inf,
    contributors: int = 1,
    is_checked: bool = False,
    relayed: float = 1.0,
    helper: float = 0.0,
) -> Round:
    """Return the cost of a round, with the slow members and the partitions that a coordinator would choose.

    Args:
        machines: The nodes. A group is assumed to hold each kind in proportion, and at least one of each.
        parameters: The parameters of the fragment.
        codec: The name of the codec.
        members: The peers in a group.
        groups: The number of groups. Every node also fetches, and helps to serve, the averages of the other groups.
        rtt: The round-trip time in seconds.
        slack: The time that a round has if it follows the faster majority, or None if it waits for every link.
        silence: The failure timeout in seconds.
        relay: The relay's cap in bytes per second.
        contributors: The fewest members that a round waits for.
        is_checked: Whether members fetch a sample of the contributions to check the reducers.
        relayed: The share of the pairs behind NAT that need the relay.
        helper: The bytes per second of a helper on the relay's server, or 0 if there is none.
    """
    contribution, average = (parameters * size for size in bytes_per_parameter(codec, members))
    chunks = parameters / suggested_chunk(math.ceil(parameters))
    load = Load(contribution, average, math.ceil(chunks))

    # Each member of the group is an index into ``roster``, and the helper has the index after the last.
    total = sum(machine.count for machine in machines)
    counts = [max(round(machine.count * members / total), 1) for machine in machines]
    kinds = [kind for kind, count in enumerate(counts) for _ in range(count)]
    roster = [machines[kind] for kind in kinds]
    helper_index = len(roster)
    links = [Link(node.up / LINK_OVERHEAD, node.down / LINK_OVERHEAD) for node in roster]
    hidden = frozenset(member for member, node in enumerate(roster) if node.is_behind_nat)
    routes = Routes(hidden, Relay(rate=relay / LINK_OVERHEAD, share=relayed))
    if helper and members > 2:
        helper_rate = min(helper / LINK_OVERHEAD, DAEMON_RATE)
        routes = routes._replace(helpers=((helper_index, helper_rate),), server=helper_index)

    # The coordinator's own rules choose the slow members and the share of each reducer.
    pacing = Pacing(0.0, 0.0, {})
    if slack is not None and len(machines) > 1:
        pacing = choose_pace(
            links, load, slack, silence, list, contributors=min(contributors, len(links)), routes=routes
        )
    portions = {kinds[member]: portion / load.chunks for member, portion in pacing.slow.items()}
    awaited = [member for member in range(len(roster)) if member not in pacing.slow]
    shares = divide({member: min(links[member]) for member in awaited}, awaited, routes)
    share_of_kind = {kinds[member]: shares[member] for member in awaited}

    # Rounding can give the roster another size than the group, so its counts are scaled.
    slow_members = len(pacing.slow) * members / len(roster)
    slow_contributions = sum(pacing.slow.values()) / load.chunks * members / len(roster)
    other_contributions = members - 1 - slow_members + slow_contributions
    # Besides the chunks of its own round, a node moves commits and the averages of other groups.
    control = COPIES * (members - 1) * (members * MEMBER_BYTES + chunks * CHUNK_BYTES)
    control += (groups - 1) * average
    sample = SAMPLED if is_checked and members > 1 else 0.0

    sent: list[float] = []
    received: list[float] = []
    limits: list[tuple[float, str]] = []  # The seconds that the round needs on each link, and the link's name.
    busy = 0.0
    for kind, machine in enumerate(machines):
        if kind in portions:
            sent.append(portions[kind] * contribution)
            received.append(average + control + sample * contribution)
            continue
        # A member contributes to the other reducers' partitions, and sends everybody the average of its own.
        share = share_of_kind.get(kind, 0.0) if members > 1 else 1.0
        upload = (1 - share) * contribution + (members - 1) * share * average + control
        download = (1 - share) * average + other_contributions * share * contribution + control
        # It also serves and fetches the contributions with which reducers are checked.
        upload += sample * members * share * contribution
        download += sample * contribution
        sent.append(upload)
        received.append(download)
        # Slow members get their averages after the others.
        awaited_upload = upload - slow_members * share * average
        limits.append((awaited_upload * LINK_OVERHEAD / machine.up, "upload"))
        limits.append((download * LINK_OVERHEAD / machine.down, "download"))
        limits.append((max(upload, download) / DAEMON_RATE, "daemon"))
        busy = max(busy, upload * LINK_OVERHEAD / machine.up)

    # The coordinators' cost model leaves out the members' sample, their messages and the averages of other groups.
    shared = shared_seconds(load, awaited, shares, routes) if members > 1 else {RELAY: 0.0}
    messages = routes.relayed(awaited) * len(hidden) * control / max(members - 1, 1) / routes.relay.rate
    relay_seconds = shared[RELAY] * (1 + sample / 2) + messages
    limits.append((relay_seconds, "relay"))
    server = relay_seconds
    helped = shares.get(helper_index, 0.0)
    if helped:
        helper_seconds = shared[helper_index] * (1 + sample)
        limits.append((helper_seconds, "helper"))
        server = max(server, helper_seconds)
        if groups > 1:
            # Nodes behind NAT fetch the other groups' averages through the link that the helper uses too.
            fetched = routes.relayed(awaited) * (groups - 1) * average * LINK_OVERHEAD
            server = max(server, helper_seconds + fetched / max(relay, helper))
    busy = max(busy, max(shared.values()) * len(roster) / len(awaited))

    # Unlike the times above, the bytes include the slow members.
    mean_contribution = contribution * (other_contributions + 1) / members
    returned = average + sample * contribution
    hidden_share = sum(share for reducer, share in shares.items() if reducer in hidden)
    for_each_peer = hidden_share * (mean_contribution + returned) + len(hidden) * control / max(members - 1, 1)
    server_bytes = ServerBytes(
        sent=members * helped * returned,
        received=members * helped * mean_contribution + (1 - helped) * average,
        relayed=routes.relayed(range(len(roster))) * for_each_peer,
    )

    transfer, limit = max(limits)
    if any(portion < 1 for portion in portions.values()):  # The round stays open for slow members as long as it may.
        transfer = max(transfer, MARGIN * (pacing.seconds + pacing.spare))
    return Round(
        sent=tuple(sent),
        received=tuple(received),
        average=average,
        transfer=transfer,
        limit=limit,
        latency=ROUND_TRIPS * rtt if members > 1 else 0.0,
        host=parameters * HOST_SECONDS,
        own_share=1 - (groups - 1) * average / max(sent) if groups > 1 else 1.0,
        portions=portions,
        sufficient_up=LINK_OVERHEAD * sufficient_upload(load, pacing.seconds or transfer or math.inf, pacing.spare),
        busy=max(busy, transfer),
        is_relayed=shared[RELAY] > 0,
        helped=helped,
        server=server,
        server_bytes=server_bytes,
    )


def join_seconds(
    machines: Sequence[Machine], state: float, averages_rate: float, busy: float, relay: float = math.inf
) -> float:
    """Return the seconds in which a newcomer on the slowest link downloads the state, or infinity if it cannot.

    Args:
        machines: The nodes that serve the state.
        state: The bytes of the weights and the outer momentum.
        averages_rate: The bytes per second of new averages, which the newcomer must fetch as well.
        busy: The share of the time in which rounds use the nodes' links.
        relay: The cap in bytes per second of a relay through which the state must pass.
    """
    # While a round is in flight, a peer serves a quarter of its usual rate.
    offered = sum(machine.count * min(machine.up / LINK_OVERHEAD, SERVING_RATE) for machine in machines)
    rate = min(offered * (1 - 0.75 * busy), DAEMON_RATE, *(machine.down / LINK_OVERHEAD for machine in machines))
    rate = min(rate, relay * (1 - 0.75 * busy) / LINK_OVERHEAD)
    return state / (rate - averages_rate) if rate > averages_rate else math.inf
