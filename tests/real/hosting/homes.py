"""Homes behind routers that run a real miniupnpd, and a public machine with nginx, in namespaces without a way out."""

import datetime
import shutil
import subprocess
from functools import partial

from bench.support.network import Network, Unavailable, _quietly, _run
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from ..harness import _prepare

NAME = "run.example.org"
RULES = """
flush ruleset
table inet filter {
    chain input { type filter hook input priority 0; iifname "eth0" ct state new drop; }
    chain forward {
        type filter hook forward priority 0; policy drop;
        ct state established,related accept; iifname "lan" accept; jump miniupnpd;
    }
    chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
    chain postrouting {
        type nat hook postrouting priority 100;
        jump postrouting_miniupnpd; oifname "eth0" masquerade fully-random;
    }
    chain miniupnpd {}
    chain prerouting_miniupnpd {}
    chain postrouting_miniupnpd {}
}
"""
"""A router that draws a new port for each connection, and loops none back."""
UPNP = """
ext_ifname=eth0
listening_ip=lan
enable_upnp=yes
secure_mode=yes
uuid=00000000-0000-0000-0000-000000000001
{rule} 1024-65535 192.168.0.0/16 1024-65535
"""
NGINX = """
daemon off;
master_process off;
pid {folder}/nginx.pid;
events {{}}
http {{
    access_log {folder}/access.log;
    client_body_temp_path {folder}; proxy_temp_path {folder};
    fastcgi_temp_path {folder}; uwsgi_temp_path {folder}; scgi_temp_path {folder};
    server {{ listen 443 ssl default_server; ssl_reject_handshake on; }}
    server {{
        listen 443 ssl;
        server_name {name};
        ssl_certificate {folder}/certificate.pem;
        ssl_certificate_key {folder}/key.pem;
        location / {{
            proxy_pass http://{upstream};
            {lines}
        }}
    }}
}}
"""
"""Only a client that names the host in its TLS handshake and in its request gets through."""
WEBSOCKET = """
proxy_http_version 1.1;
proxy_set_header Upgrade $http_upgrade;
proxy_set_header Connection upgrade;
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
"""
"""The lines of docs/host.md."""


