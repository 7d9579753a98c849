"""Whether others can open connections to this peer: it asks some of them to try.

A peer behind NAT or a firewall does not know it: whatever it dials works. Announced all the same, it stands in
everybody's DHT table, holds records that nobody can ask for, and is chosen as a reducer whom others dial in vain. So
peers ask peers that they are connected to (as AutoNAT of libp2p and Petals do): "dial me back". Who is asked dials
nothing but the address that the question came from.
"""

from __future__ import annotations

import asyncio
import ipaddress
import random
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field
from statistics import mode
from typing import Annotated, Protocol

import msgspec

from atoll.protocol.base.errors import AtollError, PeerMisbehaved, TransportError
from atoll.protocol.base.stall_detector import HoldUps
from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.transport import PeerId, Stream

from .dialback import who_answers
from .interfaces import is_own

PROTOCOL = "dialback/1"
FRAME_LIMIT = 96
"""Bytes of either frame."""
MAX_PORTS = 2
"""Ports that a peer may have dialled."""
PATIENCE = 10.0
"""Seconds for a question, its answer and what is between them."""

# What is asked of others

ASKED = 5
"""Peers asked at once …"""
NEAR = 3
"""… and how many of them are neighbours in the DHT, where there are so many: those can be asked for certain."""
ENOUGH = 2
"""Answers that must count for a "no", where so many peers are known at all."""
TURNS = 2
"""Checks in a row that must find the same, for what is believed to change."""
AGAIN = 15.0
"""Seconds until the next check while this one has found something new."""
UNANSWERED = (5.0, 120.0)
"""… while nobody has answered: doubling from the first to the second. Older versions never do."""
EVERY = 300.0
"""… when it has found what the last one did: forwardings and firewalls do not change by the minute."""
HELD_UP = 1.0
"""Seconds for which this process may not have run during a check that is to count."""
MOST_INNER = 3
"""Private IP addresses told beside what the daemon finds: a record has room for eight in all."""
LOOK = 5.0
"""Seconds between two looks whether this peer has other addresses, and needs a check at once."""

# What others may ask

AT_ONCE = 4
"""Questions that are looked into at one time; others are not."""
PEER_EVERY = 10.0
"""Seconds between two questions of one peer."""
HOST_EVERY = 2.0
"""… of all peers at one IP address."""
_REMEMBERED = 1024

Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]


class Dial(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="dial"):
    """ "Dial me at these TCP ports of the address that you see me at." """

    ports: Annotated[tuple[Port, ...], msgspec.Meta(min_length=1, max_length=MAX_PORTS)]


class Dialled(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="dialled"):
    """What came of it."""

    found: bool | None
    """Whether the asking peer answered at one of them; None: it was not tried, or who is there did not say in time who
    it is."""
    seen: Annotated[str, msgspec.Meta(max_length=45)]
    """The IP address that the question came from; empty when it came through a relay."""

    def __post_init__(self) -> None:
        """It is shown to people, so nothing else passes: a zone of IPv6 could be any text."""
        if self.seen and ("%" in self.seen or not _version(self.seen)):
            raise ValueError("seen: expected an IP address")


# The one who is asked


