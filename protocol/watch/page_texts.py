"""Copies what the organiser publishes on one server's page to the others, over ``about/1`` (docs/spec/watch.md)."""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AtollError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Peer, encode
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

from .about import MAX_PLANNED, Recruiting

PROTOCOL = "about/1"
FILE = "about.json"
PLANNED_FILE = "planned-traffic"
MAX_SERVERS = 32
"""The most other servers whose texts are kept."""
MAX_BYTES = 1 << 20
TIMEOUT = 5.0

Texts = dict[Peer, Recruiting]
"""The options that each server was given, with the newest answer at the end."""


def store_planned_traffic(folder: Path, text: str) -> None:
    """Keep :attr:`Recruiting.planned_traffic` for the server of this state folder. A full disk only loses the text."""
    with contextlib.suppress(OSError):
        replace_file(folder / PLANNED_FILE, text.encode())


class PageTexts:
    """A server's ``own`` options, and those of other servers, which its state folder keeps after they are gone."""

    def __init__(self, folder: Path, manifest: Manifest, own: Recruiting) -> None:
        self._path = folder / FILE
        self._manifest = manifest
        self._own = own
        with contextlib.suppress(OSError), (folder / PLANNED_FILE).open(encoding="utf-8", errors="replace") as file:
            self._own = replace(own, planned_traffic=file.read(MAX_PLANNED).strip() or None)
        self._copied: Texts = {}
        with contextlib.suppress(OSError, ValueError, AtollError):
            self._copied = self._checked(msgspec.json.decode(self._path.read_bytes(), type=Texts))

    @property
    def shown(self) -> Recruiting:
        """Each of this server's options, or else that of the last other server that has it."""
        options: dict[str, Any] = {}
        for recruiting in (*self._copied.values(), self._own):
            options |= {name: text for name, text in asdict(recruiting).items() if text is not None}
        return Recruiting(**options)

    def _checked(self, texts: Texts) -> Texts:
        """Return the newest :data:`MAX_SERVERS` entries. Raises :class:`AtollError` if any option is invalid."""
        for recruiting in texts.values():
            recruiting.check(self._manifest)
        return dict(list(texts.items())[-MAX_SERVERS:])

    async def serve(self, transport: Transport, admits: Callable[[PeerId], bool]) -> None:
        """Start answering. Only bootstrap peers get an invitation, because the page may not be public."""

        async def reply(peer: PeerId, request: None) -> bytes:
            if transport.admission.is_bootstrap(peer):
                return encode(self._copied | {transport.peer_id: self._own})
            # If the asking peer becomes a bootstrap peer, its first full answer replaces this entry.
            public = replace(self.shown, invitation=None)
            return encode({transport.peer_id: public})

        await serve_requests(transport, PROTOCOL, None, reply, admits=admits, limit=0, timeout=TIMEOUT)

    async def fetch(self, transport: Transport, servers: Iterable[PeerId]) -> None:
        """Ask other servers. What one says about a third counts only if nothing is known of that one yet."""
        own_id = transport.peer_id
        peers = [peer for peer in servers if peer != own_id]
        copied = dict(self._copied)
        asking = (ask(transport, peer, PROTOCOL, None, Texts, limit=MAX_BYTES, timeout=TIMEOUT) for peer in peers)
        answers = await asyncio.gather(*asking, return_exceptions=True)
        for peer, texts in zip(peers, answers, strict=True):
            if not isinstance(texts, dict) or peer not in texts:
                continue
            known = texts | copied
            of_others = {server: options for server, options in known.items() if server not in (peer, own_id)}
            with contextlib.suppress(AtollError):  # An answer with an invalid option is ignored.
                copied = self._checked(of_others | {peer: texts[peer]})
        # Lists are compared, because the order decides whose options are shown.
        if list(copied.items()) != list(self._copied.items()):
            self._copied = copied
            with contextlib.suppress(OSError):
                replace_file(self._path, msgspec.json.encode(copied))
