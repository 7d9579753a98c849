"""``prompts/1``: the owner replaces the prompts that a server's observer answers (docs/spec/watch.md)."""

from collections.abc import Callable

import msgspec

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Signature, decode, encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

from .prompts import MAX_BYTES, Prompt, Prompts

PROTOCOL = "prompts/1"
TIMEOUT = 20.0


class _Request(msgspec.Struct, array_like=True):
    prompts: bytes
    signature: Signature


def _signed_bytes(manifest: Manifest, sender: PeerId, prompts: bytes) -> bytes:
    """The sender is part of them, so that nobody else can bring old prompts back."""
    return b"atoll prompts 1\0" + encode([manifest.first.run_id, sender, prompts])


async def serve_prompts(
    transport: Transport, signer: Signer, manifest: Manifest, store: Callable[[list[Prompt]], bool]
) -> None:
    """Start answering :func:`send_prompts` on a server. ``store`` returns whether it has taken the prompts."""

    async def reply(peer: PeerId, request: _Request) -> bytes | None:
        if not signer.verify(PeerId(manifest.owner), _signed_bytes(manifest, peer, request.prompts), request.signature):
            return None
        return encode(await transport.offload_writing(store, decode(request.prompts, Prompts, peer)))

    await serve_requests(transport, PROTOCOL, _Request, reply, admits=anybody, limit=MAX_BYTES, timeout=TIMEOUT)


async def send_prompts(
    transport: Transport, owner: Signer, manifest: Manifest, server: PeerId, prompts: list[Prompt]
) -> bool:
    """Return whether a server has taken the prompts, which needs an observer. Raises :class:`TransportError`."""
    content = encode(prompts)
    request = _Request(content, owner.sign(_signed_bytes(manifest, transport.peer_id, content)))
    return await ask(transport, server, PROTOCOL, encode(request), bool, limit=8, timeout=TIMEOUT)
