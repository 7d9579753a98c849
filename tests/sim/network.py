"""An in-memory network with a virtual clock, for testing the protocol without libp2p.

The same protocol code runs here as over libp2p, with many peers in one process. Hours pass in seconds, and the same
seed reproduces the same run. Each host has a name, a peer id, an uplink, a downlink and clocks that may be wrong. Hosts
can be behind NAT, crash, freeze and restart. Links have their own latency, loss and bandwidth, and can be cut and
healed in one or both directions::

    network = SimNetwork(seed=7, latency=0.03)
    alice, bob = network.host("alice"), network.host("bob", upload=1e6)

    async def main() -> None:
        alice.run(serve_something)  # async def serve_something(transport: SimTransport) -> None
        task = bob.run(talk_to_it)
        network.at(5.0, lambda: alice.crash(power_cut=True))
        await task

    network.run(main())
    print(network.trace.hexdigest())

:mod:`.relay` adds a relay and hole punching. The simulation does not model congestion control (loss only adds delay).
Computation takes no time unless ``offload_seconds`` is given. There is no global state, so a process may hold several
networks.
"""

import math
import random
from collections.abc import Callable, Coroutine, Iterable, Mapping
from itertools import permutations
from typing import Any

from atoll.protocol.wire.transport import PeerId

from .dht import Record, RecordStore, Validator
from .errors import SimulationError
from .host import EPOCH, Dial, Program, SimHost, SimTransport
from .links import Downlink, OneWayPath, Uplink
from .loop import SimLoop
from .loop import run as run_loop
from .relay import SimRelay
from .scale import UNSCALED, Scale
from .stream import SimStream, Wire, WireObserver
from .trace import Trace

MIB = 1 << 20
LOOPBACK = 1e-4
"""The one-way delay in seconds between two hosts of a box."""

EventHook = Callable[["SimHost", str, Mapping[str, Any]], None]


class Cut:
    """A set of cut links. :meth:`heal` undoes this cut and leaves other cuts in place."""

    def __init__(self, network: SimNetwork, links: list[OneWayPath]) -> None:
        self._network = network
        self.links = links

    def heal(self) -> None:
        self._network.heal_cut(self)


