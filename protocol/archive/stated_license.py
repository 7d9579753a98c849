"""``license/1``, which gives an export the licence that its organiser has stated on a server (docs/spec/archive.md)."""

import contextlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.protocol.base.errors import TransportError
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "license/1"
FILE = "stated-license.json"
TIMEOUT = 5.0
NAME = r"^[a-z0-9][a-z0-9.+-]{0,63}\Z"
MAX_TEXT = 1 << 18
"""The length of the longest licence."""
_MAX_ENCODED = 1 << 21


@dataclass(frozen=True)
class StatedLicense:
    """A licence, by its name or its text. With neither, none is stated."""

    name: Annotated[str, msgspec.Meta(pattern=NAME)] | None = None
    text: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)] = ""


UNSTATED = StatedLicense()


def stored_license(folders: Iterable[Path]) -> StatedLicense:
    """Return the licence in the first of these state folders that has an intact one."""
    for folder in folders:
        with contextlib.suppress(OSError, ValueError, RecursionError, msgspec.DecodeError):
            with (folder / FILE).open("rb") as file:
                content = file.read(_MAX_ENCODED)
            return msgspec.json.decode(content, type=StatedLicense)
    return UNSTATED


async def serve_license(transport: Transport, folder: Path, admits: Callable[[PeerId], bool]) -> None:
    """Start answering :func:`ask_license` from a state folder."""

    async def reply(peer: PeerId, request: None) -> bytes:
        return encode(await transport.offload(stored_license, [folder]))

    await serve_requests(transport, PROTOCOL, None, reply, admits=admits, limit=32, timeout=TIMEOUT)


async def ask_license(transport: Transport, servers: Iterable[PeerId]) -> StatedLicense:
    """Return the licence of the first server that states one."""
    for server in servers:
        with contextlib.suppress(TransportError):
            stated = await ask(transport, server, PROTOCOL, None, StatedLicense, limit=_MAX_ENCODED, timeout=TIMEOUT)
            if stated != UNSTATED:
                return stated
    return UNSTATED
