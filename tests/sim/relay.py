"""The simulated relay, which connects hosts behind NAT (docs/spec/relay.md).

A reachable caller is dialled back, and two hosts behind NAT either punch a hole or get a circuit. All circuits share
the relay's rate, and each takes two of its streams until it has been idle for :data:`IDLE` seconds. The rate is shared
among busy streams rather than circuits, and the seconds that a real caller spends on a failed punch are left out.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

from blake3 import blake3

from .links import Downlink

if TYPE_CHECKING:
    from .host import SimHost
    from .stream import Nic

IDLE = 120.0
"""Seconds without a stream after which a circuit is closed."""


class SimRelay:
    """A relay on ``host``, at which every host behind NAT holds a reservation. Assign it to ``SimNetwork.relay``.

    Args:
        host: The relay's machine. Its circuits break when it crashes.
        rate: The most bytes per second that are forwarded, over all circuits and both directions.
        punches: The share of the pairs of hosts behind NAT that can punch a hole. The network's seed chooses them.
        max_streams: The most streams in all. A reservation takes one, and a circuit takes one of each of its hosts.
        max_per_peer: The most streams of one host.
    """

    def __init__(
        self, host: SimHost, rate: float, *, punches: float = 0.0, max_streams: int = 4096, max_per_peer: int = 256
    ) -> None:
        self.host = host
        self.queue = Downlink(host.network.loop, rate, host.network.scale.small, host.network.scale.small_turns)
        self.punches = punches
        self.max_streams = max_streams
        self.max_per_peer = max_per_peer
        self.most_streams = 0
        """The most streams that were held at once."""
        self.refusals = 0
        """The number of circuits that were refused because the relay was full."""
        self.calls: dict[str, dict[str, bool]] = {}
        """For each host behind NAT, the others that it has called, and whether that needed a circuit."""
        self._circuits: dict[frozenset[Nic], float] = {}
        """When each circuit was last seen with a stream."""

    @property
    def address(self) -> str:
        """The address that a host with a reservation announces."""
        return f"/dns4/{self.host.name}/tcp/31337/p2p/{self.host.peer_id}/p2p-circuit"

    def carries(self, one: SimHost, other: SimHost) -> bool:
        """Return whether the traffic between two hosts needs a circuit."""
        is_same_box = one.box is not None and one.box is other.box
        if one.reachable or other.reachable or is_same_box:
            return False
        # A hash decides whether a pair can punch a hole, so the answer is the same in both directions and at all times.
        pair = f"{self.host.network.seed}/punch/{sorted([one.name, other.name])}"
        draw = int.from_bytes(blake3(pair.encode()).digest(4))
        return draw >= self.punches * 2**32

    def introduces(self, caller: SimHost, target: SimHost) -> bool:
        """Return whether both hosts are in contact with the relay."""
        return all(self.host.name in self.host.network.reach(host) for host in (caller, target))

    def reserve(self, caller: SimHost, target: SimHost) -> bool:
        """Open or renew the circuit between two hosts, if they need one. Return False if the relay is full."""
        needs_circuit = self.carries(caller, target)
        if not (caller.reachable or target.reachable):
            self.calls.setdefault(caller.name, {})[target.name] = needs_circuit
        if not needs_circuit:
            return True
        network = self.host.network
        pair = frozenset([caller.transport.nic, target.transport.nic])
        if pair not in self._circuits:
            self._expire()
            # Both counts include the new circuit. That of a host also includes its reservation.
            reservations = sum(not (host.reachable or host.dead) for host in network.hosts.values())
            streams = reservations + 2 * (len(self._circuits) + 1)
            streams_of_busier_host = max(self._circuits_of(nic) for nic in pair) + 2
            if streams > self.max_streams or streams_of_busier_host > self.max_per_peer:
                self.refusals += 1
                return False
            self.most_streams = max(self.most_streams, streams)
        self._circuits[pair] = network.loop.clock
        return True

    def stop(self, hosts: Collection[SimHost]) -> None:
        """Close all circuits, and break the streams that ``hosts`` have on them."""
        self._circuits.clear()
        wires = [wire for host in hosts for wire in host.transport.nic.wires.values()]
        for wire in wires:
            if wire.relay is not None:
                wire.reset("its relay has stopped")

    def _circuits_of(self, nic: Nic) -> int:
        return sum(nic in circuit for circuit in self._circuits)

    def _expire(self) -> None:
        """Close the circuits of dead hosts and the idle ones, and renew those that carry a stream."""
        network = self.host.network
        now = network.loop.clock
        alive = {host.transport.nic for host in network.hosts.values() if not host.dead}
        for pair, used_at in list(self._circuits.items()):
            one, other = pair
            are_both_alive = pair <= alive
            if are_both_alive and one.connected(other):
                self._circuits[pair] = now
            elif not are_both_alive or now - used_at >= IDLE:
                del self._circuits[pair]
