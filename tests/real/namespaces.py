"""Network namespaces for tests: a rate-limited loopback, and home networks behind NAT. They need Linux and root."""

import ctypes
import os
import subprocess
from collections.abc import Sequence

from bench.support.network import Network, _quietly, _run

_NEWNET = 0x40000000


def narrow_loopback(mbit: float) -> None:
    """Move this process, and what it will start, into a fresh namespace with a loopback of ``mbit`` Mbit/s (both
    directions together). Raises OSError where that is not allowed."""
    if ctypes.CDLL(None, use_errno=True).unshare(_NEWNET) != 0:
        error = ctypes.get_errno()
        raise OSError(error, f"no network namespace of one's own: {os.strerror(error)}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # Segments as large as loopback makes them would never fit through a bucket of 32 KiB.
    subprocess.run(["ip", "link", "set", "lo", "mtu", "1500"], check=True)
    shape = ["tbf", "rate", f"{mbit:g}mbit", "burst", "128kb", "latency", "100ms"]
    subprocess.run(["tc", "qdisc", "add", "dev", "lo", "root", *shape], check=True)


class Internet(Network):
    """Hosts on a bridge that has no route out, each either public or in a home behind its own router.

    ``names[i]`` is the namespace to run host i in, and ``addresses[i]`` is the address at which others see it. atoll
    judges reachability only at globally routable addresses, so the bridge uses the retired 6to4 anycast prefix.

    Args:
        kinds: For each host, ``public``, ``cone`` (the router keeps the port) or ``symmetric`` (it draws a new port
            for each connection). Routers drop unsolicited packets.
        down: The Mbit/s of each downlink, by default 1,000.
        up: Those of each uplink, by default the same.
    """

    def __init__(self, kinds: Sequence[str], down: Sequence[float] = (), up: Sequence[float] = ()) -> None:
        super().__init__(down or [1000.0] * len(kinds), 0.0, up=up)
        self.addresses = [f"192.88.99.{10 + host}" for host in range(len(kinds))]
        self.kinds = kinds
        self._routers: list[str] = []

    def _build(self) -> None:
        super()._build()
        for host, kind in enumerate(self.kinds):
            if kind != "public":
                self._routers.append(router := self.names[host])
                self.names[host] = home = f"{router}h"
                _behind(router, home, f"192.168.{host}", ["--random-fully"] if kind == "symmetric" else [])

    def __exit__(self, *_: object) -> None:
        for router in self._routers:
            _quietly("ip", "netns", "del", router)
        super().__exit__()


def _behind(router: str, home: str, subnet: str, ports: list[str]) -> None:
    _run("ip", "netns", "add", home)
    _run("ip", "link", "add", "name", "eth0", "netns", home, "type", "veth", "peer", "name", "lan", "netns", router)
    for name, device, address in ((router, "lan", f"{subnet}.1/24"), (home, "eth0", f"{subnet}.2/24")):
        _run("ip", "-n", name, "addr", "add", address, "dev", device)
        _run("ip", "-n", name, "link", "set", device, "up")
    _run("ip", "-n", home, "link", "set", "lo", "up")
    _run("ip", "-n", home, "route", "add", "default", "via", f"{subnet}.1")
    # As on the internet, packets for other private networks vanish without an error.
    _run("ip", "-n", router, "route", "add", "blackhole", "default")
    inside = ["ip", "netns", "exec", router]
    _run(*inside, "sysctl", "-qw", "net.ipv4.ip_forward=1")
    _run(*inside, "iptables", "-t", "nat", "-A", "POSTROUTING", "-o", "eth0", "-j", "MASQUERADE", *ports)
    _run(*inside, "iptables", "-A", "INPUT", "-i", "eth0", "-j", "DROP")
