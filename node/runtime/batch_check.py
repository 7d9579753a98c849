"""Notices when a user's loop trains on the same batches as another peer's, as equal seeds make it do.

On the protocol ``batches/1``, a peer sends one frame with the concatenated hashes of its first steps. Each is hashed
again with the sender's id, so that no peer can pass on another's as its own. The result is only ever a warning.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping

from blake3 import blake3

from atoll.protocol.base.errors import TransportError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "batches/1"
STEPS = 16
"""The steps after joining that are compared."""
FEWEST = 4
"""The fewest equal steps that are reported. They also have to be half of those compared."""
HASH_BYTES = 8
TIMEOUT = 5.0
ASK_AGAIN = 60.0
"""The pause between two requests to one peer doubles up to this many seconds. The peer may restart at any time."""
ASKED = 8
"""The most peers that are asked at a time."""


class BatchCheck:
    """Serves the hashes of this loop's first steps, and compares them with those of other peers.

    Args:
        transport: The run's transport.
        admits: Returns whether a peer may ask.
        on_shared: Receives the warning, at most once.
    """

    def __init__(
        self, transport: Transport, admits: Callable[[PeerId], bool], on_shared: Callable[[str], None]
    ) -> None:
        self._transport, self._admits, self._on_shared = transport, admits, on_shared
        self.hashes: set[bytes] = set()
        """The hashes of this loop's steps, which the caller adds."""
        self._due: dict[PeerId, float] = {}
        self._pauses: dict[PeerId, RetryDelay] = {}

    async def run(self, peers: Callable[[], Mapping[str, str]]) -> None:
        """Serve the hashes, and compare them until a peer with the same ones is found. ``peers`` gives their names."""
        await serve_requests(
            self._transport, PROTOCOL, bytes, self._reply, admits=self._admits, limit=1, timeout=TIMEOUT
        )
        while True:
            await asyncio.sleep(0.2)
            names, now = peers(), self._transport.now()
            for peer in self._due.keys() - map(PeerId, names):
                del self._due[peer], self._pauses[peer]
            due = [peer for peer in map(PeerId, names) if self._due.get(peer, -math.inf) <= now][:ASKED]
            if len(self.hashes) < FEWEST:
                continue
            for peer, shared in zip(due, await asyncio.gather(*map(self._count_shared, due)), strict=True):
                if shared >= max(FEWEST, len(self.hashes) / 2):
                    self._on_shared(
                        f"this loop trains on the same batches as the node {printable(names[peer]) or peer}, so the "
                        "work of one of them is wasted; shuffle the data with run.seed, use run.sampler(), or give "
                        "each node its own data"
                    )
                    return

    async def _count_shared(self, peer: PeerId) -> int:
        frame = b""
        with contextlib.suppress(TransportError):
            frame = await ask(self._transport, peer, PROTOCOL, b"?", bytes, limit=STEPS * HASH_BYTES, timeout=TIMEOUT)
        pause = self._pauses.setdefault(peer, RetryDelay(0.4, ASK_AGAIN)).next()
        self._due[peer] = self._transport.now() + pause
        theirs = {bytes(frame[at : at + HASH_BYTES]) for at in range(0, len(frame), HASH_BYTES)}
        return len(theirs & self._as_sent_by(peer))

    async def _reply(self, peer: PeerId, request: bytes) -> bytes:
        return b"".join(self._as_sent_by(self._transport.peer_id))

    def _as_sent_by(self, peer: PeerId) -> set[bytes]:
        return {blake3(peer.encode() + value).digest(HASH_BYTES) for value in self.hashes}
