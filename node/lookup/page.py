"""Asks a run's web page for the run's address. The answer is only parsed, so it can name no file and no other page."""

import ipaddress
import re
import time
from dataclasses import dataclass

import httpx2
import msgspec

from atoll.protocol.base.errors import AddressError, AtollError, PagePrivate
from atoll.protocol.wire.address import MAX_ADDRESS, Multiaddr, PageAddress, RunAddress
from atoll.protocol.wire.private_link import new_request, open_answer, split_link
from atoll.protocol.wire.succession import Succession
from atoll.protocol.wire.ticket import without_secrets

from .connection import Connection
from .download import download, is_loopback

ANSWER_WITHIN = 10.0
"""Seconds for all requests to a page together."""


@dataclass(frozen=True)
class ShownRun:
    """What a page says about its run."""

    address: RunAddress
    """It includes the invitation that the page publishes, if there is one."""
    has_tickets: bool = False
    shortcut: str | None = None
    """The multiaddress of the page's server at the page's host, if that is in a private network."""
    phase: int = 0
    succession: Succession | None = None
    """Its signature has not been checked."""


def page_url(text: str) -> str:
    """Return the one spelling of a URL under which it is asked and remembered. Raises :class:`AddressError`.

    The secret of a link is left out, so that messages can name the page.
    """
    text, _ = split_link(text)
    if "@" in text or without_secrets(text) != text:
        raise AddressError("the URL of a page can hold no password or invitation; give the full address (atoll:…)")
    malformed = AddressError(f"{text[:80]!r} is not a valid URL; expected one such as http://run.example.org:8080")
    try:
        url = httpx2.URL(text).copy_with(query=None, fragment=None)
        has_host = bool(url.host)
    except httpx2.InvalidURL, ValueError:
        raise malformed from None
    has_valid_port = url.port is None or 0 < url.port < 65536
    if not has_host or not has_valid_port or " " in text or len(text) > MAX_ADDRESS:
        raise malformed
    return str(url).rstrip("/")


def is_protected(page: str) -> bool:
    """Return whether nobody on the network can change what a page answers."""
    url = httpx2.URL(page)
    return url.scheme == "https" or is_loopback(url)


def ask(page: str, secret: str | None = None) -> ShownRun:
    """Return the run of a result of :func:`page_url`. Raises :class:`NetworkError`.

    With the ``secret`` of a link, only an answer that was encrypted with it counts.
    """
    deadline = time.monotonic() + ANSWER_WITHIN
    connection = Connection()
    if secret is not None:
        answer = _ask_by_link(page, secret, deadline, connection)
    else:
        plain = _decoded(download(page, "api/address", deadline, connection))
        if plain is None:
            raise AddressError(
                f"{page} is not the page of an atoll run; open it in a browser, and check its port and path"
            )
        answer = plain
    if answer.address is None and answer.admit == "list":
        raise AddressError(f"the run at {page} has an access list; ask the organiser for its full address (atoll:…)")
    if answer.address is None:
        raise AddressError(
            f"{page} is a node's page of a closed run; ask the organiser for an invitation, or for the server's URL"
        )
    address = _parsed(page, answer.address)
    shortcut = _shortcut(httpx2.URL(page), answer.listener, address) if connection.is_local else None
    return ShownRun(
        address,
        has_tickets=answer.admit in ("ticket", "earned"),
        shortcut=shortcut,
        phase=answer.phase,
        succession=Succession.from_text(answer.succession or ""),
    )


def _ask_by_link(page: str, secret: str, deadline: float, connection: Connection) -> PageAddress:
    request = new_request(secret)
    try:
        encrypted = download(page, f"api/link?request={request.hex()}", deadline, connection)
    except PagePrivate:
        raise PagePrivate(f"the link to {page} is wrong or has been replaced; ask the organiser for the link") from None
    answer = _decoded(open_answer(secret, request, encrypted or b""))
    if answer is None:
        raise AddressError(
            f"the answer of {page} does not fit the link: another run is there now, or somebody on the way has "
            "changed it; ask the organiser for the link"
        )
    return answer


def _shortcut(page: httpx2.URL, listener: str | None, run: RunAddress) -> str | None:
    """Return where to dial the page's server. The page chooses the port, and only the user's URL names the host."""
    if listener is None or re.fullmatch(r"/tcp/[0-9]+/p2p/\w+", listener) is None:
        return None
    try:
        kind = f"ip{ipaddress.ip_address(page.host).version}"
    except ValueError:
        kind = "dns"
    try:
        shortcut = Multiaddr.parse(f"/{kind}/{page.raw_host.decode()}{listener}")
    except AddressError:
        return None
    return str(shortcut) if shortcut.peer in run.peer_ids else None


def _decoded(body: bytes | None) -> PageAddress | None:
    try:
        return msgspec.json.decode(body or b"", type=PageAddress)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None


def _parsed(page: str, text: str) -> RunAddress:
    try:
        return RunAddress.parse(text)
    except AtollError:
        raise AddressError(f"{page} answers with an invalid run address; ask the organiser for the address") from None
