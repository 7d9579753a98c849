"""Whether somebody listens at one of a peer's addresses, most of which may lead nowhere."""

import asyncio
import socket
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.protocol.libp2p.peers import tcp_probe
from atoll.protocol.libp2p.peers.tcp_probe import _TRIED_AT_ONCE, try_ports
from atoll.protocol.wire.address import Multiaddr

from .silent_port import hole


def test_one_that_answers_is_found_behind_those_that_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp_probe, "DIAL_TIMEOUT", 60.0)

    async def run(dead: list[str]) -> None:
        server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
        async with server, asyncio.timeout(20):
            port = server.sockets[0].getsockname()[1]
            assert await try_ports([*dead, f"/ip4/127.0.0.1/tcp/{port}"]) is None
            assert not [task for task in asyncio.all_tasks() if "try_port" in repr(task)], "the others are given up"

    with hole() as one, hole() as two, hole() as three:
        asyncio.run(run([one, two, three]))


def test_a_few_are_tried_at_a_time_and_each_tells_why_it_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    now = most = 0

    async def refuse(*_: Any, **__: Any) -> Any:
        nonlocal now, most
        now += 1
        most = max(most, now)
        await asyncio.sleep(0)
        now -= 1
        raise ConnectionRefusedError

    monkeypatch.setattr(asyncio, "open_connection", refuse)
    addresses = [f"/ip4/192.0.2.{number}/tcp/4001" for number in range(1, 17)]
    problem = asyncio.run(try_ports(addresses))
    assert problem == "; ".join(f"{address}: connection refused, nobody listens there" for address in addresses)
    assert most == _TRIED_AT_ONCE


def test_nobody_waits_for_a_resolver_when_leaving(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, answer, answered = threading.Event(), threading.Event(), threading.Event()

    def silent(*_: Any, **__: Any) -> Any:
        asked.set()
        answer.wait(20)
        answered.set()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    async def run() -> None:
        trying = asyncio.create_task(try_ports(["/dns4/run.example.org/tcp/31330"]))
        await asyncio.to_thread(asked.wait, 10)
        trying.cancel()

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    asyncio.run(run())
    try:
        assert asked.is_set()
        assert not answered.is_set()
    finally:
        answer.set()


def test_all_addresses_of_a_host_name_are_tried_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first may be one of IPv6, on a machine whose way there is broken."""
    hosts = ["2001:db8::7", "192.0.2.7"]

    async def connect(host: str, port: int) -> Any:
        if host == hosts[0]:
            await asyncio.Event().wait()
        return None, SimpleNamespace(close=lambda: None)

    monkeypatch.setattr(asyncio, "open_connection", connect)
    monkeypatch.setattr(tcp_probe, "DIAL_TIMEOUT", 60.0)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [(0, 0, 0, "", (host, 31330)) for host in hosts])
    found = asyncio.run(asyncio.wait_for(try_ports(["/dns/run.example.org/tcp/31330"]), 20))
    assert found is None


@pytest.mark.parametrize("listens", ["127.0.0.1", "0.0.0.0"])
def test_what_answers_at_an_own_address_is_no_other_peer(listens: str) -> None:
    """Others behind Docker have the same addresses, and often the same port: libp2p would dial them in vain."""

    async def run() -> list[str | None]:
        server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
        async with server:
            port = server.sockets[0].getsockname()[1]
            found = []
            for own in (port, port + 1):
                there = [Multiaddr.parse(f"/ip4/{listens}/tcp/{own}", listen=True)]
                found.append(await try_ports([f"/ip4/127.0.0.1/tcp/{port}"], there))
            return found

    itself, other = asyncio.run(run())
    assert itself is not None
    assert itself.endswith("that is this peer itself")
    assert other is None
