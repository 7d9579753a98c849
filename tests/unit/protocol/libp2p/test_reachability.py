"""Whether a peer can be reached: what counts of the answers, how long it takes to be believed, what others may ask."""

import asyncio
import errno
import sys
import time
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.protocol.base.errors import AddressError, PeerMisbehaved, PeerUnreachable
from atoll.protocol.libp2p import transport as hivemind_transport
from atoll.protocol.libp2p.daemon.p2pd import multiaddr_bytes
from atoll.protocol.libp2p.nat import reachability
from atoll.protocol.libp2p.nat.interfaces import gateways_in
from atoll.protocol.libp2p.nat.reachability import (
    AGAIN,
    AT_ONCE,
    EVERY,
    FRAME_LIMIT,
    HOST_EVERY,
    PEER_EVERY,
    TURNS,
    UNANSWERED,
    Answer,
    Belief,
    Dial,
    DialBack,
    Dialled,
    Finding,
    ReachabilityWatch,
    judge,
    what_counts,
)
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.transport import PeerId, Stream

OWN = {"192.168.1.5", "10.99.0.1"}
ASKER = PeerId("asker")


VPN = "100.64.0.7"


@pytest.fixture(autouse=True)
def _machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """One with another address than the daemon finds, whatever this one has."""
    monkeypatch.setattr(reachability, "is_own", {VPN, "127.0.0.1"}.__contains__)


def no(seen: str) -> Answer:
    return Answer(False, seen)


def yes(seen: str) -> Answer:
    return Answer(True, seen)


@pytest.mark.parametrize(
    ("answers", "found"),
    [
        ([], None),
        ([no("8.8.4.4"), no("8.8.4.4")], False),
        ([no("8.8.4.4"), yes("8.8.4.4")], True),
        ([no("8.8.4.4"), no("8.8.4.4"), yes("192.168.1.5")], False),  # one neighbour at home
        ([no("8.8.4.4"), yes("192.168.1.5"), yes("192.168.1.5")], True),  # all but a well-known peer are in one network
        ([no("8.8.4.4"), no("8.8.4.4"), no("8.8.4.4"), yes("8.8.4.4")], True),
        ([yes("192.168.1.5")], True),
        ([no("192.168.1.5")], False),  # a firewall on this machine
        ([no("172.17.0.1")], None),  # translated by who was asked, say
        ([yes("172.17.0.1")], True),
        ([no("2001:4860:4860::8888")], None),  # it does not listen there
        ([no("2001:4860:4860::8888"), yes("8.8.4.4")], True),
        ([no("no address")], None),
    ],
)
def test_what_counts(answers: list[Answer], found: bool | None) -> None:
    assert judge(what_counts(answers, OWN, {4})) is found


def test_one_alone_says_no_only_where_nobody_else_could_be_asked() -> None:
    assert judge([no("8.8.4.4")], 1) is False
    assert judge([no("8.8.4.4")], 2) is None
    assert judge([no("8.8.4.4"), no("8.8.4.4")], 2) is False
    assert judge([yes("8.8.4.4")], 2) is True, "which changes nothing if it is a lie"


def test_one_check_changes_nothing() -> None:
    belief = Belief()
    assert [belief.take(found) for found in (None, True, True)] == [False, True, False], "told once"
    for _ in range(3):  # now and then one that finds otherwise
        assert not belief.take(False)
        assert belief.pause(False) == AGAIN
        assert not belief.take(True)
        assert belief.pause(True) == EVERY
    assert [belief.take(found) for found in (False, None, False)] == [False, False, True]
    assert not belief.reachable
    assert belief.pause(False) == EVERY
    assert [belief.take(True) for _ in range(TURNS)] == [False, True]
    assert belief.reachable
    assert [belief.pause(None) for _ in range(8)][::7] == list(UNANSWERED)
    belief.pause(True)
    assert belief.pause(None) == UNANSWERED[0]


class Wire(Stream):
    """One end of a stream in memory."""

    def __init__(self, peer: PeerId, out: asyncio.Queue[bytes], into: asyncio.Queue[bytes]) -> None:
        self.peer, self._out, self._into = peer, out, into
        self.bytes_sent = self.bytes_received = 0
        self.last_heard = 0.0

    async def send(self, *parts: Any) -> None:
        frame = b"".join(parts)
        assert len(frame) <= FRAME_LIMIT
        await self._out.put(frame)

    async def receive(self, limit: int = 0) -> bytes:
        return await self._into.get()

    def abort(self) -> None:
        raise NotImplementedError

    async def close(self) -> None:
        await self._out.put(b"")


