"""Finds the peers of a run and stays in contact with them: bootstrap peers, the DHT and the address book."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from atoll.protocol.base.errors import (
    AddressError,
    AtollError,
    TransportError,
)
from atoll.protocol.libp2p.dht.node import HivemindDht
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.transport import PeerId, Stream

from .address_book import Acquaintances
from .p2pd import NOT_YET
from .pipes import Pipe
from .run_handshake import NO_PART, NOT_SERVED, WHICH, ask_which
from .supervisor import Supervisor
from .tcp_probe import DIAL_TIMEOUT, can_be_tried, try_ports

log = logging.getLogger(__name__)

SEED_EVERY = 10.0
"""Seconds between two greetings of a seed that answers."""
_SEED_RETRY = (0.5, 10.0)
"""Seconds until the next try at one that does not: at first, at most."""
_EXPLORE_AT = (1.0, 5.0, 15.0)
_EXPLORE_EVERY = 60.0
_MISSED_EVERY = 30.0
"""Seconds between two greetings of peers that were known once and have not been heard of lately …"""
_MISSED_AT_ONCE = 4
"""… and how many of them are greeted each time."""
_FRIENDS = 8
"""Peers that are greeted when nobody is known any more, or all connections are gone."""
_GREET_TIMEOUT = 20.0
"""Seconds for one greeting of such a peer, at all of its addresses."""
_WHICH_TIMEOUT = 3.0


@dataclass
class BootstrapPeer:
    peer: PeerId
    addresses: list[str]
    """Without the ``/p2p/`` part."""
    reason: str | None = ""
    """Why it was not reached; None when it was."""
    wake: asyncio.Event = field(default_factory=asyncio.Event)


class Discovery:
    """Pings the bootstrap peers, explores the DHT, and looks for known peers that have gone missing.

    Run :meth:`keep` for each of :attr:`seeds`, :meth:`explore` and :meth:`look_for_missed` as tasks.

    Args:
        supervisor: Provides the p2p daemon.
        dht: This peer's DHT node.
        book: The address book.
        seeds: The bootstrap peers.
        run: The first 16 hex digits of the run id.
        clock: Returns monotonic time in seconds.
        is_active: Tells whether a stream from a peer has delivered data recently.
        make_stream: Wraps a pipe to a peer in a stream that the transport tracks.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        dht: HivemindDht,
        book: Acquaintances,
        seeds: list[BootstrapPeer],
        run: str,
        *,
        clock: Callable[[], float],
        is_active: Callable[[PeerId], bool],
        make_stream: Callable[[Pipe, PeerId], Stream],
    ) -> None:
        self.seeds = seeds
        self._supervisor = supervisor
        self._dht = dht
        self._book = book
        self._run = run
        self._clock = clock
        self._is_active = is_active
        self._make_stream = make_stream
        self._jitter = random.Random()

    def wake(self) -> None:
        """Ping every bootstrap peer now instead of at its next scheduled time."""
        for item in self.seeds:
            item.wake.set()

    async def keep(self, item: BootstrapPeer) -> None:
        """Greet a seed for ever."""
        delay = _SEED_RETRY[0]
        while True:
            await self._supervisor.up.wait()
            item.wake.clear()
            before, reason = item.reason, await self._greet(item)
            if reason is None or NOT_YET not in reason or not before:
                item.reason = reason  # else the one before says more
            if item.reason is None:
                if before is not None:
                    log.info("reached the seed %s", item.peer)
                    await self._dht.explore()
                delay = _SEED_RETRY[0]
                pause = SEED_EVERY
            else:
                if before != item.reason:
                    log.info("the seed %s is not reached: %s", item.peer, item.reason)
                pause = delay
                delay = min(2 * delay, _SEED_RETRY[1])
            try:
                async with asyncio.timeout(pause * self._jitter.uniform(0.8, 1.2)):
                    await item.wake.wait()
            except TimeoutError:
                pass

    async def _greet(self, item: BootstrapPeer) -> str | None:
        """One attempt; None, or why it did not work."""
        try:
            # Whoever is asked without a connection is dialled, wherever libp2p remembers it to have been.
            if item.reason is None and item.peer in await self._supervisor.current().peers():
                reason = await self._ask_dht(item.peer)
                if reason in (None, NO_PART) or self._is_active(item.peer):
                    return None
                # libp2p may take a dead connection for a live one for minutes: begin anew
                await self._supervisor.current().disconnect(item.peer)
            # It may have moved since; what it has told of itself lately comes first.
            addresses = list(dict.fromkeys([*filter(can_be_tried, self._book.addresses(item.peer)), *item.addresses]))
            problem = await self._try_ports(addresses)
            if problem is not None:
                return problem
            await self._supervisor.dial(self._supervisor.current(), item.peer, addresses, DIAL_TIMEOUT)
            reason = await self._ask_first(item.peer)
        except AtollError as error:
            reason = str(error)
        return reason and f"{', '.join(item.addresses)}: {reason}"

    async def _ask_first(self, peer: PeerId) -> str | None:
        """As :meth:`_ask_dht`, of a peer that was just dialled. Calls of the DHT are the same in all versions of atoll,
        and would succeed where no other stream does."""
        reason = await self._what_it_serves(peer)
        return await self._ask_dht(peer) if reason in (NO_PART, NOT_SERVED) else reason

    async def _ask_dht(self, peer: PeerId) -> str | None:
        """Greet a peer as a node of the run's DHT; None, or why that did not work."""
        reason = await self._dht.ping(peer)
        # libp2p remembers what a peer has served: a call of what it no longer does may be reset, not refused.
        refused = reason is not None and (reason == NOT_SERVED or "stream reset" in reason)
        return await self._what_it_serves(peer) if refused else reason

    async def _what_it_serves(self, peer: PeerId) -> str:
        """Why a peer that answers does not serve this run, as far as it says so itself."""
        try:
            async with asyncio.timeout(_WHICH_TIMEOUT):
                pipe = await self._supervisor.current().open(peer, WHICH, _WHICH_TIMEOUT)
                return await ask_which(self._make_stream(pipe, peer), self._run)
        except (TransportError, TimeoutError):
            return NOT_SERVED

    async def explore(self) -> None:
        for wait in _EXPLORE_AT:
            await asyncio.sleep(wait * self._jitter.uniform(0.8, 1.2))
            await self._dht.explore()
        while True:
            await asyncio.sleep(_EXPLORE_EVERY * self._jitter.uniform(0.8, 1.2))
            if not self._dht.neighbours():
                await self.ping_recent()
            await self._dht.explore()

    async def ping_recent(self) -> None:
        """Greet some peers whose addresses are known: the seeds may all be gone."""
        await self._greet_all(self._book.newest(_FRIENDS, self._in_contact()))

    async def look_for_missed(self) -> None:
        """Greet now and then some that were known once: the DHT forgets who is away, and with a whole half of the
        swarm forgotten nobody is left to be asked for it."""
        while True:
            await asyncio.sleep(_MISSED_EVERY * self._jitter.uniform(0.8, 1.2))
            await self._supervisor.up.wait()
            missed = self._book.missed(self._clock(), self._in_contact(), _MISSED_AT_ONCE, self._jitter)
            if await self._greet_all(missed):
                await self._dht.explore()

    def _in_contact(self) -> set[PeerId]:
        """Those who need no greeting: the DHT's neighbours, and the seeds, which have theirs."""
        return {*self._dht.neighbours(), *(item.peer for item in self.seeds)}

    async def _greet_all(self, peers: list[PeerId]) -> bool:
        """Greet peers, all at once; whether any of them answered."""
        async with asyncio.TaskGroup() as group:
            greetings = [group.create_task(self._greet_known(peer)) for peer in peers]
        return any(greeting.result() for greeting in greetings)

    async def _greet_known(self, peer: PeerId) -> bool:
        """Greet a peer by the addresses that were told of it; whether it answered."""
        addresses = self._book.addresses(peer)
        try:
            async with asyncio.timeout(_GREET_TIMEOUT):
                problem = await self._try_ports(addresses)
                if problem is None:
                    await self._supervisor.dial(self._supervisor.current(), peer, addresses, DIAL_TIMEOUT)
                    problem = await self._ask_first(peer)
        except TimeoutError:
            problem = f"no answer within {_GREET_TIMEOUT:g} s"
        except AtollError as error:  # an address that nobody can dial, for one: others have told it
            problem = str(error)
        if problem is not None:
            log.debug("%s, known once, is not reached: %s", peer, problem)
            self._book.in_vain(peer)
            return False
        log.info("%s, known once, answers again", peer)
        self._book.answered(peer, self._clock())
        return True

    async def _try_ports(self, addresses: list[str]) -> str | None:
        """As :func:`_try_ports`, for another peer than this one."""
        own = [Multiaddr.parse(address, listen=True) for address in self._supervisor.options.listen]
        return await try_ports(addresses, own)


def by_peer(addresses: Iterable[str]) -> dict[PeerId, list[str]]:
    """Addresses, each with a peer's id at its end, by peer and without it. Raises AddressError."""
    found: dict[PeerId, list[str]] = {}
    for text in addresses:
        parsed = Multiaddr.parse(text)
        if parsed.peer is None:
            raise AddressError(
                f"seed {text!r}: expected the peer's id at its end (…/p2p/12D3KooW…); "
                "without it another machine could answer"
            )
        found.setdefault(parsed.peer, []).append(str(parsed.at(None)))
    return found


def parse_seeds(seeds: list[str], own: PeerId) -> list[BootstrapPeer]:
    return [BootstrapPeer(peer, addresses) for peer, addresses in by_peer(seeds).items() if peer != own]
