"""An HTTP proxy, or a tunnel, on loopback that leads to one port there, whatever it is asked for."""

import asyncio
import contextlib
import os

import pytest

from atoll.protocol.base import proxy_login


@pytest.fixture(autouse=True)
def no_refusals(monkeypatch, tmp_path):
    """Keep the refused passwords of one test from the next. Import this into a module that has some refused."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(proxy_login, "_unsaved", {})
    monkeypatch.setattr(proxy_login, "_HASH_ROUNDS", 1)


def set_proxy(monkeypatch, url, variable="https_proxy"):
    """Replace the machine's own proxy variables."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv(variable, url)


class MockProxy:
    """Answers with ``status`` unless that is 200. A tunnel passes the first request on, and a proxy answers it."""

    def __init__(self, target=None, status=200, *, is_tunnel=False):
        self.target, self.status, self.is_tunnel = target, status, is_tunnel
        self.requests = []
        self.passed_on = bytearray()
        self._writers = []
        self._tasks = []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._on_connection, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*self._tasks)

    def _on_connection(self, reader, writer):
        self._writers.append(writer)
        self._tasks.append(asyncio.create_task(self._serve(reader, writer)))

    async def _serve(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            request = await reader.readuntil(b"\r\n\r\n")
            self.requests.append(request)
            if self.status != 200:
                writer.write(b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % self.status)
                return
            inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", self.target)
            self._writers.append(inner_writer)
            if self.is_tunnel:
                inner_writer.write(request)
            else:
                writer.write(b"HTTP/1.0 200 Connection established\r\n\r\n")
            await asyncio.gather(_copy(reader, inner_writer, self.passed_on), _copy(inner_reader, writer, bytearray()))


async def _copy(source, sink, seen):
    with contextlib.closing(sink), contextlib.suppress(OSError):
        while data := await source.read(1 << 16):
            seen += data
            sink.write(data)
            await sink.drain()
