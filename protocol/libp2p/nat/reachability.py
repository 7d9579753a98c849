"""Finds out whether other peers can connect to this one, by asking some of them to dial back.

A peer behind NAT or a firewall cannot tell by itself, because its outgoing connections all work. If it announced itself
anyway, it would fill DHT tables, store records that nobody can fetch, and be chosen as a reducer that nobody can dial.
So, as in libp2p's AutoNAT and in Petals, a peer asks connected peers to dial it. They only ever dial the IP address
that the request came from. The daemon's own AutoNAT is of no use, because it does not expose its result.
"""

import asyncio
import ipaddress
import random
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field
from statistics import mode
from typing import Annotated, Protocol

import msgspec

from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.base.stall_detector import StallDetector
from atoll.protocol.wire.connection import is_circuit
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.requests import answer_over, ask_over
from atoll.protocol.wire.transport import PeerId, Stream

from ..daemon.hivemind_import import Multiaddr
from .dialback import who_answers
from .interfaces import default_gateways, is_own

PROTOCOL = "dialback/1"
FRAME_LIMIT = 96
"""The maximum size in bytes of a request or a reply."""
MAX_PORTS = 2
"""The maximum number of ports in a request."""
PATIENCE = 10.0
"""Seconds allowed for the whole exchange, including the dial-back."""

# Settings of the asking side

ASKED = 5
"""The number of peers asked in one check."""
NEAR = 3
"""How many of the asked peers are DHT neighbours, if there are enough. Neighbours are known to be reachable."""
ENOUGH = 2
"""Valid answers needed to conclude "unreachable", provided that this many peers are known."""
TURNS = 2
"""Consecutive checks that must agree before the belief changes."""
AGAIN = 15.0
"""Seconds until the next check when the last one contradicted the belief."""
UNANSWERED = (5.0, 120.0)
"""Initial and maximum seconds between inconclusive checks; the delay doubles."""
EVERY = 300.0
"""Seconds until the next check when the belief was confirmed. Port forwarding and firewalls rarely change."""
HELD_UP = 1.0
"""A check is discarded if this process stalls for longer than this many seconds during it."""
MOST_INNER = 3
"""The maximum private addresses announced beyond those the daemon finds. A record holds eight addresses in total."""
LOOK = 5.0
"""Seconds between polls of our own addresses. A change triggers a check at once."""

# Rate limits of the answering side

AT_ONCE = 4
"""The maximum number of concurrent dial-backs. Further requests are answered with "not tried"."""
PEER_EVERY = 10.0
"""The minimum seconds between dial-backs for one peer."""
HOST_EVERY = 2.0
"""The minimum seconds between dial-backs for one IP address."""
_REMEMBERED = 1024

Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]


class Dial(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="dial"):
    """A request to dial the sender at these TCP ports, on the IP address that the request comes from."""

    ports: Annotated[tuple[Port, ...], msgspec.Meta(min_length=1, max_length=MAX_PORTS)]


class Dialled(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="dialled"):
    """The reply to a :class:`Dial` request."""

    found: bool | None
    """Whether the asking peer answered at one of the ports. None if no dial was made, or if the listener did not
    identify itself in time.
    """
    seen: Annotated[str, msgspec.Meta(max_length=45)]
    """The IP address that the request came from, or an empty string if it was relayed."""

    def __post_init__(self) -> None:
        """Accept only a plain IP address. The value is shown to users, and an IPv6 zone could hold any text."""
        if self.seen and ("%" in self.seen or not _version(self.seen)):
            raise ValueError("seen: expected an IP address")


# The answering side


class _Pace:
    """A rate limiter that allows one action per key every ``every`` seconds."""

    def __init__(self, every: float) -> None:
        self._every = every
        self._last: OrderedDict[str, float] = OrderedDict()

    def allows(self, key: str, now: float) -> bool:
        return now - self._last.get(key, float("-inf")) >= self._every

    def note(self, key: str, now: float) -> None:
        self._last[key] = now
        self._last.move_to_end(key)
        if len(self._last) > _REMEMBERED:
            self._last.popitem(last=False)