class _Pace:
    """At most one thing of a kind in so many seconds."""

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
    """Answers others' questions.

    who: who answers at a host and a port. near: whether an IP address is this machine's own, or of what translates for
    it: to dial it would say nothing of the way to who asks, and knock at a neighbour for strangers.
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
        """Serve one stream, whose connection comes from the IP address ``seen``."""
        try:
            async with asyncio.timeout(PATIENCE):
                question = decode(await stream.receive(FRAME_LIMIT), Dial, stream.peer)
                await stream.send(encode(Dialled(await self._try(stream.peer, seen, question.ports), seen)))
                await stream.receive(FRAME_LIMIT)  # the other side closes, or the answer could be lost
        except (TransportError, TimeoutError) as error:
            if isinstance(error, PeerMisbehaved):
                raise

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
        if self._clock() - now > PATIENCE:  # this process did not run, and what it heard too late is lost
            return None
        found = {task.result() for task in tries}
        return True if True in found else None if None in found else False

    async def _is_there(self, peer: PeerId, host: str, port: int) -> bool | None:
        try:
            return await self._who(host, port) == peer
        except OSError:  # TimeoutError is one
            return None


# The one who asks


@dataclass(frozen=True)
class Answer:
    """What one peer found."""

    found: bool
    seen: str


def what_counts(
    answers: Iterable[Answer], own: Collection[str], versions: Collection[int] = (4, 6)
) -> list[Answer]:  # fmt: skip
    """Those by which to go.

    own: the IP addresses of this machine. versions: of the Internet protocol, at which it listens: who sees it by
    another one has tried what could not work.

    A "no" counts from who sees this machine under a public address or one that it has. Under another one something in
    between has translated, perhaps at the other's end (containers), which says nothing about this one's.
    """
    return [
        answer for answer in answers
        if answer.found or (_version(answer.seen) in versions and (_public(answer.seen) or answer.seen in own))
    ]  # fmt: skip


def judge(counted: Collection[Answer], enough: int = 1) -> bool | None:
    """Whether this peer can be reached by others; None when the answers that count do not tell.

    Who sees it under a public address and got through is proof enough: a firewall may let some in, and who falsely says
    so changes nothing. Else it goes by half of those who tried: in a swarm of one network everybody gets through but a
    well-known peer outside, and a peer with one neighbour at home is of no use to all others. enough: answers for a
    "no": one alone may be wrong, or a lie.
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
    """Whether it is an IP address of some network that is neither the Internet nor this machine's loopback."""
    return _version(host) != 0 and not _public(host) and not ipaddress.ip_address(host).is_loopback


def _version(host: str) -> int:
    try:
        return ipaddress.ip_address(host).version
    except ValueError:
        return 0


@dataclass
class Belief:
    """What a peer believes of itself: reachable at first, and it takes :data:`TURNS` checks to change that."""

    reachable: bool = True
    sure: bool = False
    """Whether a check has ever decided."""
    _against: int = field(default=0, repr=False)
    _silent: float = field(default_factory=lambda: UNANSWERED[0], repr=False)

    def take(self, found: bool | None) -> bool:
        """A check has found this; whether there is something new to tell."""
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
        """Seconds until the next check, after one that has found this."""
        if found is None:
            pause, self._silent = self._silent, min(2 * self._silent, UNANSWERED[1])
            return pause
        self._silent = UNANSWERED[0]
        return AGAIN if self._against else EVERY


class _Asker(Protocol):
    """What of a transport is needed to ask."""

    def now(self) -> float: ...
    def contacts(self) -> list[PeerId]: ...
    def addresses(self) -> list[str]: ...
    def listening(self) -> list[tuple[int, int]]: ...
    async def open(self, peer: PeerId, protocol: str, *, timeout: float) -> Stream: ...


@dataclass(frozen=True)
class Finding:
    """Something new about this peer."""

    reachable: bool
    ports: tuple[int, ...]
    seen: tuple[str, ...]
    """IP addresses under which those saw it whose answers count and say so."""
    answers: int
    """How many they are."""
    outside: tuple[str, ...] = ()
    """Multiaddresses at which others got through to it, and which it cannot find by itself: of a router, or a VPN."""


