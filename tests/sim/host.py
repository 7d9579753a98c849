"""A simulated machine, and the Transport and DHT view that its program uses."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Protocol

from atoll.protocol.base.errors import PeerUnreachable, TransportError
from atoll.protocol.wire.stream_quota import StreamQuota
from atoll.protocol.wire.transport import Dht, PeerId, Standing, Stream, Transport

from .dht import Record, RecordStore, Validator
from .errors import SimulationError
from .links import Downlink, OneWayPath, Uplink
from .loop import DEAD, FROZEN, RUNNING, SimLoop
from .scale import Scale
from .stream import Nic, SimStream, Wire
from .trace import Trace

EPOCH = 1_750_000_000.0
"""The Unix time at virtual second 0, on a host with a correct clock."""

Program = Callable[["SimTransport"], Coroutine[Any, Any, Any]]

_log = logging.getLogger(__name__)


class Network(Protocol):
    """The network, as its hosts see it. ``network.SimNetwork`` implements it."""

    loop: SimLoop
    seed: int
    scale: Scale
    trace: Trace
    hosts: dict[str, SimHost]
    records: RecordStore
    validator: Validator | None
    dht_delay: float
    offload_seconds: Callable[[Callable[..., Any], tuple[Any, ...], dict[str, Any]], float] | None
    origins: dict[str, str]

    def circuit_addresses(self) -> list[str]: ...
    def relayed_share(self, host: SimHost) -> float | None: ...
    def latency_of(self, source: str, target: str) -> float: ...
    def link_between(self, source: str, target: str) -> OneWayPath: ...
    def reach(self, host: SimHost) -> frozenset[str]: ...
    def store_record(self, key: str, peer: PeerId, record: Record) -> None: ...
    def dial(self, dial: Dial, peer: PeerId) -> None: ...
    def connect(self, near: SimTransport, far: SimTransport, protocol: str) -> Wire: ...
    def happened(self, host: SimHost, name: str, fields: Mapping[str, Any]) -> None: ...
    def changed(self) -> None: ...
    def left(self, host: SimHost) -> None: ...


class SimDht(Dht):
    """One host's view of the simulated DHT.

    A record is stored on every host that the publisher can reach, except hosts behind NAT, and becomes readable after
    ``dht_delay``. A reader sees the records on the hosts that it can reach, unless they have expired by its own clock.
    """

    def __init__(self, transport: SimTransport) -> None:
        self._transport = transport

    async def publish(self, key: str, value: bytes, expires_in: float) -> bool:
        transport = self._transport
        network, host = transport.host.network, transport.host
        if not await transport.pause(2 * network.latency_of(host.name, host.name)):
            return False
        expires = transport.wall() + expires_in
        holders = set(network.reach(host))
        if not holders or (network.validator is not None and not network.validator(key, transport.peer_id, value)):
            return False
        record = Record(bytes(value), expires, holders)
        network.loop.kernel_at(
            network.loop.clock + network.dht_delay, network.store_record, key, transport.peer_id, record
        )
        return True

    async def read(self, key: str) -> Mapping[PeerId, bytes]:
        transport = self._transport
        network, host = transport.host.network, transport.host
        if not await transport.pause(2 * network.latency_of(host.name, host.name)):
            return {}
        return network.records.read(key, network.reach(host), transport.wall())


class Dial:
    """One attempt to open a stream."""

    def __init__(self, transport: SimTransport, protocol: str) -> None:
        self.transport = transport
        self.protocol = protocol
        self.abandoned = False
        self.answer: asyncio.Future[SimStream | str] = transport.nic.loop.create_future()

    def tell(self, answer: SimStream | str) -> None:
        if self.abandoned or self.answer.done():
            if isinstance(answer, SimStream):
                answer.shut()
        else:
            if isinstance(answer, SimStream):
                answer.last_heard = answer.nic.host.monotonic()
            self.answer.set_result(answer)

    def abandon(self) -> None:
        self.abandoned = True
        if self.answer.done() and not self.answer.cancelled():
            answer = self.answer.result()
            if isinstance(answer, SimStream):
                answer.shut()


class SimTransport(Transport):
    """The transport of one incarnation of a host. After a crash, its coroutines never return."""

    def __init__(self, host: SimHost, incarnation: int) -> None:
        network = host.network
        self.host = host
        self.incarnation = incarnation
        self.process = network.loop.process(f"{host.name}#{incarnation}")
        self.nic = Nic(host, self.process, network.loop, host.upload, host.download, network.scale)
        self.nic.box = host.box
        self.peer_id = host.peer_id
        self.random = random.Random(f"{network.seed}/{host.name}/{incarnation}")
        self.dht = SimDht(self)
        self.known: dict[PeerId, list[str]] = {}
        """The addresses passed to :meth:`learn`. Opening a stream does not need them."""
        self.closed = False
        self.corrected = 0.0
        """Seconds added to the host's wall clock by :meth:`correct`."""
        self._handlers: dict[str, Callable[[Stream], Awaitable[None]]] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._waiting: list[Dial] = []
        self._quota = StreamQuota(overruled=lambda peer: self.admission.standing(peer))

    @property
    def bytes_sent(self) -> int:
        return self.host.bytes_sent

    @property
    def bytes_received(self) -> int:
        return self.host.bytes_received

    def nonce(self) -> bytes:
        return self.random.randbytes(16)  # the generator's seed includes the incarnation

    async def pause(self, seconds: float) -> bool:
        """Sleep, and return whether the transport is still open. In a dead process, this never returns."""
        if self.process.state == DEAD:
            await self._for_ever()
        await asyncio.sleep(seconds)
        if self.process.state == DEAD:
            await self._for_ever()
        return not self.closed

    async def _for_ever(self) -> None:
        """Block forever, as every call does in a dead process."""
        await self.nic.loop.create_future()

    def now(self) -> float:
        return self.nic.loop.clock + self.host.boot_offset  # SimHost.monotonic(), inlined for speed

    def wall(self) -> float:
        return EPOCH + self.nic.loop.clock + self.host.clock_offset + self.corrected

    def correct(self, seconds: float) -> None:
        self.corrected = seconds

    def contacts(self) -> list[PeerId]:
        network = self.host.network
        others = sorted(network.reach(self.host) - {self.host.name})
        return [network.hosts[name].peer_id for name in others]

    async def open(self, peer: PeerId, protocol: str, *, timeout: float) -> Stream:
        return await self.admission.open(peer, protocol, timeout, lambda: self._open(peer, protocol, timeout))

    async def _open(self, peer: PeerId, protocol: str, timeout: float) -> Stream:
        if self.process.state == DEAD:
            await self._for_ever()
        if self.closed:
            raise PeerUnreachable(f"cannot reach {peer}: this transport is closed")
        if peer == self.peer_id:
            raise PeerUnreachable("a peer cannot open a stream to itself")
        dial = Dial(self, protocol)
        self.host.network.dial(dial, peer)
        try:
            async with asyncio.timeout(timeout):
                answer = await dial.answer
        except TimeoutError:
            dial.abandon()
            raise PeerUnreachable(f"no answer from {peer} within {timeout:g} s") from None
        except BaseException:
            dial.abandon()
            raise
        if isinstance(answer, str):
            raise PeerUnreachable(f"cannot open {protocol!r} to {peer}: {answer}")
        return answer

    async def serve(self, protocol: str, handler: Callable[[Stream], Awaitable[None]]) -> None:
        self._handlers[protocol] = handler

    def accept(self, dial: Dial) -> None:
        """Accept or refuse an incoming dial. A frozen process queues it instead."""
        if self.process.state == FROZEN:
            self._waiting.append(dial)
            return
        network, caller = self.host.network, dial.transport
        if dial.abandoned or caller.process.state == DEAD:
            return
        handler = self._handlers.get(dial.protocol)
        answer: SimStream | str
        if self.process.state == DEAD or self.closed:
            answer = "connection refused"
        elif handler is None:
            answer = "the peer does not serve this protocol"
        elif not self._quota.take(caller.peer_id):
            answer = "the peer takes no more streams"
        else:
            wire = network.connect(caller, self, dial.protocol)
            origin = network.origins.get(caller.host.name, "")
            handler = partial(self.admission.handle, protocol=dial.protocol, handler=handler, origin=origin)
            answer = wire.near
            task = self.process.create_task(self._handle(handler, wire.far), name=f"{dial.protocol}<{caller.host.name}")
            self._tasks[task] = None
            task.add_done_callback(self._handled)
        back = network.link_between(self.host.name, caller.host.name)
        back.carry(network.loop.clock + back.delay(), lambda: dial.tell(answer))

    async def _handle(self, handler: Callable[[Stream], Awaitable[None]], stream: SimStream) -> None:
        try:
            await handler(stream)
        except* TransportError as errors:
            _log.debug("%s: a stream of %s failed: %s", self.host.name, stream.peer, errors.exceptions[0])
        finally:
            await stream.close()
            self._quota.give(stream.peer)

    def _handled(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.nic.loop.call_exception_handler(
                {"message": f"a stream handler of {self.host.name} failed", "exception": error}
            )

    async def offload[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run ``function`` inline, halfway through the virtual time given by ``SimNetwork.offload_seconds``."""
        if self.process.state == DEAD:
            await self._for_ever()
        price = self.host.network.offload_seconds
        half = 0.0 if price is None else price(function, args, kwargs) / 2
        await asyncio.sleep(half)
        if self.process.state == DEAD:
            await self._for_ever()
        result = function(*args, **kwargs)
        if half:
            await asyncio.sleep(half)
            if self.process.state == DEAD:
                await self._for_ever()
        return result

    def addresses(self) -> list[str]:
        if self.host.reachable:
            return [f"/dns4/{self.host.name}/tcp/31337"]
        return self.host.network.circuit_addresses()

    def relayed_share(self) -> float | None:
        return self.host.network.relayed_share(self.host)

    def guard(self, standing: Callable[[PeerId], Standing]) -> None:
        self._quota.standing = standing

    def learn(self, peer: PeerId, addresses: list[str]) -> None:
        self.known[peer] = list(addresses)

    async def close(self) -> None:
        if self.process.state == DEAD:
            await self._for_ever()
        if self.closed:
            return
        self.closed = True
        self._handlers.clear()
        await self.admission.close()
        current = asyncio.current_task()
        tasks = [task for task in self._tasks if task is not current]
        for task in tasks:
            task.cancel()
        for wire in list(self.nic.wires.values()):
            wire.end_at(self.nic).shut()
        self.host.network.left(self.host)
        if tasks:
            await asyncio.wait(tasks, timeout=5.0)

    def refuse_waiting(self) -> None:
        """Refuse the dials queued by a process that was killed while frozen, provided that its machine has power."""
        waiting, self._waiting = self._waiting, []
        if self.host.powered:
            for dial in waiting:
                self.accept(dial)

    def thaw(self) -> None:
        """Resume the process, and deliver the data and dials that arrived while it was frozen."""
        self.process.thaw()
        self.nic.uplink.resume()
        for wire in list(self.nic.wires.values()):
            wire.end_at(self.nic).thawed()
            wire.check_silence()
        waiting, self._waiting = self._waiting, []
        for dial in waiting:
            self.accept(dial)


class SimHost:
    """A simulated machine. It starts with its first incarnation running, and :meth:`run` starts code on it."""

    def __init__(
        self,
        network: Network,
        name: str,
        peer_id: PeerId,
        upload: float,
        download: float,
        reachable: bool,
        clock_offset: float,
        boot_offset: float,
        program: Program | None,
        box: tuple[Uplink, Downlink] | None = None,
    ) -> None:
        self.network = network
        self.name = name
        self.peer_id = peer_id
        self.upload = upload
        self.download = download
        self._reachable = reachable
        self.clock_offset = clock_offset
        """Seconds by which the wall clock is ahead. Changing this at any time makes the clock jump."""
        self.boot_offset = boot_offset
        """The value of the monotonic clock at virtual second 0."""
        self.program = program
        """The program that :meth:`restart` runs."""
        self.box = box
        """The link that it shares with other hosts, if it does."""
        self.powered = True
        self.bytes_sent = 0
        """Payload bytes of the frames from this host that have been delivered."""
        self.bytes_received = 0
        self.transport = SimTransport(self, 0)

    def monotonic(self) -> float:
        """Return the host's monotonic time, the same as :meth:`SimTransport.now`."""
        return self.network.loop.clock + self.boot_offset

    @property
    def reachable(self) -> bool:
        """False if the host is behind NAT. Others then need a relay, or a stream that they already share with it."""
        return self._reachable

    @reachable.setter
    def reachable(self, value: bool) -> None:
        self._reachable = value
        self.network.changed()

    @property
    def running(self) -> bool:
        return self.transport.process.state == RUNNING

    @property
    def frozen(self) -> bool:
        return self.transport.process.state == FROZEN

    @property
    def dead(self) -> bool:
        return self.transport.process.state == DEAD

    def run[T](
        self, program: Callable[[SimTransport], Coroutine[Any, Any, T]], *, name: str | None = None
    ) -> asyncio.Task[T]:
        """Start ``program(transport)`` as a task on this host. If the host crashes, the task never finishes."""
        if self.dead:
            raise SimulationError(f"host {self.name} is dead; restart() it before running code on it")
        task = self.transport.process.create_task(program(self.transport), name=name)
        self.network.loop.watch(task)
        return task

    def crash(self, power_cut: bool = False) -> None:
        """Kill the host's process, like SIGKILL. Its connections are reset, or just go silent with ``power_cut``.

        If the host's own code triggers the crash through an event hook, that code runs until it next suspends. Anything
        that it sends meanwhile is lost.
        """
        if not self.dead:
            self.network.trace.add("power cut" if power_cut else "crash", self.name)
            self.powered = not power_cut
            nic = self.transport.nic
            self.transport.process.kill()
            for wire in list(nic.wires.values()):
                if power_cut:
                    wire.end_at(nic).break_("its power was cut")
                else:
                    wire.killed(nic)
                wire.check_silence()
            self.network.left(self)
            self.transport.refuse_waiting()
        elif power_cut:
            self.powered = False

    def freeze(self) -> None:
        """Stop the peer and its p2p daemon, like SIGSTOP. Timers and incoming data wait, but clocks keep running."""
        if self.running:
            self.network.trace.add("freeze", self.name)
            self.transport.process.freeze()
            self.transport.nic.uplink.pause()
            for wire in list(self.transport.nic.wires.values()):
                wire.check_silence()
            self.network.changed()

    def thaw(self) -> None:
        """Resume a frozen host, like SIGCONT."""
        if self.frozen:
            self.network.trace.add("thaw", self.name)
            self.transport.thaw()
            self.network.changed()

    def restart(self) -> SimTransport:
        """Start a new incarnation with the same identity, and run ``program``. A live host crashes first."""
        self.crash()
        self.powered = True
        self.transport = SimTransport(self, self.transport.incarnation + 1)
        self.network.trace.add("restart", self.name, self.transport.incarnation)
        self.network.changed()
        if self.program is not None:
            self.run(self.program)
        return self.transport

    def bandwidth(self, *, upload: float | None = None, download: float | None = None) -> None:
        """Set the host's bandwidths in bytes per second, starting with the next piece."""
        if upload is not None:
            self.upload = self.transport.nic.uplink.rate = upload
        if download is not None:
            self.download = self.transport.nic.downlink.rate = download

    def event(self, name: str, fields: Mapping[str, Any] | None = None) -> None:
        """Report an event from this host's code to the trace and to the hooks of :meth:`SimNetwork.when`."""
        if not self.dead:
            self.network.happened(self, name, {} if fields is None else fields)

    def __repr__(self) -> str:
        return f"<SimHost {self.name} {('running', 'frozen', 'dead')[self.transport.process.state]}>"
