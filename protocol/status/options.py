"""The monitoring options of a command, and the listening socket of the web page."""

import errno
import os
import re
import socket
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from atoll.installation import pip_install
from atoll.protocol.base.errors import ResourceError, UsageError
from atoll.protocol.watch.about import Recruiting

LOOPBACK = "127.0.0.1"
OFF = "off"
"""The value of ``--http`` that turns the page off."""
EVERYWHERE = "*"
"""The host that stands for all addresses of this machine, in both IP versions if it has them."""


@dataclass(frozen=True)
class WatchOptions:
    """Where a peer publishes its view of the run. By default it publishes nothing."""

    http: str | None = None
    """``HOST:PORT`` or ``PORT`` of the web page. The host defaults to loopback, and port 0 selects a free port."""
    tensorboard: Path | None = None
    """The folder for TensorBoard event files."""
    wandb: str | None = None
    """The Weights & Biases project."""
    recruiting: Recruiting = field(default_factory=Recruiting)
    """What the organiser publishes on the page."""
    notify: tuple[str, ...] = field(default=(), repr=False)
    """The URLs that are told what needs the organiser."""

    @property
    def serves_page(self) -> bool:
        return bool(self.http) and str(self.http).lower() != OFF

    @property
    def is_page_public(self) -> bool:
        """Whether other machines can connect to the page's port."""
        if not self.serves_page:
            return False
        host = parse_endpoint(str(self.http))[0].lower()
        return not (host.startswith("127.") or host in ("::1", "localhost"))

    @property
    def is_enabled(self) -> bool:
        return self.serves_page or self.tensorboard is not None or bool(self.wandb or self.notify)

    def check(self) -> None:
        """Check the options without starting or creating anything.

        Raises:
            UsageError: An option is malformed, or wandb is not installed.
            ResourceError: The port is taken, or the TensorBoard folder is not writable.
        """
        self.recruiting.check()
        if self.serves_page:
            listen(str(self.http)).close()
        if self.tensorboard is not None:
            folder = self.tensorboard.absolute()
            existing = next(path for path in (folder, *folder.parents) if os.path.lexists(path))
            if not (os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)):
                raise ResourceError(f"{existing} is not a writable folder; choose another one with --tensorboard")
        if self.wandb:
            if len(self.wandb) > 128 or re.search(r"[/\\#?%:]", self.wandb):
                raise UsageError("a --wandb project has at most 128 characters and none of / \\ # ? % :")
            # wandb creates a folder of the same name, which Python would find as a package without an origin.
            if (spec := find_spec("wandb")) is None or spec.origin is None:
                raise UsageError(f"--wandb needs the wandb package; install it with `{pip_install('wandb')}`")


def parse_endpoint(text: str) -> tuple[str, int]:
    """Return the host and port of ``HOST:PORT``, ``[IPV6]:PORT``, ``:PORT``, ``PORT`` or a URL with a port.

    Raises:
        UsageError: The text has none of these forms.
    """
    found = re.fullmatch(r"(?:http://)?(?:(?:\[([^\]]+)\]|([^:/\s]*)):)?([0-9]{1,5})/?", text.strip())
    if found is None or int(found[3]) > 65535:
        raise UsageError(f"--http expects HOST:PORT or PORT, such as 127.0.0.1:8080 or [::1]:8080; found {text!r}")
    return found[1] or found[2] or LOOPBACK, int(found[3])


def listen(text: str) -> socket.socket:
    """Open the listening socket for the value of ``--http``.

    Raises:
        UsageError: The value is malformed, or the host is unknown.
        ResourceError: The port is taken or cannot be used.
    """
    host, port = parse_endpoint(text)
    is_dual = host == EVERYWHERE and socket.has_dualstack_ipv6()
    if host == EVERYWHERE:
        host = "::" if is_dual else "0.0.0.0"
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        raise UsageError(f"the host {host!r} of --http is unknown; use an address of this machine") from None
    family, *_, address = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    try:
        return socket.create_server(address, family=family, backlog=512, dualstack_ipv6=is_dual)
    except OSError as error:
        cause = {
            errno.EADDRINUSE: f"port {port} is already in use; choose another with --http, or 0 for any free port",
            errno.EACCES: f"only root may use port {port}; choose a port above 1023 with --http",
            errno.EADDRNOTAVAIL: f"{host} is not an address of this machine; use 0.0.0.0 for all of its addresses",
        }.get(error.errno or 0, error.strerror)
        raise ResourceError(f"cannot serve the web page at {host}:{port}: {cause}") from None


def url_of(listener: socket.socket) -> str:
    """Return the URL at which a browser on this machine reaches a listening socket."""
    host, port = listener.getsockname()[:2]
    is_dual = host == "::" and not listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    if host == "0.0.0.0" or is_dual:
        host = LOOPBACK
    elif host == "::":
        host = "::1"
    return f"http://[{host}]:{port}/" if ":" in host else f"http://{host}:{port}/"