class ReachabilityWatch:
    """Asks now and then, and tells what is new.

    known: peers that can perhaps be asked beside the DHT's neighbours; clients of the DHT are only found here.
    admits: whom to ask at all: the DHT's neighbours may be strangers to the run.
    told: awaited before the next check.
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
        """The public IP address of what stands before this peer and lets others through; by version."""
        self._inner: list[str] = []
        """Private IP addresses of this machine at which others got through, beside that of the usual way out, the only
        one that the daemon finds: of a VPN or a second network."""
        self._last_told: tuple[str, ...] = ()

    @property
    def ports(self) -> tuple[int, ...]:
        """Those it asks others to dial."""
        return tuple(dict.fromkeys(port for _, port in self._transport.listening()))[:MAX_PORTS]

    async def run(self) -> None:
        """Until cancelled. Only where this peer listens for others at all."""
        while True:
            own, found = self._own(), None
            try:
                found = await self._look(own)
            except Exception as error:  # a defect, and none for which a peer should stop
                asyncio.get_running_loop().call_exception_handler(
                    {"message": "defect in a check whether this peer can be reached", "exception": error}
                )
            due = self._transport.now() + self.belief.pause(found) * self._chance.uniform(0.8, 1.2)
            while (left := due - self._transport.now()) > 0:
                await asyncio.sleep(min(LOOK, left))
                if self._own() != own:
                    break

    def _own(self) -> set[str]:
        """The IP addresses of this machine."""
        return _hosts(self._transport.addresses()).difference(self._outside.values(), self._inner)

    async def _look(self, own: Collection[str]) -> bool | None:
        """Ask once, and tell what is new; what this check has found."""
        enough = min(ENOUGH, len({*self._contacts(), *self._others()}))
        versions = {version for version, _ in self._transport.listening()}
        answers = await self.check()
        inner = {answer.seen for answer in answers if _private(answer.seen) and is_own(answer.seen)}.difference(own)
        counted = what_counts(answers, inner.union(own), versions)
        found = judge(counted, enough)
        news = self.belief.take(found)
        self._note_inner(inner.intersection(answer.seen for answer in counted if answer.found))
        if not self.belief.reachable:
            self._outside.clear()
        elif found:
            self._note_outside([answer.seen for answer in counted if answer.found and answer.seen not in own])
        # While its belief is about to change, the next check tells all at once.
        if news or (found is self.belief.reachable and self._proven() != self._last_told):
            self._last_told = self._proven()
            say_so = [answer for answer in counted if answer.found is found]
            seen = tuple(dict.fromkeys(answer.seen for answer in say_so if answer.seen))
            await self._told(Finding(self.belief.reachable, self.ports, seen, len(say_so), self._last_told))
        return found

    def _note_outside(self, seen: Collection[str]) -> None:
        """Others got through at these IP addresses. One that was known stays while any of them names it, since they may
        be wrong, or lie."""
        for version in (4, 6):
            public = [host for host in seen if _public(host) and _version(host) == version]
            if public and self._outside.get(version) not in public:
                self._outside[version] = mode(public)

    def _note_inner(self, seen: Collection[str]) -> None:
        """Others got through at these. They are told like those that the daemon finds, whether this peer is believed to
        be reachable or not, for as long as the machine has them."""
        known = [host for host in self._inner if is_own(host)]
        self._inner = [*known, *sorted(set(seen).difference(known))][-MOST_INNER:]

    def _proven(self) -> tuple[str, ...]:
        """Where others got through; nothing where it listens at several ports, of which they have not said which."""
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
        """Ask once. Nothing counts of a check during which this process did not run: the others' patience was over
        before it could answer."""
        contacts = self._contacts()
        asked = self._chance.sample(contacts, min(NEAR, len(contacts)))
        others = sorted({*contacts, *self._others()}.difference(asked))
        asked += self._chance.sample(others, min(ASKED - len(asked), len(others)))
        late: list[float] = []
        watch = HoldUps(self._transport.now, late.append, every=HELD_UP / 2, most=HELD_UP)
        watch.start()
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._ask(peer)) for peer in asked]
            await asyncio.sleep(0)  # what has become late by the last of it is told
        finally:
            watch.stop()
        return [] if late else [answer for task in tasks if (answer := task.result()) is not None]

    async def _ask(self, peer: PeerId) -> Answer | None:
        try:
            async with asyncio.timeout(PATIENCE):
                stream = await self._transport.open(peer, PROTOCOL, timeout=PATIENCE)
                try:
                    await stream.send(encode(Dial(self.ports)))
                    answer = decode(await stream.receive(FRAME_LIMIT), Dialled, peer)
                finally:
                    await stream.close()
        except (AtollError, TimeoutError):
            return None  # an older version, for one
        return None if answer.found is None else Answer(answer.found, answer.seen)


def _hosts(addresses: Iterable[str]) -> set[str]:
    """The IP addresses in multiaddresses."""
    return {address.split("/")[2] for address in addresses if address.startswith(("/ip4/", "/ip6/"))}
