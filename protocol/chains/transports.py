"""Gives each phase and stage a transport of its own on top of the run's, so that the engine knows of neither."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol, runtime_checkable

from atoll.protocol.membership.clock_skew import PROTOCOL as CLOCK
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.stages import stage_protocol
from atoll.protocol.wire.transport import PeerId, Standing, Stream, Transport

SHARED = frozenset({CLOCK, "watch/1", "dialback/1"})
"""The protocols that belong to the whole run, so that their names have no prefix."""
_RANKS = list(Standing)


@runtime_checkable
class Retiring(Protocol):
    """A transport that has to be told when a protocol is no longer served, or it would keep those of every phase."""

    def retire(self, protocol: str, handler: Callable[[Stream], Awaitable[None]]) -> None: ...


class StageNetwork:
    """The stages that one process takes part in. They share its identity, its connections and the DHT."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.guards: dict[int, Callable[[PeerId], Standing]] = {}

    def stage(self, index: int) -> StageTransport:
        """Return a transport for one stage. Closing it leaves the stage, and keeps the run's transport open."""
        return StageTransport(self, index)

    def chain(self, manifest: Manifest) -> Transport:
        """Return a transport for one of ``Manifest.chains``. In a run without stages, it is the run's own."""
        return self.transport if manifest.whole is manifest else self.stage(manifest.index)

    def standing(self, peer: PeerId) -> Standing:
        """Return the best standing that a peer has in any stage."""
        return max((guard(peer) for guard in self.guards.values()), key=_RANKS.index, default=Standing.UNKNOWN)


def phase_prefix(manifest: Manifest) -> str:
    """Return what precedes the protocol names of a manifest's phase. It is empty in the first phase."""
    return f"phase/{manifest.whole.run_id.hex()[:16]}/" if manifest.phase else ""


def chain_transports(transport: Transport, manifest: Manifest) -> list[Transport]:
    """Return a transport for each of ``manifest.chains``, which needs no closing. Call this after admission.

    ``transport`` is the run's, or that of the manifest's phase.
    """
    transport.add_runs(chain.run_id for chain in manifest.chains)
    if manifest.phase and not isinstance(transport, ScopedTransport):
        transport = ScopedTransport(transport, phase_prefix(manifest))
    return list(map(StageNetwork(transport).chain, manifest.chains))


class ScopedTransport(Transport):
    """Another transport, with a prefix in the name of each protocol. Create it after admission.

    Closing it ends what it serves, and keeps the other transport open.
    """

    def __init__(self, base: Transport, prefix: str) -> None:
        self._base, self._prefix = base, prefix
        self.peer_id, self.dht, self.random = base.peer_id, base.dht, base.random
        self.admission, self.passes, self.caps = base.admission, base.passes, base.caps
        self._streams: dict[Stream, None] = {}
        self._handlers: dict[str, Callable[[Stream], Awaitable[None]]] = {}
        self._served: dict[str, Callable[[Stream], Awaitable[None]]] = {}
        """The handlers that the other transport was given, by their full names."""
        self._standing: Callable[[PeerId], Standing] | None = None
        self._is_closed = False

    def __getattr__(self, name: str) -> Any:
        """Pass on what the run's transport offers beyond the interface."""
        return getattr(self._base, name)

    def _name(self, protocol: str) -> str:
        return protocol if protocol in SHARED else self._prefix + protocol

    async def open(self, peer: PeerId, protocol: str, *, timeout: float) -> Stream:
        return await self._base.open(peer, self._name(protocol), timeout=timeout)

    async def serve(self, protocol: str, handler: Callable[[Stream], Awaitable[None]]) -> None:
        async def handle(stream: Stream) -> None:
            if self._is_closed:
                return
            self._streams[stream] = None
            try:
                await self._handlers[protocol](stream)
            finally:
                del self._streams[stream]

        self._handlers[protocol] = handler
        self._served[self._name(protocol)] = handle
        await self._base.serve(self._name(protocol), handle)

    def retire(self, protocol: str, handler: Callable[[Stream], Awaitable[None]]) -> None:
        """Retire a protocol in the other transport, unless its handler was replaced."""
        if self._handlers.get(protocol) is handler and isinstance(self._base, Retiring):
            name = self._name(protocol)
            self._base.retire(name, self._served[name])

    def guard(self, standing: Callable[[PeerId], Standing]) -> None:
        self._standing = standing
        self._base.guard(lambda peer: Standing.KNOWN if self._standing is None else self._standing(peer))

    async def close(self) -> None:
        if not self._is_closed:
            for protocol, handler in self._handlers.items():
                self.retire(protocol, handler)
            # The other transport must not keep the handlers alive, because they refer to a whole copy of the model.
            self._is_closed, self._handlers, self._standing = True, {}, None
            for stream in list(self._streams):
                await stream.close()

    def add_runs(self, run_ids: Iterable[bytes]) -> None:
        self._base.add_runs(run_ids)

    def nonce(self) -> bytes:
        return self._base.nonce()

    def now(self) -> float:
        return self._base.now()

    def wall(self) -> float:
        return self._base.wall()

    def restored_at(self) -> float:
        return self._base.restored_at()

    def correct(self, seconds: float) -> None:
        self._base.correct(seconds)

    def contacts(self) -> list[PeerId]:
        return self._base.contacts()

    async def offload[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return await self._base.offload(function, *args, **kwargs)

    async def offload_writing[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return await self._base.offload_writing(function, *args, **kwargs)

    def addresses(self) -> list[str]:
        return self._base.addresses()

    def relayed_share(self) -> float | None:
        return self._base.relayed_share()

    def learn(self, peer: PeerId, addresses: list[str]) -> None:
        self._base.learn(peer, addresses)


class StageTransport(ScopedTransport):
    """The transport of a phase, with the stage's number in the name of each protocol."""

    def __init__(self, network: StageNetwork, index: int) -> None:
        super().__init__(network.transport, stage_protocol(index, ""))
        self._network, self._index = network, index

    def guard(self, standing: Callable[[PeerId], Standing]) -> None:
        self._network.guards[self._index] = standing
        self._base.guard(self._network.standing)

    async def close(self) -> None:
        if not self._is_closed:
            self._network.guards.pop(self._index, None)
        await super().close()