def wire(asker: PeerId, asked: PeerId) -> tuple[Wire, Wire]:
    there: asyncio.Queue[bytes] = asyncio.Queue()
    back: asyncio.Queue[bytes] = asyncio.Queue()
    return Wire(asked, there, back), Wire(asker, back, there)


async def ask(back: DialBack, asker: PeerId, seen: str, ports: tuple[int, ...] = (4001,), via: str = "") -> Dialled:
    near, far = wire(asker, PeerId("asked"))
    far.where = multiaddr_bytes(f"/ip4/{seen}/tcp/50000{via}") if via else b""
    await near.send(encode(Dial(ports)))
    async with asyncio.TaskGroup() as group:
        group.create_task(back.answer(far, seen))
        answer = decode(await near.receive(), Dialled, PeerId("asked"))
        await near.close()
    return answer


def test_only_the_address_that_the_question_came_from_is_dialled_and_not_too_often() -> None:
    dialled: list[tuple[str, int]] = []
    now = 0.0

    async def who(host: str, port: int) -> PeerId | None:
        dialled.append((host, port))
        if port == 4004:
            raise TimeoutError
        return {4001: ASKER, 4002: PeerId("somebody else")}.get(port)

    async def run() -> None:
        nonlocal now
        back = DialBack(lambda: now, who)
        assert await ask(back, ASKER, "192.0.2.7", (4002, 4001)) == Dialled(True, "192.0.2.7")
        assert sorted(dialled) == [("192.0.2.7", 4001), ("192.0.2.7", 4002)]
        assert (await ask(back, ASKER, "192.0.2.8")).found is None, "the same peer too soon"
        assert (await ask(back, PeerId("other"), "192.0.2.7")).found is None, "the same host too soon"
        now += HOST_EVERY
        assert (await ask(back, PeerId("other"), "192.0.2.7")).found is False, "a peer answers there, another one"
        now += PEER_EVERY
        assert (await ask(back, ASKER, "")).found is None, "through a relay"
        assert (await ask(back, ASKER, "192.0.2.7", (4003,))).found is False
        assert len(dialled) == 4
        for ports, found in (((4003, 4004), None), ((4001, 4004), True)):  # who is there is too busy to say who it is
            now += PEER_EVERY
            assert (await ask(back, ASKER, "192.0.2.7", ports)).found is found

    asyncio.run(run())


def test_the_own_machine_and_gateway_are_not_dialled_for_strangers() -> None:
    async def run() -> None:
        back = DialBack(
            lambda: 0.0, lambda host, port: pytest.fail(f"dialled {host}"), near={"172.17.0.1"}.__contains__
        )
        assert await ask(back, ASKER, "172.17.0.1") == Dialled(None, "172.17.0.1")

    asyncio.run(run())


