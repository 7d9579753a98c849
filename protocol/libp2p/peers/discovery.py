"""Finds the peers of a run and stays in contact with them: bootstrap peers, the DHT and the address book."""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, dataclass, field

from atoll.protocol.base.errors import (
    AddressError,
    AtollError,
    PeerMisbehaved,
    PeerSlow,
    PeerUnreachable,
    TransportError,
)
from atoll.protocol.base.proxy_login import LoginRefused
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.libp2p.dht.node import HivemindDht
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.transport import PeerId, Stream

from ..daemon.p2pd import NOT_YET, UNKNOWN_PROTOCOL
from ..daemon.supervisor import Supervisor
from ..streams.pipes import Pipe
from . import shortcuts
from .address_book import Acquaintances
from .diagnosis import AddressReport, Cause
from .forwarder import Forwarder
from .http_proxy import HttpProxy, proxy_for
from .run_handshake import NO_PART, NOT_SERVED, WHICH, ask_which
from .tcp_probe import DIAL_TIMEOUT, can_be_tried, examine, try_ports

log = logging.getLogger(__name__)

SEED_EVERY = 10.0
"""Seconds between pings to a bootstrap peer that answers."""
_SEED_RETRY = (0.5, 10.0)
"""Initial and maximum seconds between attempts to reach a bootstrap peer that does not answer."""
_BACKOFF_PATIENCE = 12.0
"""Seconds for which libp2p may skip a bootstrap peer whose port is open, before the forwarder dials it instead. A
forwarded connection costs CPU time and permits no hole punching, so the first backoffs of 5 to 9 s are waited out."""
_EXPLORE_AT = (1.0, 5.0, 15.0)
_EXPLORE_EVERY = 60.0
_MISSED_EVERY = 30.0
"""Seconds between rounds of pings to known peers that have not been heard from recently."""
_MISSED_AT_ONCE = 4
"""The number of missing peers that are pinged in each round."""
_FRIENDS = 8
"""The number of recently seen peers to ping after a daemon restart, or when the DHT has no neighbours."""
_GREET_TIMEOUT = 20.0
"""Seconds allowed for pinging one known peer, across all of its addresses."""
_WHICH_TIMEOUT = 3.0
PROBE_TIMEOUT = 4.0
"""Seconds allowed for each step when finding out why an address does not work."""


