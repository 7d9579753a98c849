"""``watch-proxy/1``: a bootstrap peer asks a node on behalf of the owner, or of itself (docs/spec/watch.md).

The nodes of a run with an access list answer only listed peers and bootstrap peers, and a command has a temporary
identity. Its key therefore vouches for that identity to a bootstrap peer, which passes ``watch/1`` requests on,
and gives it the run's outlook.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

from atoll.protocol.base.errors import StreamClosed, TransportError
from atoll.protocol.membership.messenger import message_limit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Signature, decode, encode
from atoll.protocol.wire.requests import answer_over, ask
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from . import messages

PROTOCOL = "watch-proxy/1"
HEADER_LIMIT = 256
MAX_VOUCHED = 64
"""The most temporary identities that a bootstrap peer remembers."""


class _Header(msgspec.Struct, array_like=True):
    node: Annotated[str, msgspec.Meta(max_length=64)]
    signature: Signature


def _signed_bytes(manifest: Manifest, sender: PeerId) -> bytes:
    """The sender is part of them, so that nobody else can use the signature."""
    return b"atoll watch proxy 1\0" + encode([manifest.first.run_id, sender])


async def serve_proxy(
    transport: Transport, signer: Signer, manifest: Manifest, admits: Callable[[PeerId], bool]
) -> Callable[[PeerId], bool]:
    """Start answering a :class:`Proxy` on a bootstrap peer. It asks only the nodes that ``admits`` accepts.

    Returns:
        The test of whether the owner's key, or this peer's own, has vouched for a peer.
    """
    vouched: deque[PeerId] = deque(maxlen=MAX_VOUCHED)
    keys = PeerId(manifest.owner), signer.peer_id
    chunks = max(chain.layout.count for chain in manifest.chains)
    limit = max(messages.STATUS_LIMIT, messages.PAGE_BYTES + message_limit(chunks))

    async def handle(stream: Stream) -> None:
        try:
            async with asyncio.timeout(messages.TIMEOUT):
                header = decode(await stream.receive(HEADER_LIMIT), _Header, stream.peer)
        except StreamClosed, TimeoutError:
            return
        node = PeerId(header.node)
        signed = _signed_bytes(manifest, stream.peer)
        if not any(signer.verify(key, signed, header.signature) for key in keys):
            return
        if stream.peer not in vouched:
            vouched.append(stream.peer)
        if not node or not admits(node):
            return

        async def reply(peer: PeerId, request: bytes) -> bytes | None:
            with contextlib.suppress(TransportError, TimeoutError):
                return await ask(
                    transport, node, messages.PROTOCOL, request, bytes, limit=limit, timeout=messages.TIMEOUT
                )
            return None

        await answer_over(stream, bytes, reply, limit=messages.REQUEST_LIMIT, timeout=messages.TIMEOUT)

    await transport.serve(PROTOCOL, handle)
    return lambda peer: peer in vouched


class Proxy:
    """Stands in for the transport of :func:`..status.collector.ask`, and opens its streams through a bootstrap peer.

    Args:
        transport: The command's own transport.
        key: The owner's key, or the identity of one of the ``servers``.
        manifest: The run's manifest.
        servers: The bootstrap peers.
    """

    def __init__(self, transport: Transport, key: Signer, manifest: Manifest, servers: Sequence[PeerId]) -> None:
        self._transport = transport
        self._signature = key.sign(_signed_bytes(manifest, transport.peer_id))
        self._servers = [key.peer_id] if key.peer_id in servers else list(servers)

    async def vouch(self, timeout: float) -> None:
        """Show the key's signature to every server. One that has taken note ends the stream without a response."""
        header = encode(_Header("", self._signature))

        async def show(server: PeerId) -> None:
            with contextlib.suppress(TransportError):
                await ask(self._transport, server, PROTOCOL, header, bytes, limit=0, timeout=timeout)

        await asyncio.gather(*map(show, self._servers))

    async def open(self, peer: PeerId, protocol: str, *, timeout: float) -> Stream:
        """Return a ``watch/1`` stream to a node. Raises :class:`TransportError`."""
        stream = await self._open_to_server(timeout)
        try:
            await stream.send(encode(_Header(peer, self._signature)))
        except BaseException:
            stream.abort()
            raise
        return stream

    async def _open_to_server(self, timeout: float) -> Stream:
        for server in self._servers[:-1]:
            with contextlib.suppress(TransportError):
                return await self._transport.open(server, PROTOCOL, timeout=timeout)
        return await self._transport.open(self._servers[-1], PROTOCOL, timeout=timeout)