class DialBack:
    """Answers dial-back requests from other peers.

    Args:
        clock: Returns monotonic time in seconds.
        who: Returns the id of the peer that listens at a host and port.
        near: Tells whether an IP address belongs to this machine or its NAT gateway. Such an address is never dialled:
            the result would say nothing about the asking peer, and strangers could use us to probe our neighbours.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        who: Callable[[str, int], Awaitable[PeerId | None]] = who_answers,
        near: Callable[[str], bool] = lambda host: False,
    ) -> None:
        self._clock = clock
        self._who = who
        self._near = near
        self._peers, self._hosts = _Pace(PEER_EVERY), _Pace(HOST_EVERY)
        self._looking = 0

    async def answer(self, stream: Stream, seen: str) -> None:
        """Answer the request on ``stream``, whose connection comes from the IP address ``seen``."""

        async def reply(peer: PeerId, question: Dial) -> bytes:
            found = None if _hides_sender(stream, seen) else await self._try(peer, seen, question.ports)
            return encode(Dialled(found, seen))

        await answer_over(stream, Dial, reply, limit=FRAME_LIMIT, timeout=PATIENCE)

    async def _try(self, peer: PeerId, seen: str, ports: Collection[int]) -> bool | None:
        now = self._clock()
        if not seen or self._looking >= AT_ONCE:
            return None
        if not self._peers.allows(peer, now) or not self._hosts.allows(seen, now) or self._near(seen):
            return None
        self._peers.note(peer, now)
        self._hosts.note(seen, now)
        self._looking += 1
        try:
            async with asyncio.TaskGroup() as group:
                tries = [group.create_task(self._is_there(peer, seen, port)) for port in sorted({*ports})]
        finally:
            self._looking -= 1
        if self._clock() - now > PATIENCE:  # this process stalled, so a timeout proves nothing
            return None
        found = {task.result() for task in tries}
        return True if True in found else None if None in found else False

    async def _is_there(self, peer: PeerId, host: str, port: int) -> bool | None:
        try:
            return await self._who(host, port) == peer
        except OSError:  # includes TimeoutError
            return None


def _hides_sender(stream: Stream, seen: str) -> bool:
    """Return whether ``seen`` may be a proxy in front of this peer, or an address of ours that a visitor has claimed.

    Anybody can come through a proxy, even to a peer that listens only on loopback.
    """
    where = getattr(stream, "where", b"")
    if not (seen and where) or not str(Multiaddr(where)).endswith(("/ws", "/wss")):
        return False
    return not _public(seen) or is_own(seen) or seen in default_gateways()


# The asking side


@dataclass(frozen=True)
class Answer:
    """One peer's result: whether it reached us (``found``), and the IP address at which it saw us (``seen``)."""

    found: bool
    seen: str


def what_counts(answers: Iterable[Answer], own: Collection[str], versions: Collection[int] = (4, 6)) -> list[Answer]:
    """Return the answers that are valid evidence.

    A success always counts. A failure counts only if the peer saw us at a public address or at one of our own. Any
    other address was translated on the way, perhaps by a container at the other end, and says nothing about our side.

    Args:
        answers: The answers of one check.
        own: The IP addresses of this machine.
        versions: The IP versions on which we listen. A dial over another version could not have succeeded.
    """
    return [
        answer
        for answer in answers
        if answer.found or (_version(answer.seen) in versions and (_public(answer.seen) or answer.seen in own))
    ]


def judge(counted: Collection[Answer], enough: int = 1) -> bool | None:
    """Return whether other peers can reach us, or None if the answers are inconclusive.

    One success at a public address is enough: a firewall may admit only some peers, and a false claim only preserves
    the default. Otherwise at least half of the answers must be successes. In a swarm on one private network, everyone
    except an outside bootstrap peer gets through, whereas a peer that only one neighbour at home can reach is of no use
    to the rest.

    Args:
        counted: The answers that :func:`what_counts` accepted.
        enough: The number of answers needed to return False. A single answer may be wrong or dishonest.
    """
    if not counted:
        return None
    if any(answer.found and _public(answer.seen) for answer in counted):
        return True
    if 2 * sum(answer.found for answer in counted) >= len(counted):
        return True
    return False if len(counted) >= enough else None