class SimNetwork(WireObserver):
    """A simulated network of hosts and links.

    Args:
        seed: The seed of all randomness, including each host's ``Transport.random``.
        latency: The one-way delay in seconds, or a function of the sender's and receiver's names that returns it.
        jitter: The maximum random extra delay, as a fraction of the latency.
        loss: The probability of losing a packet of 1,460 bytes.
        upload: A host's default upload rate in bytes per second.
        download: A host's default download rate in bytes per second.
        breaks_per_hour: The mean rate at which each stream fails spontaneously.
        window: Bytes that a stream buffers before :meth:`Stream.send` waits. It is raised if needed to fill the path.
        piece: The maximum size of a piece in bytes.
        silence: Seconds after which a stream fails when a cut, a freeze or a power cut silences it.
        handshake: Round trips needed to connect two hosts that share no open stream.
        dht_delay: Seconds until a published record becomes readable.
        boot_spread: The range in seconds of the random offsets of the hosts' monotonic clocks. With 0, ``now()`` equals
            the loop's time.
        validator: Decides from (key, publisher, value) whether the DHT stores a record.
        offload_seconds: Returns the virtual seconds that an offloaded call takes, given (function, args, kwargs).
        keep_trace: Keep the trace's entries as well as its hash.
        loop: The event loop. By default a new one is created.
        scale: The real size of frames, if the model stands for a larger one.
    """

    def __init__(
        self,
        seed: int = 0,
        *,
        latency: float | Callable[[str, str], float] = 0.02,
        jitter: float = 0.0,
        loss: float = 0.0,
        upload: float = math.inf,
        download: float = math.inf,
        breaks_per_hour: float = 0.0,
        window: int = MIB,
        piece: int = 1 << 16,
        silence: float = 30.0,
        handshake: int = 2,
        dht_delay: float = 0.1,
        boot_spread: float = 0.0,
        validator: Validator | None = None,
        offload_seconds: Callable[[Callable[..., Any], tuple[Any, ...], dict[str, Any]], float] | None = None,
        keep_trace: bool = False,
        loop: SimLoop | None = None,
        scale: Scale = UNSCALED,
    ) -> None:
        self.scale = scale
        self.loop = SimLoop() if loop is None else loop
        self.seed = seed
        self.random = random.Random(f"{seed}/network")
        self.trace = Trace(self.loop, keep=keep_trace)
        self.hosts: dict[str, SimHost] = {}
        self.origins: dict[str, str] = {}
        """The IP address from which a host's streams seem to come, by its name. Only admission looks at it."""
        self.validator = validator
        self.offload_seconds = offload_seconds
        self.dht_delay = dht_delay
        self.records = RecordStore()
        self.relay: SimRelay | None = None
        self._latency = latency
        self._jitter = jitter
        self._loss = loss
        self._upload = upload
        self._download = download
        self._breaks_per_hour = breaks_per_hour
        self._window = max(window, piece)
        self._piece = piece
        self._silence = silence
        self._handshake = handshake
        self._boot_spread = boot_spread
        self._by_peer: dict[PeerId, SimHost] = {}
        self._links: dict[tuple[str, str], OneWayPath] = {}
        self._boxes: dict[str, tuple[Uplink, Downlink]] = {}
        self._cuts: dict[Cut, None] = {}
        self._hooks: list[EventHook] = []
        self._reach: dict[str, frozenset[str]] = {}
        self._wires = 0

    # -- building and running

    def host(
        self,
        name: str,
        *,
        peer_id: PeerId | None = None,
        upload: float | None = None,
        download: float | None = None,
        reachable: bool = True,
        clock_offset: float = 0.0,
        program: Program | None = None,
        box: str | None = None,
    ) -> SimHost:
        """Add a host. Its peer id defaults to ``sim-NAME``.

        Hosts with the same ``box`` share the link of the first one, and reach each other at once, even behind NAT.
        """
        if name in self.hosts:
            raise SimulationError(f"there is a host {name} already; find it in .hosts")
        peer = PeerId(f"sim-{name}") if peer_id is None else peer_id
        if peer in self._by_peer:
            raise SimulationError(f"peer id {peer} is taken by host {self._by_peer[peer].name}")
        upload = self._upload if upload is None else upload
        download = self._download if download is None else download
        shared = None
        if box is not None:
            shared = self._boxes.setdefault(box, (Uplink(self.loop, upload), Downlink(self.loop, download)))
            upload = download = math.inf
        host = SimHost(
            self,
            name,
            peer,
            upload,
            download,
            reachable,
            clock_offset,
            random.Random(f"{self.seed}/{name}/boot").uniform(0, self._boot_spread),
            program,
            shared,
        )
        self.hosts[name] = self._by_peer[peer] = host
        self.changed()
        return host

    def run[T](self, main: Coroutine[Any, Any, T], *, limit: float | None = None) -> T:
        """Run ``main`` outside any host until it ends, then close the loop. See :func:`tests.sim.loop.run`."""
        return run_loop(main, self.loop, limit=limit)

    # -- conditions

    def link(
        self,
        source: SimHost | str,
        target: SimHost | str,
        *,
        latency: float | None = None,
        jitter: float | None = None,
        loss: float | None = None,
        bandwidth: float | None = None,
        one_way: bool = False,
    ) -> None:
        """Set conditions between two hosts, in both directions unless ``one_way``."""
        a, b = _name(source), _name(target)
        for link in [self.link_between(a, b)] + ([] if one_way else [self.link_between(b, a)]):
            link.latency = link.latency if latency is None else latency
            link.jitter = link.jitter if jitter is None else jitter
            link.loss = link.loss if loss is None else loss
            link.bandwidth = link.bandwidth if bandwidth is None else bandwidth

    def cut(
        self,
        source: SimHost | str | Iterable[SimHost | str],
        target: SimHost | str | Iterable[SimHost | str],
        *,
        one_way: bool = False,
    ) -> Cut:
        """Block traffic from ``source`` to ``target``, and back unless ``one_way``. Each may be one host or several.

        Data in transit stalls. It arrives after the cut is healed, unless its stream has timed out by then. A host that
        is cut off from the relay loses its circuits too.
        """
        links = []
        for a in _names(source):
            for b in _names(target):
                if a != b:
                    links.append(self.link_between(a, b))
                    if not one_way:
                        links.append(self.link_between(b, a))
        cut = Cut(self, links)
        self._cuts[cut] = None
        self._apply_cuts()
        return cut

    def isolate(self, host: SimHost | str) -> Cut:
        """Cut all links between ``host`` and the other hosts."""
        return self.cut(host, [name for name in self.hosts if name != _name(host)])

    def heal(self, source: SimHost | str | None = None, target: SimHost | str | None = None) -> None:
        """Undo all cuts or, given two hosts, only the cuts between them in both directions."""
        if source is None or target is None:
            self._cuts.clear()
        else:
            a, b = _name(source), _name(target)
            healed = (self.link_between(a, b), self.link_between(b, a))
            for cut in self._cuts:
                cut.links = [link for link in cut.links if link not in healed]
        self._apply_cuts()

    def heal_cut(self, cut: Cut) -> None:
        if self._cuts.pop(cut, self) is None:
            self._apply_cuts()

    def _apply_cuts(self) -> None:
        cut = {link for made in self._cuts for link in made.links}
        cut |= self._broken_circuits(cut)
        for (a, b), link in self._links.items():
            if link in cut and not link.cut:
                link.cut = True
                self.trace.add("cut", a, b)
            elif link not in cut and link.cut:
                self.trace.add("heal", a, b)
                link.heal()
        for host in self.hosts.values():
            for wire in list(host.transport.nic.wires.values()):
                wire.check_silence()
        self.changed()

    def _broken_circuits(self, cut: set[OneWayPath]) -> set[OneWayPath]:
        """Return the links between hosts whose traffic passes through the relay, on a way that is ``cut``."""
        if self.relay is None:
            return set()
        relay = self.relay.host.name
        return {
            self.link_between(source.name, target.name)
            for source, target in permutations(self.hosts.values(), 2)
            if (self._links.get((source.name, relay)) in cut or self._links.get((relay, target.name)) in cut)
            and self.relay.carries(source, target)
        }

    def circuit_addresses(self) -> list[str]:
        """Return the addresses that a host behind NAT announces."""
        return [] if self.relay is None else [self.relay.address]

    def relayed_share(self, host: SimHost) -> float | None:
        """Return the share of a host's calls to others behind NAT that needed a circuit, if it made any."""
        if self.relay is None:
            return None
        calls = self.relay.calls.get(host.name)
        return sum(calls.values()) / len(calls) if calls else None

    def latency_of(self, source: str, target: str) -> float:
        """Return the default one-way latency between two hosts, in seconds."""
        return self._latency if isinstance(self._latency, float | int) else self._latency(source, target)

    def link_between(self, source: str, target: str) -> OneWayPath:
        """Return the link from one host to another, creating it on first use."""
        link = self._links.get((source, target))
        if link is None:
            for name in (source, target):
                if name not in self.hosts:
                    raise SimulationError(f"there is no host {name}; add it with .host()")
            is_local = _share_a_box(self.hosts[source], self.hosts[target])
            latency = LOOPBACK if is_local else self.latency_of(source, target)
            link = self._links[source, target] = OneWayPath(self.loop, self.random, latency, self._jitter, self._loss)
        return link

    # -- schedules and events

    def at(self, when: float, action: Callable[[], object]) -> None:
        """Call ``action`` at the virtual time ``when``, outside any host."""
        self.loop.kernel_at(when, action)

    def when(
        self,
        event: str,
        action: Callable[[SimHost], object],
        *,
        host: SimHost | str | None = None,
        where: Callable[[Mapping[str, Any]], bool] | None = None,
        count: int = 1,
        delay: float | None = None,
    ) -> None:
        """Call ``action(host)`` once, when an event has been reported ``count`` times.

        Args:
            event: The name of the event.
            action: Called with the host that reported the event.
            host: If given, only this host's events count.
            where: If given, only events whose fields satisfy this predicate count.
            count: Which occurrence triggers the action.
            delay: Virtual seconds to wait first. With None, the action runs inside the call that reports the event.
        """
        left = count
        name = None if host is None else _name(host)

        def hook(reporter: SimHost, reported: str, fields: Mapping[str, Any]) -> None:
            nonlocal left
            if reported != event or left == 0 or name not in (None, reporter.name):
                return
            if where is not None and not where(fields):
                return
            left -= 1
            if left == 0:
                if delay is None:
                    action(reporter)
                else:
                    self.loop.kernel_at(self.loop.clock + delay, action, reporter)

        self._hooks.append(hook)

    def happened(self, host: SimHost, name: str, fields: Mapping[str, Any]) -> None:
        """Add an event to the trace and run the hooks. :meth:`SimHost.event` calls this."""
        self.trace.add("event", host.name, name, _plain(fields))
        for hook in list(self._hooks):
            hook(host, name, fields)

    # -- called by hosts and streams

    def changed(self) -> None:
        """Clear the cache of which hosts can reach each other."""
        self._reach.clear()

    def left(self, host: SimHost) -> None:
        """Drop the DHT records stored on a host that has crashed or closed its transport."""
        self.records.forget(host.name)
        if self.relay is not None and host is self.relay.host:
            self.relay.stop(self.hosts.values())
        self.changed()

    def store_record(self, key: str, peer: PeerId, record: Record) -> None:
        record.holders = {name for name in record.holders if not self.hosts[name].dead}
        if record.holders:
            self.records.expire(key, EPOCH + self.loop.clock - 3600)
            self.records.put(key, peer, record)

    def reach(self, host: SimHost) -> frozenset[str]:
        """Return the names of the DHT servers that ``host`` can reach, including itself if it is one."""
        found = self._reach.get(host.name)
        if found is None:
            found = self._reach[host.name] = frozenset(
                name
                for name, other in self.hosts.items()
                if other.reachable
                and other.running
                and not other.transport.closed
                and (
                    other is host
                    or not (self.link_between(host.name, name).cut or self.link_between(name, host.name).cut)
                )
            )
        return found

    def dial(self, dial: Dial, peer: PeerId) -> None:
        """Route an attempt to open a stream to the host of ``peer``."""
        caller = dial.transport
        target = self._by_peer.get(peer)
        if target is None:
            when = self.loop.clock + 2 * self.latency_of(caller.host.name, caller.host.name)
            self.loop.kernel_at(when, dial.tell, "nobody knows an address of it")
            return
        there = self.link_between(caller.host.name, target.name)
        back = self.link_between(target.name, caller.host.name)
        when = self.loop.clock + there.delay()
        if not caller.nic.connected(target.transport.nic):
            when += self._handshake * (there.delay() + back.delay())
        there.carry(when, lambda: self._dialled(dial, target))

    def _dialled(self, dial: Dial, target: SimHost) -> None:
        caller = dial.transport.host
        relay = self.relay
        behind_nat = not target.reachable and not dial.transport.nic.connected(target.transport.nic)
        if not target.powered:
            return
        if relay is not None and relay.introduces(caller, target):
            if relay.reserve(caller, target):
                target.transport.accept(dial)
            else:
                dial.tell("the relay refuses the circuit (full)")
        elif not behind_nat or _share_a_box(caller, target):
            target.transport.accept(dial)

    def connect(self, near: SimTransport, far: SimTransport, protocol: str) -> Wire:
        """Create a stream between two transports that both can use immediately."""
        self._wires += 1
        wire = Wire(
            self._wires,
            protocol,
            near.nic,
            far.nic,
            self.link_between(near.host.name, far.host.name),
            self.link_between(far.host.name, near.host.name),
            window=self._window,
            piece=self._piece,
            timeout=self._silence,
            observe=self,
            scale=self.scale,
            relay=self.relay.queue if self.relay is not None and self.relay.carries(near.host, far.host) else None,
        )
        self.trace.add("stream", wire.serial, near.host.name, far.host.name, protocol)
        wire.check_silence()
        if self._breaks_per_hour:
            life = self.random.expovariate(self._breaks_per_hour / 3600)
            self.loop.kernel_at(self.loop.clock + life, wire.reset, "it broke")
        return wire

    def delivered(self, wire: Wire, source: SimStream, target: SimStream, frame: bytes) -> None:
        there, here, size = source.nic.host, target.nic.host, len(frame)
        there.bytes_sent += size
        here.bytes_received += size
        self.trace.frame(wire.serial, target is wire.near, there.name, here.name, frame)

    def broke(self, wire: Wire, end: SimStream, reason: str) -> None:
        self.trace.add("broke", wire.serial, end.nic.host.name, reason)


def _share_a_box(one: SimHost, other: SimHost) -> bool:
    return one.box is not None and one.box is other.box


def _name(host: SimHost | str) -> str:
    return host if isinstance(host, str) else host.name


def _names(hosts: SimHost | str | Iterable[SimHost | str]) -> list[str]:
    return [_name(hosts)] if isinstance(hosts, str | SimHost) else [_name(host) for host in hosts]


def _plain(value: Any) -> Any:
    """Return ``value`` in a form whose ``repr`` is the same in every run."""
    if value is None or isinstance(value, bool | int | float | str | bytes):
        return value
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(repr(_plain(item)) for item in value)
    return type(value).__name__