class Homes(Network):
    """Machine 0 is public. Each other one is in a home, whose router has the address in ``addresses``.

    miniupnpd refuses all reserved ranges, so the bridge, which has no route out, uses ordinary addresses.
    """

    def __init__(self, homes, folder):
        super().__init__([1000.0] * (homes + 1), 0.0)
        self.addresses = [f"11.0.0.{10 + index}" for index in range(homes + 1)]
        self.folder = folder
        self.routers = {}
        self._programs = {}

    def _build(self):
        for program in ("nft", "miniupnpd", "nginx"):
            if shutil.which(program) is None:
                raise Unavailable(f"{program} is not on the PATH; .ci/install_programs unpacks it")
        super()._build()
        (self.folder / "rules").write_text(RULES)
        for index in range(1, len(self.names)):
            router = self.routers[index] = self.names[index]
            home = self.names[index] = f"{router}h"
            _run("ip", "netns", "add", home)
            _run("ip", "link", "add", "eth0", "netns", home, "type", "veth", "peer", "name", "lan", "netns", router)
            for name, device, last in ((router, "lan", 1), (home, "eth0", 2)):
                _run("ip", "-n", name, "addr", "add", f"192.168.{index}.{last}/24", "dev", device)
                _run("ip", "-n", name, "link", "set", device, "up")
            _run("ip", "-n", home, "link", "set", "lo", "up")
            _run("ip", "-n", home, "route", "add", "default", "via", f"192.168.{index}.1")
            _run("ip", "netns", "exec", router, "sysctl", "-qw", "net.ipv4.ip_forward=1")
            self._reset_rules(index)

    def _reset_rules(self, home):
        _run("ip", "netns", "exec", self.routers[home], "nft", "-f", str(self.folder / "rules"))

    def _start(self, name, namespace, *words):
        self._stop(name)
        with (self.folder / f"{name}.log").open("ab") as log:
            entering = partial(_prepare, namespace)
            self._programs[name] = subprocess.Popen(words, stdout=log, stderr=log, preexec_fn=entering)

    def _stop(self, name):
        if name in self._programs:
            program = self._programs.pop(name)
            program.kill()
            program.wait()

    def start_router(self, home, address=None, rule="allow"):
        """Start or restart the UPnP of a home's router, which forgets its ports and may get another address."""
        router, name = self.routers[home], f"miniupnpd{home}"
        self._stop(name)
        self._reset_rules(home)
        if address is not None:
            _run("ip", "-n", router, "addr", "flush", "dev", "eth0")
            _run("ip", "-n", router, "addr", "add", f"{address}/24", "dev", "eth0")
            self.addresses[home] = address
        settings, pid = self.folder / f"{name}.conf", self.folder / f"{name}.pid"
        settings.write_text(UPNP.format(rule=rule))
        pid.unlink(missing_ok=True)
        self._start(name, router, "miniupnpd", "-d", "-f", str(settings), "-P", str(pid))

    def move_machine(self, home, last):
        """Give a home's machine another local address, as a new DHCP lease does, and return that address."""
        address = f"192.168.{home}.{last}"
        _run("ip", "-n", self.names[home], "-4", "addr", "flush", "dev", "eth0")
        _run("ip", "-n", self.names[home], "addr", "add", f"{address}/24", "dev", "eth0")
        _run("ip", "-n", self.names[home], "route", "replace", "default", "via", f"192.168.{home}.1")
        return address

    def forwarded(self, home):
        """Return the rules with which a home's router forwards ports."""
        words = ["nft", "list", "chain", "inet", "filter", "prerouting_miniupnpd"]
        rules = subprocess.check_output(["ip", "netns", "exec", self.routers[home], *words], text=True)
        return [line for line in rules.splitlines() if "dnat" in line]

    def start_proxy(self, home, lines=WEBSOCKET):
        """Start nginx on the public machine. A private link to the page's port in a home stands for a tunnel."""
        if "nginx" not in self._programs:
            ends = self.names[0], self.names[home]
            _run("ip", "link", "add", "tun", "netns", ends[0], "type", "veth", "peer", "name", "tun", "netns", ends[1])
            for last, name in enumerate(ends, 1):
                _run("ip", "-n", name, "addr", "add", f"10.8.0.{last}/24", "dev", "tun")
                _run("ip", "-n", name, "link", "set", "tun", "up")
            write_certificate(self.folder)
        settings = self.folder / "nginx.conf"
        settings.write_text(NGINX.format(folder=self.folder, name=NAME, upstream="10.8.0.2:8080", lines=lines))
        self._start("nginx", self.names[0], "nginx", "-e", "stderr", "-c", str(settings))

    def __exit__(self, *_):
        for name in list(self._programs):
            self._stop(name)
        for router in self.routers.values():
            _quietly("ip", "netns", "del", router)
        super().__exit__()

    def point_name_at(self, address):
        """Let :data:`NAME` lead to an address, also for the processes from :meth:`with_name` that are running."""
        with (self.folder / "hosts").open("a") as hosts:  # A mounted file must stay the same one.
            hosts.truncate(0)
            hosts.write(f"127.0.0.1 localhost\n{address} {NAME}\n")

    def with_name(self, python):
        """Return a program that runs ``python`` with its own /etc/hosts."""
        file = self.folder / "python"
        if not file.exists():
            mounting = f'mount --bind {self.folder}/hosts /etc/hosts && exec {python} "$@"'
            file.write_text(f"#!/bin/sh\nexec unshare --mount sh -c '{mounting}' sh \"$@\"\n")
            file.chmod(0o755)
        return str(file)


def write_certificate(folder):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, NAME)])
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(NAME)]), critical=False)
    pem = serialization.Encoding.PEM
    (folder / "certificate.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "key.pem").write_bytes(private)
