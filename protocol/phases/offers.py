"""Tells the owner from which recent states a next phase could start. docs/spec/phases.md specifies ``offers/1``.

A commit holds only the digest of the state before it, so the digest after the newest one has to come from the peers.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, NamedTuple

import msgspec

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase, base_at
from atoll.protocol.wire.cursor import MAX_CURSOR_BYTES
from atoll.protocol.wire.messages import NO_DIGEST, Digest, encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .log import PhaseLog

if TYPE_CHECKING:  # The organiser's commands import this module, and need no engine.
    from atoll.protocol.engine.peer import Peer

PROTOCOL = "offers/1"
MAX_OFFERS = 256
TIMEOUT = 30.0
"""Seconds for one request, which may wait for the digest of a large model."""
PROMISE = 600.0
"""Seconds for which an offered state is kept, so that a transition that names it finds it."""


class _Request(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    chain: Digest


class _Offers(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    bases: Annotated[list[Base], msgspec.Meta(max_length=MAX_OFFERS + 2)]


class _Promise(NamedTuple):
    until: float
    transition: int
    """The number of the transition for which the states were offered."""


class OfferServer:
    """Offers the states that this peer can rebuild, in the chains that it runs and in those that it has just left.

    Args:
        transport: The run's transport.
        log: The run's phases.
        has_base: Returns whether this peer holds the state from which a chain of a later phase starts.
    """

    def __init__(self, transport: Transport, log: PhaseLog, has_base: Callable[[Manifest], bool]) -> None:
        self._transport, self._log, self._has_base = transport, log, has_base
        self._peers: dict[bytes, Peer] = {}
        self._left: dict[bytes, list[Base]] = {}
        self._promises: dict[bytes, _Promise] = {}
        self._reading = asyncio.Lock()

    async def start(self) -> None:
        # The owner asks under an identity that no access list names.
        await serve_requests(
            self._transport, PROTOCOL, _Request, self._reply, admits=anybody, limit=64, timeout=TIMEOUT
        )

    @contextlib.asynccontextmanager
    async def offering(self, peer: Peer) -> AsyncIterator[None]:
        """Offer the states of a peer that runs within the block, and afterwards those that its store keeps."""
        chain = peer.manifest.run_id
        self._peers[chain] = peer
        try:
            yield
            restorable = peer.store.restorable()
            left = await self._transport.offload(_logged, peer, restorable)
            newest = self._log.newest
            # The owner does not take a server's word for the state of its pause, and no commit attests the last one.
            if newest.delegate and newest.state == "paused" and peer.head.height and peer.head.id in restorable:
                position = peer.replica.position
                digest = await self._transport.offload(peer.replica.state.digest)
                left.append(Base(chain, position.head, digest, position.tokens, position.cursor))
            self._left[chain] = left
        finally:
            del self._peers[chain]

    def promised(self) -> set[bytes]:
        """Return the chains whose offered states must stay, and stop offering those whose stores may be removed."""
        running = [phase for phase in self._log.phases if phase.state == "running"]
        kept = _recent_chains(running)
        self._left = {run_id: bases for run_id, bases in self._left.items() if run_id in kept}
        self._promises = {chain: promise for chain, promise in self._promises.items() if self._is_binding(promise)}
        return set(self._promises)

    def _is_binding(self, promise: _Promise) -> bool:
        # A transition loses against one with a higher number, so quick changes end the promises before them.
        return self._transport.now() < promise.until and self._log.newest.number <= promise.transition

    async def outlast_promises(self) -> None:
        """Wait until the promises that were made so far have ended."""
        await asyncio.sleep(PROMISE)

    async def offers(self, run_id: bytes) -> list[Base]:
        """Return the states of a chain that this peer can rebuild, and keep them for :data:`PROMISE` seconds."""
        running = [phase for phase in self._log.phases if phase.state == "running" and phase.error is None]
        chains = (chain for phase in running for chain in phase.manifest.chains)
        chain = next((chain for chain in chains if chain.run_id == run_id), None)
        if chain is None:
            return []
        until = self._transport.now() + PROMISE
        # Anybody may ask, so a chain that only a promise has kept is not promised again.
        kept = _recent_chains(running) | {base.chain for base in self._log.newest.bases}
        if run_id not in kept:
            return [] if chain.phase else [_start_of(chain)]
        self._promises[run_id] = _Promise(until, self._log.newest.number + 1)

        bases = self._left.get(run_id, [])
        peer = self._peers.get(run_id)
        if peer is not None and peer.head.height:
            position = peer.replica.position
            promised = peer.store.promise(peer.head, lambda: self._transport.now() < until)
            digest = await peer.replica.digest(self._transport)
            is_current = peer.replica.position is position  # A commit may have been applied during the wait.
            bases = await self._transport.offload(_logged, peer, promised)
            if is_current:
                bases.append(Base(run_id, position.head, digest, position.tokens, position.cursor))
        if not chain.phase or self._has_base(chain):
            return [_start_of(chain), *bases]
        return list(bases)

    async def _reply(self, peer: PeerId, request: _Request) -> bytes:
        async with self._reading:  # Rounds need the other threads.
            return encode(_Offers(await self.offers(request.chain)))


def _recent_chains(running: Sequence[Phase]) -> set[bytes]:
    """Return the chains of the last two running phases. The stores of older ones are removed."""
    return {run_id for phase in running[-2:] for run_id in phase.chain_ids}


def _start_of(chain: Manifest) -> Base:
    return base_at(chain, chain.start.head, NO_DIGEST, 0, 0)


def _logged(peer: Peer, restorable: Collection[bytes]) -> list[Base]:
    """Return the recent states before a peer's head whose ids are in ``restorable``, oldest first."""
    head = peer.head
    entries = peer.store.chain(head.id, max(head.height - MAX_OFFERS, 0))
    return [
        Base(peer.manifest.run_id, entry.head, child.state, entry.position.tokens, entry.position.cursor)
        for entry, child in pairwise(entries)
        if entry.id in restorable
    ]


async def ask_offers(transport: Transport, peer: PeerId, chain: bytes, timeout: float) -> list[Base]:
    """Return the states of a chain that a peer claims it can serve. Raises :class:`TransportError`."""
    limit = (256 + MAX_CURSOR_BYTES) * (MAX_OFFERS + 2)
    found = await ask(transport, peer, PROTOCOL, encode(_Request(chain)), _Offers, limit=limit, timeout=timeout)
    return [base for base in found.bases if base.chain == chain]
