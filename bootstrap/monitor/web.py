"""The read-only web application: the page, the JSON API and ``/metrics`` (docs/reference/monitoring.md)."""

import hmac
import re
import time
from collections.abc import Awaitable, Callable
from importlib import resources
from typing import Any

import msgspec
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from atoll.protocol.base.errors import AddressError
from atoll.protocol.status.updates import Lock
from atoll.protocol.wire.address import PageAddress
from atoll.protocol.wire.private_link import CHALLENGE, PRIVATE, encrypt_answer, split_link, view_token

from .board import LEADERS, Board, is_match
from .metrics import RunCollector

FILES = {
    "/": ("index.html", "text/html"),
    "/app.js": ("app.js", "text/javascript"),
    "/chart.js": ("chart.js", "text/javascript"),
    "/common.js": ("common.js", "text/javascript"),
    "/link.js": ("link.js", "text/javascript"),
    "/style.css": ("style.css", "text/css"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
HEADERS = {"Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff"}
POLICY = {"Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'"}
"""Browsers load nothing from other hosts and run no inline script, even if a peer's text got into the markup."""
MAX_ABSENT = 10
"""The most nodes that have left in one response of ``/api/run``."""
MAX_LOSSES = 10_000
"""The most values of each kind in one response of ``/api/losses``."""


def create_app(board: Board, lock: Callable[[], Lock | None] = lambda: None) -> Starlette:
    """Return the application. Its handlers are coroutines, so that only the event loop's thread uses the board.

    While ``lock`` returns one, a visitor without the link gets only :data:`FILES`, which are the same for every run.
    """
    registry = CollectorRegistry()
    registry.register(RunCollector(board))
    static = resources.files("atoll.bootstrap.monitor") / "static"

    def file_route(path: str, name: str, media_type: str) -> Route:
        content = (static / name).read_bytes()

        async def file(request: Request) -> Response:
            return Response(content, media_type=media_type, headers=HEADERS | POLICY)

        return Route(path, file)

    def data_route(path: str, handler: Callable[[Request], Awaitable[Response]]) -> Route:
        async def guarded(request: Request) -> Response:
            _check_viewer(request, lock())
            return await handler(request)

        return Route(path, guarded)

    async def run(request: Request) -> Response:
        view = board.view()
        peers = view["peers"]
        if search := request.query_params.get("search", ""):
            peers = [peer for peer in peers if is_match(search, peer["name"], peer["peer"])]
        offset, limit = _number(request, "offset", 0), _number(request, "limit", len(peers))
        page = {"peers": peers[offset : offset + limit], "peer_count": len(peers), "time": round(time.time(), 1)}
        absent = board.absent(search)
        page |= {"absent": absent[:MAX_ABSENT], "absent_count": len(absent), "url_is_address": has_address()}
        return _json(view | page | {"leaderboard": board.leaderboard(_number(request, "leaders", LEADERS))})

    def has_address() -> bool:
        """Return whether commands that are given the page's URL or link find the run."""
        held = lock()
        return bool(board.run.address or (held is not None and held.invitation))

    def page_address(text: str | None) -> PageAddress:
        info = board.run
        return PageAddress(text, info.admit, info.listener, info.phase, info.succession)

    async def address(request: Request) -> Response:
        if lock() is not None:  # Even the token of a browser does not open this.
            raise _refusal()
        return _json(page_address(board.run.address))

    async def link(request: Request) -> Response:
        held, asked = lock(), request.query_params.get("request", "")
        if held is None:
            raise HTTPException(404)
        if held.secret is None or not re.fullmatch("[0-9a-f]{96}", asked):
            raise _refusal()
        answer = page_address(held.invitation or board.run.address)
        encrypted = encrypt_answer(held.secret, bytes.fromhex(asked), msgspec.json.encode(answer))
        if encrypted is None:
            raise _refusal()
        return Response(encrypted, headers=HEADERS, media_type="application/octet-stream")

    async def metric_curves(request: Request) -> Response:
        return _json(board.metric_curves())

    async def curve(request: Request) -> Response:
        return _json(board.curves())

    async def losses(request: Request) -> Response:
        first, limit = _number(request, "from", 0), min(_number(request, "limit", MAX_LOSSES), MAX_LOSSES)
        read = board.history.losses
        return _json({"train": read(False, first, limit), "validation": read(True, first, limit)})

    async def metrics(request: Request) -> Response:
        encoder, content_type = choose_encoder(request.headers.get("accept", ""))
        return Response(encoder(registry), headers=HEADERS | {"Content-Type": content_type})

    async def on_error(request: Request, error: Exception) -> Response:
        assert isinstance(error, HTTPException)
        if lock() is not None and (secret := _secret_in(request.scope["path"])):
            return RedirectResponse(f"./#key={secret}", headers=HEADERS)
        response = _json({"error": error.detail}, error.status_code)
        response.headers.update(error.headers or {})
        return response

    routes = [data_route("/api/run", run), data_route("/api/curve", curve), data_route("/api/losses", losses)]
    routes += [data_route("/api/metrics", metric_curves), data_route("/metrics", metrics)]
    routes += [Route("/api/address", address), Route("/api/link", link)]
    routes += [file_route(path, *entry) for path, entry in FILES.items()]
    compression = Middleware(GZipMiddleware, compresslevel=6)
    return Starlette(routes=routes, middleware=[compression], exception_handlers={HTTPException: on_error})


def _check_viewer(request: Request, lock: Lock | None) -> None:
    if lock is None:
        return
    shown = request.headers.get("authorization", "").encode()
    if lock.secret is None or not hmac.compare_digest(shown, f"Bearer {view_token(lock.secret)}".encode()):
        raise _refusal()


def _secret_in(path: str) -> str | None:
    """Return the secret of a link whose ``#`` a mail filter has escaped. It may be a wrong one."""
    try:
        start, secret = split_link(path)
    except AddressError:
        return None
    return secret if start == "/" else None


def _refusal() -> HTTPException:
    return HTTPException(401, PRIVATE, {"WWW-Authenticate": CHALLENGE})


def _json(value: dict[str, Any] | PageAddress, status: int = 200) -> Response:
    return Response(msgspec.json.encode(value), status, HEADERS, "application/json")


def _number(request: Request, name: str, default: int) -> int:
    text = request.query_params.get(name)
    if text is None:
        return default
    if not re.fullmatch(r"[0-9]{1,15}", text):
        raise HTTPException(400, f"{name} must be a non-negative integer of at most 15 digits")
    return int(text)
