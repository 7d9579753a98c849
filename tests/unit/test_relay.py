"""The links in user space of the chaos runs: what is cut carries nothing, what is mended carries all of it."""

import os
import socket
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from ..chaos.relay import LENT, Relays, not_lent

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")

NOTHING = 0.15
"""Seconds without a byte that count as a cut: seven turns of the relay."""
LIMIT = 10.0
"""Seconds for what must arrive: the relay is a thread among whatever else runs, and looks through /proc first."""


@dataclass
class Link:
    """Host 0 has dialled host 1."""

    relays: Relays
    dialler: socket.socket
    answerer: socket.socket

    def carries(self, data: bytes, back: bool = False) -> bool:
        """Send something; whether it arrives, however late."""
        return arrives(self._send(data, back), len(data), LIMIT) == data

    def holds(self, data: bytes, back: bool = False) -> bool:
        """Send something; whether it stays away."""
        return arrives(self._send(data, back), len(data), NOTHING) == b""

    def _send(self, data: bytes, back: bool) -> socket.socket:
        """Returns where it is to arrive."""
        source, target = (self.answerer, self.dialler) if back else (self.dialler, self.answerer)
        source.sendall(data)
        return target


def arrives(end: socket.socket, size: int, seconds: float) -> bytes:
    """What comes, up to so many bytes, until nothing does for so long."""
    end.settimeout(seconds)
    found = b""
    try:
        while len(found) < size and (piece := end.recv(size - len(found))):
            found += piece
    except TimeoutError:
        pass
    return found


def port(options: list[str], name: str) -> int:
    return int(options[options.index(name) + 1].rsplit("/", 1)[1])


@pytest.fixture
def link() -> Iterator[Link]:
    with linked([os.getpid()]) as made:
        yield made


@contextmanager
def linked(pids: list[int]) -> Iterator[Link]:
    """pids: the processes of host 0; this one is what dials."""
    with Relays(2) as relays:
        relays.pids = lambda host: pids if host == 0 else []
        options = relays.listen(1)
        with (
            socket.create_server(("127.0.0.1", port(options, "--listen"))) as server,
            socket.create_connection(("127.0.0.1", port(options, "--announce")), timeout=LIMIT) as dialler,
        ):
            server.settimeout(LIMIT)
            answerer = server.accept()[0]
            with answerer:
                yield Link(relays, dialler, answerer)


def test_a_link_carries_both_ways_until_an_end_is_closed(link: Link) -> None:
    data = os.urandom(300_000)
    link.dialler.sendall(data)
    assert arrives(link.answerer, len(data), LIMIT) == data
    assert link.carries(b"back", back=True)
    link.dialler.close()
    link.answerer.settimeout(LIMIT)
    assert link.answerer.recv(1) == b""


def test_what_is_over_is_closed(link: Link) -> None:
    assert link.carries(b"there")
    ends = [way.reads for way in link.relays._ways]
    assert len(ends) == 2
    link.dialler.close()
    link.answerer.close()
    deadline = time.monotonic() + LIMIT
    while any(end.fileno() >= 0 for end in ends):
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.slow
def test_who_dials_and_is_gone_at_once_stops_nothing(link: Link) -> None:
    door = port(link.relays.listen(1), "--announce")
    for _ in range(50):
        caller = socket.create_connection(("127.0.0.1", door), timeout=LIMIT)
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close by a reset
        caller.close()
    assert link.carries(b"there")


@pytest.mark.parametrize("host", [0, 1], ids=["whoever dialled", "whoever was dialled"])
def test_a_cut_link_carries_nothing_and_afterwards_everything(link: Link, host: int) -> None:
    assert link.carries(b"before")
    link.relays.cut(host)
    assert link.holds(b"late ")
    assert link.holds(b"back", back=True)
    link.relays.mend(host)
    assert arrives(link.answerer, 5, LIMIT) == b"late "
    assert arrives(link.dialler, 4, LIMIT) == b"back"


@pytest.mark.parametrize("hears", [True, False], ids=["dumb", "deaf"])
def test_one_direction_alone(link: Link, hears: bool) -> None:
    link.relays.mute(0, hears=hears)
    there, back = (link.holds, link.carries) if hears else (link.carries, link.holds)
    assert there(b"there")
    assert back(b"back", back=True)


def test_a_narrow_link(link: Link) -> None:
    link.relays.slow(0, mbit=2.0)  # 250,000 bytes a second
    data, began = os.urandom(125_000), time.monotonic()
    link.dialler.sendall(data)
    assert arrives(link.answerer, len(data), LIMIT) == data
    assert time.monotonic() - began > 0.35


def test_of_whoever_is_unknown_the_other_end_counts_alone() -> None:
    with linked([]) as link:
        assert link.carries(b"there")
        link.relays.cut(0)
        assert link.carries(b"back", back=True)
        link.relays.cut(1)
        assert link.holds(b"there")


@pytest.mark.skipif(not not_lent(), reason="this system lends all of its ports")
def test_nobody_is_lent_the_port_of_a_host() -> None:
    first, last = (int(text) for text in LENT.read_text().split())
    with Relays(8) as relays:
        for host in range(8):
            assert not first <= port(relays.listen(host), "--listen") <= last