def _public(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_global
    except ValueError:
        return False


def _private(host: str) -> bool:
    """Return whether ``host`` is an IP address that is neither public nor loopback."""
    return _version(host) != 0 and not _public(host) and not ipaddress.ip_address(host).is_loopback


def _version(host: str) -> int:
    try:
        return ipaddress.ip_address(host).version
    except ValueError:
        return 0


@dataclass
class Belief:
    """Whether this peer considers itself reachable. It starts as True, and changes after :data:`TURNS` checks."""

    reachable: bool = True
    sure: bool = False
    """Whether any check has confirmed or changed the belief yet."""
    _against: int = field(default=0, repr=False)
    _retry: RetryDelay = field(default_factory=lambda: RetryDelay(*UNANSWERED), repr=False)

    def take(self, found: bool | None) -> bool:
        """Record the result of a check, and return whether the belief changed or was confirmed for the first time."""
        if found is None:
            return False
        if found != self.reachable:
            self._against += 1
            if self._against < TURNS:
                return False
            self.reachable = found
        elif self.sure:
            self._against = 0
            return False
        self._against, self.sure = 0, True
        return True

    def pause(self, found: bool | None) -> float:
        """Return the seconds until the next check, given the result of the last one."""
        if found is None:
            return self._retry.next()
        self._retry.reset()
        return AGAIN if self._against else EVERY


class _Asker(Protocol):
    """The part of a transport that :class:`ReachabilityWatch` uses."""

    def now(self) -> float: ...
    def contacts(self) -> list[PeerId]: ...
    def addresses(self) -> list[str]: ...
    def listening(self) -> list[tuple[int, int]]: ...
    async def open(self, peer: PeerId, protocol: str, *, timeout: float) -> Stream: ...


@dataclass(frozen=True)
class Finding:
    """A change in this peer's reachability, or in the addresses at which it was reached."""

    reachable: bool
    ports: tuple[int, ...]
    seen: tuple[str, ...]
    """The IP addresses at which the peers that support this finding saw us."""
    answers: int
    """The number of answers that support this finding."""
    outside: tuple[str, ...] = ()
    """Multiaddresses at which others reached us and which the daemon cannot find, such as a router's or a VPN's."""


class ReachabilityWatch:
    """Periodically checks this peer's reachability and reports changes.

    Args:
        transport: Used to contact other peers.
        known: Returns further peers to ask besides the DHT neighbours. This is the only source of DHT clients.
        told: Called with each new finding, and awaited before the next check.
        admits: Tells whether a peer may be asked. DHT neighbours may be strangers to the run.
    """

    def __init__(
        self,
        transport: _Asker,
        known: Callable[[], Iterable[PeerId]],
        told: Callable[[Finding], Awaitable[None]],
        admits: Callable[[PeerId], bool] = lambda peer: True,
    ) -> None:
        self._transport = transport
        self._known = known
        self._told = told
        self._admits = admits
        self._chance = random.Random()
        self.belief = Belief()
        self._outside: dict[int, str] = {}
        """For each IP version, the public address of the router that forwards connections to us."""
        self._inner: list[str] = []
        """Our private IP addresses, on a VPN or a second network, at which others reached us. The daemon finds only the
        address of the default route.
        """
        self._last_told: tuple[str, ...] = ()
        self._witnesses = 0
        """The peers asked in the last check, less those that see us only through a relay and so cannot dial back."""

    @property
    def ports(self) -> tuple[int, ...]:
        """The ports that other peers are asked to dial."""
        return tuple(dict.fromkeys(port for _, port in self._transport.listening()))[:MAX_PORTS]

    async def run(self) -> None:
        """Run checks until cancelled. Call this only if the peer listens on an address other than loopback."""
        while True:
            own, found = self._own(), None
            try:
                found = await self._look(own)
            except Exception as error:  # a bug, but not one that should stop the peer
                asyncio.get_running_loop().call_exception_handler(
                    {"message": "defect in the reachability check", "exception": error}
                )
            due = self._transport.now() + self.belief.pause(found) * self._chance.uniform(0.8, 1.2)
            while (left := due - self._transport.now()) > 0:
                await asyncio.sleep(min(LOOK, left))
                if self._own() != own:
                    break

    def _own(self) -> set[str]:
        """Return the announced IP addresses, except those learned from dial-backs."""
        return _hosts(self._transport.addresses()).difference(self._outside.values(), self._inner)

    async def _look(self, own: Collection[str]) -> bool | None:
        """Run one check, report any new finding, and return the check's result."""
        versions = {version for version, _ in self._transport.listening()}
        answers = await self.check()
        inner = {answer.seen for answer in answers if _private(answer.seen) and is_own(answer.seen)}.difference(own)
        counted = what_counts(answers, inner.union(own), versions)
        found = judge(counted, min(ENOUGH, self._witnesses))
        news = self.belief.take(found)
        self._note_inner(inner.intersection(answer.seen for answer in counted if answer.found))
        if not self.belief.reachable:
            self._outside.clear()
        elif found:
            self._note_outside([answer.seen for answer in counted if answer.found and answer.seen not in own])
        # If the belief is about to change, leave new addresses for the next check to report along with the change.
        if news or (found is self.belief.reachable and self._proven() != self._last_told):
            self._last_told = self._proven()
            say_so = [answer for answer in counted if answer.found is found]
            seen = tuple(dict.fromkeys(answer.seen for answer in say_so if answer.seen))
            await self._told(Finding(self.belief.reachable, self.ports, seen, len(say_so), self._last_told))
        return found

    def _note_outside(self, seen: Collection[str]) -> None:
        """Record the public address at which others reached us.

        Answers may be wrong or dishonest, so the current address stays as long as any answer still names it.
        """
        for version in (4, 6):
            public = [host for host in seen if _public(host) and _version(host) == version]
            if public and self._outside.get(version) not in public:
                self._outside[version] = mode(public)

    def _note_inner(self, seen: Collection[str]) -> None:
        """Record private addresses at which others reached us.

        They are announced for as long as the machine has them, whether or not we consider ourselves reachable.
        """
        known = [host for host in self._inner if is_own(host)]
        self._inner = [*known, *sorted(set(seen).difference(known))][-MOST_INNER:]

    def _proven(self) -> tuple[str, ...]:
        """Return the multiaddresses at which others reached us.

        An IP version with several listen ports is skipped, because the answers do not say which port worked.
        """
        ports: dict[int, set[int]] = {4: set(), 6: set()}
        for version, port in self._transport.listening():
            ports[version].add(port)
        return tuple(
            f"/ip{version}/{host}/tcp/{port}"
            for version, host in [*self._outside.items(), *((_version(host), host) for host in self._inner)]
            if len(ports[version]) == 1
            for port in ports[version]
        )

    def _contacts(self) -> list[PeerId]:
        return [peer for peer in self._transport.contacts() if self._admits(peer)]

    def _others(self) -> list[PeerId]:
        return [peer for peer in self._known() if self._admits(peer)]

    async def check(self) -> list[Answer]:
        """Ask a sample of peers to dial back, and return their answers.

        If this process stalled meanwhile, the result is empty, because the dials may have timed out on our account.
        """
        contacts = self._contacts()
        asked = self._chance.sample(contacts, min(NEAR, len(contacts)))
        others = sorted({*contacts, *self._others()}.difference(asked))
        asked += self._chance.sample(others, min(ASKED - len(asked), len(others)))
        self._witnesses = len(asked)
        late: list[float] = []
        watch = StallDetector(self._transport.now, late.append, every=HELD_UP / 2, most=HELD_UP)
        watch.start()
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._ask(peer)) for peer in asked]
            await asyncio.sleep(0)  # let the stall detector report a stall that has just ended
        finally:
            watch.stop()
        return [] if late else [answer for task in tasks if (answer := task.result()) is not None]

    async def _ask(self, peer: PeerId) -> Answer | None:
        try:
            async with asyncio.timeout(PATIENCE):
                stream = await self._transport.open(peer, PROTOCOL, timeout=PATIENCE)
                answer = await ask_over(stream, encode(Dial(self.ports)), Dialled, limit=FRAME_LIMIT, timeout=PATIENCE)
        except AtollError, TimeoutError:
            return None
        if not answer.seen:
            self._witnesses -= 1
        return None if answer.found is None else Answer(answer.found, answer.seen)


def _hosts(addresses: Iterable[str]) -> set[str]:
    """Return the IP addresses contained in the multiaddresses, except those of relays."""
    direct = [address for address in addresses if not is_circuit(address)]
    return {address.split("/")[2] for address in direct if address.startswith(("/ip4/", "/ip6/"))}
