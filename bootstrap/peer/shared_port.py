"""Serves the web page and the peers on one port, so that a tunnel or reverse proxy needs no rules.

A request to upgrade to WebSocket goes to the p2p daemon, and any other to the monitor process. Both listen on loopback.
This runs in the bootstrap peer's process, because the monitor has a low priority and may be restarted.
"""

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator

from atoll.protocol.libp2p.daemon.proxied import TRUSTED_PROXIES, on_behalf_of
from atoll.protocol.wire.address import Multiaddr

from .visitors import ProxyWatch, Visitor

LOOPBACK = "127.0.0.1"
DAEMON_LISTEN = f"/ip4/{LOOPBACK}/tcp/0/ws"
MAX_HEAD = 1 << 16
HEAD_WITHIN = 10.0
MAX_CONNECTIONS = {"new": 512, "page": 512, "peer": 2048}
"""The most connections of each kind, so that a crowd of viewers cannot keep the peers out."""
_NOT_A_HANDSHAKE = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
_BUSY = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


def is_shared(listen: Iterable[str], announce: Iterable[str]) -> bool:
    """Return whether peers come through the page's port: they are told to use WebSocket, and no other port has it."""
    has_own_port = any(Multiaddr.parse(text, listen=True).is_websocket for text in listen)
    return not has_own_port and any(Multiaddr.parse(text).is_websocket for text in announce)


class RequestHead:
    """The request line and the headers of an HTTP/1 request. The receiver validates them."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self._request, *self._headers = data.removesuffix(b"\r\n\r\n").split(b"\r\n")

    def _values(self, name: bytes) -> list[bytes]:
        pairs = (line.lower().partition(b":") for line in self._headers)
        return [item.strip() for key, _, value in pairs if key == name for item in value.split(b",")]

    @property
    def is_websocket(self) -> bool:
        return b"websocket" in self._values(b"upgrade")

    def closing(self) -> bytes:
        """Return the head with ``Connection: close``. A proxy would otherwise reuse the connection for a peer."""
        kept = [line for line in self._headers if not line.lower().startswith(b"connection:")]
        return b"\r\n".join([self._request, *kept, b"Connection: close", b"", b""])

    def visitor(self, sender: str, proxies: int) -> Visitor:
        """Return who has sent this request, which has come from ``sender`` and through so many trusted proxies."""
        forwarded = [entry.decode("latin-1") for entry in self._values(b"x-forwarded-for")]
        return Visitor.of(sender, forwarded, proxies)


class SharedPort:
    """Passes each connection on to the page or to the daemon.

    Args:
        page_port: The monitor's port on loopback.
        daemon_port: The daemon's WebSocket port on loopback.
        proxies: The number of reverse proxies in front of this port, whose word on a peer's address is believed.
        on_warning: Is told once if that number seems wrong.
    """

    def __init__(
        self,
        page_port: int,
        daemon_port: int,
        proxies: int = TRUSTED_PROXIES,
        on_warning: Callable[[str], None] = lambda message: None,
    ) -> None:
        self._proxies = proxies
        self._watch = ProxyWatch(proxies, on_warning)
        self._page_port = page_port
        self._daemon_port = daemon_port
        self._open: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()

    @contextlib.asynccontextmanager
    async def serving(self, listener: socket.socket) -> AsyncIterator[None]:
        """Accept connections during the block, and close them after it."""
        server = await asyncio.start_server(self._on_connection, sock=listener, limit=MAX_HEAD, backlog=512)
        try:
            yield
        finally:
            server.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with self._counted("new"):
                async with asyncio.timeout(HEAD_WITHIN):
                    head = RequestHead(await reader.readuntil(b"\r\n\r\n"))
            with self._counted("peer" if head.is_websocket else "page"):
                await self._pass_on(head, reader, writer)
        except ConnectionRefusedError:  # A limit is reached, or the daemon is restarting.
            writer.write(_BUSY)
        except OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError:
            pass

    @contextlib.contextmanager
    def _counted(self, kind: str) -> Iterator[None]:
        if self._open[kind] >= MAX_CONNECTIONS[kind]:
            raise ConnectionRefusedError
        self._open[kind] += 1
        try:
            yield
        finally:
            self._open[kind] -= 1

    async def _pass_on(self, head: RequestHead, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        port = self._daemon_port if head.is_websocket else self._page_port
        inner_reader, inner_writer = await asyncio.open_connection(LOOPBACK, port)
        local_port = inner_writer.get_extra_info("sockname")[1]
        sender, *_ = writer.get_extra_info("peername") or [""]
        inner_writer.write(head.data if head.is_websocket else head.closing())
        try:
            if not head.is_websocket:
                await _copy_both_ways(reader, writer, inner_reader, inner_writer)
                return
            visitor = head.visitor(sender, self._proxies)
            with on_behalf_of(visitor.address, local_port):
                if await _pass_on_upgrade(inner_reader, writer):
                    with self._watch.connected(visitor):
                        await _copy_both_ways(reader, writer, inner_reader, inner_writer)
        finally:
            inner_writer.transport.abort()


async def _pass_on_upgrade(daemon: asyncio.StreamReader, client: asyncio.StreamWriter) -> bool:
    """Answer a request for a WebSocket, and return whether the daemon has accepted it.

    The daemon keeps a connection open after a refusal, and a proxy would reuse that one for the next visitors.
    """
    async with asyncio.timeout(HEAD_WITHIN):
        answer = await daemon.readuntil(b"\r\n\r\n")
    is_accepted = answer.startswith(b"HTTP/1.1 101 ")
    client.write(answer if is_accepted else _NOT_A_HANDSHAKE)
    return is_accepted


async def _copy_both_ways(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    inner_reader: asyncio.StreamReader,
    inner_writer: asyncio.StreamWriter,
) -> None:
    """Copy between a client and a service, until the service has ended."""
    inbound = asyncio.create_task(_copy(reader, inner_writer))
    try:
        await _copy(inner_reader, writer)
    finally:
        inbound.cancel()


async def _copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    """Copy until ``source`` ends or either side breaks, and then close ``sink``."""
    with contextlib.suppress(OSError):
        while data := await source.read(1 << 16):
            sink.write(data)
            await sink.drain()
    sink.close()