@dataclass
class BootstrapPeer:
    peer: PeerId
    addresses: list[str]
    """Multiaddresses without the ``/p2p/`` part."""
    reason: str | None = ""
    """Why the peer was not reached. It is empty before the first attempt, and None after a success."""
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    tried: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the first attempt has ended."""
    proxy: HttpProxy | None = None
    """The proxy through which the peer was last reached."""
    backoff_since: float | None = None
    """When libp2p last failed to dial the peer although its port was open, or else first skipped it."""


@dataclass(eq=False)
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
        forwarder: Makes the connections that the daemon cannot make itself.
    """

    supervisor: Supervisor
    dht: HivemindDht
    book: Acquaintances
    seeds: list[BootstrapPeer]
    run: str
    _: KW_ONLY
    clock: Callable[[], float]
    is_active: Callable[[PeerId], bool]
    make_stream: Callable[[Pipe, PeerId], Stream]
    forwarder: Forwarder = field(default_factory=Forwarder)
    _jitter: random.Random = field(default_factory=random.Random, init=False)
    _has_warned_of_login: bool = field(default=False, init=False)

    def wake(self) -> None:
        """Ping every bootstrap peer now instead of at its next scheduled time."""
        for item in self.seeds:
            item.wake.set()

    async def keep(self, item: BootstrapPeer) -> None:
        """Ping one bootstrap peer until cancelled, with exponential backoff while it does not answer."""
        delay = RetryDelay(*_SEED_RETRY)
        while True:
            await self.supervisor.up.wait()
            item.wake.clear()
            before, reason = item.reason, await self._greet(item)
            if reason is None or NOT_YET not in reason or not before:
                item.reason = reason  # otherwise keep the previous reason, which is more informative
            item.tried.set()
            if item.reason is None:
                if before is not None:
                    log.info("reached the bootstrap peer %s", item.peer)
                    await self.dht.explore()
                delay.reset()
                pause = SEED_EVERY
            else:
                if before != item.reason:
                    log.info("cannot reach the bootstrap peer %s: %s", item.peer, item.reason)
                pause = delay.next()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause * self._jitter.uniform(0.8, 1.2)):
                    await item.wake.wait()

    async def _greet(self, item: BootstrapPeer) -> str | None:
        """Ping a bootstrap peer once. Return None on success, or the reason for the failure."""
        try:
            # Check for a connection first. Without one, libp2p would dial whatever address it remembers for the peer.
            if item.reason is None and item.peer in await self.supervisor.current().peers():
                reason = await self._ask_dht(item.peer)
                if reason in (None, NO_PART) or self.is_active(item.peer):
                    return None
                # libp2p can mistake a dead connection for a live one for minutes, so reconnect.
                await self.supervisor.current().disconnect(item.peer)
            problem = await self._dial_directly(item)
            if problem is None:
                item.proxy = None
            else:
                problem = await self._dial_through_proxy(item, problem)
            if problem is not None:
                return problem
            item.backoff_since = None
            reason = await self._ask_first(item.peer)
        except AtollError as error:
            reason = str(error)
        return reason and f"{', '.join(item.addresses)}: {reason}"

    async def _dial_directly(self, item: BootstrapPeer) -> str | None:
        """Connect to a bootstrap peer without a proxy. Return None on success, or the reason for the failure."""
        # The peer may have moved, so try its most recently published addresses first.
        published = filter(can_be_tried, self.book.addresses(item.peer))
        addresses = list(dict.fromkeys([*shortcuts.to(item.peer), *published, *item.addresses]))
        problem = await self._try_ports(addresses)
        if problem is not None:
            item.backoff_since = None
            return problem
        try:
            await self.supervisor.dial(self.supervisor.current(), item.peer, addresses, DIAL_TIMEOUT)
        except PeerUnreachable as error:
            problem = f"{', '.join(item.addresses)}: {error}"
        else:
            return None

        is_skipped = NOT_YET in problem
        if item.backoff_since is None or not is_skipped:
            item.backoff_since = self.clock()
        if not is_skipped:
            # libp2p does not say which address timed out, nor why.
            reports = await self.examine(item.peer, addresses, PROBE_TIMEOUT)
            is_explained = bool(reports) and all(report.remedy for report in reports)
            return "; ".join(map(_describe, reports)) if is_explained else problem
        # A tunnel accepts connections while its server is down, so libp2p's backoff grows for as long as that lasts.
        if self.clock() - item.backoff_since >= _BACKOFF_PATIENCE and await self._forward_any(item.peer, addresses):
            return None
        return problem

    async def _forward_any(self, peer: PeerId, addresses: list[str]) -> bool:
        """Let the forwarder dial all TCP addresses at once, and return whether one has worked."""
        daemon = self.supervisor.current()
        servers = [Multiaddr.parse(address) for address in addresses if can_be_tried(address)]
        dials = [self.forwarder.dial(daemon, peer, server, None, DIAL_TIMEOUT) for server in servers]
        tasks = [asyncio.create_task(dial) for dial in dials]
        try:
            for dial_done in asyncio.as_completed(tasks):
                with contextlib.suppress(PeerUnreachable):
                    await dial_done
                    return True
            return False
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _dial_through_proxy(self, item: BootstrapPeer, direct_problem: str) -> str | None:
        """Connect through the user's proxy, if one applies. Return None on success, or the reasons for the failures."""
        problems = [direct_problem]
        for server in map(Multiaddr.parse, filter(can_be_tried, item.addresses)):
            proxy = await proxy_for(server)
            if proxy is None:
                continue
            try:
                await self._forward_through(proxy, item.peer, server)
            except PeerUnreachable as error:
                problems.append(f"If this machine needs the proxy, note that {error}")
            else:
                log.info("connected to the bootstrap peer %s through %s", item.peer, proxy)
                item.proxy = proxy
                return None
        return ". ".join(dict.fromkeys(problems))

    async def _forward_through(self, proxy: HttpProxy, peer: PeerId, server: Multiaddr) -> None:
        """Dial through a proxy, and warn once if it refuses the login. Raises :class:`PeerUnreachable`."""
        try:
            await self.forwarder.dial(self.supervisor.current(), peer, server, proxy, DIAL_TIMEOUT)
        except LoginRefused as error:
            if not self._has_warned_of_login:
                log.warning("%s", error)
            self._has_warned_of_login = True
            raise
        self._has_warned_of_login = False

    async def _ask_first(self, peer: PeerId) -> str | None:
        """Check the run and version of a newly dialled peer, then call :meth:`_ask_dht`.

        DHT calls are the same in all versions of atoll, so they would succeed even where no other stream works.
        """
        try:
            reason = await self._what_it_serves(peer)
        except TransportError:  # A slow link may still carry the ping, which has more time.
            return await self._ask_dht(peer)
        return await self._ask_dht(peer) if reason in (NO_PART, NOT_SERVED) else reason

    async def _ask_dht(self, peer: PeerId) -> str | None:
        """Ping a peer through the run's DHT. Return None on success, or the reason for the failure."""
        reason = await self.dht.ping(peer)
        if not _may_be_refusal(reason):
            return reason
        try:
            served = await self._what_it_serves(peer)
        except TransportError as error:
            return f"{_failure(error)} when asked which run it serves"
        if reason == NOT_SERVED or served not in (NO_PART, NOT_SERVED):
            return served
        # Nothing speaks of another run, so the reset may have come from a dropped connection.
        reason = await self.dht.ping(peer)
        return NO_PART if served == NO_PART and _may_be_refusal(reason) else reason

    async def _what_it_serves(self, peer: PeerId) -> str:
        """Ask a connected peer which run it serves, and return why it is of no use to our run's DHT.

        Raises:
            TransportError: The peer has neither answered nor refused the question, which says nothing about its run.
        """
        try:
            async with asyncio.timeout(_WHICH_TIMEOUT):
                pipe = await self.supervisor.current().open(peer, WHICH, _WHICH_TIMEOUT)
                return await ask_which(self.make_stream(pipe, peer), self.run)
        except TimeoutError:
            raise PeerSlow(f"no answer within {_WHICH_TIMEOUT:g} s", peer) from None
        except PeerUnreachable as error:
            if UNKNOWN_PROTOCOL in str(error):
                return NOT_SERVED
            raise

    async def is_in_servers_home(self) -> bool:
        """Return whether a shortcut leads to a bootstrap peer that others reach through a router or a tunnel."""
        for item in list(self.seeds):
            nearby = shortcuts.to(item.peer)
            if nearby and await shortcuts.is_on_internet(item.addresses, PROBE_TIMEOUT):
                reports = await self.examine(item.peer, nearby, PROBE_TIMEOUT)
                if any(report.cause is Cause.REACHABLE for report in reports):
                    return True
        return False

    async def may_lack_shortcut(self) -> bool:
        """Return whether only public addresses lead to a bootstrap peer. They often fail inside that peer's home."""
        addresses = [address for item in self.seeds if not shortcuts.to(item.peer) for address in item.addresses]
        return await shortcuts.is_on_internet(addresses[:1], PROBE_TIMEOUT)

    async def explore(self) -> None:
        for wait in _EXPLORE_AT:
            await asyncio.sleep(wait * self._jitter.uniform(0.8, 1.2))
            await self.dht.explore()
        while True:
            await asyncio.sleep(_EXPLORE_EVERY * self._jitter.uniform(0.8, 1.2))
            if not self.dht.neighbours():
                await self.ping_recent()
            await self.dht.explore()

    async def ping_recent(self) -> None:
        """Ping the most recently seen peers in the address book, in case all bootstrap peers are gone."""
        await self._greet_all(self.book.newest(_FRIENDS, self._in_contact()))

    async def look_for_missed(self) -> None:
        """Periodically ping a few known peers that have gone missing, until cancelled.

        The DHT forgets absent peers, so after a long partition it holds no route to the other half of the swarm.
        """
        while True:
            await asyncio.sleep(_MISSED_EVERY * self._jitter.uniform(0.8, 1.2))
            await self.supervisor.up.wait()
            missed = self.book.missed(self.clock(), self._in_contact(), _MISSED_AT_ONCE, self._jitter)
            if await self._greet_all(missed):
                await self.dht.explore()

    def _in_contact(self) -> set[PeerId]:
        """Return the peers that need no extra ping: DHT neighbours, and bootstrap peers, which have their own task."""
        return {*self.dht.neighbours(), *(item.peer for item in self.seeds)}

    async def _greet_all(self, peers: list[PeerId]) -> bool:
        """Ping ``peers`` concurrently, and return whether any of them answered."""
        async with asyncio.TaskGroup() as group:
            greetings = [group.create_task(self._greet_known(peer)) for peer in peers]
        return any(greeting.result() for greeting in greetings)

    async def _greet_known(self, peer: PeerId) -> bool:
        """Ping a peer at its addresses in the address book, and return whether it answered."""
        addresses = self.book.addresses(peer)
        try:
            async with asyncio.timeout(_GREET_TIMEOUT):
                problem = await self._try_ports(addresses)
                if problem is None:
                    await self.supervisor.dial(self.supervisor.current(), peer, addresses, DIAL_TIMEOUT)
                    problem = await self._ask_first(peer)
        except TimeoutError:
            problem = f"no answer within {_GREET_TIMEOUT:g} s"
        except AtollError as error:  # for example, an unusable address that came from another peer
            problem = str(error)
        if problem is not None:
            log.debug("cannot reach the previously known peer %s: %s", peer, problem)
            self.book.in_vain(peer)
            return False
        log.info("the previously known peer %s answers again", peer)
        self.book.answered(peer, self.clock())
        return True

    async def _try_ports(self, addresses: list[str]) -> str | None:
        """Run :func:`.tcp_probe.try_ports`, rejecting the addresses on which this peer itself listens."""
        return await try_ports(addresses, self._own())

    async def examine(self, peer: PeerId, addresses: list[str], timeout: float) -> tuple[AddressReport, ...]:
        """Run :func:`.tcp_probe.examine`, rejecting the addresses on which this peer itself listens."""
        return await examine(peer, addresses, self._own(), timeout)

    def _own(self) -> list[Multiaddr]:
        return [Multiaddr.parse(address, listen=True) for address in self.supervisor.options.listen]


