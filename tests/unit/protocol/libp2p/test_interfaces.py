"""A machine with many networks: others learn first the addresses at which they can dial it."""

import struct
import time
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.bootstrap.peer.entry import run_address
from atoll.bootstrap.peer.options import BootstrapOptions, Run
from atoll.protocol.libp2p.daemon import supervisor
from atoll.protocol.libp2p.nat.interfaces import networks_at
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record, open_record, sign_record

from ....support.unsigned_manifest import unsigned_manifest

INNER = [IPv4Network(f"172.{number}.0.0/16") for number in range(17, 27)]


def noted(
    monkeypatch: pytest.MonkeyPatch, found: list[str], announce: tuple[str, ...] = (), outside: tuple[str, ...] = ()
) -> list[str]:
    """The addresses that a transport gives to others, when its daemon has found these."""
    monkeypatch.setattr(supervisor, "inner_networks", lambda: INNER)
    one: Any = SimpleNamespace(options=SimpleNamespace(announce=announce), outside=outside)
    supervisor.Supervisor.note_addresses(one, found)
    return list(one.addresses)


def test_with_ten_networks_of_docker_others_learn_the_public_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = ["127.0.0.1", "169.254.7.7", *(str(network[1]) for network in INNER), "188.40.1.2", "192.168.1.5"]
    found = [*(f"/ip4/{host}/tcp/31330" for host in hosts), "/ip6/2a01:4f8::2/tcp/31330", "/ip6/fd00::2/tcp/31330"]
    own = noted(monkeypatch, found)
    assert [address.split("/")[2] for address in own][:5] == [
        "188.40.1.2",
        "2a01:4f8::2",
        "192.168.1.5",
        "fd00::2",
        "172.17.0.1",
    ]
    assert own[-1] == "/ip4/169.254.7.7/tcp/31330"

    manifest = unsigned_manifest("reef", parameters=64, theta0="00" * 32, state={"chunk": 64})
    signer, now = Ed25519Signer.from_seed(bytes(32)), time.time()
    run = Run(manifest, b"", tmp_path)
    address = run_address(run, signer, own, BootstrapOptions(run, ()))
    assert [part.split("/")[2] for part in address.split(",")][:3] == ["188.40.1.2", "2a01:4f8::2", "192.168.1.5"]
    record = Record(manifest.run_id, signer.peer_id, now, now + 60, tuple(own), "training", GENESIS)
    sealed = sign_record(record, signer)
    assert open_record(sealed, signer, manifest.run_id, now, signer.peer_id).addresses[:5] == tuple(own[:5])


def test_what_is_announced_stays_in_its_order(monkeypatch: pytest.MonkeyPatch) -> None:
    announced = ("/ip4/10.0.0.5/tcp/1", "/dns4/reef.example.org/tcp/1", "/ip4/188.40.1.2/tcp/1")
    assert noted(monkeypatch, ["/ip4/192.168.1.5/tcp/1"], announced) == list(announced)


def test_where_others_got_through_comes_before_what_the_daemon_finds(monkeypatch: pytest.MonkeyPatch) -> None:
    forwarded, own = "/ip4/188.40.1.2/tcp/31337", "/ip4/192.168.1.5/tcp/31337"
    assert noted(monkeypatch, [own], outside=(forwarded,)) == [forwarded, own]
    assert noted(monkeypatch, [own, forwarded], outside=(forwarded,)) == [forwarded, own]


def test_the_networks_of_bridges_as_linux_tells_them() -> None:
    def number(text: str) -> str:
        return f"{struct.unpack('=I', IPv4Address(text).packed)[0]:08X}"

    def route(name: str, to: str, by: str, flags: str, mask: str) -> str:
        return f"{name}\t{number(to)}\t{number(by)}\t{flags}\t0\t0\t0\t{number(mask)}\t0\t0\t0\n"

    routes = (
        "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
        + route("br0", "0.0.0.0", "192.168.1.1", "0003", "0.0.0.0")
        + route("br0", "192.168.1.0", "0.0.0.0", "0001", "255.255.255.0")
        + route("docker0", "172.17.0.0", "0.0.0.0", "0001", "255.255.0.0")
        + route("eth1", "10.0.0.0", "0.0.0.0", "0001", "255.0.0.0")
    )
    routes6 = f"fd17{0:028x} 40 {0:032x} 00 {0:032x} 00000100 00000001 00000000 00000001  docker0\n"
    inner = [IPv4Network("172.17.0.0/16"), IPv6Network("fd17::/64")]
    assert networks_at({"br0", "docker0"}, routes, routes6) == inner, "br0 is how this machine goes out"
    assert networks_at({"docker0"}, "", "") == []
