"""Keeps a server's private link, and serves ``link/1``, over which it gets a new one (docs/spec/private-link.md)."""

import contextlib
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.private_link import PrivateLink
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

from .link_files import MAX_BYTES, LinkFiles

PROTOCOL = "link/1"
TIMEOUT = 5.0


class Held(msgspec.Struct, array_like=True, frozen=True):
    """A server's reply."""

    link: PrivateLink | None = None
    url: str = ""


async def offer_link(transport: Transport, server: PeerId, link: PrivateLink | None) -> Held:
    """Offer a server a link, and return the one that it then has, if it tells. Raises :class:`TransportError`."""
    return await ask(transport, server, PROTOCOL, encode([link]), Held, limit=MAX_BYTES, timeout=TIMEOUT)


class LinkKeeper:
    """Holds the newest link whose ticket has not been revoked. ``on_change`` is called before a change is stored."""

    def __init__(
        self,
        transport: Transport,
        admission: TicketAdmission,
        manifest: Manifest,
        folder: Path,
        on_change: Callable[[], None],
    ) -> None:
        self._on_change = on_change
        self._transport = transport
        self._admission = admission
        self._manifest = manifest.first
        self._files = LinkFiles(folder)
        self._had_file = self._files.is_private
        self._link: PrivateLink | None = None
        self._stored = self._files.read()
        self._consider(self._stored)

    @property
    def is_private(self) -> bool:
        """Whether the run has ever had a link. Its tickets tell that to a server that has lost its files."""
        return self._had_file or bool(self._admission.book.links)

    @property
    def link(self) -> PrivateLink | None:
        return None if self._link is None or self._has_ended(self._link) else self._link

    def _has_ended(self, link: PrivateLink) -> bool:
        return self._admission.book.why_ended(link.issue.ticket, self._admission.now()) is not None

    def _consider(self, offered: PrivateLink | None) -> None:
        if offered is None or not offered.is_genuine(self._manifest.run_id, self._manifest.owner):
            return
        is_newer = self.link is None or offered.issue.issued > self.link.issue.issued
        if is_newer and not self._has_ended(offered):
            self._link = offered
            self._admission.add(offered.issue)

    async def _store(self) -> None:
        """A revoked link is erased, or the next run would bring it back. After a failure, the next call tries again."""
        link = self.link
        if link != self._stored:
            self._on_change()
            with contextlib.suppress(OSError):
                await self._transport.offload_writing(self._files.write, link)
                self._stored = link

    async def serve(self) -> None:
        """Start answering. The link goes only to the run's servers, and once stored to a peer that has sent it."""

        async def reply(peer: PeerId, request: tuple[PrivateLink | None]) -> bytes:
            (offered,) = request
            self._consider(offered)
            await self._store()
            has_taken_it = offered is not None and offered == self.link == self._stored
            if has_taken_it or self._admission.is_bootstrap(peer):
                return encode(Held(self.link, self._files.url()))
            return encode(Held())

        kind = tuple[PrivateLink | None]
        await serve_requests(self._transport, PROTOCOL, kind, reply, admits=anybody, limit=MAX_BYTES, timeout=TIMEOUT)

    async def refresh(self, servers: Iterable[PeerId]) -> None:
        """If this server has missed a new link, ask the others for it."""
        for server in servers:
            if self.is_private and self.link is None and server != self._transport.peer_id:
                with contextlib.suppress(TransportError, PeerMisbehaved):
                    self._consider((await offer_link(self._transport, server, None)).link)
        await self._store()