def _may_be_refusal(reason: str | None) -> bool:
    """Return whether a ping may have failed because the peer does not serve the run's DHT."""
    # libp2p caches a peer's protocols, so a call to a withdrawn protocol may be reset instead of refused.
    return reason is not None and (reason == NOT_SERVED or "stream reset" in reason)


def _failure(error: TransportError) -> str:
    """Word why a connected peer has not answered a question."""
    if isinstance(error, PeerMisbehaved):
        return "connected, but it gave an invalid answer"
    if isinstance(error, PeerSlow) or "no answer" in str(error):
        return "connected, but it or the link was too slow to answer"
    return "connected, but the connection was lost"


def _describe(report: AddressReport) -> str:
    """Word a report on a bootstrap peer. Callers add general advice unless a different peer answers."""
    return f"{report}; {report.remedy}" if report.cause in (Cause.WRONG_PEER, Cause.LARGE_DROPPED) else str(report)


def by_peer(addresses: Iterable[str]) -> dict[PeerId, list[str]]:
    """Group multiaddresses by the peer id at their end, and strip that id.

    Raises:
        AddressError: An address is malformed or has no peer id.
    """
    found: dict[PeerId, list[str]] = {}
    for text in addresses:
        parsed = Multiaddr.parse(text)
        if parsed.peer is None:
            raise AddressError(
                f"bootstrap peer {text!r}: expected the peer's id at its end (…/p2p/12D3KooW…); "
                "without it another machine could answer"
            )
        found.setdefault(parsed.peer, []).append(str(parsed.at(None)))
    return found


def parse_seeds(seeds: list[str], own: PeerId) -> list[BootstrapPeer]:
    return [BootstrapPeer(peer, addresses) for peer, addresses in by_peer(seeds).items() if peer != own]
