"""A network in memory under a virtual clock: the second implementation of the transport.

The same protocol code that runs over libp2p runs here, many peers in one process, hours in seconds, and a seed
replays. Hosts have a name, a peer id, up- and downlink, clocks that may be wrong, and may be behind NAT; they crash,
freeze and restart; links have latency, loss and a bandwidth of their own, and are cut and healed, one way too::

    network = SimNetwork(seed=7, latency=0.03)
    alice, bob = network.host("alice"), network.host("bob", upload=1e6)

    async def main() -> None:
        alice.run(serve_something)  # async def serve_something(transport: SimTransport) -> None
        task = bob.run(talk_to_it)
        network.at(5.0, lambda: alice.crash(power_cut=True))
        await task

    network.run(main())
    print(network.trace.hexdigest())

What it does not model: congestion control (a lossy link is slower in its delays only), relays and hole punching, the
cost of computing unless ``offload_seconds`` says so. Nothing is global: several networks may live in one process.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, TypeVar

from atoll.protocol.base.errors import SimulationError
from atoll.protocol.wire.transport import PeerId

from .dht import Record, RecordStore, Validator
from .host import EPOCH, Dial, Program, SimHost, SimTransport
from .links import Link
from .loop import SimLoop
from .loop import run as run_loop
from .stream import SimStream, Wire, WireObserver
from .trace import Trace

__all__ = ["EPOCH", "Cut", "SimHost", "SimNetwork", "SimTransport"]

T = TypeVar("T")

MIB = 1 << 20

EventHook = Callable[["SimHost", str, Mapping[str, Any]], None]


class Cut:
    """A cut that was made; :meth:`heal` takes back this one only."""

    def __init__(self, network: SimNetwork, links: list[Link]) -> None:
        self._network = network
        self.links = links

    def heal(self) -> None:
        self._network.heal_cut(self)


class SimNetwork(WireObserver):
    """The network.

    seed: of everything random, the hosts' ``Transport.random`` included.
    latency: seconds one way; or a function of the names of sender and receiver.
    jitter: share of the latency added at most. loss: probability of losing a packet of 1,460 bytes.
    upload, download: bytes per second of a host that names none.
    breaks_per_hour: how often a stream breaks for no reason, on average.
    window: bytes that a stream takes before :meth:`Stream.send` waits; at least what fills the way.
    piece: bytes of the largest piece.
    silence: seconds without any answer after which a stream is given up (a cut, a freeze, a power cut).
    handshake: round trips that connecting costs when no stream connects the two.
    dht_delay: seconds until a record can be read.
    boot_spread: seconds over which the hosts' monotonic clocks are spread; 0: ``now()`` is the loop's time.
    validator: (key, publisher, value) → whether the DHT stores it.
    offload_seconds: (function, args, kwargs) → virtual seconds that it takes.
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
    ) -> None:
        self.loop = SimLoop() if loop is None else loop
        self.seed = seed
        self.random = random.Random(f"{seed}/network")
        self.trace = Trace(self.loop, keep=keep_trace)
        self.hosts: dict[str, SimHost] = {}
        self.validator = validator
        self.offload_seconds = offload_seconds
        self.dht_delay = dht_delay
        self.records = RecordStore()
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
        self._links: dict[tuple[str, str], Link] = {}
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
    ) -> SimHost:
        """Add a host; its peer id is ``sim-NAME`` unless given."""
        if name in self.hosts:
            raise SimulationError(f"there is a host {name} already; find it in .hosts")
        peer = PeerId(f"sim-{name}") if peer_id is None else peer_id
        if peer in self._by_peer:
            raise SimulationError(f"peer id {peer} is taken by host {self._by_peer[peer].name}")
        host = SimHost(
            self,
            name,
            peer,
            self._upload if upload is None else upload,
            self._download if download is None else download,
            reachable,
            clock_offset,
            random.Random(f"{self.seed}/{name}/boot").uniform(0, self._boot_spread),
            program,
        )
        self.hosts[name] = self._by_peer[peer] = host
        self.changed()
        return host

    def run(self, main: Coroutine[Any, Any, T], *, limit: float | None = None) -> T:
        """Run ``main``, under no host, to its end and close the loop; see :func:`atoll.protocol.sim.loop.run`."""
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
        """Nothing gets from ``source`` (one or several) to ``target``, nor back unless ``one_way``.

        What is under way stalls; it arrives after the cut is healed, if no end has given the stream up by then.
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
        """Cut a host off all others."""
        return self.cut(host, [name for name in self.hosts if name != _name(host)])

    def heal(self, source: SimHost | str | None = None, target: SimHost | str | None = None) -> None:
        """Take back every cut; with two hosts: what is cut between these, in both directions."""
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

    def latency_of(self, source: str, target: str) -> float:
        """Seconds one way between hosts whose link has no other."""
        return self._latency if isinstance(self._latency, float | int) else self._latency(source, target)

    def link_between(self, source: str, target: str) -> Link:
        """The way from one host to another."""
        link = self._links.get((source, target))
        if link is None:
            for name in (source, target):
                if name not in self.hosts:
                    raise SimulationError(f"there is no host {name}; add it by .host()")
            latency = self.latency_of(source, target)
            link = self._links[source, target] = Link(self.loop, self.random, latency, self._jitter, self._loss)
        return link

    # -- schedules and events

    def at(self, when: float, action: Callable[[], object]) -> None:
        """Do ``action`` at the virtual second ``when``, under no host."""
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
        """Do ``action(host)`` once, when ``event`` is reported for the ``count``-th time (by ``host``, if given).

        where: only events whose fields satisfy it count. delay: virtual seconds later; None: at once, within the
        code that reports.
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
        """See :meth:`SimHost.event`."""
        self.trace.add("event", host.name, name, _plain(fields))
        for hook in list(self._hooks):
            hook(host, name, fields)

    # -- for hosts and streams

    def changed(self) -> None:
        """Who reaches whom may have changed."""
        self._reach.clear()

    def left(self, host: SimHost) -> None:
        """A host has gone, and with it what it stored."""
        self.records.forget(host.name)
        self.changed()

    def store_record(self, key: str, peer: PeerId, record: Record) -> None:
        record.holders = {name for name in record.holders if not self.hosts[name].dead}
        if record.holders:
            self.records.expire(key, EPOCH + self.loop.clock - 3600)
            self.records.put(key, peer, record)

    def reach(self, host: SimHost) -> frozenset[str]:
        """Names of the hosts that store records and that ``host`` can talk to, itself included."""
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
        """Carry an attempt to open a stream to where ``peer`` is."""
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
        behind_nat = not target.reachable and not dial.transport.nic.connected(target.transport.nic)
        if target.powered and not behind_nat:
            target.transport.accept(dial)

    def connect(self, near: SimTransport, far: SimTransport, protocol: str) -> Wire:
        """A stream between two transports, for both to use at once."""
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


def _name(host: SimHost | str) -> str:
    return host if isinstance(host, str) else host.name


def _names(hosts: SimHost | str | Iterable[SimHost | str]) -> list[str]:
    return [_name(hosts)] if isinstance(hosts, str | SimHost) else [_name(host) for host in hosts]


def _plain(value: Any) -> Any:
    """``value`` with what prints differently from run to run replaced."""
    if value is None or isinstance(value, bool | int | float | str | bytes):
        return value
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(repr(_plain(item)) for item in value)
    return type(value).__name__
