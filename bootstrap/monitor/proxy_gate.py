"""Makes another program keep the limit on failed logins at a proxy (:mod:`atoll.protocol.base.proxy_login`).

Weights & Biases uploads from a program of its own, which repeats a refused password every few seconds. That program is
therefore given a proxy on loopback, the gate, which adds the password and passes each connection on to the real one.
"""

import asyncio
import base64
import contextlib
import hmac
import http.client
import io
import os
import re
import secrets
import socket
import threading
from asyncio import StreamReader, StreamWriter
from collections.abc import Callable, Iterator
from urllib.parse import urlsplit

from atoll.protocol.base.proxy_login import (
    LOGIN_STATUSES,
    LoginRefused,
    ProxyLogin,
    proxies,
    refuses_login,
    with_scheme,
)
from atoll.protocol.base.shutdown import run_in_thread

_BROKEN = (OSError, EOFError, ValueError, asyncio.LimitOverrunError, http.client.HTTPException)
_ANSWER_WITHIN = 60.0
_UNAVAILABLE = b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"


@contextlib.contextmanager
def gated_proxies(warn: Callable[[str], None]) -> Iterator[dict[str, str]]:
    """Run a gate for each HTTP proxy that has a password, and yield the variables that lead to the gates."""
    with contextlib.ExitStack() as stack:
        variables = {}
        for name, url in proxies().items():
            login = ProxyLogin.of(url)
            if login is None or urlsplit(with_scheme(url)).scheme not in ("http", "https"):
                continue
            variables[name] = stack.enter_context(_Gate(url, login, warn).serving())
        yield variables


@contextlib.contextmanager
def changed_variables(variables: dict[str, str]) -> Iterator[None]:
    """Give existing variables other values, for a program that is started within the block."""
    before = {name: os.environ[name] for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        os.environ.update(before)


class _Gate:
    def __init__(self, proxy_url: str, login: ProxyLogin, warn: Callable[[str], None]) -> None:
        self._proxy = urlsplit(with_scheme(proxy_url))
        self._login = login
        self._warn = warn
        self._has_warned = False
        self._secret = f"atoll:{secrets.token_hex(16)}"  # Other users of this machine must not borrow the account.
        self._connections: set[asyncio.Task[None]] = set()

    @contextlib.contextmanager
    def serving(self) -> Iterator[str]:
        """Serve from a thread during the block, and yield the gate's URL."""
        listener = socket.create_server(("127.0.0.1", 0))
        url = f"http://{self._secret}@127.0.0.1:{listener.getsockname()[1]}"
        has_ended = threading.Event()
        thread = threading.Thread(target=asyncio.run, args=(self._serve(listener, has_ended),), daemon=True)
        thread.start()
        try:
            yield url
        finally:
            has_ended.set()
            thread.join()

    async def _serve(self, listener: socket.socket, has_ended: threading.Event) -> None:
        def on_connection(reader: StreamReader, writer: StreamWriter) -> None:
            task = asyncio.create_task(self._answer(reader, writer))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)

        with contextlib.closing(await asyncio.start_server(on_connection, sock=listener)):
            await run_in_thread(has_ended.wait)

    async def _answer(self, reader: StreamReader, writer: StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(*_BROKEN):
            try:
                await self._pass_on(reader, writer)
            except LoginRefused as error:
                if not self._has_warned:
                    self._warn(str(error))
                self._has_warned = True
                writer.write(_UNAVAILABLE)

    async def _pass_on(self, reader: StreamReader, writer: StreamWriter) -> None:
        head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _ANSWER_WITHIN)
        given = re.search(rb"(?im)^proxy-authorization: basic (\S+)", head)
        if given is None or not hmac.compare_digest(given[1], base64.b64encode(self._secret.encode())):
            return
        head = head.replace(given[1], self._login.basic)
        is_tunnel = head.startswith(b"CONNECT ")
        if not is_tunnel:  # A second request on this connection would pass without an attempt.
            head = re.sub(rb"(?im)^(proxy-)?connection:.*\n", b"", head).removesuffix(b"\r\n")
            head += b"Connection: close\r\n\r\n"
        has_tls = self._proxy.scheme == "https"
        port = self._proxy.port or (443 if has_tls else 80)

        with contextlib.ExitStack() as stack:
            async with self._login.attempt_async(), asyncio.timeout(_ANSWER_WITHIN):
                from_proxy, to_proxy = await asyncio.open_connection(self._login.host, port, ssl=has_tls)
                stack.callback(to_proxy.close)
                to_proxy.write(head)
                sending = asyncio.create_task(_copy(reader, to_proxy))
                stack.callback(sending.cancel)
                answer = await from_proxy.readuntil(b"\r\n\r\n")
                status = int(answer[9:12])
                headers = http.client.parse_headers(io.BytesIO(answer.partition(b"\r\n")[2]))
                is_refused = status in LOGIN_STATUSES if is_tunnel else refuses_login(status, dict(headers.items()))
                if is_refused:
                    raise self._login.refused(f"HTTP {status}")
            self._has_warned = False
            writer.write(answer)
            await _copy(from_proxy, writer)


async def _copy(source: StreamReader, sink: StreamWriter) -> None:
    with contextlib.closing(sink), contextlib.suppress(OSError):
        while data := await source.read(1 << 16):
            sink.write(data)
            await sink.drain()