@pytest.mark.parametrize("seen", ["127.0.0.1", "10.8.0.1", "11.0.0.1", "11.0.0.2", "11.0.0.3"])
def test_a_visitor_through_a_proxy_is_dialled_only_at_a_public_address_of_another_machine(
    seen: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def who(host: str, port: int) -> PeerId:
        return ASKER

    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.is_own", {"11.0.0.1"}.__contains__)
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.default_gateways", lambda: {"11.0.0.2"})
    answer = asyncio.run(ask(DialBack(lambda: 0.0, who), ASKER, seen, via="/ws"))
    assert answer.found is (True if seen == "11.0.0.3" else None)


@pytest.mark.parametrize(
    ("listen", "announce", "near"),
    [
        (["/ip4/127.0.0.1/tcp/4001"], [], set()),  # its like is there too
        (["/ip4/127.0.0.1/tcp/4001"], ["/dns4/run.example/tcp/4001"], {"127.0.0.1", "127.0.0.9", "172.17.0.1"}),
        (["/ip4/127.0.0.1/tcp/4001", "/ip4/0.0.0.0/tcp/4001"], [], {"127.0.0.1", "127.0.0.9", "172.17.0.1"}),
    ],
)
def test_what_is_near_depends_on_where_a_peer_listens(
    listen: list[str], announce: list[str], near: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hivemind_transport, "default_gateways", lambda: {"172.17.0.1"})
    one: Any = SimpleNamespace(_supervisor=SimpleNamespace(options=SimpleNamespace(listen=listen, announce=announce)))
    hosts = ("127.0.0.1", "127.0.0.9", "172.17.0.1", "192.0.2.7", "2001:db8::7")
    assert {host for host in hosts if HivemindTransport._says_nothing(one, host)} == near


def test_gateways_as_linux_tells_them() -> None:
    here = f"{int.from_bytes(bytes([172, 17, 0, 1]), sys.byteorder):08X}"
    routes = (
        "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
        f"eth0\t00000000\t{here}\t0003\t0\t0\t0\t00000000\t0\t0\t0\n"
        "eth0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n"
    )
    routes6 = (
        f"{0:032x} 00 {0:032x} 00 fd{1:030x} 00000400 00000002 00000000 00000003     eth0\n"
        f"{0:032x} 00 {0:032x} 00 {0:032x} ffffffff 00000001 00000000 00200200       lo\n"
    )
    assert gateways_in(routes, routes6) == {"172.17.0.1", "fd00::1"}
    assert gateways_in("", "") == set()


@pytest.mark.parametrize(
    ("raised", "found"),
    [
        (ConnectionRefusedError(errno.ECONNREFUSED, "refused"), False),
        (TimeoutError(), False),
        (OSError(errno.EHOSTUNREACH, "no route to host"), False),
        (OSError(errno.EMFILE, "too many open files"), None),
        (OSError(errno.ENETUNREACH, "network is unreachable"), None),
        (OSError(errno.EADDRNOTAVAIL, "no port is free"), None),
        (PermissionError(errno.EACCES, "a firewall on the way out"), None),
    ],
)
def test_what_the_asked_peer_itself_lacks_is_no_no(
    raised: OSError, found: bool | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fails(*_: Any, **__: Any) -> Any:
        raise raised

    monkeypatch.setattr(asyncio, "open_connection", fails)
    assert asyncio.run(ask(DialBack(lambda: 0.0), ASKER, "192.0.2.7")).found is found


def test_a_few_at_a_time() -> None:
    async def run() -> None:
        free, full, busy = asyncio.Event(), asyncio.Event(), 0

        async def who(host: str, port: int) -> PeerId | None:
            nonlocal busy
            busy += 1
            if busy == AT_ONCE:
                full.set()
            await free.wait()
            return None

        back = DialBack(lambda: 0.0, who)
        async with asyncio.TaskGroup() as group:
            waiting = [group.create_task(ask(back, PeerId(f"p{n}"), f"192.0.2.{n}")) for n in range(AT_ONCE)]
            await full.wait()
            assert (await ask(back, ASKER, "192.0.2.99")).found is None
            free.set()
        assert [task.result().found for task in waiting] == [False] * AT_ONCE
        assert (await ask(back, PeerId("later"), "192.0.2.98")).found is False

    asyncio.run(run())


@pytest.mark.parametrize("seen", ["\x1b[2Jhello", "nowhere", "fe80::1%\x1b[31m", "1.2.3.4 "])
def test_an_answer_names_an_ip_address_or_none(seen: str) -> None:
    """It is shown to people."""
    with pytest.raises(PeerMisbehaved):
        decode(encode(["dialled", False, seen]), Dialled, PeerId("asked"))  # type: ignore[arg-type]
    assert decode(encode(Dialled(None, "")), Dialled, PeerId("asked")).seen == ""


@pytest.mark.parametrize("ports", [(), (0,), (65536,), (1, 2, 3), ("80",)])
def test_malformed_questions_are_misbehaviour(ports: tuple[Any, ...]) -> None:
    async def run() -> None:
        near, far = wire(ASKER, PeerId("asked"))
        await near.send(encode(["dial", list(ports)]))  # type: ignore[arg-type]
        with pytest.raises(PeerMisbehaved):
            await DialBack(lambda: 0.0, lambda host, port: pytest.fail("dialled")).answer(far, "192.0.2.7")

    asyncio.run(run())


class Asker:
    """A transport as the watch needs it; the others answer by ``answers``."""

    def __init__(self, answers: Callable[[PeerId], Awaitable[Dialled | None]], peers: int = 9) -> None:
        self._answers = answers
        self.peers = peers
        self.asked: list[PeerId] = []

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def contacts(self) -> list[PeerId]:
        return [PeerId(f"p{number}") for number in range(self.peers)]

    def addresses(self) -> list[str]:
        return ["/ip4/10.99.0.1/tcp/4001"]

    def listening(self) -> list[tuple[int, int]]:
        return [(4, 4001)]

    async def open(self, peer: PeerId, protocol: str, *, timeout: float) -> Stream:
        self.asked.append(peer)
        answer = await self._answers(peer)
        if answer is None:
            raise PeerUnreachable("it does not serve this run's protocol")
        near, far = wire(ASKER, peer)
        await far.send(encode(answer))
        return near


def test_the_watch_tells_what_is_new(monkeypatch: pytest.MonkeyPatch) -> None:
    """Older peers say nothing and count for nothing; two checks that agree are believed."""
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.AGAIN", 0.0)
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.EVERY", 0.0)
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.UNANSWERED", (0.0, 0.0))
    open_now = False
    silent = {PeerId(f"p{number}") for number in range(7)}

    async def answers(peer: PeerId) -> Dialled | None:
        return None if peer in silent else Dialled(open_now, "10.99.0.1")

    async def run() -> list[Finding]:
        nonlocal open_now
        found: list[Finding] = []

        async def told(finding: Finding) -> None:
            nonlocal open_now
            found.append(finding)
            open_now = True
            if len(found) == 2:
                raise asyncio.CancelledError

        asker = Asker(answers)
        watch = ReachabilityWatch(asker, list, told)
        watch.belief = Belief()
        with pytest.raises(asyncio.CancelledError):
            async with asyncio.timeout(5):
                await watch.run()
        return found

    first, second = asyncio.run(run())
    assert (first.reachable, first.ports, first.seen) == (False, (4001,), ("10.99.0.1",))
    assert first.answers == 2
    assert second.reachable


async def first_finding(asker: Asker, **options: Any) -> Finding:
    """What a watch tells first."""
    found = asyncio.get_running_loop().create_future()

    async def told(finding: Finding) -> None:
        found.set_result(finding)

    watch = asyncio.create_task(ReachabilityWatch(asker, list, told, **options).run())
    try:
        async with asyncio.timeout(5):
            return await found
    finally:
        watch.cancel()
        await asyncio.gather(watch, return_exceptions=True)


def test_a_forwarded_port_is_told_with_the_address_at_which_it_was_found() -> None:
    """Which the router may change at any time: then it is told anew."""
    said = [yes("8.8.4.4"), yes("8.8.4.4"), yes("8.8.8.8"), yes("2001:4860:4860::8888"), yes("192.168.1.9")]
    later = [yes("8.8.4.4"), yes("1.1.1.1"), yes("1.1.1.1"), no("8.8.4.4"), yes("192.168.1.9")]

    async def run() -> list[tuple[str, ...]]:
        asker, found = Asker(answers, peers=5), list[tuple[str, ...]]()

        async def tell(finding: Finding) -> None:
            found.append(finding.outside)

        watch = ReachabilityWatch(asker, list, tell)
        for answered in (said, later, [], [yes("9.9.9.9")] * 5, [no("9.9.9.9")] * 5, [no("9.9.9.9")] * 5):
            now[:] = answered
            await watch._look({"10.99.0.1"})
        return found

    now: list[Answer] = []

    async def answers(peer: PeerId) -> Dialled | None:
        number = int(peer[1:])
        return Dialled(now[number].found, now[number].seen) if number < len(now) else None

    assert asyncio.run(run()) == [("/ip4/8.8.4.4/tcp/4001",), ("/ip4/9.9.9.9/tcp/4001",), ()]


def test_an_address_of_a_vpn_is_told_when_others_got_through_there(monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon finds that of the usual way out alone. It is told for as long as the machine has it."""
    seen = [VPN, VPN, "127.0.0.1", "172.17.0.1"]  # the last is of who was asked: nothing that this machine has

    async def answers(peer: PeerId) -> Dialled:
        return Dialled(now[0], seen[int(peer[1:])])

    async def run() -> list[tuple[bool, tuple[str, ...]]]:
        found: list[tuple[bool, tuple[str, ...]]] = []

        async def tell(finding: Finding) -> None:
            found.append((finding.reachable, finding.outside))

        watch = ReachabilityWatch(Asker(answers, peers=len(seen)), list, tell)
        for now[0] in (True, True, False, False, True, True):
            await watch._look({"10.99.0.1"})
        monkeypatch.setattr(reachability, "is_own", lambda host: False)
        await watch._look({"10.99.0.1"})
        return found

    now = [True]
    there = (f"/ip4/{VPN}/tcp/4001",)
    assert asyncio.run(run()) == [(True, there), (False, there), (True, there), (True, ())]


def test_of_two_ports_nobody_knows_which_was_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def answers(peer: PeerId) -> Dialled:
        return Dialled(True, "8.8.4.4")

    asker = Asker(answers)
    for ports, outside in (([(4, 4001), (4, 4002)], ()), ([(4, 4001), (6, 4002)], ("/ip4/8.8.4.4/tcp/4001",))):
        monkeypatch.setattr(asker, "listening", lambda ports=ports: ports)
        assert asyncio.run(first_finding(asker)).outside == outside


def test_a_finding_tells_only_of_those_who_count_and_say_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.AGAIN", 0.0)
    said = [no("8.8.4.4"), no("8.8.4.4"), no("10.99.0.1"), yes("192.168.1.9"), no("172.17.0.1")]

    async def answers(peer: PeerId) -> Dialled:
        answer = said[int(peer[1:])]
        return Dialled(answer.found, answer.seen)

    finding = asyncio.run(first_finding(Asker(answers, peers=5)))
    assert not finding.reachable
    assert finding.answers == 3
    assert set(finding.seen) == {"8.8.4.4", "10.99.0.1"}


def test_strangers_are_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    """The DHT's neighbours may be anybody; whom the manifest does not admit has no say, and the only other has."""
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.AGAIN", 0.0)
    admitted = PeerId("p3")

    async def answers(peer: PeerId) -> Dialled:
        return Dialled(False, "10.99.0.1" if peer == admitted else "8.8.4.4")

    asker = Asker(answers)
    finding = asyncio.run(first_finding(asker, admits=lambda peer: peer == admitted))
    assert set(asker.asked) == {admitted}
    assert (finding.answers, finding.seen) == (1, ("10.99.0.1",))


def test_one_of_several_makes_no_no() -> None:
    async def answers(peer: PeerId) -> Dialled | None:
        return Dialled(False, "10.99.0.1") if peer == PeerId("p0") else None

    async def told(finding: Finding) -> None:
        raise AssertionError(finding)

    for peers, found in ((2, None), (1, False)):
        watch = ReachabilityWatch(Asker(answers, peers), list, told)
        assert asyncio.run(watch._look({"10.99.0.1"})) is found


def test_one_no_decides_if_all_others_see_us_through_a_relay() -> None:
    async def answers(peer: PeerId) -> Dialled:
        return Dialled(False, "10.99.0.1") if peer == PeerId("p0") else Dialled(None, "")

    watch = ReachabilityWatch(Asker(answers, 3), list, lambda finding: asyncio.sleep(0))
    assert asyncio.run(watch._look({"10.99.0.1"})) is False


def test_a_check_that_fails_ends_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """An address that cannot be dialled is one peer not asked; a defect is told, and the watch goes on."""
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.AGAIN", 0.0)
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.UNANSWERED", (0.0, 0.0))
    bad = PeerId("p0")

    async def answers(peer: PeerId) -> Dialled | None:
        if peer == bad:
            raise AddressError("'/dns4/_x/tcp/5' is not a multiaddress")
        if len(asker.asked) <= 6:
            raise RuntimeError("planted")
        return Dialled(False, "10.99.0.1")

    asker = Asker(answers)

    async def run() -> list[str]:
        told, defects = asyncio.Event(), list[str]()
        asyncio.get_running_loop().set_exception_handler(lambda _, what: defects.append(what["message"]))

        async def tell(finding: Finding) -> None:
            told.set()

        watch = ReachabilityWatch(asker, lambda: [bad], tell)
        watch.belief = Belief()
        running = asyncio.create_task(watch.run())
        async with asyncio.timeout(5):
            await told.wait()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        assert await ReachabilityWatch(Asker(answers), list, tell)._ask(bad) is None
        return defects

    assert asyncio.run(run())[0] == "defect in the reachability check"


def test_a_check_that_was_held_up_counts_for_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Who asks was stopped while the others dialled it: they found nobody, and that says nothing of the way."""
    monkeypatch.setattr("atoll.protocol.libp2p.nat.reachability.HELD_UP", 0.1)

    async def answers(peer: PeerId) -> Dialled | None:
        if peer == asker.asked[0]:
            await asyncio.sleep(0.01)
            time.sleep(0.4)  # noqa: ASYNC251 - as SIGSTOP does
        return Dialled(False, "10.99.0.1")

    async def told(finding: Finding) -> None:
        raise AssertionError(finding)

    asker = Asker(answers)

    async def run() -> None:
        assert await ReachabilityWatch(asker, list, told).check() == []

    asyncio.run(run())
