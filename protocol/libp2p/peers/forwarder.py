"""Makes a connection to a server on the daemon's behalf, and lets the daemon dial it at a new port on loopback.

That serves two purposes. The daemon cannot use an HTTP proxy. It also skips an address for up to five minutes after
repeated failures, but has no such record of a new port. The two daemons still run their own TLS handshake inside.
"""

import asyncio
import contextlib
import re
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from atoll.protocol.base.errors import PeerUnreachable
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.transport import PeerId

from ..daemon.p2pd import Daemon, multiaddr_bytes
from .http_proxy import HTTPS_PORT, HttpProxy, Streams, authority, trusted_authorities
from .names import NEXT_ADDRESS_AFTER

_FAMILIES = {"dns4": socket.AF_INET, "dns6": socket.AF_INET6}
_PIECE = 1 << 18
_RESOLVER_PATIENCE = 50.0
"""Extra seconds for a dial. The daemon first looks up the names that it remembers, even if no resolver answers."""
_STALE_AFTER = 3.0
"""Seconds after which an unused connection is replaced, because a proxy or a server soon drops a silent one."""


def _start_task(work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
    return asyncio.create_task(work, name=name)


class Forwarder:
    """Carries the daemon's connections. ``spawn`` starts a named task that is cancelled when the transport closes."""

    def __init__(self, spawn: Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]] = _start_task) -> None:
        self._spawn = spawn
        self._local_ends: set[bytes] = set()

    def carries(self, where: bytes) -> bool:
        """Return whether a connection with the binary multiaddress ``where`` really leads to another machine."""
        return where in self._local_ends

    async def dial(
        self, daemon: Daemon, peer: PeerId, server: Multiaddr, proxy: HttpProxy | None, timeout: float
    ) -> None:
        """Connect the daemon to ``peer`` at the TCP address ``server``. Raises :class:`TransportError`."""
        way = "" if proxy is None else f" through {proxy}"
        try:
            async with asyncio.timeout(timeout):
                remote = await _open(server, proxy)
        except TimeoutError:
            raise PeerUnreachable(f"no answer{way} within {timeout:g} s") from None
        except ssl.SSLCertVerificationError as error:
            raise PeerUnreachable(f"the x509 certificate{way} is not trusted ({error.verify_message})") from None
        except (OSError, UnicodeError) as error:
            raise PeerUnreachable(f"the connection{way} fails ({str(error) or type(error).__name__})") from None

        try:
            listener = socket.create_server(("127.0.0.1", 0), backlog=1)
        except OSError as error:
            remote[1].transport.abort()
            raise PeerUnreachable(f"this machine cannot open a port on loopback ({error.strerror})") from None
        local = f"/ip4/127.0.0.1/tcp/{listener.getsockname()[1]}{'/ws' if server.is_websocket else ''}"
        is_dialled = asyncio.Event()
        opened_at = time.monotonic()

        async def fresh_remote() -> Streams:
            nonlocal remote
            if time.monotonic() - opened_at >= _STALE_AFTER:
                remote[1].transport.abort()
                remote = await asyncio.wait_for(_open(server, proxy), timeout)
            return remote

        carrying = self._spawn(self._carry(listener, local, is_dialled, fresh_remote, server), f"forward to {peer}")
        carrying.add_done_callback(lambda _: listener.close())
        carrying.add_done_callback(lambda _: remote[1].transport.abort())
        try:
            await daemon.connect(peer, [local], timeout + _RESOLVER_PATIENCE)
        except PeerUnreachable as error:
            # The daemon also lists the addresses that it remembers, and our port means nothing to a user.
            found = re.search(rf"at {re.escape(local)}: (.*?)(; at /|$)", str(error))
            raise PeerUnreachable(f"once connected{way}, {found[1] if found else 'no answer in time'}") from None
        finally:
            if not is_dialled.is_set():  # Otherwise the daemon closes the connection when it has no use for it.
                carrying.cancel()

    async def _carry(
        self,
        listener: socket.socket,
        local: str,
        is_dialled: asyncio.Event,
        fresh_remote: Callable[[], Awaitable[Streams]],
        server: Multiaddr,
    ) -> None:
        """Accept one connection, and copy between it and the server until either ends."""
        where = multiaddr_bytes(local)
        with (
            contextlib.suppress(OSError, EOFError, PeerUnreachable, asyncio.LimitOverrunError),
            contextlib.ExitStack() as stack,
        ):
            with listener:
                listener.setblocking(False)
                accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
            is_dialled.set()
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            reader, writer = await asyncio.open_connection(sock=accepted)
            stack.callback(writer.close)
            remote = await fresh_remote()
            self._local_ends.add(where)
            stack.callback(self._local_ends.discard, where)
            if server.is_websocket:
                remote[1].write(_addressed_to(server, await reader.readuntil(b"\r\n\r\n")))
            sending = asyncio.create_task(_copy(reader, remote[1]))
            stack.callback(sending.cancel)
            await _copy(remote[0], writer)


async def _open(server: Multiaddr, proxy: HttpProxy | None) -> Streams:
    """Connect to a server, with TLS if its address asks for that."""
    context = await trusted_authorities() if _has_tls(server) else None
    if proxy is None:
        family = _FAMILIES.get(server.host, socket.AF_UNSPEC)
        reader, writer = await asyncio.open_connection(
            server.name, server.port, family=family, happy_eyeballs_delay=NEXT_ADDRESS_AFTER
        )
    else:
        reader, writer = await proxy.connect(server)
    if context is not None:
        try:
            await writer.start_tls(context, server_hostname=server.name.removesuffix("."))
        except BaseException:
            writer.transport.abort()
            raise
    return reader, writer


def _has_tls(server: Multiaddr) -> bool:
    return "wss" in server.transport or "tls" in server.transport


def _addressed_to(server: Multiaddr, request: bytes) -> bytes:
    """Put the server into the ``Host`` header of the daemon's request, by which a tunnel chooses the recipient."""
    host = authority(server).removesuffix(f":{HTTPS_PORT if _has_tls(server) else 80}")
    return re.sub(rb"(?im)^host:[^\r]*", lambda _: f"Host: {host}".encode(), request, count=1)


async def _copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await source.read(_PIECE):
            sink.write(data)
            await sink.drain()
    sink.close()
