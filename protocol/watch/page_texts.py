"""Copies what the organiser publishes on one server's page to the others, over ``about/1`` (docs/spec/watch.md)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from dataclasses import asdict, replace
from pathlib import Path

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AtollError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Peer, encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

from .recruiting import Recruiting

PROTOCOL, FILE = "about/1", "about.json"
MAX_SERVERS, MAX_BYTES, TIMEOUT = 32, 1 << 20, 5.0
Texts = dict[Peer, Recruiting]  # The options that each server was given, with the newest answer at the end.


class PageTexts:
    """A server's ``own`` options, and those of other servers, which its state folder keeps after they are gone."""

    def __init__(self, folder: Path, manifest: Manifest, own: Recruiting) -> None:
        self._path, self._manifest, self._own, self._copied = folder / FILE, manifest, own, Texts()
        with contextlib.suppress(OSError, ValueError, AtollError):
            self._copied = self._checked(msgspec.json.decode(self._path.read_bytes(), type=Texts))

    @property
    def shown(self) -> Recruiting:
        """Each of this server's options, or else that of the last other server that has it."""
        given = (asdict(one).items() for one in (*self._copied.values(), self._own))
        return Recruiting(**{name: text for items in given for name, text in items if text is not None})

    def _checked(self, texts: Texts) -> Texts:
        for one in texts.values():
            one.check(self._manifest)
        return dict(list(texts.items())[-MAX_SERVERS:])

    async def serve(self, transport: Transport) -> None:
        """Start answering. Only bootstrap peers get an invitation, because the page may not be public."""

        async def reply(peer: PeerId, request: None) -> bytes:
            if transport.admission.is_bootstrap(peer):
                return encode(self._copied | {transport.peer_id: self._own})
            return encode({transport.peer_id: replace(self.shown, invitation=None)})  # A full answer replaces this.

        await serve_requests(transport, PROTOCOL, None, reply, admits=anybody, limit=0, timeout=TIMEOUT)

    async def fetch(self, transport: Transport, servers: Iterable[PeerId]) -> None:
        """Ask other servers. What one says about a third counts only if nothing is known of that one yet."""
        peers, copied = [peer for peer in servers if peer != transport.peer_id], dict(self._copied)
        asking = (ask(transport, peer, PROTOCOL, None, Texts, limit=MAX_BYTES, timeout=TIMEOUT) for peer in peers)
        for peer, texts in zip(peers, await asyncio.gather(*asking, return_exceptions=True), strict=True):
            with contextlib.suppress(AtollError):
                if isinstance(texts, dict) and peer in texts:
                    older = {key: one for key, one in (texts | copied).items() if key not in (peer, transport.peer_id)}
                    copied = self._checked(older | {peer: texts[peer]})
        if list(copied.items()) != list(self._copied.items()):
            self._copied = copied
            with contextlib.suppress(OSError):
                self._path.touch(0o600)
                replace_file(self._path, msgspec.json.encode(copied))
